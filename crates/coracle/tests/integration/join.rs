//! Membership changes under load.
#![cfg(feature = "memory")]

use crate::common;
use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::common::{DEADLINE, get, leader};
use coracle::{
    BuildError, Builder, Groups, JoinRefusal, JoinRole, MembershipError, MemoryNetwork, Node, StartError, StopReason,
    core::NodeId, transport::Address,
};
use coracle_storage_memory::MemoryStore;
use coracle_wait::until;
use tokio::task::JoinHandle;

/// Runs `act` on the leader until it returns a result. It returns `None` while the leadership moves or a change is in
/// progress.
async fn on_leader<T, F: Future<Output = Option<T>>>(nodes: &[Node], what: &str, act: impl Fn(Node) -> F) -> T {
    let start = Instant::now();
    loop {
        if let Some(done) = act(nodes[leader(nodes).await].clone()).await {
            return done;
        }
        assert!(start.elapsed() < DEADLINE, "deadline missed: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Adds the node at `address` to the cluster, as soon as the node responds.
async fn invite(nodes: &[Node], address: &str) -> Result<NodeId, MembershipError> {
    let (address, start): (Address, Instant) = (address.parse().unwrap(), Instant::now());
    on_leader(nodes, "joining", |leader| {
        let address = address.clone();
        async move {
            match leader.join(&address, JoinRole::Voter).await {
                Err(
                    MembershipError::NotLeader { .. } | MembershipError::ChangeInProgress | MembershipError::Unknown,
                ) => None,
                Err(MembershipError::Unreachable { .. }) if start.elapsed() < DEADLINE / 2 => None,
                result => Some(result),
            }
        }
    })
    .await
}

async fn leave(nodes: &[Node], id: NodeId) {
    on_leader(nodes, "leaving", |leader| async move {
        if leader.status().members.iter().all(|member| member.id != id) {
            return Some(());
        }
        match leader.leave(id).await {
            Ok(_) => Some(()),
            Err(MembershipError::NotLeader { .. } | MembershipError::ChangeInProgress | MembershipError::Unknown) => {
                None
            }
            Err(error) => panic!("{error}"),
        }
    })
    .await;
}

/// Waits until all nodes have a membership of `count` voters and no other members.
async fn wait_for_voters(nodes: &[Node], count: usize) {
    until(&format!("all nodes know {count} voters"), || {
        let is_settled = |node: &Node| {
            let status = node.status();
            let voters = status.members.iter().filter(|member| member.role == "voter").count();
            (voters, status.members.len(), status.leader.is_some()) == (count, count, true)
        };
        nodes.iter().all(is_settled)
    })
    .await;
}

/// Clients that increment one counter, each through its own node.
#[derive(Default)]
struct Load {
    acknowledged: Arc<AtomicU64>,
    unknown: Arc<AtomicU64>,
    clients: BTreeMap<NodeId, (Arc<AtomicBool>, JoinHandle<()>)>,
}

impl Load {
    /// Starts a client of `node`.
    fn add(&mut self, node: &Node) {
        let stop = Arc::new(AtomicBool::new(false));
        let (db, is_stopped) = (node.db(), stop.clone());
        let (acknowledged, unknown) = (self.acknowledged.clone(), self.unknown.clone());
        let client = tokio::spawn(async move {
            while !is_stopped.load(Ordering::Relaxed) {
                let counter = if db.increment("count", 1).await.is_ok() { &acknowledged } else { &unknown };
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        self.clients.insert(node.id(), (stop, client));
    }

    /// Stops the client of one node.
    async fn remove(&mut self, id: NodeId) {
        let Some((stop, client)) = self.clients.remove(&id) else { return };
        stop.store(true, Ordering::Relaxed);
        client.await.unwrap();
    }

    /// Waits until the cluster has acknowledged further writes.
    async fn wait_for_writes(&self) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        until("further writes are acknowledged", || self.acknowledged.load(Ordering::Relaxed) > before + 20).await;
    }

    /// Checks that acknowledged writes took effect once, and the others at most once.
    async fn check(mut self, nodes: &[Node]) {
        for id in self.clients.keys().copied().collect::<Vec<_>>() {
            self.remove(id).await;
        }
        let (acknowledged, unknown) = (self.acknowledged.load(Ordering::Relaxed), self.unknown.load(Ordering::Relaxed));
        for node in nodes {
            let count: u64 = get(&node.db(), "count").await.unwrap().parse().unwrap();
            let possible = acknowledged..=acknowledged + unknown;
            assert!(
                possible.contains(&count),
                "the count is {count} after {acknowledged} acknowledged writes and {unknown} unknown ones"
            );
        }
    }
}

/// Grows a cluster from one node to five, by pairs of an invited and an asking node, and then removes the leader and a
/// follower. Clients write all the time.
async fn grow_and_shrink(builder: impl Fn(usize) -> Builder, addresses: &[String]) -> Result<(), BuildError> {
    let mut nodes = vec![builder(0).build().await?];
    let mut load = Load::default();
    load.add(&nodes[0]);
    for pair in [[1, 2], [3, 4]] {
        let invited = tokio::spawn(builder(pair[0]).standby().build());
        let joins = tokio::spawn(builder(pair[1]).join(&addresses[..pair[0]]).build());
        let id = invite(&nodes, &addresses[pair[0]]).await;
        for waiting in [invited, joins] {
            nodes.push(waiting.await.unwrap()?);
        }
        assert_eq!(id, Ok(nodes[pair[0]].id()));
        wait_for_voters(&nodes, pair[1] + 1).await;
        load.add(&nodes[pair[1]]);
        load.wait_for_writes().await;
    }
    // First removes the leader, and then a follower.
    for left in [4, 3] {
        let at = if left == 4 { leader(&nodes).await } else { (leader(&nodes).await + 1) % nodes.len() };
        let removed = nodes.remove(at);
        load.remove(removed.id()).await;
        let everyone: Vec<Node> = nodes.iter().chain([&removed]).cloned().collect();
        leave(&everyone, removed.id()).await;
        until("the node knows its removal", || removed.status().role == "removed").await;
        wait_for_voters(&nodes, left).await;
        load.wait_for_writes().await;
        assert_eq!(removed.shutdown().await, StopReason::Shutdown);
    }
    load.wait_for_writes().await;
    load.check(&nodes).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn c16_a_cluster_in_memory_grows_and_shrinks_under_load() {
    let network = MemoryNetwork::new();
    let addresses: Vec<String> = (1..=5).map(|at| format!("/memory/{at}")).collect();
    let builder = |at: usize| {
        let store = Arc::new(MemoryStore::new());
        Node::builder().address(&addresses[at]).network(&network).store(store)
    };
    grow_and_shrink(builder, &addresses).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_node_in_memory_can_rejoin_after_its_old_member_is_removed() {
    let network = MemoryNetwork::new();
    let addresses: Vec<String> = (1..=3).map(|at| format!("/memory/{at}")).collect();
    let builder = |at: usize| Node::builder().address(&addresses[at]).network(&network).storage("memory:");
    let mut nodes = common::build_all((0..3).map(|at| builder(at).peers(&addresses)).collect()).await;
    nodes[0].db().put("boat", "coracle").await.unwrap();
    let gone = nodes.remove(2);
    let member = gone.id();
    gone.shutdown().await;
    drop(gone);
    let refused = builder(2).join(&addresses[..2]).build().await.unwrap_err();
    assert!(
        matches!(&refused, BuildError::Start(StartError::NotTakenIn(JoinRefusal::Wiped { member: at })) if *at == member),
        "{refused}"
    );
    leave(&nodes, member).await;
    wait_for_voters(&nodes, 2).await;
    nodes.push(builder(2).join(&addresses[..2]).build().await.unwrap());
    wait_for_voters(&nodes, 3).await;
    assert_eq!(get(&nodes[2].db(), "boat").await.as_deref(), Some("coracle"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_group_of_a_process_joins_separately() {
    let network = MemoryNetwork::new();
    let process =
        |at: u64| Groups::builder().address(format!("/memory/{at}")).network(&network).storage("memory:").open();
    let (first, second) = (process(1).await.unwrap(), process(2).await.unwrap());
    let mut of_first = Vec::new();
    for group in [1, 2] {
        of_first.push(first.group(group).start().await.unwrap());
    }
    of_first[1].db().put("boat", "coracle").await.unwrap();
    let joined = second.group(2).join(["/memory/1"]).start().await.unwrap();
    let both = [of_first[1].clone(), joined];
    wait_for_voters(&both, 2).await;
    assert_eq!(get(&both[1].db(), "boat").await.as_deref(), Some("coracle"));
    let waiting = tokio::spawn(second.group(1).standby().start());
    invite(&of_first[..1], "/memory/2").await.unwrap();
    let both = [of_first[0].clone(), waiting.await.unwrap().unwrap()];
    wait_for_voters(&both, 2).await;
    assert_eq!(get(&both[1].db(), "boat").await, None, "the first group has no data");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_addresses_of_members_to_join_are_refused() {
    let network = MemoryNetwork::new();
    let builder = || Node::builder().address("/memory/1").network(&network).storage("memory:");
    let nobody = builder().join(Vec::<String>::new()).build().await.unwrap_err();
    assert!(matches!(nobody, BuildError::Start(StartError::Configuration(_))), "{nobody}");
    let wrong = builder().join(["nonsense"]).build().await.unwrap_err();
    assert!(matches!(wrong, BuildError::Address(_)), "{wrong}");
}

#[cfg(all(feature = "sled", feature = "tcp"))]
mod sled {
    use coracle::storage::StorageError;

    use super::*;
    use crate::common::reserve;

    /// Builds a node. Tries again while its directory is locked by an earlier one.
    async fn build(builder: impl Fn() -> Builder) -> Result<Node, BuildError> {
        let start = Instant::now();
        loop {
            let built = builder().build().await;
            let is_locked = matches!(built, Err(BuildError::Storage(StorageError::Locked { .. })));
            if !is_locked || start.elapsed() > DEADLINE {
                return built;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn c16_a_cluster_on_sockets_and_disks_grows_and_shrinks_under_load() {
        for _ in 0..10 {
            let directory = tempfile::tempdir().unwrap();
            let addresses = reserve(5);
            let builder = |at: usize| {
                let storage = format!("sled:{}", directory.path().join(format!("n{at}")).display());
                Node::builder().address(&addresses[at]).storage(storage)
            };
            match grow_and_shrink(builder, &addresses).await {
                Ok(()) => return,
                // Another process has taken one of the ports.
                Err(BuildError::Start(StartError::Transport(_))) => {}
                Err(error) => panic!("{error}"),
            }
        }
        panic!("no free ports");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn c02_an_interrupted_join_continues_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let addresses = reserve(2);
        let storage = |at: usize| format!("sled:{}", directory.path().join(format!("n{at}")).display());
        let first = Node::builder().address(&addresses[0]).storage(storage(0)).build().await.unwrap();
        for n in 0..50 {
            first.db().put(format!("key-{n}"), "value").await.unwrap();
        }
        let joiner = || Node::builder().address(&addresses[1]).storage(storage(1)).join(&addresses[..1]);
        // Aborts the start at different points of the join.
        for milliseconds in 0..10 {
            drop(tokio::time::timeout(Duration::from_millis(milliseconds * 10), build(joiner)).await);
        }
        let second = build(joiner).await.unwrap();
        wait_for_voters(&[first.clone(), second.clone()], 2).await;
        assert_eq!(get(&second.db(), "key-49").await.as_deref(), Some("value"));
        // The node is a member now, and starts without a list of members.
        let id = second.id();
        second.shutdown().await;
        drop(second);
        let second = build(|| Node::builder().address(&addresses[1]).storage(storage(1))).await.unwrap();
        assert_eq!(second.id(), id);
        second.db().put("boat", "coracle").await.unwrap();
    }
}
