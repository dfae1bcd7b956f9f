//! Replicas that are connected in memory and run on virtual time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{
    Base, Body, Config, Entry, EntryBatch, FORMAT_MAX, FORMAT_MIN, GroupId, Index, LogTime, Membership, Message,
    NodeId, Persist, Rng, Time,
};

use coracle_storage::{LoadedState, LogBatch, LogStore, StateMachine};

use super::{Disk, List, MemoryLog, MemorySnapshots, list_of};
use crate::{
    Completion, Consistency, Effect, Input, LogWorker, NoSpace, Replica, ReplicaOptions, Reply, RequestError,
    RequestId, SnapshotWorker, StateRefusal, StateWorker, Work, recover_node, snapshot_of,
};

const GROUP: GroupId = GroupId(1);

/// Message faults of the network, each in percent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) dropped: u64,
    pub(crate) repeated: u64,
    pub(crate) reordered: u64,
}

/// Properties of all nodes of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct Build {
    pub(crate) configure: fn(&mut ReplicaOptions),
    /// Creates the state machine from its flushed state.
    pub(crate) open: fn(Option<Disk>) -> Box<dyn StateMachine>,
    /// Returns how far the node's clock is ahead, from the node's ID and the number of its starts.
    pub(crate) clock_offset: fn(NodeId, u64) -> Duration,
    /// Cluster format at the bootstrap.
    pub(crate) format: u32,
}

/// A node: its stores survive a restart, and `running` does not.
struct Node {
    id: NodeId,
    log: Arc<MemoryLog>,
    snapshots: Arc<MemorySnapshots>,
    /// The flushed state of a durable state machine.
    disk: Option<Disk>,
    boots: u64,
    running: Option<Running>,
}

struct Running {
    replica: Replica,
    log: LogWorker,
    state: StateWorker,
    snapshots: SnapshotWorker,
    inbox: VecDeque<Input>,
    write: Option<Persist>,
    wake: Option<Time>,
    /// Difference between the node's clock and the virtual time.
    clock_offset: Duration,
    fatal: Option<String>,
    /// Whether the replica already knows that there is no space for the pending write.
    is_full_reported: bool,
}

pub(crate) struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    membership: Membership,
    pub(crate) now: Time,
    rng: Rng,
    pub(crate) faults: Faults,
    /// Messages that are lost in addition to `faults`.
    pub(crate) lost: fn(&Message) -> bool,
    /// Directed links that are down.
    pub(crate) cut: BTreeSet<(NodeId, NodeId)>,
    /// Nodes whose disks are full.
    pub(crate) full: BTreeSet<NodeId>,
    pub(crate) build: Build,
    last_request: u64,
    /// Reply to each request. A second reply is a failure.
    replies: BTreeMap<RequestId, Result<Reply, RequestError>>,
    /// Delivered messages, except heartbeats.
    pub(crate) delivered: Vec<Message>,
}

impl Cluster {
    /// Creates the nodes 1 to `count`, which are all voters. As after a real bootstrap, only a single node begins with
    /// the latest cluster format.
    pub(crate) fn new(count: u64, is_durable: bool, seed: u64, configure: fn(&mut ReplicaOptions)) -> Cluster {
        let format = if count == 1 { FORMAT_MAX } else { FORMAT_MIN };
        Cluster::of_lists(count, is_durable, format, seed, configure)
    }

    /// Creates durable nodes whose log begins with this cluster format.
    pub(crate) fn with_format(count: u64, format: u32, seed: u64, configure: fn(&mut ReplicaOptions)) -> Cluster {
        Cluster::of_lists(count, true, format, seed, configure)
    }

    fn of_lists(count: u64, is_durable: bool, format: u32, seed: u64, configure: fn(&mut ReplicaOptions)) -> Cluster {
        let open = |disk| -> Box<dyn StateMachine> { Box::new(List::new(disk)) };
        Cluster::with_build(
            count,
            is_durable,
            seed,
            Build { configure, open, clock_offset: |_, _| Duration::ZERO, format },
        )
    }

