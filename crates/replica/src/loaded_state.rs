//! States that a member has loaded from another place than the cluster (C8).
//!
//! The leader confirms the position of such a state. The member then handles the state like a snapshot that it has
//! received.

use bytes::Bytes;
use coracle_core::{ClusterId, Index, InstallSnapshot, Membership, SnapshotMeta, Term};
use coracle_storage::{LoadedState, StatePosition};
use serde::{Deserialize, Serialize};

use crate::{Replica, Wire, state_worker::content};

/// The leader's response when a member asks it to confirm a loaded state's position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateAnswer {
    /// The leader has not yet compared the position with its log. The member should retry.
    NotYet,
    /// The position is committed, and the leader's log continues from there.
    Confirmed {
        /// Index of the membership in effect at that position.
        membership_index: Index,
        /// The encoded membership.
        membership: Bytes,
    },
    /// The state must not be used.
    Refused(StateRefusal),
}

impl Wire for StateAnswer {}

/// The reason a leader refuses a loaded state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum StateRefusal {
    /// The contacted node is not the leader.
    #[error("the contacted node is no longer the leader")]
    NotLeader,
    /// The state is from another cluster.
    #[error("the state belongs to cluster {found}, but this is cluster {expected}")]
    OtherCluster {
        /// The leader's cluster ID.
        expected: ClusterId,
        /// The state's cluster ID.
        found: ClusterId,
    },
    /// The last entry in the state is not committed.
    #[error("the state ends at index {index}, beyond the commit index {commit_index}")]
    NotCommitted {
        /// Last index in the state.
        index: Index,
        /// The leader's commit index.
        commit_index: Index,
    },
    /// The state's last entry has a different term in the leader's log.
    #[error("the state's last entry has term {found}, but that entry has term {expected} in the log")]
    OtherTerm {
        /// Term in the leader's log.
        expected: Term,
        /// Term in the state.
        found: Term,
    },
    /// The leader has compacted the entries that follow the state.
    #[error("the state ends at index {index}, but the leader's log is compacted up to {base_index}")]
    Compacted {
        /// Last index in the state.
        index: Index,
        /// The leader's last compacted index.
        base_index: Index,
    },
}

impl Replica {
    /// Checks whether a loaded state at this position may replace a member's state. Returns the membership in effect at
    /// that position, and the index of its entry.
    ///
    /// # Errors
    /// Fails unless this node is the leader of the state's cluster, the position is committed, and the log continues
    /// from there.
    pub fn confirm_state(&self, position: &StatePosition) -> Result<(Index, &Membership), StateRefusal> {
        let raft = self.raft();
        let index = position.index;
        if !raft.is_leader() || raft.is_standing_in() {
            return Err(StateRefusal::NotLeader);
        }
        let expected = raft.membership_at(Index::MAX).1.cluster;
        let found = position.cluster;
        if found != expected {
            return Err(StateRefusal::OtherCluster { expected, found });
        }
        let commit_index = raft.commit_index();
        if index > commit_index {
            return Err(StateRefusal::NotCommitted { index, commit_index });
        }
        match raft.term_at(index) {
            Some(term) if term == position.term => Ok(raft.membership_at(index)),
            Some(expected) => Err(StateRefusal::OtherTerm { expected, found: position.term }),
            None => Err(StateRefusal::Compacted { index, base_index: raft.status().base_index }),
        }
    }

    /// Returns the response to a member that requested [`confirm_state`](Replica::confirm_state).
    pub fn answer_state(&self, position: &StatePosition) -> StateAnswer {
        match self.confirm_state(position) {
            Ok((membership_index, membership)) => {
                StateAnswer::Confirmed { membership_index, membership: membership.encode() }
            }
            Err(refusal) => StateAnswer::Refused(refusal),
        }
    }
}

/// Converts a confirmed state into a single-chunk snapshot.
///
/// The driver stores it like a chunk from the leader ([`Effect::StoreSnapshot`](crate::Effect::StoreSnapshot)), with
/// the local node as the sender. The replica then installs it if needed.
pub fn snapshot_of(loaded: LoadedState, membership_index: Index, membership: Membership) -> InstallSnapshot {
    let LoadedState { position, state: data } = loaded;
    let mut meta = SnapshotMeta {
        content: 0,
        last_included_index: position.index,
        last_included_term: position.term,
        membership_index,
        membership,
        size: data.len() as u64,
        checksum: crc32fast::hash(&data),
    };
    meta.content = content(&meta);
    InstallSnapshot { meta, offset: 0, data }
}
