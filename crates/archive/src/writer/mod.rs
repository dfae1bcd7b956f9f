//! The task that archives one group (C40). Every member takes time notes and keeps its recent log; the leader uploads.

mod base;
mod log;
mod notes;
mod progress;
mod resume;
mod retention;

use std::{future::pending, sync::Arc, time::Duration};

use coracle::{
    BackupError, RequestError, SubscriptionError,
    core::{Role, Status, Term},
    internal::{ArchivedGroup, Archiver, GroupNode},
};
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::sleep};

use self::{
    notes::Notes,
    progress::{Progress, Task},
};
use crate::{Archive, ArchiveError, catalog::Listed, name::Group, points::to_millis};

/// Interval between time notes, and between checks for work.
const TICK: Duration = Duration::from_secs(1);
/// Time for which a follower keeps its log, because it may have to continue for the leader.
const HANDOVER: Duration = Duration::from_secs(60);
/// Time after its start at which a follower tries its keys. A new cluster's leader has uploaded something by then.
const ACCESS_CHECK_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// A snapshot that fails may cost as much as one that succeeds.
const SNAPSHOT_RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// The reason why a step is retried.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("cannot read the log: {0}")]
    Log(#[from] SubscriptionError),
    #[error("cannot reach a quorum: {0}")]
    Quorum(RequestError),
    #[error("cannot take a snapshot: {0}")]
    Snapshot(RequestError),
    #[error("cannot read the snapshot: {0}")]
    Reading(#[from] BackupError),
    #[error("this node's state differs from the other replicas, so it uploads no snapshot")]
    Suspect,
    #[error("cannot get random numbers: {0}")]
    Random(#[from] getrandom::Error),
    #[error("the node has stopped")]
    Stopped,
}

impl Archiver for Archive {
    fn run(&self, group: ArchivedGroup) -> BoxFuture<'static, ()> {
        // The writer has its own retries, and reports each failure at once.
        let archive = Archive { retry_timeout: Duration::ZERO, ..self.clone() };
        let writer = Writer { archive, group, notes: Mutex::default() };
        Box::pin(async move {
            tokio::select! {
                biased;
                () = writer.run() => {}
                () = writer.check_access().then(|()| pending()) => {}
            }
        })
    }
}

struct Writer {
    archive: Archive,
    group: ArchivedGroup,
    notes: Mutex<Notes>,
}

impl Writer {
    async fn run(&self) {
        while let Some(status) = self.take_note() {
            if status.role == Role::Leader {
                let leader = Leader { writer: self, progress: Mutex::new(Progress::new()) };
                tokio::select! {
                    biased;
                    () = leader.report_during(status.term) => {}
                    () = leader.upload() => {}
                }
                self.group.report(None);
                continue;
            }
            // The next leader compares the archive's last entry with its own.
            if let Some(index) = self.notes.lock().index_at(HANDOVER) {
                self.group.hold.keep_after(index.prev());
            }
            self.notes.lock().forget(status.base_index);
            sleep(TICK).await;
        }
    }

    /// Notes the applied index, and returns the node's status. Returns `None` once the node has stopped.
    fn take_note(&self) -> Option<Arc<Status>> {
        let node = self.node().ok()?;
        // Reading the index first keeps a note from claiming an entry that was applied after its time.
        let index = node.applied_index();
        let status = node.raft_status();
        self.notes.lock().add(index, to_millis((self.archive.clock)()), &status);
        Some(status)
    }

    fn folder(&self) -> Result<Group, Failure> {
        let main = self.group.main.upgrade().ok_or(Failure::Stopped)?;
        let number = self.node()?.status().group.0;
        let is_store = number != main.status().group.0;
        Ok(Group { cluster: main.raft_status().membership.cluster, number, is_store })
    }

    /// Lists the group's objects, and fails if this node could not continue them with its keys.
    async fn list_with_fitting_keys(&self, group: Group) -> Result<Vec<Listed>, Failure> {
        let list = move |archive: &Archive| {
            let objects = archive.list(&group.to_string())?;
            archive.check_keys_for_writing(&objects).map(|()| objects)
        };
        self.blocking(list).await
    }

    /// Warns once if a follower could not take over, which would otherwise show only after an election.
    async fn check_access(&self) {
        sleep(ACCESS_CHECK_DELAY).await;
        if self.node().is_ok_and(|node| node.raft_status().role != Role::Leader)
            && let Ok(group) = self.folder()
            && let Err(error) = self.list_with_fitting_keys(group).await
        {
            tracing::warn!(%error, "this node cannot read the archive, so archiving would stop if it became the leader");
        }
    }

    /// Returns the node, which must not be kept for long: its last handle's drop shuts it down.
    fn node(&self) -> Result<GroupNode, Failure> {
        self.group.node.upgrade().filter(GroupNode::is_running).ok_or(Failure::Stopped)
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

/// The writer during one term as the leader.
struct Leader<'a> {
    writer: &'a Writer,
    progress: Mutex<Progress>,
}

impl Leader<'_> {
    /// Keeps the notes, the log hold and the node's status current until the term ends.
    async fn report_during(&self, term: Term) {
        let Writer { group, notes, .. } = self.writer;
        while let Some(status) = self.writer.take_note().filter(|it| it.role == Role::Leader && it.term == term) {
            {
                let progress = self.progress.lock();
                let mut notes = notes.lock();
                if let Some(index) = progress.oldest_needed() {
                    group.hold.keep_after(index.prev());
                }
                notes.forget(status.base_index.min(progress.restorable.unwrap_or_default()));
                group.report(Some(progress.status(&notes)));
            }
            sleep(TICK).await;
        }
    }

    /// Uploads for ever. An interrupted upload may still complete, which readers tolerate.
    async fn upload(&self) {
        let mut position = self.retry(Task::Log, || self.resume()).await;
        loop {
            let run = position.run;
            self.progress.lock().start(position);
            let after_gap = tokio::select! {
                biased;
                after_gap = self.upload_log(run) => Some(after_gap),
                () = self.upload_bases(run) => None,
                () = self.keep_pruning(run) => None,
            };
            position = match after_gap {
                Some(position) => position,
                None => self.retry(Task::Log, || self.resume()).await,
            };
        }
    }

    /// Repeats a step until it succeeds. The node's status shows the last failure in the meantime.
    async fn retry<T, F: Future<Output = Result<T, Failure>>>(&self, task: Task, step: impl Fn() -> F) -> T {
        let mut delay = TICK;
        loop {
            match step().await {
                Ok(done) => {
                    self.progress.lock().succeed(task);
                    return done;
                }
                Err(failure) => self.progress.lock().fail(task, &failure),
            }
            sleep(delay).await;
            let delay_max = if matches!(task, Task::Snapshot) { SNAPSHOT_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX };
            delay = delay_max.min(2 * delay);
        }
    }
}

/// Returns a random ID. Zero stands for a missing parent.
fn new_id() -> Result<u64, Failure> {
    Ok(getrandom::u64()?.max(1))
}
