//! Starts, stops and waits for the nodes in a test cluster.

use std::{fmt, future::ready, sync::Arc, thread, time::Duration};

use coracle_core::{MemberRole, Role, Status};
use coracle_storage::{LogStore, Store};
use coracle_storage_memory::MemoryStore;
use coracle_transport::Transport;
use coracle_typed::internal::Link;
use futures_util::future::{BoxFuture, FutureExt, try_join_all};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{
    BuildError, Builder, Node,
    combined::{FORMAT as STORE_FORMAT, StoreState},
    machine::MachineChanges,
    testing::{
        ClusterHandle,
        disk::Disk,
        network::{Network, address, id},
    },
    typed::{Protocol, Typed, TypedMachine},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

type Configure = Arc<dyn Fn(usize, Builder) -> BoxFuture<'static, Builder> + Send + Sync>;

/// The value that a node's configuration function returns: its [`Builder`], or a future that yields it.
pub trait Configured: Send + 'static {
    /// Returns the finished builder.
    fn into_builder(self) -> BoxFuture<'static, Builder>;
}

impl Configured for Builder {
    fn into_builder(self) -> BoxFuture<'static, Builder> {
        Box::pin(ready(self))
    }
}

impl<F: Future<Output = Builder> + Send + 'static> Configured for F {
    fn into_builder(self) -> BoxFuture<'static, Builder> {
        Box::pin(self)
    }
}

fn erase<B: Configured>(configure: impl Fn(usize, Builder) -> B + Send + Sync + 'static) -> Configure {
    Arc::new(move |index, builder| configure(index, builder).into_builder())
}

/// A cluster of in-process nodes for tests. See the [module](crate::testing) for an example.
///
/// Nodes are identified by index, starting at 0; the node at index `i` has the ID `i + 1`. Each cluster has its own
/// network and disks, so tests can run in parallel. Dropping the cluster crashes its nodes.
///
/// The cluster [checks the states](TestCluster::set_state_checks) of typed state machines.
///
/// # Panics
/// Like assertions, the methods panic instead of returning errors: if an index does not exist, if a node is not in the
/// required state, or if a wait [times out](TestCluster::set_timeout). A timeout's message describes every node.
pub struct TestCluster {
    network: Network,
    /// Number of nodes that bootstrapped the cluster. Later nodes join it.
    initial_nodes: usize,
    state: Arc<Mutex<State>>,
}

struct State {
    configure: Configure,
    timeout: Duration,
    slots: Vec<Slot>,
    checks_states: bool,
    has_warned: bool,
    /// The typed state machines that round-trip through snapshots, including those from earlier processes.
    rehearsing: Vec<(usize, Arc<Link>)>,
}

/// A node's data, and its process unless the test has stopped it.
#[derive(Default)]
struct Slot {
    synced: MemoryStore,
    process: Option<Process>,
}

#[derive(Clone)]
struct Process {
    node: Node,
    disk: Arc<Disk>,
    transport: Arc<dyn Transport>,
    format_target: u32,
}

impl TestCluster {
    /// Starts `nodes` voters with the key-value store, and waits until they have elected a leader and converged.
    pub async fn start(nodes: usize) -> TestCluster {
        TestCluster::start_with(nodes, |_, builder| builder).await
    }

