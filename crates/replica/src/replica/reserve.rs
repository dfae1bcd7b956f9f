//! The disk reserve (C30): a leader refuses growing commands while no majority of the voters has room for them.
//!
//! Each node reports its room, the free space beyond its reserve, together with the applied index at which it measured.
//! The leader charges all later entries against that room, so a burst of writes cannot outrun the reports.
//!
//! Commands that may add only a little are admitted at the reserve, until they have used up its first half, the margin.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{
    Body, EntryBatch, EntryKind, FreeSpace, Index, NodeId, Persist, RejectReason, SideMessage, Term, Time,
};
use coracle_storage::{Growth, internal::DiskRoom};

use super::Replica;
use crate::RequestError;

/// Disk space that a byte of a command can take: once in the log, and twice in a store that rounds its pages up.
const COST: u64 = 3;
/// Part of the reserve that the last admitted command may use.
const OVERDRAFT_BYTES: u64 = 4 << 20;
/// Minimum time between two reports of a room that has barely changed.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a report is forgotten, for example because its node was restarted without a reserve.
const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// Time after which the leader checks again which voters are active.
const QUORUM_AGE_MAX: Duration = Duration::from_millis(100);
/// Size below which a tight disk does not lower the log's limit. A slightly slow follower would need a snapshot
/// otherwise.
const LOG_BYTES_MIN: u64 = 8 << 20;

/// This replica's knowledge of the members' disks.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    /// Classifies a command. Without it, no command is refused.
    classify: Option<fn(&[u8]) -> Growth>,
    /// This node's latest free space above its floor.
    above_floor: Option<Allowance>,
    /// This node's latest room, and the applied index at which it was measured.
    own: Option<(u64, Index)>,
    /// This node's last report to the current leader, and its time.
    reported: Option<(Room, Time)>,
    /// Latest room of each member that has a reserve, and when it arrived.
    rooms: BTreeMap<NodeId, (Room, Time)>,
    /// Room of the best majority, and when it was computed.
    quorum: Option<(Room, Time)>,
    /// Total size of the entries appended or proposed so far, on the scale of `LogSize::appended`.
    position: u64,
    /// Time until which a new leader expects the first reports.
    awaited_until: Time,
    /// The log's size limit before a tight disk lowered it.
    log_bytes_max: Option<u64>,
}

/// Free space up to one threshold.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    bytes: u64,
    /// Position at which later entries may have used up `bytes`.
    limit: u64,
}

#[derive(Clone, Copy, Debug)]
struct Room {
    /// Space for commands that may grow the state.
    growth: Allowance,
    /// Space for small additions, which includes `growth`.
    margin: Allowance,
}

const NO_LIMIT: Allowance = Allowance { bytes: u64::MAX, limit: u64::MAX };
const UNLIMITED: Room = Room { growth: NO_LIMIT, margin: NO_LIMIT };

impl Reserve {
    /// Forgets the charges for commands that are not in the log, after the core has rejected some.
    pub(super) fn refund(&mut self) {
        self.position = 0;
    }
}

impl Replica {
    /// Enables the disk reserve. As leader, this replica rejects a command unless a quorum has space for the growth
    /// that `classify` returns.
    pub fn set_growth_check(&mut self, classify: fn(&[u8]) -> Growth) {
        self.reserve.classify = Some(classify);
    }

    /// Estimates the size of the snapshot that compacting the log would write, which is 0 for a durable state. Without
    /// a size hint, it assumes that every command since the last snapshot has added its own size.
    pub fn snapshot_estimate(&self) -> u64 {
        let compaction = &self.compaction;
        if compaction.is_durable {
            return 0;
        }
        self.state_size().unwrap_or_else(|| {
            let stored = compaction.newest.as_ref().map_or(0, |meta| meta.size);
            stored.saturating_add(compaction.log.bytes_after(compaction.snapshotted_index()))
        })
    }

    /// Returns the space that a log write needs, if the driver should treat the disk as full instead of starting it.
    ///
    /// The leader admits commands for which only the other voters have room. A completely full disk would block this
    /// node's state, which then could not even be given up.
    pub fn space_needed_above_floor(&self, write: &Persist) -> Option<u64> {
        let (above, classify) = self.reserve.above_floor.zip(self.reserve.classify)?;
        // An election and a snapshot both wait for this write.
        if above.bytes > 0 && self.compaction.log.appended() <= above.limit
            || self.raft.leader().is_none()
            || self.raft.is_installing()
            || self.is_behind_log()
        {
            return None;
        }
        let membership = self.raft.membership_at(Index::MAX).1;
        let own = self.options.raft.id;
        let may_give_up = membership.has_majority_without(own);
        let entries = write.entries.iter().flat_map(EntryBatch::entries);
        let growing = entries
            .filter(|entry| may_give_up && entry.kind == EntryKind::Command && classify(&entry.data) == Growth::Any);
        Some(growing.map(|entry| entry.data.len() as u64 * COST).sum()).filter(|bytes| *bytes > 0)
    }

