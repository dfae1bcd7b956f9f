//! Cluster state that a node tracks for its client ports, whichever protocols it was built with.

use tokio::sync::watch;

/// Whether a node has a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderStatus {
    /// The node is the leader, or follows one.
    Known,
    /// The node has only just lost its leader, and an election may soon end.
    Electing,
    /// The node has been without a leader for several seconds.
    Lost,
}

/// Names the node that Redis Sentinel and Cluster clients use. A higher appointment replaces a lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Appointment {
    /// The number of earlier appointments.
    pub epoch: u64,
    /// The master's node ID.
    pub master: u64,
}

impl Appointment {
    /// Stores this appointment in `known`, if it is higher.
    pub fn merge_into(self, known: &watch::Sender<Option<Appointment>>) {
        known.send_if_modified(|known| {
            let is_higher = Some(self) > *known;
            *known = (*known).max(Some(self));
            is_higher
        });
    }
}