    /// Like [`start`](TestCluster::start), but with a typed state machine. `machine` runs at each node's start.
    pub async fn of<M>(nodes: usize, machine: impl Fn() -> M + Send + Sync + 'static) -> TestCluster
    where
        M: TypedMachine + coracle_typed::State,
    {
        TestCluster::start_with(nodes, move |_, builder| builder.state_machine(Typed::new(machine()))).await
    }

    /// Like [`start`](TestCluster::start), but passes each node's index and builder to `configure`, for example to set
    /// a state machine. `configure` runs again at every restart.
    ///
    /// The cluster supplies each node's ID, address, peers, storage and transport, so `configure` must not set those.
    ///
    /// `configure` may be async. Its future cannot borrow from it, so to use captured values, clone them first:
    /// `move |index, builder| { let path = path.clone(); async move { … } }`.
    pub async fn start_with<B: Configured>(
        nodes: usize,
        configure: impl Fn(usize, Builder) -> B + Send + Sync + 'static,
    ) -> TestCluster {
        assert!(nodes > 0, "a test cluster needs at least one node");
        let slots = (0..nodes).map(|_| Slot::default()).collect();
        let state = Mutex::new(State {
            configure: erase(configure),
            timeout: DEFAULT_TIMEOUT,
            slots,
            checks_states: true,
            has_warned: false,
            rehearsing: Vec::new(),
        });
        let cluster = TestCluster { network: Network::default(), initial_nodes: nodes, state: Arc::new(state) };
        if let Err(error) = try_join_all((0..nodes).map(|index| cluster.boot(index))).await {
            panic!("cannot start the test cluster: {error}");
        }
        // The switch needs every member, so a test that stopped one too early would lack the newer features.
        let format = (0..nodes).map(|index| cluster.process(index).format_target).min().unwrap_or(1);
        let has_switched = || cluster.nodes().iter().all(|node| node.format() >= format).then_some(());
        cluster.poll("the new cluster to switch to its format", has_switched).await;
        cluster.converge().await;
        cluster.poll("the new cluster to store its initial state", || cluster.has_recorded_start().then_some(())).await;
        cluster.converge().await;
        cluster
    }

    /// Replaces the function that configures nodes from now on. Restart them one by one for a rolling upgrade.
    pub fn reconfigure<B: Configured>(&self, configure: impl Fn(usize, Builder) -> B + Send + Sync + 'static) {
        self.state.lock().configure = erase(configure);
    }

    /// Enables or disables the checks on [typed state machines](crate::typed). Default: enabled.
    ///
    /// - [`converge`](TestCluster::converge) compares the replicas, and panics with the first difference. It only
    ///   prints a warning for a difference that [correct replicas may have](crate::typed::Typed::compare_exactly).
    /// - Nodes with an odd index, or an only node, keep replacing their in-memory state with its snapshot. If that
    ///   fails or changes the state, the next `converge` panics, or else the cluster when it is dropped.
    pub fn set_state_checks(&self, is_on: bool) {
        let mut state = self.state.lock();
        state.checks_states = is_on;
        state.rehearsing.iter().for_each(|(_, link)| link.set_rehearsing(is_on));
    }

    /// Takes the first fault that a snapshot has revealed, so that it is reported only once.
    fn take_fault(&self) -> Option<String> {
        let mut state = self.state.lock();
        let describe = |(index, link): &(usize, Arc<Link>)| Some(format!("node {index}: {}", link.fault()?));
        let fault = state.rehearsing.iter().find_map(describe).filter(|_| state.checks_states)?;
        state.rehearsing.retain(|(_, link)| link.fault().is_none());
        Some(fault)
    }

    pub(super) fn assert_no_fault(&self) {
        if let Some(fault) = self.take_fault() {
            panic!("{fault}");
        }
    }

    pub(super) fn log(&self, index: usize) -> Arc<dyn LogStore> {
        self.slot(index, |slot| slot.synced.log())
    }

    /// Sets how long each wait may take on tokio's clock before it panics. Default: 60 s.
    pub fn set_timeout(&self, timeout: Duration) {
        self.state.lock().timeout = timeout;
    }

    /// Returns a handle to a node that is up. The handle does not follow restarts: once the node is down, its requests
    /// fail.
    #[track_caller]
    pub fn node(&self, index: usize) -> Node {
        self.process(index).node
    }

    /// Returns a handle to the typed state machine that keeps working while nodes crash and restart. Its requests fail
    /// after the cluster's current [timeout](TestCluster::set_timeout) without a leader.
    pub fn handle<M: Protocol>(&self) -> ClusterHandle<M> {
        let state = Arc::downgrade(&self.state);
        let running = move || {
            let Some(state) = state.upgrade() else { return Vec::new() };
            let state = state.lock();
            let nodes = state.slots.iter().filter_map(|slot| Some(&slot.process.as_ref()?.node));
            nodes.filter(|node| node.is_running()).cloned().collect()
        };
        ClusterHandle::new(running, self.state.lock().timeout)
    }

    /// Returns the running nodes, ordered by index.
    pub fn nodes(&self) -> Vec<Node> {
        self.running().into_iter().map(|(_, node)| node).collect()
    }

    /// Waits for a leader that a majority follows, and returns its index. A leader that has been cut off from the
    /// majority does not count, even before it steps down.
    pub async fn leader(&self) -> usize {
        self.poll("a leader", || Some(self.find_leader()?.0)).await
    }

    /// Waits for a voter that follows the [leader](TestCluster::leader), and returns its index.
    pub async fn follower(&self) -> usize {
        self.poll("a follower", || {
            let (leader, status) = self.find_leader()?;
            self.supporters(leader, &status).into_iter().find(|index| *index != leader)
        })
        .await
    }

    /// Waits until every write acknowledged so far has been applied by all running members that can reach the leader,
    /// and until no membership change is in progress among them. Then [compares](TestCluster::set_state_checks) the
    /// states of typed replicas.
    pub async fn converge(&self) {
        let converged = async {
            // The published status lags behind, whereas a barrier covers every acknowledged write.
            let mut barrier = None;
            let mut is_converged = false;
            while !is_converged {
                sleep(POLL_INTERVAL).await;
                let Some((leader, status)) = self.find_leader() else { continue };
                if barrier.is_none() {
                    let Some(process) = self.slot(leader, |slot| slot.process.clone()) else { continue };
                    barrier = process.node.read_barrier().await.ok();
                }
                let Some(index) = barrier.map(|index| index.max(status.membership_index)) else { continue };
                is_converged = !status.membership.is_joint()
                    && self.reachable(leader).iter().all(|(_, theirs)| {
                        status.membership.node(theirs.id).is_none_or(|member| {
                            matches!(member.role, MemberRole::Voter | MemberRole::Learner)
                                && theirs.leader == status.leader
                                && theirs.applied_index >= index
                        })
                    });
            }
        };
        self.within_timeout("the nodes to converge", converged).await;
        let stores_converged = async {
            while !self.have_stores_converged().await {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.within_timeout("the key-value stores to converge", Box::pin(stores_converged)).await;
        if self.state.lock().checks_states
            && let Some(warning) = self.within_timeout("the replicas' states", Box::pin(self.compare_states())).await
            && !std::mem::replace(&mut self.state.lock().has_warned, true)
        {
            eprintln!("warning: {warning}\nThat is harmless for a set or a heap; compare_exactly makes it fail.");
        }
    }

    /// Returns whether the [stores](Builder::key_value_store) on the leader's side have its members and writes.
    async fn have_stores_converged(&self) -> bool {
        let nodes = self.running();
        if nodes.iter().any(|(_, node)| node.parts.combined.is_none()) {
            return true;
        }
        let Some((leader, status)) = self.find_leader() else { return false };
        let is_member = |(index, node): &(usize, Node)| {
            self.network.is_connected(leader, *index) && status.membership.node(node.id()).is_some()
        };
        let members: Vec<Node> = nodes.into_iter().filter(is_member).map(|(_, node)| node).collect();
        let is_up = |id| members.iter().any(|node| node.id() == id);
        let can_create = status.format() >= STORE_FORMAT && status.membership.voters().all(is_up);
        for node in &members {
            let store = match StoreState::of(node) {
                StoreState::Running(store) => store,
                StoreState::NotCreated if !can_create => continue,
                _ => return false,
            };
            let own = store.group().raft_status();
            let role = |status: &Status, id| status.membership.node(id).map(|member| member.role);
            let has_followed = role(&own, node.id()) == role(&status, node.id())
                && own.membership.nodes.iter().all(|member| role(&status, member.id).is_some());
            if !has_followed || own.membership.is_joint() || store.read_barrier().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Polls `condition` until it returns true. `what` completes the message "timed out waiting for …".
    pub async fn wait_until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let holds = async {
            while !condition().await {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.within_timeout(what, holds).await;
    }

    /// Kills a node as a power failure would. It neither transfers leadership nor flushes its state, and it loses its
    /// unflushed state and the log writes in flight. Its pending requests fail.
    pub async fn crash(&self, index: usize) {
        let Process { node, disk, transport, .. } = self.process(index);
        transport.shutdown().await;
        node.group().crash();
        disk.cut_power();
        self.within_timeout(&format!("node {index} to crash"), node.stopped()).await;
        self.slot(index, |slot| slot.process = None);
    }

    /// Shuts a node down gracefully: it transfers leadership and flushes its state.
    pub async fn stop(&self, index: usize) {
        let Process { node, disk, .. } = self.process(index);
        disk.set_stalled(false);
        self.within_timeout(&format!("node {index} to stop"), node.shutdown()).await;
        self.slot(index, |slot| slot.process = None);
    }

    /// Starts a node again from its synced data, and returns its new handle. A node that is still up is
    /// [stopped](TestCluster::stop) first. Call [`converge`](TestCluster::converge) to wait until it has caught up.
    pub async fn restart(&self, index: usize) -> Node {
        self.try_restart(index).await.unwrap_or_else(|error| panic!("cannot restart node {index}: {error}"))
    }

    /// Like [`restart`](TestCluster::restart), for tests that expect the node to refuse to start.
    ///
    /// # Errors
    /// See [`Builder::build`]. The node stays down, and can be restarted again.
    pub async fn try_restart(&self, index: usize) -> Result<Node, BuildError> {
        if self.slot(index, |slot| slot.process.is_some()) {
            self.stop(index).await;
        }
        self.boot(index).await
    }

    /// Starts a new node, waits until it has joined and caught up, and returns its index. It becomes a voter unless
    /// its builder has another [`join_role`](Builder::join_role).
    pub async fn add_node(&self) -> usize {
        let index = {
            let slots = &mut self.state.lock().slots;
            slots.push(Slot::default());
            slots.len() - 1
        };
        if let Err(error) = self.boot(index).await {
            panic!("cannot add node {index}: {error}");
        }
        let is_member = || self.find_leader()?.1.membership.node(id(index)).map(drop);
        self.poll(&format!("node {index} to join"), is_member).await;
        self.converge().await;
        index
    }

    /// Cuts the nodes in `side` off from all others, in both directions. Partitions add up, and last across restarts
    /// until [`heal`](TestCluster::heal).
    #[track_caller]
    pub fn partition(&self, side: &[usize]) {
        for index in side {
            self.slot(*index, |_| ());
        }
        let len = self.state.lock().slots.len();
        self.network.partition(side.iter().copied().collect(), len);
    }

    /// Cuts one node off from all others.
    #[track_caller]
    pub fn isolate(&self, index: usize) {
        self.partition(&[index]);
    }

    /// Delays each message to or from a node by `delay`, without reordering any. Between two delayed nodes, the longer
    /// delay applies.
    #[track_caller]
    pub fn delay(&self, index: usize, delay: Duration) {
        self.slot(index, |_| ());
        self.network.delay(index, delay);
    }

    /// Keeps a node's log writes in flight until [`heal`](TestCluster::heal). A [`crash`](TestCluster::crash) in the
    /// meantime loses them.
    #[track_caller]
    pub fn stall_disk(&self, index: usize) {
        self.process(index).disk.set_stalled(true);
    }

    /// Removes all partitions, delays and disk stalls. Nodes that are down stay down.
    pub fn heal(&self) {
        self.network.heal();
        self.processes().iter().flatten().for_each(|process| process.disk.set_stalled(false));
    }

    async fn boot(&self, index: usize) -> Result<Node, BuildError> {
        let disk = Arc::new(self.slot(index, |slot| Disk::open(&slot.synced)));
        let transport = self.network.transport(index);
        let configure = self.state.lock().configure.clone();
        let builder = configure(index, Node::builder()).await.id_generator(move || id(index)).address(address(index));
        let builder = builder.store(disk.clone()).transport(transport.clone());
        let builder = if index < self.initial_nodes {
            builder.peers((0..self.initial_nodes).map(address))
        } else {
            builder.join((0..index).map(address))
        };
        let starting = async {
            let prepared = builder.prepare().await?;
            if let (MachineChanges::Typed(link), true) =
                (&prepared.group.machine.changes, index % 2 == 1 || self.initial_nodes == 1)
            {
                let mut state = self.state.lock();
                link.set_rehearsing(state.checks_states);
                state.rehearsing.push((index, link.clone()));
            }
            let format_target = prepared.process.options.replica.format_target();
            Ok::<_, BuildError>(Process { node: prepared.listen().await?, disk, transport, format_target })
        };
        let process = self.within_timeout(&format!("node {index} to start"), Box::pin(starting)).await?;
        self.slot(index, |slot| slot.process = Some(process.clone()));
        Ok(process.node)
    }

    #[track_caller]
    fn slot<T>(&self, index: usize, access: impl FnOnce(&mut Slot) -> T) -> T {
        let slots = &mut self.state.lock().slots;
        assert!(index < slots.len(), "no node {index}: the test cluster has nodes 0 to {}", slots.len() - 1);
        access(&mut slots[index])
    }

    #[track_caller]
    fn process(&self, index: usize) -> Process {
        match self.slot(index, |slot| slot.process.clone()) {
            Some(process) => process,
            None => panic!("node {index} is down; restart it first"),
        }
    }

    fn processes(&self) -> Vec<Option<Process>> {
        self.state.lock().slots.iter().map(|slot| slot.process.clone()).collect()
    }

    /// Returns the nodes that are up and have not failed, with their indexes.
    pub(super) fn running(&self) -> Vec<(usize, Node)> {
        let nodes = self.processes().into_iter().enumerate().filter_map(|(index, it)| Some((index, it?.node)));
        nodes.filter(|(_, node)| node.is_running()).collect()
    }

    /// Returns the status of each running node that `from` can reach, including its own.
    fn reachable(&self, from: usize) -> Vec<(usize, Arc<Status>)> {
        let nodes = self.running().into_iter().filter(|(index, _)| self.network.is_connected(from, *index));
        nodes.map(|(index, node)| (index, node.group().raft_status())).collect()
    }

    /// Returns the reachable voters that accept `leader` in its current term, including itself.
    fn supporters(&self, leader: usize, status: &Status) -> Vec<usize> {
        let supports = |theirs: &Status| {
            (theirs.term, theirs.leader) == (status.term, Some(status.id)) && status.membership.is_voter(theirs.id)
        };
        self.reachable(leader).into_iter().filter(|(_, theirs)| supports(theirs)).map(|(index, _)| index).collect()
    }

    fn find_leader(&self) -> Option<(usize, Arc<Status>)> {
        self.running().into_iter().map(|(index, node)| (index, node.group().raft_status())).find(|(index, status)| {
            status.role == Role::Leader
                && 2 * self.supporters(*index, status).len() > status.membership.voters().count()
        })
    }

    async fn poll<T>(&self, what: &str, find: impl Fn() -> Option<T>) -> T {
        let found = async {
            loop {
                if let Some(found) = find() {
                    return found;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        self.within_timeout(what, found).await
    }

    async fn within_timeout<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        let limit = self.state.lock().timeout;
        match timeout(limit, work).await {
            Ok(done) => done,
            Err(_) => panic!("timed out after {} s waiting for {what}\n{self}", limit.as_secs_f64()),
        }
    }
}

/// Describes each node on its own line.
impl fmt::Display for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let processes = self.processes();
        for (index, process) in processes.iter().enumerate() {
            write!(f, "node {index}: ")?;
            match process.as_ref().map(|process| process.node.status()) {
                None => write!(f, "down")?,
                Some(status) => match status.stopped {
                    Some(summary) => {
                        let reason = process.as_ref().and_then(|process| process.node.stopped().now_or_never());
                        write!(f, "stopped by itself: {}", reason.map_or(summary, |reason| reason.to_string()))?;
                    }
                    None => write!(
                        f,
                        "{} in term {}, last index {}, committed {}, applied {}",
                        status.role, status.term, status.last_index, status.commit_index, status.applied_index
                    )?,
                },
            }
            let cut_off = (0..processes.len()).filter(|other| !self.network.is_connected(index, *other));
            let cut_off: Vec<String> = cut_off.map(|other| other.to_string()).collect();
            if !cut_off.is_empty() {
                write!(f, "; cut off from {}", cut_off.join(", "))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("running", &self.nodes()).finish_non_exhaustive()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for Process { node, disk, .. } in self.processes().into_iter().flatten() {
            node.group().crash();
            disk.cut_power();
        }
        if !thread::panicking() {
            self.assert_no_fault();
        } else if let Some(fault) = self.take_fault() {
            eprintln!("possible cause: {fault}");
        }
    }
}
