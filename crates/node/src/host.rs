//! Receiver of the transport's frames and questions, which passes them to the groups of the process.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, iter,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use coracle_core::{FORMAT_MAX, GroupId, Message, NodeId};
use coracle_replica::{Envelope, Inquiry, InviteAnswer, JoinAnswer, JoinRefusal, Wire};
use coracle_storage::MachineId;
use coracle_transport::{Address, Frame, GroupHello, Hello, Host, Introduction, PROTOCOL_VERSION, Refusal};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::{
    bootstrap::join_requests::JoinRequests,
    cluster::{
        applied::{AppliedQuestion, encode_answer},
        member_requests::MemberRequest,
        metadata::{ACCEPTED, Announcement},
        moves::Announced,
        shared_state::SharedNodeState,
        state_questions::StateQuestion,
    },
    error::Configuration,
    inbox::{Control, Inbox},
};

/// Maximum number of groups that a process hosts at a time.
pub(crate) const GROUPS_MAX: usize = 100_000;

/// See the module. The transport's tasks call it, so it never blocks.
pub(crate) struct GroupHost {
    boot_nonce: u64,
    state: RwLock<State>,
    group_count: watch::Sender<usize>,
    /// Number of frames for groups that are not hosted.
    misdirected: AtomicU64,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, HostedGroup>,
    /// Groups that have ended before their storage work was finished. It may still be carried out.
    unfinished: BTreeSet<GroupId>,
    reserved: BTreeSet<GroupId>,
    /// Number of registrations so far.
    registrations: u64,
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
struct HostedGroup {
    state: Arc<SharedNodeState>,
    inbox: Arc<Inbox>,
    join_requests: Arc<JoinRequests>,
    /// Distinguishes this start of the group from earlier ones.
    registration: u64,
}

impl GroupHost {
    pub(crate) fn new(boot_nonce: u64) -> GroupHost {
        let (group_count, _) = watch::channel(0);
        GroupHost { boot_nonce, state: RwLock::default(), group_count, misdirected: AtomicU64::new(0) }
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
        let join_requests = Arc::new(JoinRequests::new());
        state.registrations += 1;
        let registration = state.registrations;
        state.groups.insert(group, HostedGroup { state: node, inbox, join_requests, registration });
        self.group_count.send_replace(state.groups.len());
        drop(state);
        Ok(Registration { host: self, group, is_unfinished: false })
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.state.read().groups.keys().copied().collect()
    }

    pub(crate) fn inboxes(&self) -> Vec<Arc<Inbox>> {
        self.state.read().groups.values().map(|hosted| hosted.inbox.clone()).collect()
    }

    /// Waits until no group is hosted.
    pub(crate) async fn wait_until_empty(&self) {
        // The channel cannot close: its sender belongs to `self`.
        let _ = self.group_count.subscribe().wait_for(|count| *count == 0).await;
    }

    pub(crate) fn has_unfinished_groups(&self) -> bool {
        !self.state.read().unfinished.is_empty()
    }

    /// Returns the number of frames for groups that are not hosted.
    pub(crate) fn misdirected(&self) -> u64 {
        self.misdirected.load(Ordering::Relaxed)
    }

    fn hosted(&self, group: GroupId) -> Option<HostedGroup> {
        self.state.read().groups.get(&group).cloned()
    }

    /// Answers a bootstrap question, an invitation or a join request.
    fn answer_inquiry(&self, question: Envelope) -> Envelope {
        let inquiry = Inquiry::decode(&question.message)
            .inspect_err(|error| tracing::debug!(%error, "ignored an invalid request from another process"));
        let Some((hosted, inquiry)) = inquiry.ok().and_then(|inquiry| Some((self.hosted(inquiry.group())?, inquiry)))
        else {
            return Envelope { machine: None, message: Bytes::new() };
        };
        let refusal = question.machine.and_then(|theirs| hosted.refuse_machine(&inquiry, theirs));
        let message = refusal.or_else(|| hosted.answer(inquiry)).unwrap_or_default();
        Envelope { machine: Some(hosted.state.bootstrap.machine.clone()), message }
    }