    pub(crate) fn with_build(count: u64, is_durable: bool, seed: u64, build: Build) -> Cluster {
        let membership = Membership::of_voters((1..=count).map(NodeId)).with_format(build.format);
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            membership,
            now: Time::ZERO,
            rng: Rng::new(seed),
            faults: Faults::default(),
            lost: |_| false,
            cut: BTreeSet::new(),
            full: BTreeSet::new(),
            build,
            last_request: 0,
            replies: BTreeMap::new(),
            delivered: Vec::new(),
        };
        for id in (1..=count).map(NodeId) {
            let log = Arc::new(MemoryLog::founded(&cluster.membership));
            let snapshots = Arc::new(MemorySnapshots::default());
            let disk = is_durable.then(Disk::default);
            cluster.nodes.insert(id, Node { id, log, snapshots, disk, boots: 0, running: None });
            cluster.start(id);
        }
        cluster
    }

    pub(crate) fn start(&mut self, id: NodeId) {
        let seed = self.rng.next_u64();
        let node = self.nodes.get_mut(&id).unwrap();
        node.boots += 1;
        let mut options = ReplicaOptions::new(Config::new(id, seed), id.0 * 1000 + node.boots);
        (self.build.configure)(&mut options);
        let clock_offset = (self.build.clock_offset)(id, node.boots);
        // An unflushed state is lost.
        let mut machine = (self.build.open)(node.disk.clone());
        let start = recover_node(id, &*node.log, &*node.snapshots, &mut *machine, GROUP, 1 << 20).unwrap().unwrap();
        let mut replica = Replica::new(options, start, self.now.plus(clock_offset)).unwrap();
        let state = StateWorker::new(machine, node.snapshots.clone());
        replica.set_state_time(state.time());
        replica.set_state_health(state.health().cloned());
        node.running = Some(Running {
            replica,
            log: LogWorker::new(node.log.clone(), GROUP),
            state,
            snapshots: SnapshotWorker::new(node.snapshots.clone()),
            inbox: VecDeque::new(),
            write: None,
            wake: Some(self.now),
            clock_offset,
            fatal: None,
            is_full_reported: false,
        });
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().running = None;
    }

    /// Deletes the snapshots of a stopped node.
    pub(crate) fn lose_snapshots(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().snapshots = Arc::default();
    }

    /// Changes a byte in each complete snapshot of a node.
    pub(crate) fn damage_snapshots(&mut self, id: NodeId) {
        self.nodes[&id].snapshots.damage(0);
    }

    /// Deletes the state of a stopped node, and its log up to `index`.
    pub(crate) fn lose_state(&mut self, id: NodeId, index: Index) {
        self.lose_snapshots(id);
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk = node.disk.take().map(|_| Disk::default());
        let found = node.log.recover(GROUP, 1 << 20).unwrap();
        let term = found.terms.iter().rev().find(|(first, _)| *first <= index).map(|(_, term)| *term).unwrap();
        let membership = Some(self.membership.clone());
        let base = Base { index, term, membership_index: Index(1), membership };
        let batch = LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![]) };
        node.log.write(&[batch]).unwrap();
    }

    /// Gives a node a state from another place, if the leader confirms its position.
    pub(crate) fn load_state(&mut self, id: NodeId, leader: NodeId, loaded: LoadedState) -> Result<(), StateRefusal> {
        let (membership_index, membership) = self.replica(leader).confirm_state(&loaded.position)?;
        let piece = snapshot_of(loaded, membership_index, membership.clone());
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        let term = running.replica.raft().term();
        running.inbox.push_back(Input::Done(running.snapshots.store(id, term, piece)));
        Ok(())
    }

    pub(crate) fn is_running(&self, id: NodeId) -> bool {
        self.nodes[&id].running.is_some()
    }

    pub(crate) fn replica(&self, id: NodeId) -> &Replica {
        &self.nodes[&id].running.as_ref().unwrap().replica
    }

    /// Lets node `id` complete a handshake with `peer`, which supports cluster formats up to `format`.
    pub(crate) fn set_peer_format(&mut self, id: NodeId, peer: NodeId, format: u32) {
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        running.replica.set_peer_format(peer, format);
        running.inbox.push_back(Input::Time);
    }

    /// Calls a method of a replica, and lets the node run afterwards.
    pub(crate) fn call(&mut self, id: NodeId, method: impl FnOnce(&mut Replica)) {
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        running.replica.handle(self.now.plus(running.clock_offset), Input::Time);
        method(&mut running.replica);
        self.input(id, Input::Time);
    }

    pub(crate) fn fatal(&self, id: NodeId) -> Option<&str> {
        self.nodes[&id].running.as_ref().unwrap().fatal.as_deref()
    }

    pub(crate) fn log(&self, id: NodeId) -> &Arc<MemoryLog> {
        &self.nodes[&id].log
    }

    /// Returns the times in the node's log.
    pub(crate) fn log_times(&self, id: NodeId) -> Vec<LogTime> {
        let found = self.nodes[&id].log.recover(GROUP, usize::MAX).unwrap();
        found.tail.iter().flat_map(EntryBatch::entries).filter_map(Entry::log_time).collect()
    }

    pub(crate) fn list(&mut self, id: NodeId) -> Vec<u64> {
        let running = self.nodes.get_mut(&id).unwrap().running.as_mut().unwrap();
        list_of(&running.state.machine().query(&[]).unwrap())
    }

    pub(crate) fn input(&mut self, id: NodeId, input: Input) {
        if let Some(running) = &mut self.nodes.get_mut(&id).unwrap().running {
            running.inbox.push_back(input);
        }
    }

    /// Proposes the request's own number as the command.
    pub(crate) fn propose(&mut self, id: NodeId) -> RequestId {
        self.last_request += 1;
        let request = RequestId(self.last_request);
        let command = Bytes::copy_from_slice(&self.last_request.to_be_bytes());
        self.input(id, Input::Propose { request, command });
        request
    }

    pub(crate) fn query(&mut self, id: NodeId, consistency: Consistency) -> RequestId {
        self.last_request += 1;
        let request = RequestId(self.last_request);
        self.input(id, Input::Query { request, query: Bytes::new(), consistency });
        request
    }

    pub(crate) fn reply(&self, request: RequestId) -> Option<&Result<Reply, RequestError>> {
        self.replies.get(&request)
    }

    pub(crate) fn replies(&self) -> &BTreeMap<RequestId, Result<Reply, RequestError>> {
        &self.replies
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leaders = self.nodes.values().filter_map(|node| {
            let status = node.running.as_ref()?.replica.status();
            let is_isolated = self.nodes.len() > 1
                && self.cut.iter().filter(|(from, _)| *from == node.id).count() + 1 >= self.nodes.len();
            (status.role == coracle_core::Role::Leader && !is_isolated).then_some((status.term, node.id))
        });
        leaders.max().map(|(_, id)| id)
    }

    /// Cuts all links from and to a node.
    pub(crate) fn isolate(&mut self, id: NodeId) {
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
    }

    /// Runs until `is_done` returns true, or for `limit` of virtual time. Returns whether it was done.
    pub(crate) fn run_until(&mut self, limit: Duration, mut is_done: impl FnMut(&mut Cluster) -> bool) -> bool {
        let end = self.now.plus(limit);
        loop {
            self.run_until_idle();
            if is_done(self) {
                return true;
            }
            let next = self.nodes.values().filter_map(|node| node.running.as_ref()?.wake).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = end;
                return false;
            };
            // Time always advances a little, even if a timer is already due.
            self.now = next.max(self.now.plus(Duration::from_micros(100)));
            self.pass_time();
        }
    }

    pub(crate) fn run_for(&mut self, limit: Duration) {
        self.run_until(limit, |_| false);
    }

    /// Runs until a leader has committed an entry of its term, and returns the leader.
    pub(crate) fn elect(&mut self) -> NodeId {
        assert!(self.run_until(Duration::from_secs(30), |cluster| {
            cluster.leader().is_some_and(|id| cluster.replica(id).status().commit_index > Index(1))
        }));
        self.leader().unwrap()
    }

    fn pass_time(&mut self) {
        for node in self.nodes.values_mut() {
            if let Some(running) = node.running.as_mut().filter(|it| it.wake.is_some_and(|at| at <= self.now)) {
                running.inbox.push_back(Input::Time);
            }
        }
    }

    /// Runs all nodes until none has anything left to do at this time.
    fn run_until_idle(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for _ in 0..10_000 {
            let mut is_quiet = true;
            for id in &ids {
                is_quiet &= !self.run_node(*id);
            }
            if is_quiet {
                return;
            }
        }
        panic!("the replicas never become idle");
    }

    /// Lets one node handle its inputs and carry out its effects. Returns whether there were inputs.
    fn run_node(&mut self, id: NodeId) -> bool {
        let Some(running) = &mut self.nodes.get_mut(&id).unwrap().running else { return false };
        if running.inbox.is_empty() {
            return false;
        }
        let now = self.now.plus(running.clock_offset);
        for input in std::mem::take(&mut running.inbox) {
            running.replica.handle(now, input);
        }
        let mut sent = Vec::new();
        let mut polled = 0;
        loop {
            polled += 1;
            assert!(polled < 1_000_000, "the replica never becomes idle");
            match running.replica.poll() {
                Effect::Wake { at } => {
                    running.wake = at.map(|at| Time::ZERO.plus(at.since(Time::ZERO.plus(running.clock_offset))));
                    break;
                }
                Effect::Send(message) => sent.push(message),
                Effect::Reply { request, result } => {
                    let again = self.replies.insert(request, result);
                    assert!(again.is_none(), "{request:?} was answered twice");
                }
                effect => running.carry_out(effect),
            }
        }
        if running.write.is_some() && self.full.contains(&id) {
            if !std::mem::replace(&mut running.is_full_reported, true) {
                let no_space = NoSpace { place: "a disk".into(), needed: 1 };
                running.inbox.push_back(Input::Done(Completion::NoSpace(no_space)));
            }
        } else if let Some(write) = running.write.take() {
            running.is_full_reported = false;
            running.inbox.push_back(Input::Done(running.log.write(write)));
        }
        sent.into_iter().for_each(|message| self.deliver(message));
        true
    }

    fn deliver(&mut self, message: Message) {
        let is_cut = self.cut.contains(&(message.from, message.to));
        let Some(node) = self.nodes.get_mut(&message.to) else { return };
        let Some(running) = &mut node.running else { return };
        if is_cut || (self.lost)(&message) || self.rng.below(100) < self.faults.dropped {
            return;
        }
        let copies = if self.rng.below(100) < self.faults.repeated { 2 } else { 1 };
        for _ in 0..copies {
            if !matches!(message.body, Body::Heartbeat { .. } | Body::HeartbeatResponse { .. }) {
                self.delivered.push(message.clone());
            }
            let input = Input::Message(message.clone());
            if self.rng.below(100) < self.faults.reordered {
                running.inbox.push_front(input);
            } else {
                running.inbox.push_back(input);
            }
        }
    }
}

