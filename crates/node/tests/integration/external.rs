//! States outside of the node's store.

use std::{
    str,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{ClusterId, Index, Term};
use coracle_node::{
    Consistency, Detail, External, ExternalError, ExternalState, Group, NodeEvent, NodeOptions, Observation, Observer,
    RequestError, StartError, StartOptions, StopReason,
};
use coracle_storage::{LoadedState, StatePosition};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::time::timeout;

use crate::common::{DEADLINE, DiskStore, options, stores};

/// Text on a server, to which each command is appended. The server can be down.
#[derive(Clone, Default)]
struct Server(Arc<Mutex<Data>>);

#[derive(Default)]
struct Data {
    text: String,
    position: StatePosition,
    is_down: bool,
    /// Newer state in another place.
    backup: Option<LoadedState>,
    /// Positions of the states that have replaced the text.
    loaded: Vec<StatePosition>,
}

impl Server {
    fn data(&self) -> MutexGuard<'_, Data> {
        self.0.lock().unwrap()
    }

    fn call(&self) -> Result<MutexGuard<'_, Data>, ExternalError> {
        let data = self.data();
        if data.is_down { Err("the server is down".into()) } else { Ok(data) }
    }

    fn text(&self) -> String {
        self.data().text.clone()
    }
}

impl ExternalState for Server {
    async fn apply(
        &mut self,
        commands: &[(Index, Bytes)],
        position: &StatePosition,
    ) -> Result<Vec<Bytes>, ExternalError> {
        let mut data = self.call()?;
        for (_, command) in commands {
            data.text.push_str(str::from_utf8(command)?);
        }
        data.position = *position;
        Ok(commands.iter().map(|(_, command)| command.clone()).collect())
    }

    async fn query(&mut self, query: &[u8]) -> Result<Bytes, ExternalError> {
        if query != b"text" {
            return Err("unknown query".into());
        }
        Ok(self.call()?.text.clone().into())
    }

    async fn save(&mut self) -> Result<Bytes, ExternalError> {
        Ok(self.call()?.text.clone().into())
    }

    async fn load(&mut self, state: &[u8], position: &StatePosition) -> Result<(), ExternalError> {
        let mut data = self.call()?;
        data.text = str::from_utf8(state)?.to_owned();
        data.position = *position;
        data.loaded.push(*position);
        Ok(())
    }

    async fn refresh(&mut self) -> Result<Option<LoadedState>, ExternalError> {
        Ok(self.call()?.backup.clone())
    }
}

fn machine(server: &Server) -> External<Server> {
    let position = server.data().position;
    External::new(server.clone(), position).retry_pause(Duration::from_millis(1)..=Duration::from_millis(20))
}

async fn start(
    network: &MemoryNetwork,
    store: &Arc<DiskStore>,
    options: NodeOptions,
    machine: External<Server>,
) -> Result<(Group, Observer), StartError> {
    let further = StartOptions::default();
    let observer = further.observers.observe(Detail::Changes, 1000);
    let transport = Arc::new(network.transport());
    let starting = Group::start(options, further, store.clone(), transport, Box::new(machine));
    let node = timeout(DEADLINE, starting).await.expect("the start ends in time")?;
    Ok((node, observer))
}

/// Prevents elections from here on, however busy the machine is.
fn keep_leader(nodes: &[Group]) {
    for node in nodes {
        node.set_timeouts(Duration::from_millis(50), DEADLINE..=2 * DEADLINE).unwrap();
    }
}

