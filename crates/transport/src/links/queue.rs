//! The frames queued for one remote process.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, atomic::Ordering},
};

use crate::{
    Frame,
    links::{LinkLimits, Member},
};

/// Maximum bytes per peer in the first lane.
const SHARE_BYTES: usize = 16 << 10;
/// Larger frames leave the last sixteenth of a lane free. Not every small frame is resent: without its outcome, a
/// forwarded write fails.
const SMALL_FRAME_BYTES: usize = 32 << 10;
/// Capacity that an empty lane retains, in frames.
const KEPT_FRAMES: usize = 1024;

/// A queued frame.
#[derive(Debug)]
pub struct Queued {
    /// The frame.
    pub frame: Frame,
    /// The receiver.
    pub member: Arc<Member>,
    /// Estimated bytes on the wire.
    size: usize,
}

impl Queued {
    pub(crate) fn size(&self) -> usize {
        self.size
    }
}

/// A queue with two lanes, each with its own limits, so that one group's backlog neither delays nor crowds out the
/// small frames of other groups.
///
/// A peer's frames use the first lane until they exceed its share, and then the second lane until its backlog there has
/// drained. Its frames in the first lane are therefore always the older frames.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    small: Lane,
    backlog: Lane,
}

#[derive(Debug, Default)]
struct Lane {
    frames: VecDeque<Queued>,
    bytes: usize,
}

impl Lanes {
    pub(super) fn is_empty(&self) -> bool {
        self.small.frames.is_empty() && self.backlog.frames.is_empty()
    }

    /// Queues a frame of about `size` bytes. Returns whether there was room.
    pub(super) fn push(&mut self, frame: Frame, member: Arc<Member>, size: usize, limits: &LinkLimits) -> bool {
        let small = &member.counters.small_bytes;
        let backlog = &member.counters.backlog_bytes;
        let is_small = backlog.load(Ordering::Relaxed) == 0 && small.load(Ordering::Relaxed) + size <= SHARE_BYTES;
        let (lane, bytes) = if is_small { (&mut self.small, small) } else { (&mut self.backlog, backlog) };
        let kept_free = if size > SMALL_FRAME_BYTES && lane.bytes > 0 { limits.queue_bytes_max / 16 } else { 0 };
        let bytes_max = limits.queue_bytes_max - kept_free;
        if lane.frames.len() >= limits.queue_frames_max || lane.bytes.saturating_add(size) > bytes_max {
            return false;
        }
        bytes.fetch_add(size, Ordering::Relaxed);
        lane.bytes += size;
        lane.frames.push_back(Queued { frame, member, size });
        true
    }

    /// Moves as many frames as fit into `bytes_max` to `batch`. Each lane contributes at least one frame if the order
    /// allows it, so neither can starve the other.
    pub(super) fn take(&mut self, bytes_max: usize, batch: &mut Vec<Queued>) {
        let mut bytes = 0;
        while let Some(next) = self.small.pop_if(|next| bytes == 0 || bytes + next.size <= bytes_max) {
            bytes += next.size;
            next.member.counters.small_bytes.fetch_sub(next.size, Ordering::Relaxed);
            batch.push(next);
        }
        let small_bytes = bytes;
        let is_drained = self.small.frames.is_empty();
        let is_oldest = |next: &Queued| is_drained || next.member.counters.small_bytes.load(Ordering::Relaxed) == 0;
        while let Some(next) =
            self.backlog.pop_if(|next| (bytes == small_bytes || bytes + next.size <= bytes_max) && is_oldest(next))
        {
            bytes += next.size;
            next.member.counters.backlog_bytes.fetch_sub(next.size, Ordering::Relaxed);
            batch.push(next);
        }
    }

    /// Removes and returns all frames.
    pub(super) fn clear(&mut self) -> Vec<Queued> {
        let mut frames = Vec::new();
        mem::take(self).take(usize::MAX, &mut frames);
        frames
    }
}