impl Running {
    fn carry_out(&mut self, effect: Effect) {
        let completion = match effect {
            Effect::Write(write) => {
                let earlier = self.write.replace(write);
                assert!(earlier.is_none(), "the replica has two writes in flight");
                return;
            }
            Effect::ReadLog { request, from, to, bytes_max } => self.log.read(request, from, to, bytes_max),
            Effect::ScrubLog { from, to, bytes_max } => self.log.scrub(from, to, bytes_max),
            Effect::State(effect) => match self.state.run(effect) {
                Work::Done(completion) => completion,
                Work::Snapshot(job) => job.run(),
            },
            Effect::ReadSnapshot { peer, content, offset, len } => self.snapshots.read(peer, content, offset, len),
            Effect::ScrubSnapshot { content, offset, len } => self.snapshots.scrub(content, offset, len),
            Effect::PruneSnapshots { content } => self.snapshots.prune(content),
            Effect::StoreSnapshot { from, term, piece } => self.snapshots.store(from, term, *piece),
            Effect::Fatal { what, .. } => {
                self.fatal = Some(what);
                return;
            }
            Effect::Event(_) | Effect::Send(_) | Effect::Reply { .. } | Effect::Wake { .. } => return,
        };
        if let Completion::Failed { .. } = &completion {
            assert!(self.fatal.is_none(), "the stopped replica has requested more work");
        }
        self.inbox.push_back(Input::Done(completion));
    }
}