    /// Returns the room that a majority of all voters does not exceed, if this replica is the leader and knows it.
    pub fn majority_room(&self) -> Option<u64> {
        let room_of = |voter| self.reserve.rooms.get(&voter).filter(|(_, at)| self.now.since(*at) < REPORT_AGE_MAX);
        let voters = self.raft.is_leader().then(|| self.raft.membership_at(Index::MAX).1.voters())?;
        let mut rooms: Vec<_> =
            voters.map(|voter| room_of(voter).map_or(u64::MAX, |(room, _)| room.growth.bytes)).collect();
        rooms.sort_unstable();
        rooms.get(rooms.len() / 2).copied().filter(|bytes| *bytes < u64::MAX)
    }

    pub(super) fn is_any_peer_outgrown(&self) -> bool {
        self.reserve.rooms.keys().any(|node| *node != self.options.raft.id && self.is_outgrown(*node))
    }

    /// Returns whether this leader admits commands for which a member has no room, and may wait at its floor.
    pub(super) fn is_outgrown(&self, member: NodeId) -> bool {
        self.reserve.rooms.get(&member).is_some_and(|(room, _)| room.growth.bytes == 0)
            && self.majority_room() != Some(0)
    }

    /// Returns whether writing this much would take this node into its reserve.
    pub(super) fn exceeds_room(&self, bytes: u64) -> bool {
        self.reserve.own.is_some_and(|(room, _)| bytes > room.saturating_add(OVERDRAFT_BYTES))
    }

    /// Records how many bytes this node can still write before it reaches each threshold. All entries up to `applied`
    /// must be accounted for.
    ///
    /// Call this every second, or more often when space is low. A hibernating replica needs it only once it wakes.
    pub fn record_disk(&mut self, now: Time, room: DiskRoom, applied: Index) {
        let DiskRoom { bytes, margin, above_floor } = room;
        self.reserve.above_floor = above_floor.map(|bytes| self.allowance(bytes, applied));
        self.now = self.now.max(now);
        self.is_drained = false;
        self.reserve.own = Some((bytes, applied));
        self.note_room(self.options.raft.id, bytes, margin, applied);
        // The log is the only thing that can give way, so it gets at most half of what it could grow to.
        let configured = *self.reserve.log_bytes_max.get_or_insert(self.options.log_bytes_max);
        let share = bytes.saturating_add(self.compaction.log.bytes()) / 2;
        self.options.log_bytes_max = share.max(LOG_BYTES_MIN).min(configured);
        self.compaction.mark_due();
        self.report_room();
    }

    /// Returns whether the log takes three quarters of the space that it could grow to above the reserve.
    pub(super) fn is_log_near_reserve(&self) -> bool {
        let bytes = self.compaction.log.bytes();
        self.reserve.own.is_some_and(|(room, _)| bytes > LOG_BYTES_MIN && bytes / 3 > room)
    }

    /// Charges the entries after `applied` against `bytes`.
    fn allowance(&self, bytes: u64, applied: Index) -> Allowance {
        let log = &self.compaction.log;
        Allowance { bytes, limit: log.appended().saturating_sub(log.bytes_after(applied)).saturating_add(bytes / COST) }
    }

    fn note_room(&mut self, node: NodeId, bytes: u64, margin: Option<u64>, applied: Index) {
        // A report holds only one number, and older versions know no margin.
        let margin = margin.or((bytes > 0).then_some(bytes)).map_or(NO_LIMIT, |bytes| self.allowance(bytes, applied));
        let room = Room { growth: self.allowance(bytes, applied), margin };
        self.reserve.rooms.insert(node, (room, self.now));
        self.reserve.quorum = None;
    }

    /// Forgets the reports of the last term when the term or the leader changes.
    pub(super) fn reset_rooms(&mut self) {
        let reserve = &mut self.reserve;
        let own = self.options.raft.id;
        reserve.rooms.retain(|node, _| *node == own);
        (reserve.reported, reserve.quorum, reserve.position) = (None, None, 0);
        reserve.awaited_until = self.now.plus(self.options.raft.election_timeout_max);
    }

    /// Starts over after hibernation, during which no reports were sent. This node's last room still counts.
    pub(super) fn renew_rooms(&mut self) {
        self.reset_rooms();
        self.reserve.rooms.values_mut().for_each(|(_, at)| *at = self.now);
    }

    /// Sends the first report to a new leader.
    pub(super) fn consider_room_report(&mut self) {
        if self.reserve.reported.is_none() {
            self.report_room();
        }
    }

