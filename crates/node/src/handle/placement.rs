//! Leader priority and hibernation.

use crate::{handle::Group, inbox::Item};

impl Group {
    /// Sets this node's leader priority. The default is 0, and the value is not persisted.
    ///
    /// A leader hands over to the voter with the highest priority above its own, once that voter has caught up and has
    /// been responsive for a while. Any voter can still win an election, so priorities never cost availability.
    pub fn set_leader_priority(&self, priority: u8) {
        self.shared.inbox.push([Item::LeaderPriority(priority)]);
    }

    /// Returns whether this replica is hibernating: it is idle, and has stopped its heartbeats until the next request.
    pub fn is_hibernating(&self) -> bool {
        self.shared.state.is_hibernating()
    }
}
