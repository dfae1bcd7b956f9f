//! Routes the transport's frames and questions to the groups in this process.

mod answers;
mod newcomers;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, iter, mem,
    ops::Deref,
    slice,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use coracle_core::{FORMAT_MAX, FORMAT_MIN, GroupId, Message, NodeId, Withdrawal};
use coracle_replica::{Completion, Input};
use coracle_storage::StorageError;
use coracle_transport::{
    Address, Features, Frame, GroupHello, Hello, Host, Introduction, PROTOCOL_VERSION, Refusal, RefusalScope,
    RemoteProcess, Route,
};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

use crate::{
    bootstrap::{join_requests::JoinRequests, tombstone::Deletion},
    cluster::{
        format_support::FormatSupport,
        moves::Announced,
        neighbors::{Neighbors, PROCESS_GROUP},
        shared_state::SharedNodeState,
    },
    error::Configuration,
    handle::{Group, WeakGroup},
    inbox::{Control, Inbox},
};

/// Maximum number of groups that a process hosts at a time.
pub(crate) const GROUPS_MAX: usize = 100_000;

/// The groups that this process hosts. The transport's tasks call it, so it never blocks.
pub(crate) struct GroupHost {
    boot_nonce: u64,
    state: RwLock<State>,
    group_count: watch::Sender<usize>,
    /// Number of frames for groups that are not hosted.
    misdirected: AtomicU64,
    /// `None` in a process with a single group, which never hibernates.
    pub(crate) neighbors: Option<Arc<Neighbors>>,
    /// Notified when `State::suspects` has grown.
    has_suspects: Notify,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, HostedGroup>,
    /// Groups that stopped before their storage work finished. That work may still be running.
    unfinished: BTreeSet<GroupId>,
    reserved: BTreeSet<GroupId>,
    /// Deleted replicas that have not rejoined.
    deleted: BTreeMap<GroupId, Deletion>,
    /// Hosted groups that another process has reported as deleted.
    suspects: BTreeSet<GroupId>,
    /// Number of registrations issued so far.
    registrations: u64,
    /// Whether the store's files were deleted.
    is_storage_lost: bool,
}

