//! The send queue for one remote process.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use coracle_core::{Body, Forwarded, GroupId, Incarnation, Message, NodeId, encoded_len};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    Address, Frame, LogLimit, PeerStats, Sent,
    links::{LOG_INTERVAL, Queued, queue::Lanes},
};

/// Send queue limits for one remote process.
///
/// The queue has one lane for each peer's first few KiB and another for backlogs. The limits apply to each lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkLimits {
    /// Maximum total size of queued frames, in bytes.
    pub queue_bytes_max: usize,
    /// Maximum number of queued frames.
    pub queue_frames_max: usize,
    /// Maximum frame size in bytes.
    pub frame_bytes_max: usize,
}

/// A node that a remote process hosts.
#[derive(Debug)]
pub struct Member {
    /// The node's group.
    pub group: GroupId,
    /// The node's ID.
    pub id: NodeId,
    /// The node's expected incarnation.
    pub incarnation: Incarnation,
    /// The node's counters.
    pub counters: Arc<Counters>,
}

/// Per-peer counters, which survive address changes.
#[derive(Debug, Default)]
pub struct Counters {
    is_connected: AtomicBool,
    frames_sent: AtomicU64,
    frames_received: AtomicU64,
    frames_dropped: AtomicU64,
    bytes_sent: AtomicU64,
    bytes_received: AtomicU64,
    /// The latest connection that delivered a frame from the node.
    connection: AtomicU64,
    /// Bytes queued for the node in each lane.
    pub(super) small_bytes: AtomicUsize,
    pub(super) backlog_bytes: AtomicUsize,
}

