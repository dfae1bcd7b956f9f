//! The link between a node and its archive, which the `coracle-archive` crate implements. Every member follows the
//! archive's record, including one that was started without an archive.

mod health;
mod lag;
mod member;
mod record;

use std::{sync::Arc, time::Duration};

use coracle_core::Index;
use coracle_level::{Error, machine::internal::ComparisonFeed};
use coracle_node::{
    Problem, WeakGroup,
    internal::{ArchiveHandle, change_archive_record},
};
use coracle_replica::RequestError;
use futures_util::future::BoxFuture;

pub use self::{
    health::{ArchiveAccess, ArchiveHealth, ArchiveLeading, ArchiveReport},
    record::{ARCHIVE_RECORD_FORMAT, ArchivePlace, ArchiveProgress, ArchiveRecord, Lineage},
};
use crate::{Metric, Node};

/// The progress of a group's archive, from [`Node::archive_status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// The last index that a restore could reach, or `None` if there is none yet.
    pub restorable: Option<Index>,
    /// The age of the oldest write that could not be restored yet.
    pub lag: Duration,
    /// The archive's entries in the [diagnosis](Node::diagnose).
    pub problems: Vec<Problem>,
}

/// Copies a group's snapshots and log to an archive.
pub trait Archiver: Send + Sync + 'static {
    /// Returns the retention window, if one was chosen.
    fn keep(&self) -> Option<Duration>;

    /// Returns the task for one group, which is dropped when the group stops.
    fn run(&self, group: ArchivedGroup) -> BoxFuture<'static, ()>;
}

/// A group, as its [`Archiver`] sees it.
pub struct ArchivedGroup {
    /// The group's services.
    pub handle: ArchiveHandle,
    /// The group itself.
    pub node: WeakGroup,
    /// The group whose cluster ID names the archive. It differs for the store beside a typed state machine.
    pub main: ArchiveHandle,
    /// Whether the cluster has both a typed state machine and a store.
    pub is_combined: bool,
    /// Receives the archiver's findings.
    pub health: Arc<ArchiveHealth>,
    comparisons: Option<ComparisonFeed>,
}

impl ArchivedGroup {
    /// Returns whether the last replica comparison has found this node's state to be wrong (C29).
    pub fn is_suspect(&self) -> bool {
        let comparison = self.comparisons.as_ref().and_then(ComparisonFeed::latest);
        comparison.is_some_and(|comparison| comparison.suspects.contains(&self.handle.status().id.0))
    }
}

/// Starts a group's archive tasks. `main` is the typed group, if `node` is the store beside it.
pub(crate) fn start(node: &Node, archiver: Option<&Arc<dyn Archiver>>, main: Option<ArchiveHandle>) {
    let handle = ArchiveHandle::of(node.group());
    let health = node.parts.archive.clone();
    let archiving = archiver.map(|archiver| {
        health.configure(archiver.keep());
        archiver.run(ArchivedGroup {
            handle: handle.clone(),
            node: node.group().downgrade(),
            is_combined: main.is_some() || node.parts.combined.is_some(),
            main: main.unwrap_or_else(|| handle.clone()),
            health: health.clone(),
            comparisons: node.parts.comparisons.clone(),
        })
    });
    if let Some(archiving) = archiving {
        node.group().runtime().spawn(until_stopped(handle.clone(), archiving));
    }
    node.group().runtime().spawn(member::run(handle, node.group().downgrade(), health));
}

async fn until_stopped(handle: ArchiveHandle, task: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = handle.stopped() => {}
        () = task => {}
    }
}

impl Node {
    /// Returns the progress of this group's [archive](crate::Builder::archive), or `None` if it has none.
    pub fn archive_status(&self) -> Option<ArchiveStatus> {
        self.parts.archive.status()
    }

    /// Makes the cluster archive with its members' current options: the leader's place and key, and the longest
    /// retention. The first [`Builder::archive`](crate::Builder::archive) does that by itself, so call this after
    /// changing the options, or after [`Node::disable_archive`]. Works on any member.
    ///
    /// # Errors
    /// Fails before cluster format 26, or without a leader. The call can be repeated.
    pub async fn enable_archive(&self) -> Result<(), Error> {
        self.change_archive(false).await
    }

    /// Turns continuous backup off, which leaving out [`Builder::archive`](crate::Builder::archive) does not. The
    /// archived objects stay. Works on any member.
    ///
    /// # Errors
    /// See [`Node::enable_archive`].
    pub async fn disable_archive(&self) -> Result<(), Error> {
        self.change_archive(true).await
    }

    async fn change_archive(&self, is_off: bool) -> Result<(), Error> {
        let change = |record: &[u8]| {
            let record = ArchiveRecord::read(record);
            ArchiveRecord { edition: record.edition.saturating_add(1), is_off, place: None, ..record }.to_bytes()
        };
        if self.parts.combined.is_some() && self.running_store().is_none() {
            return Err(Error::Unavailable("the key-value store has not started".to_owned()));
        }
        for group in [Some(self), self.running_store()].into_iter().flatten().map(Node::group) {
            if group.format() < ARCHIVE_RECORD_FORMAT {
                let why = format!("before cluster format {ARCHIVE_RECORD_FORMAT}, each leader follows its own options");
                return Err(Error::Unsupported(why));
            }
            change_archive_record(group, change).await.map_err(|error| match error {
                RequestError::Unknown => Error::Unknown(error.to_string()),
                error => Error::Unavailable(error.to_string()),
            })?;
        }
        Ok(())
    }

    /// Asks the other members for their archive problems.
    pub(crate) async fn check_archive(&self) {
        if self.archive_status().is_some() {
            self.parts.archive.ask_members(&ArchiveHandle::of(self.group())).await;
        }
    }

    pub(crate) fn archive_metric(&self) -> Option<Metric> {
        let help = "Age of the oldest write that the archive could not restore.";
        Some(Metric::gauge("coracle_archive_lag_seconds", help, self.archive_status()?.lag.as_secs_f64()))
    }
}
