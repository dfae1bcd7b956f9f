//! Uploads applied entries in segments.

use std::{sync::Arc, time::Duration};

use coracle::{
    SubscriptionError,
    core::{EntryBatch, Index, encoded_len},
    internal::read_entries,
};
use tokio::time::{Instant, sleep};

use super::{
    Failure, Leader, TICK, new_id,
    progress::{Position, Task},
};
use crate::{
    name::{Name, Run},
    object::Segment,
};

/// Time between uploads, unless a segment is full earlier.
const INTERVAL: Duration = Duration::from_secs(10);
const SEGMENT_BYTES: usize = 16 << 20;

/// Entries that have been read, but not uploaded.
#[derive(Default)]
struct Pending {
    entries: Vec<EntryBatch>,
    bytes: usize,
}

impl Leader<'_> {
    /// Uploads the log until it has lost the next entry. Returns the position after that gap.
    pub(super) async fn upload_log(&self, run: Run) -> Position {
        let mut next = self.progress.lock().position().map_or(Index(1), |position| position.end.next());
        let mut pending = Pending::default();
        let mut due = Instant::now();
        loop {
            let noted = self.writer.notes.lock().last_index();
            while next <= noted && pending.bytes < SEGMENT_BYTES {
                let Some(entries) = self.retry(Task::Log, || self.read(next, noted)).await else {
                    self.upload_segment(run, pending.entries).await;
                    return self.retry(Task::Log, || async { self.skip_gap(next) }).await;
                };
                next = entries.last().map_or(next, |batch| batch.last().next());
                pending.bytes += encoded_len(&entries);
                pending.entries.extend(entries);
            }
            // A snapshot is useless until the segments reach it.
            let is_awaited = self.progress.lock().position().is_some_and(|it| it.first_base > Some(it.end));
            if pending.bytes >= SEGMENT_BYTES || (pending.bytes > 0 && (is_awaited || due <= Instant::now())) {
                due = Instant::now() + INTERVAL;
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
            self.writer.blocking(move |archive| archive.put(&name, &segment.encode()))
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
        tracing::warn!(from = %missing, to = %applied, "the archive has a gap, because the log was compacted first");
        Ok(Position::without_base(run))
    }
}