    fn deliver(&self, group: GroupId, messages: impl Iterator<Item = Message>) {
        let inbox = self.state.read().groups.get(&group).map(|hosted| hosted.inbox.clone());
        match inbox {
            Some(inbox) => inbox.push_messages(messages),
            // The group has ended since the transport checked the frame.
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
    /// Whether some of the group's storage work may still be running. If so, the group cannot restart in this process.
    pub(crate) is_unfinished: bool,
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
        // A runtime that ends drops the event loop before that closes the inbox. Later requests would wait forever.
        if let Some(hosted) = hosted {
            hosted.inbox.close();
        }
    }
}

impl Host for GroupHost {
    fn hello(&self) -> Hello {
        self.hello_for(&self.groups())
    }

    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        let groups: Vec<HostedGroup> = groups.iter().filter_map(|group| self.hosted(*group)).collect();
        let format_max = groups.iter().map(|hosted| hosted.state.bootstrap.format_max).min().unwrap_or(FORMAT_MAX);
        let groups = groups.iter().map(|hosted| hosted.state.hello()).collect();
        Hello { version: PROTOCOL_VERSION, features: u64::from(format_max), boot_nonce: self.boot_nonce, groups }
    }

    fn advertised(&self) -> Vec<Address> {
        // All groups of a process have its addresses.
        let any = self.state.read().groups.values().next().map(|hosted| hosted.state.clone());
        any.map(|state| Introduction::parse_addresses(&state.own().addresses)).unwrap_or_default()
    }

    fn hosts(&self, group: GroupId) -> Option<NodeId> {
        let node = self.state.read().groups.get(&group).map(|hosted| hosted.state.own().id);
        if node.is_none() {
            self.misdirected.fetch_add(1, Ordering::Relaxed);
        }
        node
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        let state = self.state.read();
        let HostedGroup { state, registration, .. } = state.groups.get(&group)?;
        Some((state.own().id, 2 * registration + u64::from(state.bootstrap.has_cluster())))
    }

    fn admit(&self, theirs: &GroupHello) -> Result<(), Refusal> {
        self.hosted(theirs.group).ok_or(Refusal::NoGroup)?.state.admit(theirs)
    }

    fn admit_process(&self, theirs: &GroupHello, boot_nonce: u64, addresses: &[Address]) -> Result<(), Refusal> {
        let hosted = self.hosted(theirs.group).ok_or(Refusal::NoGroup)?;
        hosted.state.admit_process(theirs, Announced { boot_nonce, addresses: addresses.to_vec() })
    }

    fn admit_format(&self, theirs: &GroupHello, format_max: u32) -> Result<(), Refusal> {
        let hosted = self.hosted(theirs.group).ok_or(Refusal::NoGroup)?;
        if hosted.state.admit_format(theirs, format_max)? {
            hosted.inbox.push_control(Control::PeerFormatChanged);
        }
        hosted.state.peer_connected(theirs.node);
        Ok(())
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.hosted(group).map(|hosted| hosted.state.addresses_of(node)).unwrap_or_default()
    }

    fn receive(&self, mut frames: Vec<Frame>) {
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
        self.deliver(frame.group, iter::once(frame.message));
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        if let Some(hosted) = self.hosted(group) {
            hosted.state.peer_lost(peer);
            hosted.inbox.push_unreachable(peer);
        }
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal) {
        // This refusal does not name its group, so being a stranger is ambiguous if there are several.
        if !matches!(refusal, Refusal::Stranger { .. }) || self.state.read().groups.len() == 1 {
            self.refused_group(group, peer, refusal);
        }
    }

    fn refused_group(&self, group: GroupId, peer: NodeId, refusal: &Refusal) {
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
        if let Some(StateQuestion { group, leader, position }) = StateQuestion::decode(&question) {
            let hosted = self.hosted(group).filter(|hosted| hosted.state.own().id == leader);
            return hosted.map(|it| it.state.state_questions.ask(position, &it.inbox)).unwrap_or_default();
        }
        if let Some(question) = AppliedQuestion::decode(&question) {
            let applied = self.hosted(question.group).and_then(|hosted| hosted.state.applied_index(question));
            return applied.map(encode_answer).unwrap_or_default();
        }
        if let Some(announcement) = Announcement::decode(question.clone()) {
            let hosted = self.hosted(announcement.group);
            let is_accepted = hosted.is_some_and(|hosted| hosted.state.accept_metadata(announcement));
            return Bytes::from_static(if is_accepted { ACCEPTED } else { b"" });
        }
        if let Some(request) = MemberRequest::decode(question.clone()) {
            let hosted = self.hosted(request.group);
            return hosted.map(|hosted| hosted.state.answer_member(request)).unwrap_or_default();
        }
        match Envelope::decode(&question) {
            Ok(envelope) => self.answer_inquiry(envelope).encode(),
            Err(_) => self.answer_inquiry(Envelope { machine: None, message: question }).message,
        }
    }
}

impl HostedGroup {
    /// Returns the refusal of an invitation or a join request from a node with a different state machine (C28).
    /// A different cluster name takes precedence, and in a bootstrap the asking node decides.
    fn refuse_machine(&self, inquiry: &Inquiry, theirs: MachineId) -> Option<Bytes> {
        let (ours, name) = (self.state.bootstrap.machine.clone(), &self.state.own().cluster_name);
        match inquiry {
            _ if ours.is_compatible(&theirs) => None,
            Inquiry::Invite(invite) if invite.cluster_name == *name => {
                Some(InviteAnswer::Refused(JoinRefusal::StateMachine { node: ours, cluster: theirs }).encode())
            }
            Inquiry::Join(request) if request.cluster_name == *name && self.state.bootstrap.cluster().is_some() => {
                Some(JoinAnswer::Refused(JoinRefusal::StateMachine { node: theirs, cluster: ours }).encode())
            }
            _ => None,
        }
    }

