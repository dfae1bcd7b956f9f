//! Decides whether a node is ready to serve clients.

use std::{collections::VecDeque, time::SystemTime};

use coracle::client::pb::{Role, StatusResponse};

/// Number of commit indexes that a follower keeps. It receives one per second.
const COMMITS_MAX: usize = 10;
/// Maximum number of entries by which a ready node may trail the oldest kept commit index.
const LAG_ENTRIES_MAX: u64 = 1000;

/// The leader's recent commit indexes.
///
/// A follower's own commit index stops at the end of its log, so it does not reveal lag. Comparing with an older index
/// keeps followers ready during a burst of writes.
#[derive(Default)]
pub(super) struct LeaderCommits(VecDeque<u64>);

impl LeaderCommits {
    pub(super) fn push(&mut self, index: u64) {
        if self.0.len() == COMMITS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(index);
    }
}

/// Returns the reason if a node cannot serve reads and writes.
///
/// Reaching the quota or the disk reserve does not count, because deletes must still reach the node.
pub(super) fn problem(
    node: &StatusResponse,
    certificate_expiry: Option<SystemTime>,
    commits: &LeaderCommits,
) -> Option<&'static str> {
    let lag = commits.0.front().map_or(0, |commit| commit.saturating_sub(node.applied_index));
    // Causes come before their symptoms.
    [
        (node.role() == Role::Removed, "this node was removed from the cluster"),
        (certificate_expiry.is_some_and(|end| end < SystemTime::now()), "this node's certificate or CA has expired"),
        (!node.no_space.is_empty(), "this node has no disk space left for its log"),
        (node.is_state_behind, "this node is rebuilding its state or waiting for a snapshot from the leader"),
        (node.leader_id.is_none() && node.role() != Role::Leader, "this node has no leader"),
        (lag > LAG_ENTRIES_MAX, "this node is far behind the leader"),
    ]
    .into_iter()
    .find_map(|(applies, reason)| applies.then_some(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_stays_ready_during_a_burst_but_not_if_it_remains_behind() {
        let is_ready = |applied_index, commits: &LeaderCommits| {
            let node = StatusResponse { leader_id: Some(1), applied_index, ..Default::default() };
            problem(&node, None, commits).is_none()
        };
        let mut commits = LeaderCommits::default();
        commits.push(5000);
        assert!(!is_ready(0, &commits), "a node that starts far behind gets no grace period");
        for _ in 0..COMMITS_MAX {
            assert!(is_ready(5000, &commits));
            commits.push(900_000);
        }
        assert!(!is_ready(5000, &commits) && is_ready(899_000, &commits));
    }
}
