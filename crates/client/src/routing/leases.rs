//! A client's snapshots, and the nodes that pin their revisions.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_level::{Result, Revision, internal::within};

use super::DURATION_MAX;
use crate::connection::Endpoint;

/// Maximum number of open snapshots per client.
const LEASES_MAX: usize = 10_000;

/// Snapshots that were taken and not released.
#[derive(Debug, Default)]
pub(crate) struct SnapshotLeases {
    by_revision: HashMap<Revision, Vec<SnapshotLease>>,
    len: usize,
}

/// A revision pinned on one node. Each read at the revision renews the pin.
#[derive(Debug)]
struct SnapshotLease {
    endpoint: Arc<Endpoint>,
    duration: Duration,
    expires: Instant,
}

impl SnapshotLeases {
    /// Checks that there is room for another snapshot, before it is taken.
    pub(crate) fn check_room(&mut self, now: Instant) -> Result<()> {
        if self.len >= LEASES_MAX {
            self.remove_expired(now);
        }
        within("open snapshots per client", LEASES_MAX, self.len + 1)
    }

    pub(crate) fn add(&mut self, revision: Revision, endpoint: Arc<Endpoint>, duration: Duration, now: Instant) {
        self.len += 1;
        let duration = duration.min(DURATION_MAX);
        let lease = SnapshotLease { endpoint, duration, expires: now + duration };
        self.by_revision.entry(revision).or_default().push(lease);
    }

    /// Returns the node to read a revision from, and renews the lease.
    pub(crate) fn renew(&mut self, revision: Revision, now: Instant) -> Option<Arc<Endpoint>> {
        let lease = self.by_revision.get_mut(&revision)?.last_mut()?;
        lease.expires = now + lease.duration;
        Some(Arc::clone(&lease.endpoint))
    }

    /// Removes one lease on a revision. Returns the node to release it on.
    pub(crate) fn remove(&mut self, revision: Revision) -> Option<Arc<Endpoint>> {
        let leases = self.by_revision.get_mut(&revision)?;
        let lease = leases.pop();
        if leases.is_empty() {
            self.by_revision.remove(&revision);
        }
        self.len -= usize::from(lease.is_some());
        lease.map(|lease| lease.endpoint)
    }

    fn remove_expired(&mut self, now: Instant) {
        self.by_revision.retain(|_, leases| {
            leases.retain(|lease| lease.expires > now);
            !leases.is_empty()
        });
        self.len = self.by_revision.values().map(Vec::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use coracle_level::Error;

    use super::*;
    use crate::{
        ClientOptions,
        connection::{cluster_pin::ClusterPin, connector::Origin},
    };

    fn endpoint(port: u16) -> Arc<Endpoint> {
        let address = format!("127.0.0.1:{port}");
        Arc::new(
            Endpoint::new(&address, Origin::Configured, &ClientOptions::default(), &ClusterPin::default()).unwrap(),
        )
    }

    #[tokio::test]
    async fn revision_pinned_on_two_nodes_is_released_on_both() {
        let mut leases = SnapshotLeases::default();
        let now = Instant::now();
        leases.add(Revision(5), endpoint(1), Duration::from_secs(1), now);
        leases.add(Revision(5), endpoint(2), Duration::from_secs(1), now);
        assert_eq!(leases.renew(Revision(5), now).unwrap().address, "127.0.0.1:2");
        assert_eq!(leases.remove(Revision(5)).unwrap().address, "127.0.0.1:2");
        assert_eq!(leases.renew(Revision(5), now).unwrap().address, "127.0.0.1:1");
        assert_eq!(leases.remove(Revision(5)).unwrap().address, "127.0.0.1:1");
        assert!(leases.remove(Revision(5)).is_none() && leases.renew(Revision(5), now).is_none());
    }

    #[tokio::test]
    async fn number_of_snapshots_is_limited_without_expired_ones() {
        let mut leases = SnapshotLeases::default();
        let now = Instant::now();
        let endpoint = endpoint(1);
        let duration = Duration::from_secs(1);
        for revision in 0..LEASES_MAX as u64 {
            leases.check_room(now).unwrap();
            leases.add(Revision(revision), Arc::clone(&endpoint), duration, now);
        }
        assert!(matches!(leases.check_room(now), Err(Error::LimitExceeded { max, .. }) if max == LEASES_MAX as u64));
        leases.check_room(now + duration).unwrap();
    }
}
