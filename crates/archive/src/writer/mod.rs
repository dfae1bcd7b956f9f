//! The task that archives one group (C40). Every member proves that it could; the leader uploads.

mod access;
mod base;
mod checks;
mod dates;
mod leader;
mod log;
mod resume;
mod retention;
mod state;

use std::time::Duration;

use coracle::{
    BackupError, RequestError, SubscriptionError,
    core::{Role, Status},
    internal::{ArchiveAccess, ArchiveRecord, ArchivedGroup, Archiver},
    storage::StorageError,
};
use futures_util::future::{BoxFuture, join};
use tokio::{task::spawn_blocking, time::timeout};

use self::leader::Leader;
#[cfg(feature = "fuzzing")]
pub(crate) use self::state::Position;
use crate::{Archive, ArchiveError, DEFAULT_WINDOW, name::Group};

/// Interval between checks for work.
const TICK: Duration = Duration::from_secs(1);
/// Time for which a former leader goes on while it knows no successor, because all members may be stopping.
const LEADERLESS_TIME_MAX: Duration = Duration::from_secs(30);

/// The reason why a step is retried.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("cannot read the log: {0}")]
    Log(#[from] SubscriptionError),
    #[error("cannot take a snapshot: {0}")]
    Snapshot(#[from] RequestError),
    #[error("cannot read the state: {0}")]
    State(#[from] StorageError),
    #[error("cannot read the snapshot: {0}")]
    Reading(#[from] BackupError),
    #[error("this node's state differs from the other replicas, so it uploads no snapshot")]
    Suspect,
    #[error("wrong archive key: the cluster uses {cluster}, but this node has {own}")]
    WrongKey { cluster: String, own: String },
    #[error("{0} lacks the cluster's objects, so it is empty, not mounted or not shared")]
    OtherPlace(String),
    #[error("cannot get random numbers: {0}")]
    Random(#[from] getrandom::Error),
    #[error("the node has stopped")]
    Stopped,
}

impl Archiver for Archive {
    fn keep(&self) -> Option<Duration> {
        self.window
    }

    fn run(&self, group: ArchivedGroup) -> BoxFuture<'static, ()> {
        // The writer has its own retries, and reports each failure at once.
        let archive = Archive { retry_timeout: Duration::ZERO, ..self.clone() };
        let writer = Writer { archive, group };
        Box::pin(async move {
            join(writer.lead(), writer.keep_proving_access()).await;
        })
    }
}

struct Writer {
    archive: Archive,
    group: ArchivedGroup,
}

impl Writer {
    /// Uploads whenever this node leads, and archiving is not turned off.
    async fn lead(&self) -> Option<()> {
        let handle = &self.group.handle;
        loop {
            let elected = handle.wait_for(|status| status.role == Role::Leader).await?;
            let requests = handle.upload_requests();
            // From then on, the log and the record have everything that earlier leaders have committed.
            let is_over = |status: &Status| status.role != Role::Leader || status.term != elected.term;
            let status = handle.wait_for(|it| is_over(it) || it.applied_index >= elected.last_index).await?;
            if is_over(&status) {
                continue;
            }
            let record = self.record();
            let mut records = handle.record();
            let changed = async {
                drop(records.wait_for(|bytes| ArchiveRecord::read(bytes).edition != record.edition).await);
            };
            if record.is_off {
                drop(requests);
                changed.await;
                continue;
            }
            let replaced = async {
                handle.wait_for(is_over).await;
                let _ = timeout(LEADERLESS_TIME_MAX, handle.wait_for(|it| it.leader.is_some() && is_over(it))).await;
                // A successor may be stopping too.
                if !handle.is_running() {
                    handle.stopped().await;
                }
            };
            let leader = Leader::new(self, &record);
            tokio::select! {
                biased;
                () = changed => {}
                () = replaced => {}
                () = leader.run(requests) => {}
            }
            self.group.health.set_leading(None);
        }
    }

    /// Returns the committed record.
    fn record(&self) -> ArchiveRecord {
        ArchiveRecord::read(&self.group.handle.record().borrow())
    }

    fn folder(&self) -> Group {
        let ArchivedGroup { handle, main, .. } = &self.group;
        let number = handle.group().0;
        Group { cluster: main.status().membership.cluster, number, is_store: number != main.group().0 }
    }

    fn is_hibernating(&self) -> bool {
        self.group.node.upgrade().is_some_and(|node| node.is_hibernating())
    }

    /// Returns the longest retention window in the members' options. One without that option accepts the record's.
    async fn longest_window(&self) -> Duration {
        let reports = self.group.health.ask_members(&self.group.handle).await;
        let others = reports.iter().filter(|(_, report)| report.access != ArchiveAccess::NotConfigured);
        let usual = self.record().keep.unwrap_or(DEFAULT_WINDOW);
        others.map(|(_, report)| report.keep.unwrap_or(usual)).fold(self.archive.window.unwrap_or(usual), Ord::max)
    }

    /// Runs a call to the archive on a thread that may block.
    async fn blocking<T: Send + 'static, E: Into<Failure> + Send + 'static>(
        &self,
        work: impl FnOnce(&Archive) -> Result<T, E> + Send + 'static,
    ) -> Result<T, Failure> {
        let archive = self.archive.clone();
        spawn_blocking(move || work(&archive)).await.map_err(|_| Failure::Stopped)?.map_err(Into::into)
    }
}

/// Returns a random ID. Zero stands for a missing parent.
fn new_id() -> Result<u64, Failure> {
    Ok(getrandom::u64()?.max(1))
}
