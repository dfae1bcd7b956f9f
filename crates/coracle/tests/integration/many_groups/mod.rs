//! Processes with many groups: listing, hibernation, leader placement, pacing, and deletion.

mod deletion;
mod hibernation;
mod leaders;
mod pacing;
mod replacement;

use std::{sync::Arc, time::Duration};

use coracle::{GroupBuilder, GroupState, Groups, GroupsBuilder, MemoryNetwork, Node, open_store, storage::Store};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

const THREE: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];
const SECOND: Duration = Duration::from_secs(1);

/// Processes at `/memory/1` and so on, whose stores outlive them. Meant for the paused clock.
struct Processes {
    network: MemoryNetwork,
    stores: Vec<Arc<dyn Store>>,
    all: Vec<Groups>,
    configure: fn(GroupsBuilder) -> GroupsBuilder,
}

impl Processes {
    async fn open(count: usize) -> Processes {
        Processes::open_with(count, |builder| builder).await
    }

    async fn open_with(count: usize, configure: fn(GroupsBuilder) -> GroupsBuilder) -> Processes {
        let stores = (0..count).map(|_| open_store(&"memory:".parse().unwrap()).unwrap()).collect();
        let mut processes = Processes { network: MemoryNetwork::new(), stores, all: Vec::new(), configure };
        for at in 0..count {
            processes.all.push(processes.open_one(at).await);
        }
        processes
    }

    async fn open_one(&self, at: usize) -> Groups {
        let builder = Groups::builder().address(format!("/memory/{}", at + 1)).network(&self.network);
        (self.configure)(builder.store(self.stores[at].clone())).open().await.unwrap()
    }

    /// Creates groups on the first three processes, and writes to each.
    async fn create(&self, numbers: impl IntoIterator<Item = u64>) {
        self.create_with(numbers, |_, builder| builder).await;
    }

    async fn create_with(
        &self,
        numbers: impl IntoIterator<Item = u64>,
        change: fn(usize, GroupBuilder) -> GroupBuilder,
    ) {
        let create = async |number| {
            let start = |at: usize| change(at, self.all[at].group(number).peers(THREE).keep_running()).start();
            let (node, ..) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
            node.db().put("created", "yes").await.unwrap();
        };
        join_all(numbers.into_iter().map(create)).await;
    }

    /// Cuts a process off without warning, and stops it.
    async fn kill(&self, at: usize) {
        self.network.isolate(at as u64 + 1);
        self.all[at].shutdown().await;
    }

    /// Opens a process again, and starts the groups that it lists.
    async fn restart(&mut self, at: usize) {
        self.all[at] = self.open_one(at).await;
        self.network.rejoin(at as u64 + 1);
        for (number, _) in self.all[at].list().into_iter().filter(|(_, state)| *state == GroupState::Stopped) {
            self.all[at].group(number).keep_running().start().await.unwrap();
        }
    }

    fn node(&self, at: usize, number: u64) -> Node {
        self.all[at].get(number).unwrap()
    }

    fn nodes(&self, at: usize) -> Vec<Node> {
        self.all[at].list().into_iter().filter_map(|(number, _)| self.all[at].get(number)).collect()
    }

    fn leader(&self, number: u64) -> Option<usize> {
        self.all.iter().position(|process| process.get(number).is_some_and(|node| leads(&node)))
    }

    fn leader_counts(&self) -> Vec<usize> {
        (0..self.all.len()).map(|at| self.nodes(at).into_iter().filter(leads).count()).collect()
    }

    fn is_hibernating(&self) -> bool {
        (0..self.all.len()).flat_map(|at| self.nodes(at)).all(|node| node.group().is_hibernating())
    }
}

fn leads(node: &Node) -> bool {
    node.group().raft_status().leader == Some(node.id())
}

/// Waits on tokio's clock until `is_true` returns true, and fails after `limit`.
async fn within(limit: Duration, what: &str, mut is_true: impl FnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !is_true() {
        assert!(Instant::now() < deadline, "not within {limit:?}: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn groups_can_be_listed_and_looked_up_across_a_restart() {
    let mut processes = Processes::open(1).await;
    let process = processes.all[0].clone();
    process.group(5).keep_running().start().await.unwrap();
    let held = process.group(2).start().await.unwrap();
    let waiting = tokio::spawn(process.group(9).peers(THREE).start());
    let expected = [(2, GroupState::Running), (5, GroupState::Running), (9, GroupState::Starting)];
    within(SECOND, "all are listed", || process.list() == expected).await;
    process.get(5).unwrap().db().put("a", "b").await.unwrap();
    assert!(process.get(2).is_some() && process.get(9).is_none() && process.get(7).is_none());

    // A lookup does not keep a group running.
    drop(held);
    waiting.abort();
    let expected = [(2, GroupState::Stopped), (5, GroupState::Running)];
    within(5 * SECOND, "group 2 stops", || process.list() == expected).await;
    assert!(process.get(2).is_none());

    process.shutdown().await;
    assert_eq!(process.list(), []);
    processes.restart(0).await;
    assert_eq!(processes.node(0, 5).db().get("a").await.unwrap().unwrap(), "b");
    assert_eq!(processes.nodes(0).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_process_hosts_more_than_1024_groups() {
    let processes = Processes::open(1).await;
    let started = join_all((1..=1100).map(|number| processes.all[0].group(number).start())).await;
    assert_eq!(started.iter().filter(|node| node.is_ok()).count(), 1100);
    processes.node(0, 1100).db().put("a", "b").await.unwrap();
}

#[test]
fn the_sharded_example_succeeds() {
    crate::examples::run("sharded");
}