    /// Answers another node's question about a bootstrap. Returns `None` while the group is not ready to answer.
    fn answer(&self, inquiry: Inquiry) -> Option<Bytes> {
        match inquiry {
            Inquiry::Founding(question) => {
                let answer = self.state.bootstrap.answer(&question)?;
                let own = self.state.own();
                if (question.id, question.incarnation) == (own.id, own.incarnation)
                    && question.addresses != own.addresses
                {
                    self.state.report_copy(&question.addresses);
                }
                Some(answer.encode())
            }
            Inquiry::Invite(invite) => {
                let (answer, is_new) = self.state.bootstrap.answer_invite(&invite)?;
                if is_new {
                    self.inbox.push_control(Control::PeersHinted);
                }
                Some(answer.encode())
            }
            Inquiry::Join(request) => {
                let status = self.state.status()?;
                Some(self.join_requests.answer(&self.state, &self.inbox, &status, request).encode())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Body, Term};
    use coracle_replica::Input;

    use super::*;
    use crate::{
        inbox::{InboxLimits, Item},
        tests::{node_state, open_inbox, record},
    };

    fn frame(group: u64, round: u64) -> Frame {
        let body = Body::HeartbeatResponse { round, promise: 0 };
        Frame { group: GroupId(group), message: Message { from: NodeId(2), to: NodeId(1), term: Term(1), body } }
    }

    /// Returns the rounds of the heartbeat responses in the inbox.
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
        let (host, inboxes) = (Arc::new(GroupHost::new(1)), [Arc::new(open_inbox()), Arc::new(open_inbox())]);
        let limits = InboxLimits { messages_max: 1, message_bytes_max: 1, requests_max: 1, request_bytes_max: 1 };
        let starting = Arc::new(Inbox::new(limits));
        let register = |group, inbox: &Arc<Inbox>| {
            host.clone().register(Arc::new(node_state(group, 1, None)), inbox.clone()).unwrap()
        };
        let registrations = [register(1, &inboxes[0]), register(2, &inboxes[1]), register(3, &starting)];
        host.receive(vec![frame(2, 1), frame(1, 2), frame(3, 3), frame(9, 4), frame(2, 5), frame(1, 6)]);
        assert_eq!((rounds(&inboxes[0]), rounds(&inboxes[1])), (vec![2, 6], vec![1, 5]));
        assert_eq!(host.misdirected(), 1);
        drop(registrations);
        host.receive(vec![frame(1, 7)]);
        assert_eq!((host.misdirected(), host.hosts(GroupId(1)), host.misdirected()), (2, None, 3));
    }

    #[test]
    fn c01_each_group_admits_only_its_own_members() {
        let host = Arc::new(GroupHost::new(1));
        let register = |group, members: [u64; 2]| {
            let state = Arc::new(node_state(group, 1, None));
            state.set_peers(members.map(|id| (NodeId(id), record(id))).into());
            host.clone().register(state, Arc::new(open_inbox())).unwrap()
        };
        let _registrations = [register(1, [1, 2]), register(2, [1, 3])];
        let theirs = |group| node_state(group, 2, None).hello();
        assert_eq!(host.admit(&theirs(1)), Ok(()));
        assert_eq!(host.admit(&theirs(2)), Err(Refusal::Stranger { node: NodeId(2) }));
        assert_eq!(host.admit(&theirs(3)), Err(Refusal::NoGroup));
        assert_eq!(host.hello().groups.len(), 2);
    }
}