impl State {
    fn check_free(&self, group: GroupId) -> Result<(), Configuration> {
        if self.groups.contains_key(&group) {
            return Err(Configuration::GroupTaken { group });
        }
        if self.unfinished.contains(&group) {
            return Err(Configuration::GroupLeftBehind { group });
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) struct HostedGroup {
    pub(crate) state: Arc<SharedNodeState>,
    pub(crate) inbox: Arc<Inbox>,
    /// `None` while the group starts.
    node: Option<WeakGroup>,
    join_requests: Arc<JoinRequests>,
    /// Distinguishes this run from the group's earlier runs.
    registration: u64,
}

impl GroupHost {
    pub(crate) fn new(boot_nonce: u64, neighbors: Option<Arc<Neighbors>>) -> GroupHost {
        let (group_count, _) = watch::channel(0);
        let misdirected = AtomicU64::new(0);
        let has_suspects = Notify::new();
        GroupHost { boot_nonce, state: RwLock::default(), group_count, misdirected, neighbors, has_suspects }
    }

    /// Reserves a group that is not hosted, until the reservation is dropped.
    pub(crate) fn reserve(self: Arc<Self>, group: GroupId) -> Result<Reservation, Configuration> {
        let mut state = self.state.write();
        state.check_free(group)?;
        if !state.reserved.insert(group) {
            return Err(Configuration::GroupTaken { group });
        }
        drop(state);
        Ok(Reservation { host: self, group })
    }

    /// Hosts a group until the registration is dropped.
    pub(crate) fn register(
        self: Arc<Self>,
        node: Arc<SharedNodeState>,
        inbox: Arc<Inbox>,
    ) -> Result<Registration, Configuration> {
        let group = node.group();
        let mut state = self.state.write();
        state.check_free(group)?;
        if state.groups.len() >= GROUPS_MAX {
            return Err(Configuration::TooManyGroups { max: GROUPS_MAX });
        }
        if state.is_storage_lost {
            return Err(Configuration::Invalid { what: Withdrawal::StorageLost.to_string() });
        }
        let join_requests = Arc::new(JoinRequests::new());
        state.registrations += 1;
        let registration = state.registrations;
        state.groups.insert(group, HostedGroup { state: node, inbox, node: None, join_requests, registration });
        self.group_count.send_replace(state.groups.len());
        drop(state);
        Ok(Registration { host: self, group, is_unfinished: false })
    }

    /// Makes all groups withdraw, and refuses new ones (C36).
    pub(crate) fn report_lost_storage(&self) {
        self.state.write().is_storage_lost = true;
        for group in self.select(|_| true) {
            group.inbox.push_control(Control::StorageLost);
        }
    }

    /// Stops all groups, as their next storage request would.
    pub(crate) fn report_stopped_store(&self, error: &StorageError) {
        for group in self.select(|_| true) {
            let failed = Completion::Failed { what: error.to_string(), is_log: false, is_damage: error.is_damage() };
            group.inbox.push_input(Input::Done(failed));
        }
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.state.read().groups.keys().copied().collect()
    }

    /// Returns the hosted groups that `is_wanted` accepts.
    pub(crate) fn select(&self, is_wanted: impl Fn(&SharedNodeState) -> bool) -> Vec<HostedGroup> {
        self.state.read().groups.values().filter(|hosted| is_wanted(&hosted.state)).cloned().collect()
    }

    pub(crate) fn node(&self, group: GroupId) -> Option<Group> {
        self.hosted(group)?.node?.upgrade().filter(Group::is_running)
    }

    pub(crate) fn is_deleted(&self, group: GroupId) -> bool {
        self.state.read().deleted.contains_key(&group)
    }

    pub(crate) fn is_group_deleted(&self, group: GroupId) -> bool {
        self.state.read().deleted.get(&group).is_some_and(|deletion| deletion.is_group_deleted)
    }

    pub(crate) fn set_deleted(&self, group: GroupId, deletion: Deletion) {
        self.state.write().deleted.insert(group, deletion);
    }

    fn suspect_deletion(&self, group: GroupId) {
        let mut state = self.state.write();
        if self.neighbors.is_some() && state.groups.contains_key(&group) && state.suspects.insert(group) {
            self.has_suspects.notify_one();
        }
    }

    /// Waits until other processes report hosted groups as deleted, and returns those groups.
    pub(crate) async fn suspects(&self) -> BTreeSet<GroupId> {
        self.has_suspects.notified().await;
        mem::take(&mut self.state.write().suspects)
    }

    /// Waits until this registration is no longer hosted.
    pub(crate) async fn wait_until_gone(&self, hosted: &HostedGroup) {
        let is_hosted = || self.hosted(hosted.state.group()).is_some_and(|now| now.registration == hosted.registration);
        let mut changes = self.group_count.subscribe();
        while is_hosted() && changes.changed().await.is_ok() {}
    }

    /// Waits until no group is hosted.
    pub(crate) async fn wait_until_empty(&self) {
        // The channel cannot close: its sender belongs to `self`.
        let _ = self.group_count.subscribe().wait_for(|count| *count == 0).await;
    }

    pub(crate) fn has_unfinished_groups(&self) -> bool {
        !self.state.read().unfinished.is_empty()
    }

    pub(crate) fn misdirected(&self) -> u64 {
        self.misdirected.load(Ordering::Relaxed)
    }

    pub(crate) fn hosted(&self, group: GroupId) -> Option<HostedGroup> {
        self.state.read().groups.get(&group).cloned()
    }

    /// Returns the neighbor table if `group` is reserved for process heartbeats.
    fn process_group(&self, group: GroupId) -> Option<&Neighbors> {
        self.neighbors.as_deref().filter(|_| group == PROCESS_GROUP)
    }

    /// Admits a process by its cluster formats, and records how side messages reach it.
    fn admit_version(&self, theirs: &GroupHello, formats: FormatSupport, has_carrier: bool) -> Result<(), Refusal> {
        if let Some(neighbors) = self.process_group(theirs.group) {
            if formats.max < FORMAT_MIN {
                return Err(Refusal::unsupported_format(FORMAT_MIN, formats.max));
            }
            neighbors.set_carrier(theirs.node, has_carrier);
            return Ok(());
        }
        let hosted = self.hosted(theirs.group).ok_or(Refusal::NoGroup)?;
        if hosted.state.admit_version(theirs, formats)? {
            hosted.inbox.push_control(Control::PeerFormatChanged);
        }
        hosted.state.set_carrier(theirs.node, has_carrier);
        hosted.state.peer_connected(theirs.node);
        Ok(())
    }

    fn hear(&self, frames: &[Frame]) {
        if let Some(neighbors) = &self.neighbors {
            neighbors.hear(frames);
        }
    }

    fn deliver(&self, group: GroupId, messages: impl Iterator<Item = Message>) {
        if let Some(neighbors) = self.process_group(group) {
            return messages.for_each(|message| neighbors.receive(&message));
        }
        let inbox = self.state.read().groups.get(&group).map(|hosted| hosted.inbox.clone());
        match inbox {
            Some(inbox) => inbox.push_messages(messages),
            // The group stopped after the transport checked the frame.
            None => drop(self.misdirected.fetch_add(messages.count() as u64, Ordering::Relaxed)),
        }
    }
}

/// Exclusive claim on a group, released on drop. Returned by [`Groups::reserve`](crate::Groups::reserve).
pub struct Reservation {
    host: Arc<GroupHost>,
    group: GroupId,
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.host.state.write().reserved.remove(&self.group);
    }
}

/// Keeps a group hosted until it is dropped.
pub(crate) struct Registration {
    host: Arc<GroupHost>,
    group: GroupId,
    /// Whether the group's storage work may still be running. If so, the group cannot restart in this process.
    pub(crate) is_unfinished: bool,
}

impl Registration {
    /// Records that the group runs as `node`.
    pub(crate) fn set_running(&self, node: WeakGroup) {
        let mut state = self.host.state.write();
        state.deleted.remove(&self.group);
        if let Some(hosted) = state.groups.get_mut(&self.group) {
            hosted.node = Some(node);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.host.state.write();
        let hosted = state.groups.remove(&self.group);
        if self.is_unfinished {
            state.unfinished.insert(self.group);
        }
        self.host.group_count.send_replace(state.groups.len());
        drop(state);
        // A runtime shutdown drops the event loop before it closes the inbox. Later requests would wait forever.
        if let Some(hosted) = hosted {
            hosted.inbox.close();
        }
    }
}

/// The groups, as they are reached through one listen address.
pub(crate) struct Listener {
    host: Arc<GroupHost>,
    /// Whether every caller has a peer certificate, or runs in this process.
    is_trusted: bool,
}

impl Listener {
    pub(crate) fn new(host: Arc<GroupHost>, bind: &Address) -> Listener {
        Listener { host, is_trusted: bind.is_tls() || matches!(bind.route(), Route::Memory { .. }) }
    }
}

impl Deref for Listener {
    type Target = GroupHost;

