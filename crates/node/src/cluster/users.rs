//! A node's view of its cluster's users, who restrict the nodes that may join (C1).

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle_core::Term;
use coracle_replica::{JoinAnswer, JoinRefusal};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a read barrier counts. It has to outlast a joining node's round of requests.
const BARRIER_AGE_MAX: Duration = Duration::from_secs(30);
/// Stands for [`JoinRefusal::NoCertificate`] on the wire, where older versions display it. It must never change.
const NO_CERTIFICATE: &str = "the cluster has users, so a node without a peer certificate cannot join by itself: start it with --standby, and run `coracle join` as an admin";

/// Whether a group has users, as far as this replica has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// It has none.
    Absent,
    /// It has at least one.
    Present,
    /// Its companion holds them, if there are any.
    InCompanion,
}

/// Reads [`Users`] from a state machine, without blocking.
#[derive(Clone)]
pub struct UserSource(pub Arc<dyn Fn() -> Users + Send + Sync>);

impl fmt::Debug for UserSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserSource").finish_non_exhaustive()
    }
}

#[derive(Default)]
pub(crate) struct KnownUsers {
    /// Unset if the state machine cannot have users.
    pub(crate) source: OnceLock<UserSource>,
    pub(crate) barrier: Mutex<Barrier>,
}

/// The latest read barrier. Without one, a replica that is still replaying its log may not have reached the first user.
#[derive(Clone, Copy, Default)]
pub(crate) enum Barrier {
    #[default]
    Missing,
    Running,
    Passed {
        term: Term,
        at: Instant,
    },
}

impl Barrier {
    pub(crate) fn is_recent(self, current: Term) -> bool {
        matches!(self, Barrier::Passed { term, at } if term == current && at.elapsed() < BARRIER_AGE_MAX)
    }
}

/// Returns the answer for a node that needs a certificate, in a form that every version decodes.
pub(crate) fn no_certificate() -> JoinAnswer {
    JoinAnswer::Refused(JoinRefusal::Membership { why: NO_CERTIFICATE.to_owned() })
}

/// Returns the refusal that a received one stands for.
pub(crate) fn received(refusal: JoinRefusal) -> JoinRefusal {
    match refusal {
        JoinRefusal::Membership { why } if why == NO_CERTIFICATE => JoinRefusal::NoCertificate,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn c01_read_barrier_counts_only_in_its_term_and_for_a_limited_time() {
        let barrier = Barrier::Passed { term: Term(3), at: Instant::now() };
        assert!(barrier.is_recent(Term(3)) && !barrier.is_recent(Term(4)));
        assert!(!Barrier::Missing.is_recent(Term(3)) && !Barrier::Running.is_recent(Term(3)));
        tokio::time::advance(BARRIER_AGE_MAX).await;
        assert!(!barrier.is_recent(Term(3)));
    }
}