/// Waits for a warning that `select` accepts.
async fn warning<T>(observer: &mut Observer, select: impl Fn(NodeEvent) -> Option<T>) -> T {
    let found = async {
        while let Some(observation) = observer.next().await {
            if let Observation::Warning(event) = observation
                && let Some(found) = select(event)
            {
                return found;
            }
        }
        panic!("the node has ended without the warning");
    };
    timeout(DEADLINE, found).await.expect("the warning comes in time")
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_committed_while_external_states_fail_and_are_applied_in_order_afterwards() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let servers: Vec<Server> = (0..3).map(|_| Server::default()).collect();
    let start = |at: usize| start(&network, &stores[at], options(at as u64 + 1, 3), machine(&servers[at]));
    let (first, second, third) = tokio::join!(start(0), start(1), start(2));
    let (first, mut observer) = first.unwrap();
    let nodes = [first, second.unwrap().0, third.unwrap().0];
    nodes[0].propose("a").await.unwrap();
    keep_leader(&nodes);
    servers.iter().for_each(|server| server.data().is_down = true);
    let repair = async {
        until("all states fail, and the entries are committed", || {
            nodes.iter().all(|node| {
                let status = node.status();
                let is_repeated = node.state_failure().is_some_and(|failure| failure.attempts > 2);
                is_repeated && status.commit_index > status.applied_index
            })
        })
        .await;
        servers.iter().for_each(|server| server.data().is_down = false);
    };
    let (second, third, ()) = tokio::join!(nodes[0].propose("b"), nodes[0].propose("c"), repair);
    assert_eq!(second.unwrap().data, "b");
    assert_eq!(third.unwrap().data, "c");
    until("all states have three commands", || servers.iter().all(|server| server.text().len() >= 3)).await;
    servers.iter().for_each(|server| assert_eq!(server.text(), "abc"));
    until("no state fails any more", || nodes.iter().all(|node| node.state_failure().is_none())).await;
    let failure = warning(&mut observer, |event| match event {
        NodeEvent::StateFailing(failure) => Some(failure),
        _ => None,
    })
    .await;
    assert_eq!((failure.operation, failure.error.as_str()), ("apply", "the server is down"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_query_returns_its_error_and_delays_no_command() {
    let (network, store, server) = (MemoryNetwork::new(), stores(1).remove(0), Server::default());
    // An error of a command would stop the node at once.
    let (node, _observer) = start(&network, &store, options(1, 1), machine(&server).attempts_max(1)).await.unwrap();
    let query = |query: &'static str| timeout(DEADLINE, node.query(query, Consistency::Linearizable));
    let unknown = query("other").await.expect("a failed query ends");
    let error = "query the external state: unknown query".to_owned();
    assert_eq!(unknown, Err(RequestError::Query(error)));
    node.propose("a").await.unwrap();
    assert_eq!(query("text").await.expect("the query ends").unwrap().data, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_after_the_last_attempt_of_its_external_state() {
    let (network, store, server) = (MemoryNetwork::new(), stores(1).remove(0), Server::default());
    let (node, _observer) = start(&network, &store, options(1, 1), machine(&server).attempts_max(3)).await.unwrap();
    server.data().is_down = true;
    assert_eq!(node.propose("a").await, Err(RequestError::Unknown));
    let reason = timeout(DEADLINE, node.stopped()).await.expect("the node stops in time");
    let StopReason::Storage(what) = reason else { panic!("unexpected {reason}") };
    assert!(what.contains("attempt 3") && what.contains("the server is down"), "{what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_applies_each_command_once_to_an_external_state() {
    let (network, store, server) = (MemoryNetwork::new(), stores(1).remove(0), Server::default());
    let brief = || NodeOptions { shutdown_grace: Duration::from_millis(10), ..options(1, 1) };
    let (node, _observer) = start(&network, &store, brief(), machine(&server)).await.unwrap();
    node.propose("a").await.unwrap();
    server.data().is_down = true;
    let stop = async {
        until("the state fails", || node.state_failure().is_some()).await;
        // The command would be repeated forever.
        timeout(DEADLINE, node.shutdown()).await.expect("the node shuts down in time")
    };
    let (unfinished, reason) = tokio::join!(node.propose("b"), stop);
    assert_eq!((unfinished, reason), (Err(RequestError::Unknown), StopReason::Shutdown));
    server.data().is_down = false;
    let (node, _observer) = start(&network, &store, brief(), machine(&server)).await.unwrap();
    node.propose("c").await.unwrap();
    assert_eq!(server.text(), "abc");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_state_of_another_cluster_is_refused_at_the_start() {
    let (network, store, server) = (MemoryNetwork::new(), stores(1).remove(0), Server::default());
    server.data().position = StatePosition { cluster: ClusterId(7), term: Term(1), index: Index(1) };
    let Err(error) = start(&network, &store, options(1, 1), machine(&server)).await else {
        panic!("the node has started with the state of another cluster");
    };
    assert!(error.to_string().contains("the state belongs to cluster 0000000000000007"), "{error}");
}

fn short_log(at: usize) -> NodeOptions {
    let mut options = options(at as u64 + 1, 3);
    (options.replica.log_entries_max, options.replica.log_entries_kept) = (20, 10);
    options
}

/// Lets a node return with a backup after its peers have compacted their logs. Returns the positions of the backup and
/// of the states that were loaded, and the observer of the node.
async fn return_with_backup(cluster: Option<ClusterId>) -> (StatePosition, Vec<StatePosition>, Observer) {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let servers: Vec<Server> = (0..3).map(|_| Server::default()).collect();
    let start = |at: usize| start(&network, &stores[at], short_log(at), machine(&servers[at]));
    let (first, second, third) = tokio::join!(start(0), start(1), start(2));
    let nodes = [first.unwrap().0, second.unwrap().0, third.unwrap().0];
    let mut leading = None;
    until("there is a leader", || {
        leading = nodes.iter().position(|node| node.status().role == "leader");
        leading.is_some()
    })
    .await;
    let leading = leading.unwrap();
    // The leader that offers a snapshot has to confirm the backup, too.
    keep_leader(&nodes);
    let behind = (leading + 1) % 3;
    let end = nodes[behind].status().last_index;
    nodes[behind].shutdown().await;
    for _ in 0..60 {
        nodes[leading].propose("a").await.unwrap();
    }
    until("the leader has compacted its log", || nodes[leading].status().base_index > end).await;
    let (state, mut position) = (servers[leading].text().into(), servers[leading].data().position);
    position.cluster = cluster.unwrap_or(position.cluster);
    servers[behind].data().backup = Some(LoadedState { position, state });
    nodes[leading].propose("b").await.unwrap();
    let (_restarted, observer) = start(behind).await.unwrap();
    until("the state is complete", || servers[behind].text().len() >= servers[leading].text().len()).await;
    assert_eq!(servers[behind].text(), servers[leading].text());
    let loaded = servers[behind].data().loaded.clone();
    (position, loaded, observer)
}

#[tokio::test(flavor = "multi_thread")]
async fn c08_a_node_that_is_far_behind_continues_from_a_backup() {
    let (backup, loaded, _) = return_with_backup(None).await;
    assert_eq!(loaded, [backup]);
}

#[tokio::test(flavor = "multi_thread")]
async fn c08_a_backup_that_the_leader_does_not_confirm_is_refused() {
    let (backup, loaded, mut observer) = return_with_backup(Some(ClusterId(7))).await;
    assert!(!loaded.is_empty() && !loaded.contains(&backup), "{loaded:?}");
    let reason = warning(&mut observer, |event| match event {
        NodeEvent::StateRefused { reason } => Some(reason),
        _ => None,
    })
    .await;
    assert!(reason.contains("the state belongs to cluster 0000000000000007"), "{reason}");
}