    fn deref(&self) -> &GroupHost {
        &self.host
    }
}

impl Host for Listener {
    fn hello(&self) -> Hello {
        let mut groups = self.groups();
        groups.push(PROCESS_GROUP);
        self.hello_for(&groups)
    }

    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        let process = groups.iter().find_map(|group| Some(self.process_group(*group)?.own.clone()));
        let groups: Vec<HostedGroup> = groups.iter().filter_map(|group| self.hosted(*group)).collect();
        let format_max = groups.iter().map(|hosted| hosted.state.bootstrap.formats.max).min().unwrap_or(FORMAT_MAX);
        let hold = groups.iter().filter_map(|hosted| hosted.state.bootstrap.formats.hold).min();
        let groups = groups.iter().map(|hosted| hosted.state.hello()).chain(process).collect();
        Hello { version: PROTOCOL_VERSION, features: u64::from(format_max), boot_nonce: self.boot_nonce, groups }
            .with_format_hold(hold)
            .with_carrier()
    }

    fn advertised(&self) -> Vec<Address> {
        // All groups in a process share its addresses.
        let any = self.state.read().groups.values().next().map(|hosted| hosted.state.clone());
        any.map(|state| Introduction::parse_addresses(&state.own().addresses)).unwrap_or_default()
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        if let Some(neighbors) = self.process_group(group) {
            return Some((neighbors.own.node, 0));
        }
        let state = self.state.read();
        let Some(HostedGroup { state, registration, .. }) = state.groups.get(&group) else {
            self.misdirected.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        Some((state.own().id, 2 * registration + u64::from(state.bootstrap.has_cluster())))
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        if let Some(neighbors) = self.process_group(theirs.group) {
            neighbors.admit(theirs)?;
            neighbors.admit_boot(theirs.node, process.boot_nonce, &process.addresses)?;
        } else {
            let HostedGroup { state, inbox, .. } = self.hosted(theirs.group).ok_or(Refusal::NoGroup)?;
            state.admit(theirs).inspect_err(|_| {
                if state.lone.rival.get().is_some() && state.withdrawal.get().is_none() {
                    inbox.push_control(Control::LoneClusterChanged);
                }
            })?;
            let announced = Announced { boot_nonce: process.boot_nonce, addresses: process.addresses.clone() };
            state.admit_boot(theirs, announced)?;
        }
        let Features { format_max, format_hold, has_carrier, .. } = process.features;
        self.admit_version(theirs, FormatSupport { max: format_max, hold: format_hold }, has_carrier)
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        match self.process_group(group) {
            Some(neighbors) => neighbors.addresses(node),
            None => self.hosted(group).map(|hosted| hosted.state.addresses_of(node)).unwrap_or_default(),
        }
    }

    fn receive(&self, mut frames: Vec<Frame>) {
        self.hear(&frames);
        // A stable sort keeps each group's frames in order.
        frames.sort_by_key(|frame| frame.group);
        let mut frames = frames.into_iter().peekable();
        while let Some(group) = frames.peek().map(|frame| frame.group) {
            let of_group = iter::from_fn(|| frames.next_if(|frame| frame.group == group));
            let mut messages = of_group.map(|frame| frame.message);
            self.deliver(group, &mut messages);
            // A group that is not running leaves its messages in the iterator.
            messages.for_each(drop);
        }
    }

    fn receive_one(&self, frame: Frame) {
        self.hear(slice::from_ref(&frame));
        self.deliver(frame.group, iter::once(frame.message));
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        if let Some(hosted) = self.hosted(group) {
            hosted.state.peer_lost(peer);
            hosted.inbox.push_unreachable(peer);
        }
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope) {
        // A process's refusal does not name its group, so `Stranger` is ambiguous if there are several groups.
        let is_stranger = matches!(refusal, Refusal::Stranger { .. });
        if scope == RefusalScope::Process && is_stranger && self.state.read().groups.len() != 1 {
            return;
        }
        let Some(HostedGroup { state, inbox, .. }) = self.hosted(group) else { return };
        match refusal {
            Refusal::Copied { node } if *node == state.own().id => {
                if let Some(suppressed) = state.moved_log.permit() {
                    tracing::error!(%peer, suppressed, "rejected by a peer: another process has this node's identity, so one data directory is a copy of the other");
                    inbox.push_control(Control::Copied);
                }
            }
            Refusal::Stranger { node } if *node == state.own().id && state.add_rejection(peer) => {
                inbox.push_control(Control::Rejected);
            }
            _ => {}
        }
    }

    fn answer(&self, question: Bytes) -> Bytes {
        self.answer_question(question)
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Body, Term};

    use super::*;
    use crate::{
        inbox::{InboxLimits, Item},
        tests::{node_state, open_inbox, record},
    };

    fn frame(group: u64, round: u64) -> Frame {
        let body = Body::HeartbeatResponse { round, promise: 0 };
        Frame { group: GroupId(group), message: Message { from: NodeId(2), to: NodeId(1), term: Term(1), body } }
    }

    /// Returns the round number from each heartbeat response in the inbox.
    fn rounds(inbox: &Inbox) -> Vec<u64> {
        let mut items = Vec::new();
        inbox.take(&mut items);
        let round = |item: &Item| match item {
            Item::Input(Input::Message(Message { body: Body::HeartbeatResponse { round, .. }, .. })) => Some(*round),
            _ => None,
        };
        items.iter().filter_map(round).collect()
    }

    #[test]
    fn frames_reach_their_groups_in_order() {
        let host = Listener::new(Arc::new(GroupHost::new(1, None)), &Address::memory(1));
        let inboxes = [Arc::new(open_inbox()), Arc::new(open_inbox())];
        let limits = InboxLimits { messages_max: 1, message_bytes_max: 1, requests_max: 1, request_bytes_max: 1 };
        let starting = Arc::new(Inbox::new(limits));
        let register = |group, inbox: &Arc<Inbox>| {
            host.host.clone().register(Arc::new(node_state(group, 1, None)), inbox.clone()).unwrap()
        };
        let registrations = [register(1, &inboxes[0]), register(2, &inboxes[1]), register(3, &starting)];
        host.receive(vec![frame(2, 1), frame(1, 2), frame(3, 3), frame(9, 4), frame(2, 5), frame(1, 6)]);
        assert_eq!((rounds(&inboxes[0]), rounds(&inboxes[1])), (vec![2, 6], vec![1, 5]));
        assert_eq!(host.misdirected(), 1);
        drop(registrations);
        host.receive(vec![frame(1, 7)]);
        assert_eq!((host.misdirected(), host.replica(GroupId(1)), host.misdirected()), (2, None, 3));
    }

    #[test]
    fn c01_each_group_admits_only_its_own_members() {
        let host = Listener::new(Arc::new(GroupHost::new(1, None)), &Address::memory(1));
        let register = |group, members: [u64; 2]| {
            let state = Arc::new(node_state(group, 1, None));
            state.set_peers(members.map(|id| (NodeId(id), record(id))).into());
            host.host.clone().register(state, Arc::new(open_inbox())).unwrap()
        };
        let _registrations = [register(1, [1, 2]), register(2, [1, 3])];
        let theirs = |group| node_state(group, 2, None).hello();
        assert_eq!(host.admit(&theirs(1), &RemoteProcess::new(&host.hello(), &[])), Ok(()));
        assert_eq!(
            host.admit(&theirs(2), &RemoteProcess::new(&host.hello(), &[])),
            Err(Refusal::Stranger { node: NodeId(2) })
        );
        assert_eq!(host.admit(&theirs(3), &RemoteProcess::new(&host.hello(), &[])), Err(Refusal::NoGroup));
        assert_eq!(host.hello().groups.len(), 2);
    }
}
