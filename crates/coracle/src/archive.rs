//! The link between a node and its archive, which the `coracle-archive` crate implements.

use std::{sync::Arc, time::Duration};

use coracle_core::Index;
use coracle_level::internal::ComparisonFeed;
use coracle_node::{Problem, StartOptions, WeakNode};
use coracle_replica::internal::LogHold;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::{Metric, Node};

/// The progress of a group's archive, from [`Node::archive_status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// The last index that a restore could reach, or `None` if that is not known yet.
    pub restorable: Option<Index>,
    /// The age of the oldest applied entry that could not be restored yet.
    pub lag: Duration,
    /// The archive's entries in the [diagnosis](Node::diagnose).
    pub problems: Vec<Problem>,
}

/// Copies a group's snapshots and log to an archive.
pub trait Archiver: Send + Sync + 'static {
    /// Returns the task for one group, which must end when the group stops.
    fn run(&self, group: ArchivedGroup) -> BoxFuture<'static, ()>;
}

/// A group, as its [`Archiver`] sees it.
pub struct ArchivedGroup {
    /// The group itself.
    pub node: WeakNode,
    /// The group whose cluster ID names the archive. It differs for the store beside a typed state machine.
    pub main: WeakNode,
    /// Keeps entries in the group's log.
    pub hold: LogHold,
    comparisons: Option<ComparisonFeed>,
    status: SharedStatus,
}

pub(crate) type SharedStatus = Arc<Mutex<Option<ArchiveStatus>>>;

impl ArchivedGroup {
    /// Returns whether the last replica comparison has found this node's state to be wrong (C29).
    pub fn is_suspect(&self) -> bool {
        let comparison = self.comparisons.as_ref().and_then(ComparisonFeed::latest);
        comparison.zip(self.node.upgrade()).is_some_and(|(it, node)| it.suspects.contains(&node.id().0))
    }

    /// Publishes the leader's progress, or `None` on a follower.
    pub fn report(&self, status: Option<ArchiveStatus>) {
        *self.status.lock() = status;
    }
}

/// An archiver for a group that has not started yet.
pub(crate) struct PreparedArchiver {
    archiver: Arc<dyn Archiver>,
    hold: LogHold,
}

impl PreparedArchiver {
    /// Makes the group keep its log from its start, so that it cannot compact before the archiver runs.
    pub(crate) fn new(archiver: Arc<dyn Archiver>, start: &mut StartOptions) -> PreparedArchiver {
        let hold = LogHold::default();
        start.log_hold = Some(hold.clone());
        PreparedArchiver { archiver, hold }
    }

    /// Returns an archiver for another group, with the same archive.
    pub(crate) fn beside(&self, start: &mut StartOptions) -> PreparedArchiver {
        PreparedArchiver::new(self.archiver.clone(), start)
    }

    pub(crate) fn start(self, node: &Node, main: WeakNode) {
        let group = ArchivedGroup {
            node: node.downgrade(),
            main,
            hold: self.hold,
            comparisons: node.parts.comparisons.clone(),
            status: node.parts.archive.clone(),
        };
        node.runtime().spawn(self.archiver.run(group));
    }
}

impl Node {
    /// Returns the progress of this group's [archive](crate::Builder::archive). Only the leader archives, so other
    /// nodes return `None`.
    pub fn archive_status(&self) -> Option<ArchiveStatus> {
        self.parts.archive.lock().clone()
    }

    pub(crate) fn archive_metric(&self) -> Option<Metric> {
        let help = "Age of the oldest write that the archive could not restore. Reported only by the leader.";
        Some(Metric::gauge("coracle_archive_lag_seconds", help, self.archive_status()?.lag.as_secs_f64()))
    }
}