    fn report_room(&mut self) {
        let own = self.options.raft.id;
        let term = self.raft.term();
        let Some((bytes, applied)) = self.reserve.own.filter(|_| !self.raft.is_hibernating()) else { return };
        // A message may leave only after its term is durable (C5).
        let leader = self.raft.leader().filter(|leader| *leader != own && self.durable_term.term == term);
        let (Some(leader), Some(&(room, _))) = (leader, self.reserve.rooms.get(&own)) else { return };
        let has_margin = bytes == 0;
        let reported = |room: Room| if has_margin { room.margin } else { room.growth };
        let is_current = |(last, at): (Room, Time)| {
            let [before, now] = [last, room].map(reported);
            let change = before.bytes.abs_diff(now.bytes).max(before.limit.abs_diff(now.limit).saturating_mul(COST));
            self.now.since(at) < REPORT_INTERVAL
                && change <= before.bytes / 8
                && (last.growth.bytes == 0) == (bytes == 0)
        };
        if !self.is_stopped && !self.reserve.reported.is_some_and(is_current) {
            self.reserve.reported = Some((room, self.now));
            let free =
                if has_margin { FreeSpace::Margin(room.margin.bytes) } else { FreeSpace::Room(room.growth.bytes) };
            self.effects.send_early(leader, term, Body::Side(SideMessage::DiskReport { free, applied }));
        }
    }

    /// Records a follower's room.
    pub(super) fn on_disk_report(&mut self, from: NodeId, term: Term, free: FreeSpace, applied: Index) {
        if term == self.raft.term()
            && self.raft.is_leader()
            && self.raft.membership_at(Index::MAX).1.node(from).is_some()
        {
            match free {
                FreeSpace::Room(bytes) => self.note_room(from, bytes, None, applied),
                FreeSpace::Margin(bytes) => self.note_room(from, 0, Some(bytes), applied),
            }
        }
    }

    /// Checks that a majority has room for a command that this leader is about to append, and charges the command.
    pub(super) fn admit_to_disk(&mut self, command: &[u8]) -> Result<(), RequestError> {
        let Some(classify) = self.reserve.classify.filter(|_| !self.reserve.rooms.is_empty()) else { return Ok(()) };
        let room = self.admission_room();
        let bytes = command.len() as u64;
        let position = self.reserve.position.max(self.compaction.log.appended());
        for (growth, Allowance { bytes: left, limit }) in [(Growth::Any, room.growth), (Growth::Small, room.margin)] {
            let is_low = left == 0 || bytes * COST > left.saturating_add(OVERDRAFT_BYTES);
            if (is_low || position > limit) && classify(command) >= growth {
                // If only recent entries may have used up the room, the next reports decide.
                return Err(if is_low { RequestError::LowSpace } else { RequestError::Rejected(RejectReason::Busy) });
            }
        }
        self.reserve.position = position + bytes;
        Ok(())
    }

    /// Returns the room of the best majority, among the active voters if they form one.
    fn admission_room(&mut self) -> Room {
        if let Some((room, _)) = self.reserve.quorum.filter(|(_, at)| self.now.since(*at) < QUORUM_AGE_MAX) {
            return room;
        }
        let now = self.now;
        let status = self.raft.status();
        let reserve = &mut self.reserve;
        reserve.rooms.retain(|_, (_, at)| now.since(*at) < REPORT_AGE_MAX);
        // Disks tend to fill up together, so a new leader does not outrun its own room before it has the reports.
        let own = reserve.rooms.get(&status.id).filter(|_| now < reserve.awaited_until);
        let unreported = own.map_or(UNLIMITED, |(own, _)| Room {
            growth: Allowance { bytes: u64::MAX, ..own.growth },
            margin: Allowance { bytes: u64::MAX, ..own.margin },
        });
        let room_of = |voter: &NodeId| reserve.rooms.get(voter).map_or(unreported, |(room, _)| *room);
        let mut voters: Vec<NodeId> = status.membership.voters().collect();
        let majority = voters.len() / 2 + 1;
        // A silent voter's room commits nothing. Without an active majority, however, space is not the problem.
        let is_active = |voter: &NodeId| status.peers.iter().all(|peer| peer.id != *voter || peer.is_active);
        if voters.iter().filter(|voter| is_active(voter)).count() >= majority {
            voters.retain(is_active);
        }
        let of_majority = |field: fn(Room) -> u64| {
            let mut values: Vec<u64> = voters.iter().map(room_of).map(field).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            values.get(majority - 1).copied().unwrap_or(u64::MAX)
        };
        let room = Room {
            growth: Allowance { bytes: of_majority(|it| it.growth.bytes), limit: of_majority(|it| it.growth.limit) },
            margin: Allowance { bytes: of_majority(|it| it.margin.bytes), limit: of_majority(|it| it.margin.limit) },
        };
        reserve.quorum = Some((room, now));
        room
    }
}