impl Counters {
    /// Returns all counters.
    pub fn stats(&self) -> PeerStats {
        PeerStats {
            is_connected: self.is_connected(),
            frames_sent: self.frames_sent.load(Ordering::Relaxed),
            frames_received: self.frames_received.load(Ordering::Relaxed),
            frames_dropped: self.frames_dropped.load(Ordering::Relaxed),
            bytes_sent: self.bytes_sent.load(Ordering::Relaxed),
            bytes_received: self.bytes_received.load(Ordering::Relaxed),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Sets whether the node is reachable over a connection.
    pub fn set_connected(&self, is_connected: bool) {
        self.is_connected.store(is_connected, Ordering::Relaxed);
    }

    /// Counts a written frame and its bytes.
    pub fn sent(&self, bytes: usize) {
        self.frames_sent.fetch_add(1, Ordering::Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a received frame and its bytes.
    pub fn received(&self, bytes: usize) {
        self.frames_received.fetch_add(1, Ordering::Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the latest connection that delivered a frame from the node, or 0 if there has been none.
    pub(super) fn connection(&self) -> u64 {
        self.connection.load(Ordering::Relaxed)
    }

    /// Switches the node's frames to this connection, unless a newer connection already delivers them.
    pub(super) fn set_connection(&self, connection: u64) {
        self.connection.fetch_max(connection, Ordering::Relaxed);
    }

    /// Counts a dropped frame.
    pub fn dropped(&self) {
        self.frames_dropped.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Frames are queued: there is a connection, or the next frame triggers a connection attempt.
    Ready,
    /// Frames are dropped: the last attempt failed, and the link is backing off.
    Down,
    /// Frames are dropped: no peer uses the link any more.
    Closed,
}

/// A remote process: the nodes it hosts and the frames queued for them.
#[derive(Debug)]
pub struct Link {
    /// The process's addresses, in the order to try.
    pub addresses: Vec<Address>,
    /// Rate limit for fault log lines.
    pub log: LogLimit,
    /// A separate rate limit for unreachable-peer log lines, so that they do not suppress faults.
    pub absence_log: LogLimit,
    limits: LinkLimits,
    queue: Mutex<Queue>,
    /// Notified when the queue becomes non-empty, and when the link closes. Only the link's task waits for it.
    changed: Notify,
    members: Mutex<Members>,
    /// Notified when a member is added or greeted. Only the link's task waits for it.
    joined: Notify,
    /// Notified when the process has connected to this one.
    heard: Notify,
    /// Whether the process accepts a second connection for urgent frames.
    accepts_urgent: AtomicBool,
    /// Whether an urgent frame has used that connection since the last check.
    is_bypassed: AtomicBool,
}

#[derive(Debug)]
struct Queue {
    phase: Phase,
    /// Whether to connect even though no frame is queued.
    is_greeting: bool,
    frames: Lanes,
    /// Members that were greeted, or whose frames were dropped for lack of a connection.
    tried: BTreeSet<(GroupId, NodeId)>,
}

#[derive(Debug, Default)]
struct Members {
    all: BTreeMap<(GroupId, NodeId), Arc<Member>>,
    /// Members that were added or greeted, and must be introduced even without a frame.
    new: BTreeSet<(GroupId, NodeId)>,
}

impl Members {
    fn look_up(&self, keys: BTreeSet<(GroupId, NodeId)>) -> Vec<Arc<Member>> {
        keys.iter().filter_map(|key| self.all.get(key).cloned()).collect()
    }
}

impl Link {
    /// Creates a link without members.
    pub fn new(addresses: Vec<Address>, limits: LinkLimits) -> Link {
        Link {
            addresses,
            log: LogLimit::new(1, LOG_INTERVAL),
            absence_log: LogLimit::new(1, LOG_INTERVAL),
            limits,
            queue: Mutex::new(Queue {
                phase: Phase::Ready,
                is_greeting: false,
                frames: Lanes::default(),
                tried: BTreeSet::new(),
            }),
            changed: Notify::new(),
            members: Mutex::default(),
            joined: Notify::new(),
            heard: Notify::new(),
            accepts_urgent: AtomicBool::new(false),
            is_bypassed: AtomicBool::new(false),
        }
    }

    /// Queues a frame, unless the queue is full or the process is unreachable.
    pub fn push(&self, frame: Frame, member: Arc<Member>) -> Sent {
        let size = frame_size(&frame.message);
        let mut queue = self.queue.lock();
        if queue.phase != Phase::Ready {
            queue.tried.insert((member.group, member.id));
            return Sent::Unreachable;
        }
        let was_empty = queue.frames.is_empty();
        if size > self.limits.frame_bytes_max || !queue.frames.push(frame, member, size, &self.limits) {
            return Sent::Full;
        }
        if was_empty {
            self.changed.notify_one();
        }
        Sent::Queued
    }

    /// Triggers a connection attempt without a frame, unless the last attempt has just failed.
    pub fn greet(&self) {
        let mut queue = self.queue.lock();
        queue.is_greeting = queue.phase == Phase::Ready;
        self.changed.notify_one();
    }

    /// Like [`Link::greet`], but also introduces a member on the connection.
    pub(super) fn greet_member(&self, group: GroupId, id: NodeId) {
        self.queue.lock().tried.insert((group, id));
        self.members.lock().new.insert((group, id));
        self.joined.notify_one();
        self.greet();
    }

    /// Waits for frames or a call to [`Link::greet`]. Returns `false` if the link is closed. Cancel safe.
    pub async fn ready(&self) -> bool {
        loop {
            {
                let queue = self.queue.lock();
                if queue.phase == Phase::Closed || !queue.frames.is_empty() || queue.is_greeting {
                    return queue.phase != Phase::Closed;
                }
            }
            self.changed.notified().await;
        }
    }

    /// Returns whether any frames are queued.
    pub fn is_waiting(&self) -> bool {
        !self.queue.lock().frames.is_empty()
    }

    /// Moves the frames for one write into `batch`: as many as fit into `bytes_max`, and at least one if there are any.
    /// Each member's frames keep their order.
    pub fn take(&self, bytes_max: usize, batch: &mut Vec<Queued>) {
        let mut queue = self.queue.lock();
        queue.is_greeting = false;
        queue.frames.take(bytes_max, batch);
    }

    /// Marks the link as failed, dropping queued frames and any new ones until [`Link::up`].
    pub fn down(&self) {
        self.fail();
        for member in self.members() {
            member.counters.set_connected(false);
        }
    }

    /// Like [`Link::down`], but without visiting every member.
    pub(crate) fn fail(&self) {
        self.clear(Phase::Down);
    }

    /// Returns the members that were greeted or lost a frame for lack of a connection, since the last call.
    pub(crate) fn take_tried(&self) -> Vec<Arc<Member>> {
        let tried = mem::take(&mut self.queue.lock().tried);
        self.members.lock().look_up(tried)
    }

    /// Records that the process has connected to this one, so it is probably reachable again.
    pub(super) fn hear(&self) {
        self.heard.notify_one();
    }

    /// Waits for [`Link::hear`].
    pub(crate) async fn heard(&self) {
        self.heard.notified().await;
    }

    pub(crate) fn set_accepts_urgent(&self, accepts: bool) {
        self.accepts_urgent.store(accepts, Ordering::Relaxed);
    }

    /// Returns whether an urgent frame may use a second connection, and records that it does.
    pub(super) fn bypass(&self) -> bool {
        let accepts = self.accepts_urgent.load(Ordering::Relaxed);
        self.is_bypassed.store(accepts, Ordering::Relaxed);
        accepts
    }

    /// Returns whether an urgent frame has used the second connection since the last call.
    pub(crate) fn take_bypassed(&self) -> bool {
        self.is_bypassed.swap(false, Ordering::Relaxed)
    }

    /// Accepts frames again, so that the next one triggers a connection attempt.
    pub fn up(&self) {
        let mut queue = self.queue.lock();
        if queue.phase == Phase::Down {
            queue.phase = Phase::Ready;
        }
    }

    /// Closes the link, which stops its task.
    pub fn close(&self) {
        self.clear(Phase::Closed);
        self.changed.notify_one();
    }

    /// Drops all frames and enters `phase`, unless the link is closed.
    fn clear(&self, phase: Phase) {
        let frames = {
            let mut queue = self.queue.lock();
            if queue.phase != Phase::Closed {
                queue.phase = phase;
            }
            queue.is_greeting = false;
            let frames = queue.frames.clear();
            queue.tried.extend(frames.iter().map(|queued| (queued.member.group, queued.member.id)));
            frames
        };
        frames.iter().for_each(|queued| queued.member.counters.dropped());
    }

    /// Returns the nodes that the process hosts, sorted by group.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().all.values().cloned().collect()
    }

    /// Returns whether the link holds this exact member, rather than a later member for the same node.
    pub(crate) fn contains(&self, member: &Arc<Member>) -> bool {
        self.members.lock().all.get(&(member.group, member.id)).is_some_and(|current| Arc::ptr_eq(current, member))
    }

    /// Returns the members that were added or greeted since the last call.
    pub(crate) fn take_new(&self) -> Vec<Arc<Member>> {
        let mut members = self.members.lock();
        let new = mem::take(&mut members.new);
        members.look_up(new)
    }

    /// Adds a node.
    pub fn join(&self, member: Arc<Member>) {
        let mut members = self.members.lock();
        members.new.insert((member.group, member.id));
        members.all.insert((member.group, member.id), member);
        self.joined.notify_one();
    }

    /// Waits until a node is added, returning immediately if one was added since the last call. Cancel safe.
    pub async fn joined(&self) {
        self.joined.notified().await;
    }

    /// Removes a node and returns whether it was the last.
    pub fn leave_member(&self, group: GroupId, id: NodeId) -> bool {
        self.queue.lock().tried.remove(&(group, id));
        let mut members = self.members.lock();
        members.new.remove(&(group, id));
        members.all.remove(&(group, id));
        members.all.is_empty()
    }
}

/// Estimates a message's encoded size without encoding it. The estimate is never far too low.
fn frame_size(message: &Message) -> usize {
    /// Fixed overhead per message: names, numbers and headers.
    const FIXED: usize = 128;
    /// Overhead per list item, for its length or outcome.
    const ITEM: usize = 16;
    /// Size that a node record rarely exceeds. Messages that carry a membership are far below the limits, so this is
    /// accurate enough.
    const NODE: usize = 256;
    FIXED
        + match &message.body {
            Body::AppendEntries { entries, .. } => encoded_len(entries),
            Body::FetchEntriesResponse { entries, base, .. } => {
                let membership = base.as_ref().and_then(|base| base.membership.as_ref());
                encoded_len(entries) + membership.map_or(0, |membership| NODE * membership.nodes.len())
            }
            Body::InstallSnapshot(piece) => piece.data.len() + NODE * piece.meta.membership.nodes.len(),
            Body::Propose { commands, .. } => commands.iter().map(|command| ITEM + command.len()).sum(),
            Body::ProposeResponse { outcomes, .. } => outcomes
                .iter()
                .map(|outcome| match outcome {
                    Forwarded::Applied { reply, .. } => 2 * ITEM + reply.len(),
                    _ => ITEM,
                })
                .sum(),
            _ => 0,
        }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Entry, EntryBatch, EntryKind, Index, InstallSnapshot, Membership, SnapshotMeta, Term};

    use super::*;

    const LIMITS: LinkLimits =
        LinkLimits { queue_bytes_max: 16 << 20, queue_frames_max: 16_384, frame_bytes_max: 8 << 20 };

    fn link(limits: LinkLimits) -> (Link, Arc<Member>) {
        let member = Member { group: GroupId(1), id: NodeId(2), incarnation: Incarnation(2), counters: Arc::default() };
        let member = Arc::new(member);
        let link = Link::new(Vec::new(), limits);
        link.join(member.clone());
        (link, member)
    }

    fn frame(command_len: usize) -> Frame {
        let commands = vec![Bytes::from(vec![0; command_len])];
        let body = Body::Propose { nonce: 0, sequence: 0, commands };
        Frame { group: GroupId(1), message: Message { from: NodeId(1), to: NodeId(2), term: Term(1), body } }
    }

    #[test]
    fn full_queue_rejects_frames_until_some_are_taken() {
        let (link, member) = link(LinkLimits { queue_frames_max: 2, queue_bytes_max: 1000, ..LIMITS });
        let push = |len| link.push(frame(len), member.clone());
        assert_eq!([push(0), push(900), push(0), push(0)], [Sent::Queued, Sent::Full, Sent::Queued, Sent::Full]);
        let mut batch = Vec::new();
        link.take(usize::MAX, &mut batch);
        assert_eq!((batch.len(), link.push(frame(0), member.clone())), (2, Sent::Queued));
    }

    #[test]
    fn oversized_frame_is_never_queued() {
        let (link, member) = link(LinkLimits { frame_bytes_max: 1000, ..LIMITS });
        assert_eq!(link.push(frame(1000), member), Sent::Full);
    }

    #[test]
    fn every_variable_part_of_a_message_counts_for_its_size() {
        let data = Bytes::from(vec![0; 500]);
        let entry = Entry { kind: EntryKind::Command, data: data.clone() };
        let entries = || vec![EntryBatch::new(Index(1), Term(1), vec![entry.clone()])];
        let applied = Forwarded::Applied { index: Index(1), reply: data.clone() };
        let meta = SnapshotMeta {
            content: 0,
            last_included_index: Index(1),
            last_included_term: Term(1),
            membership_index: Index(1),
            membership: Membership::of_voters([NodeId(1)]),
            size: 500,
            checksum: 0,
        };
        for body in [
            Body::AppendEntries {
                prev_log_index: Index(0),
                prev_log_term: Term(0),
                leader_commit: Index(0),
                entries: entries().into(),
            },
            Body::FetchEntriesResponse { first: Index(1), entries: entries(), base: None },
            Body::InstallSnapshot(Box::new(InstallSnapshot { meta, offset: 0, data: data.clone() })),
            Body::Propose { nonce: 0, sequence: 0, commands: vec![data.clone()] },
            Body::ProposeResponse { nonce: 0, sequence: 0, outcomes: vec![applied] },
        ] {
            let frame = Frame { message: Message { body, ..frame(0).message }, ..frame(0) };
            let (link, member) = link(LinkLimits { queue_bytes_max: 500, ..LIMITS });
            assert_eq!(link.push(frame.clone(), member), Sent::Full, "{frame:?}");
        }
    }

    #[test]
    fn batch_is_limited_and_has_at_least_one_frame() {
        let (link, member) = link(LIMITS);
        for len in [5000, 10, 10, 5000] {
            assert_eq!(link.push(frame(len), member.clone()), Sent::Queued);
        }
        let sizes = std::iter::from_fn(|| {
            let mut batch = Vec::new();
            link.take(1000, &mut batch);
            (!batch.is_empty()).then_some(batch.len())
        });
        assert_eq!(sizes.collect::<Vec<_>>(), [1, 2, 1]);
        assert!(!link.is_waiting());
    }

    #[test]
    fn waiting_frames_are_dropped_and_counted_when_the_link_goes_down() {
        let (link, member) = link(LIMITS);
        assert_eq!(link.push(frame(0), member.clone()), Sent::Queued);
        link.down();
        assert_eq!(link.push(frame(0), member.clone()), Sent::Unreachable);
        assert_eq!(member.counters.stats().frames_dropped, 1);
        link.up();
        assert_eq!(link.push(frame(0), member.clone()), Sent::Queued);
        link.close();
        link.up();
        assert_eq!(link.push(frame(0), member), Sent::Unreachable);
    }
}
