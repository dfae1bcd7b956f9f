//! The progress of an upgrade to a later cluster format (C26).

use coracle_core::{ClusterFormat, NodeId};
use coracle_storage::StorageError;

use crate::handle::Group;

/// The features that each cluster format enables, as operators know them.
const FEATURES: [(ClusterFormat, &[&str]); 3] = [
    (ClusterFormat::V0_1_3, &["all writes and linearizable reads"]),
    (
        ClusterFormat::V0_1_4,
        &[
            "expiry within a few milliseconds",
            "keys and members above 6 KiB on sled storage",
            "compact edits of small Redis collections",
            "replicated initial states for typed state machines",
            "the key-value store beside a typed state machine",
        ],
    ),
    (
        ClusterFormat::V0_2_0,
        &[
            "protection against rebuilds from a diverged replica",
            "archive settings that the cluster remembers",
            "atomic flushes of a large Redis database 0",
            "TTLs that count outages",
            "TTLs above ten years outside the Redis port",
            "expiry of idle clients' cached replies",
            "faster concurrent commands for typed state machines",
            "new versions of typed state machines",
            "commands of generated state machines and of tables",
            "the caller, wall time and random numbers in a command's context",
        ],
    ),
];

/// A node's view of its cluster's upgrade. Returned by [`Group::upgrade_status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// The cluster format in effect.
    pub format: u32,
    /// The highest cluster format that this node supports.
    pub format_max: u32,
    /// The format at which this node holds the cluster, if any.
    pub format_hold: Option<u32>,
    /// The members that hold the format or run an earlier release, according to their last handshake with this node.
    /// A leader also lists those that it has not heard from since it started. Empty once the upgrade is final.
    pub blocking_members: Vec<NodeId>,
}

impl UpgradeStatus {
    /// Returns whether the cluster uses this release's format, so that earlier releases refuse its data.
    pub fn is_final(&self) -> bool {
        self.format >= self.format_max
    }

    /// Describes the main features that stay disabled until the upgrade is final. The wording may change.
    pub fn pending_features(&self) -> Vec<&'static str> {
        let pending =
            FEATURES.iter().filter(|(format, _)| (self.format + 1..=self.format_max).contains(&format.number()));
        pending.flat_map(|(_, features)| *features).copied().collect()
    }
}

impl Group {
    /// Returns whether the upgrade to this release is final, and what it waits for.
    pub fn upgrade_status(&self) -> UpgradeStatus {
        let status = self.raft_status();
        let own = self.shared.state.bootstrap.formats;
        let mut known = self.shared.state.peer_formats();
        known.insert(status.id, own);
        let is_leader = status.leader == Some(status.id);
        let is_blocking = |id: &NodeId| {
            status.format() < own.max && known.get(id).map_or(is_leader, |formats| formats.target() < own.max)
        };
        UpgradeStatus {
            format: status.format(),
            format_max: own.max,
            format_hold: own.hold,
            blocking_members: status.membership.nodes.iter().map(|node| node.id).filter(is_blocking).collect(),
        }
    }

    /// Returns the cluster format that a release must support to open this node's store. It exceeds [`Group::format`]
    /// if another group has switched, or if a committed write needed a later encoding.
    ///
    /// # Errors
    /// Fails if the store is closed, or its identity cannot be read.
    pub async fn store_format(&self) -> Result<u32, StorageError> {
        self.shared.store.format().await
    }
}
