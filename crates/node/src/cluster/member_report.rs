//! The report with which a member answers another member's diagnosis. It is not in the log, and wakes no group.

use coracle_core::{Index, NodeId, Status};
use coracle_replica::Wire;
use serde::{Deserialize, Serialize};

use crate::cluster::shared_state::SharedNodeState;

/// A member's view of itself and, if it leads, of its followers. Changing it needs a new request tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) commit_index: Index,
    /// The reason why the member does not count toward a quorum.
    pub(crate) fault: Option<String>,
    /// Seconds for which this leader has committed nothing, if that is too long.
    pub(crate) commit_stall: Option<u64>,
    /// The followers that do not keep up.
    pub(crate) lagging: Vec<(NodeId, Lag)>,
}

impl Wire for MemberReport {}

/// The way in which a follower fails to keep up with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lag {
    Silent,
    /// The leader cannot keep the log that the follower needs after its snapshot.
    Abandoned {
        is_disk_low: bool,
    },
    Installing,
    /// The follower responds, but has not acknowledged an entry of this age.
    Behind {
        seconds: u64,
    },
}

impl SharedNodeState {
    pub(crate) fn report(&self, status: &Status) -> MemberReport {
        let fault = self.faults(status).into_iter().next().map(|problem| problem.cause);
        let limit = self.stall_limit();
        let symptoms = self.symptoms.lock();
        let lagging = status.peers.iter().filter_map(|peer| {
            let lag = match symptoms.abandoned.get(&peer.id) {
                _ if !peer.is_active => Lag::Silent,
                Some(&is_disk_low) => Lag::Abandoned { is_disk_low },
                None if peer.is_installing => Lag::Installing,
                None => Lag::Behind { seconds: symptoms.followers.get(&peer.id)?.overdue(limit)? },
            };
            Some((peer.id, lag))
        });
        let commit_stall = symptoms.commit.overdue(limit);
        MemberReport { commit_index: status.commit_index, fault, commit_stall, lagging: lagging.collect() }
    }
}
