//! The writer during one leadership: it runs the uploads and checks, and publishes their progress.

use std::time::Duration;

use coracle::{
    core::{Index, Role},
    internal::{ARCHIVE_RECORD_FORMAT, ArchiveHandle, ArchiveRecord, UploadRequest},
};
use futures_util::future::join4;
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use super::{
    Failure, TICK, Writer,
    state::{Position, State, Task},
};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// A snapshot that fails may cost as much as one that succeeds.
const SNAPSHOT_RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// Delay before another attempt to append an entry, which a transfer or a membership change has prevented.
pub(super) const APPEND_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Leader<'a> {
    pub(super) writer: &'a Writer,
    pub(super) handle: &'a ArchiveHandle,
    pub(super) state: watch::Sender<State>,
    /// The record's edition, whose change ends this leader's work.
    edition: u64,
}

impl<'a> Leader<'a> {
    pub(super) fn new(writer: &'a Writer, record: &ArchiveRecord) -> Leader<'a> {
        let state = watch::Sender::new(State::of(record));
        Leader { writer, handle: &writer.group.handle, state, edition: record.edition }
    }

    /// Runs until it is dropped. An interrupted upload may still complete, which readers tolerate.
    pub(super) async fn run(&self, requests: mpsc::Receiver<UploadRequest>) {
        join4(self.upload(), self.keep_recording(), self.keep_reporting(), self.serve(requests)).await;
    }

    async fn upload(&self) {
        loop {
            let run = self.retry(Task::Log, || self.resume()).await;
            tokio::select! {
                biased;
                () = self.upload_log(run) => {}
                () = self.upload_bases(run) => {}
                () = self.keep_confirming(run) => {}
                () = self.keep_pruning(run) => {}
            }
            self.state.send_modify(State::forget_failures);
        }
    }

    async fn keep_reporting(&self) {
        let mut state = self.state.subscribe();
        loop {
            self.writer.group.health.set_leading(Some(state.borrow_and_update().leading()));
            let _ = timeout(TICK, state.changed()).await;
        }
    }

    /// Commits the place and the position whenever they change, if the cluster format has a record.
    async fn keep_recording(&self) {
        let mut state = self.state.subscribe();
        loop {
            let old = self.handle.record().borrow().clone();
            let committed = ArchiveRecord::read(&old);
            let mut record = {
                let state = state.borrow_and_update();
                ArchiveRecord { place: state.place.clone(), progress: state.progress(), ..committed.clone() }
            };
            if record.place.is_some() && record != committed && record.edition == self.edition && self.can_record() {
                if committed.place.is_none() {
                    record.keep = Some(self.writer.longest_window().await);
                }
                if !self.handle.set_record(old, record.to_bytes()).await {
                    sleep(APPEND_RETRY_DELAY).await;
                    continue;
                }
            }
            let _ = timeout(TICK, state.changed()).await;
        }
    }

    fn can_record(&self) -> bool {
        let status = self.handle.status();
        status.role == Role::Leader && status.format() >= ARCHIVE_RECORD_FORMAT
    }

    /// Responds to transfers and shutdowns once their writes are archived, or after one failed attempt.
    async fn serve(&self, mut requests: mpsc::Receiver<UploadRequest>) {
        while let Some(response) = requests.recv().await {
            self.state.send_modify(|state| state.requested += 1);
            let State { requested, failed, .. } = *self.state.borrow();
            self.wait_for(|state| state.served >= requested || state.failed > failed).await;
            let is_served = self.state.borrow().served >= requested;
            let end = self.position().map_or(Index::ZERO, |position| position.end);
            if is_served && self.can_record() {
                let is_recorded =
                    |record: &_| Position::of(&ArchiveRecord::read(record)).is_some_and(|it| it.end >= end);
                let _ = timeout(TICK, self.handle.record().wait_for(|record| is_recorded(record))).await;
            }
            let _ = response.send(is_served);
        }
    }

    pub(super) fn position(&self) -> Option<Position> {
        self.state.borrow().position
    }

    pub(super) async fn wait_for(&self, is_reached: impl FnMut(&State) -> bool) {
        drop(self.state.subscribe().wait_for(is_reached).await);
    }

    /// Repeats a step until it succeeds. The node's status shows the last failure in the meantime.
    pub(super) async fn retry<T, F: Future<Output = Result<T, Failure>>>(&self, task: Task, step: impl Fn() -> F) -> T {
        let mut delay = TICK;
        loop {
            match step().await {
                Ok(done) => {
                    self.state.send_if_modified(|state| state.succeed(task));
                    return done;
                }
                Err(failure) => self.state.send_modify(|state| state.fail(task, &failure)),
            }
            let requested = self.state.borrow().requested;
            let _ = timeout(delay, self.wait_for(|state| task == Task::Log && state.requested > requested)).await;
            let delay_max = if task == Task::Snapshot { SNAPSHOT_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX };
            delay = delay_max.min(2 * delay);
        }
    }
}