impl Lane {
    fn pop_if(&mut self, condition: impl FnOnce(&Queued) -> bool) -> Option<Queued> {
        let Some(front) = self.frames.front() else {
            self.frames.shrink_to(KEPT_FRAMES);
            return None;
        };
        let next = condition(front).then(|| self.frames.pop_front())??;
        self.bytes -= next.size;
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
    use proptest::prelude::*;

    use super::*;

    const LIMITS: LinkLimits =
        LinkLimits { queue_bytes_max: 1 << 20, queue_frames_max: 1000, frame_bytes_max: 1 << 20 };

    fn member(group: u64) -> Arc<Member> {
        Arc::new(Member { group: GroupId(group), id: NodeId(2), incarnation: Incarnation(2), counters: Arc::default() })
    }

    /// Queues a frame whose term is `number`.
    fn push(lanes: &mut Lanes, member: &Arc<Member>, number: u64, size: usize) -> bool {
        let message = Message { from: NodeId(1), to: member.id, term: Term(number), body: Body::TimeoutNow };
        lanes.push(Frame { group: member.group, message }, member.clone(), size, &LIMITS)
    }

    fn take(lanes: &mut Lanes, bytes_max: usize) -> Vec<(u64, u64)> {
        let mut batch = Vec::new();
        lanes.take(bytes_max, &mut batch);
        batch.iter().map(|queued| (queued.frame.group.0, queued.frame.message.term.0)).collect()
    }

    #[test]
    fn small_frames_overtake_the_backlog_of_another_group() {
        let mut lanes = Lanes::default();
        let busy = member(1);
        let quiet = member(2);
        assert_eq!((0..5).map(|number| push(&mut lanes, &busy, number, 256 << 10)).filter(|fits| *fits).count(), 3);
        while push(&mut lanes, &busy, 5, 2048) {}
        assert!(!push(&mut lanes, &busy, 6, 128), "a frame never overtakes those of its own group");
        assert!(push(&mut lanes, &quiet, 0, 128));
        assert_eq!(take(&mut lanes, 1000), [(2, 0), (1, 0)]);
    }

    #[test]
    fn c34_large_frames_leave_room_for_small_ones_of_their_group() {
        let mut lanes = Lanes::default();
        let busy = member(1);
        while push(&mut lanes, &busy, 0, 64 << 10) {}
        assert!(push(&mut lanes, &busy, 1, 128));
        lanes.clear();
        assert!(push(&mut lanes, &busy, 2, LIMITS.queue_bytes_max), "the largest frame fits into an empty queue");
    }

    #[test]
    fn small_frames_do_not_starve_a_backlog() {
        let mut lanes = Lanes::default();
        let busy = member(1);
        assert!(push(&mut lanes, &busy, 0, 256 << 10));
        (2..100).for_each(|group| assert!(push(&mut lanes, &member(group), 0, 128)));
        assert_eq!(take(&mut lanes, 128), [(2, 0), (1, 0)]);
    }

    proptest! {
        #[test]
        fn each_peer_keeps_its_order(
            steps in proptest::collection::vec((0..3_usize, 128..SHARE_BYTES, proptest::bool::weighted(0.2)), 0..200),
        ) {
            let mut lanes = Lanes::default();
            let members = [0, 1, 2].map(member);
            let mut queued = Vec::new();
            let mut taken = Vec::new();
            for (number, (group, size, takes)) in (0..).zip(steps) {
                if takes {
                    taken.extend(take(&mut lanes, size));
                } else if push(&mut lanes, &members[group], number, size) {
                    queued.push((group as u64, number));
                }
            }
            taken.extend(take(&mut lanes, usize::MAX));
            prop_assert!(lanes.is_empty());
            queued.sort_by_key(|(group, _)| *group);
            taken.sort_by_key(|(group, _)| *group);
            prop_assert_eq!(taken, queued);
        }
    }
}
