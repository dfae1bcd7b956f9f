//! Commands that wait on the leader for further ones, so that all share a batch.
//!
//! Each batch costs a message to each follower, and a write and a sync there.

use std::time::Duration;

use coracle_core::Time;

use super::Replica;

/// Maximum duration of a delay. The followers then get the commands, although the leader's disk is slow.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(5);
/// Number of commands at or above which a batch is not delayed. A larger batch would save little.
pub(super) const DELAYED_COMMANDS_MAX: usize = 256;
/// Size of the waiting requests at or above which a batch is not delayed, so that its transfer overlaps with the
/// leader's write.
pub(super) const DELAYED_BYTES_MAX: usize = 256 << 10;

impl Replica {
    /// Holds commands back on the leader so that they can be batched, until [`end_delay`](Replica::end_delay) is called
    /// or 5 ms pass.
    ///
    /// A driver can call this when it starts a log write, since the leader cannot write more commands until that write
    /// completes. A large batch or a leadership transfer also ends the delay. Followers always forward commands
    /// immediately.
    pub fn delay_commands(&mut self) {
        // Commands that are delayed already keep their time limit.
        self.proposals.delayed_until = Some(self.commands_delayed_until().unwrap_or(self.now.plus(DELAY_MAX)));
    }

    /// Stops holding commands back. The next [`poll`](Replica::poll) proposes them.
    pub fn end_delay(&mut self) {
        self.proposals.delayed_until = None;
        self.is_drained &= self.proposals.count() == 0;
    }

    /// Ends the delay if a run of this many commands is a large batch by itself.
    #[inline]
    pub(super) fn end_delay_for(&mut self, weight: u16) {
        if usize::from(weight) >= DELAYED_COMMANDS_MAX {
            self.proposals.delayed_until = None;
        }
    }

    /// Returns whether any commands are being held back.
    pub fn has_delayed_commands(&self) -> bool {
        self.commands_delayed_until().is_some()
    }

    /// Returns the time at which the delayed commands are proposed, or `None` if no command is delayed.
    pub(super) fn commands_delayed_until(&self) -> Option<Time> {
        let until = self.proposals.delayed_until.filter(|until| self.now < *until && self.raft.is_leader())?;
        let is_small =
            (1..DELAYED_COMMANDS_MAX).contains(&self.proposals.count()) && self.requests.bytes() < DELAYED_BYTES_MAX;
        // A command that has waited long for a leader must not be rejected now.
        (is_small && self.waiting_deadline().is_none_or(|deadline| until < deadline)).then_some(until)
    }

    /// Returns whether commands wait although their delay has reached its time limit.
    pub(super) fn is_delay_over(&self) -> bool {
        self.proposals.delayed_until.is_some_and(|until| until <= self.now && self.proposals.count() > 0)
    }

    /// Ends the delay, and proposes its commands at once. During a leadership transfer, they would have to wait for its
    /// end.
    pub(super) fn propose_delayed(&mut self) {
        if self.proposals.delayed_until.take().is_some() {
            self.dispatch();
        }
    }
}
