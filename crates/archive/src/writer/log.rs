//! Uploads applied entries in segments.

use std::{sync::Arc, time::Duration};

use coracle::{
    SubscriptionError,
    core::{EntryBatch, Index, encoded_len},
    internal::read_entries,
    storage::internal::simulator::limit,
};
use tokio::time::{Instant, sleep};

use super::{
    Failure, Leader, TICK, new_id,
    progress::{Position, Task},
};
use crate::{
    internal::probes,
    name::{Name, Run},
    object::Segment,
};

/// Time between uploads, unless a segment is full earlier.
const INTERVAL: Duration = Duration::from_secs(10);
const SEGMENT_BYTES: usize = 16 << 20;
/// The next leader can only continue the archive if its log reaches back to the last segment. By default, a follower
/// keeps at most 160,000 entries, which a busy cluster writes well within [`INTERVAL`].
const SEGMENT_ENTRIES: usize = 50_000;

/// Entries that have been read, but not uploaded.
#[derive(Default)]
struct Pending {
    entries: Vec<EntryBatch>,
    bytes: usize,
    count: usize,
}

impl Pending {
    fn add(&mut self, entries: Vec<EntryBatch>) {
        self.bytes += encoded_len(&entries);
        self.count += entries.iter().map(EntryBatch::len).sum::<usize>();
        self.entries.extend(entries);
    }

    fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES || self.count >= SEGMENT_ENTRIES
    }
}

impl Leader<'_> {
    /// Uploads the log until it has lost the next entry. Returns the position after that gap.
    pub(super) async fn upload_log(&self, run: Run) -> Position {
        let mut next = self.progress.lock().position().map_or(Index(1), |position| position.end.next());
        let mut pending = Pending::default();
        let mut due = Instant::now();
        loop {
            let noted = self.writer.notes.lock().last_index();
            while next <= noted && !pending.is_full() {
                let Some(entries) = self.retry(Task::Log, || self.read(next, noted)).await else {
                    self.upload_segment(run, pending.entries).await;
                    return self.retry(Task::Log, || async { self.skip_gap(next) }).await;
                };
                next = entries.last().map_or(next, |batch| batch.last().next());
                pending.add(entries);
            }
            // A snapshot is useless until the segments reach it.
            let is_awaited = self.progress.lock().position().is_some_and(|it| it.first_base > Some(it.end));
            if pending.is_full() || (pending.bytes > 0 && (is_awaited || due <= Instant::now())) {
                due = Instant::now() + limit(INTERVAL, TICK);
                self.upload_segment(run, std::mem::take(&mut pending).entries).await;
            } else {
                sleep(TICK).await;
            }
        }
    }

    /// Returns the next entries, or `None` if they have been compacted.
    async fn read(&self, from: Index, to: Index) -> Result<Option<Vec<EntryBatch>>, Failure> {
        let reading = read_entries(&self.writer.node()?, from, to);
        match reading.await {
            Err(SubscriptionError::Compacted { .. }) => Ok(None),
            read => Ok(Some(read?)),
        }
    }

    /// Retries until the segment is stored, so that a run never has a hole.
    async fn upload_segment(&self, run: Run, entries: Vec<EntryBatch>) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let segment = Segment { notes: self.writer.notes.lock().within(first.first()..=last.last()), entries };
        let Some(name) = segment.file().map(|file| Name { run, file }) else { return };
        let segment = Arc::new(segment);
        let put = || {
            let segment = segment.clone();
            self.writer.blocking(move |archive| match archive.put(&name, &segment.encode()) {
                Err(_) if probes::FAILED_SEGMENT_SKIPPED.is_on() => Ok(0),
                put => put,
            })
        };
        let bytes = self.retry(Task::Log, put).await;
        self.progress.lock().update(|position| {
            (position.end, position.has_segment) = (name.end(), true);
            if let Some(base) = &mut position.last_base {
                base.log_bytes = base.log_bytes.saturating_add(bytes);
            }
        });
    }

    fn skip_gap(&self, missing: Index) -> Result<Position, Failure> {
        let applied = self.writer.node()?.applied_index();
        let position = self.progress.lock().position().ok_or(Failure::Stopped)?;
        let fork = if position.has_segment { position.end } else { position.run.fork };
        let run = Run { id: new_id()?, parent: position.tip(), fork, first: applied.max(missing), ..position.run };
        probes::ARCHIVE_GAP.reach();
        tracing::warn!(from = %missing, to = %applied, "the archive has a gap, because the log was compacted first");
        Ok(Position::without_base(run))
    }
}
