//! Uploads snapshots, from which restores start.

use std::time::Duration;

use bytes::Bytes;
use coracle::{
    BackupError,
    core::{Index, Membership, Term},
    internal::{Pinned, StoredSnapshot},
    storage::internal::simulator::limit,
};
use tokio::time::{Instant, timeout};

use super::{
    Failure, TICK,
    leader::Leader,
    new_id,
    state::{LastBase, State, Task},
};
use crate::{
    DAY,
    name::{File, Name, Run},
    object::Head,
    points::to_millis,
};

const PART_BYTES: usize = 8 << 20;
/// Size of the segments below which replaying them is cheaper than another snapshot, however small that is.
const LOG_BYTES_MIN: u64 = 64 << 20;
/// Time after which a part that keeps failing ends the upload, because a pinned state retains overwritten values.
const PART_RETRY_TIME_MAX: Duration = Duration::from_secs(600);

/// Returns about the given number of a snapshot's next bytes, or `None` at its end. It blocks.
type Source = Box<dyn FnMut(usize) -> Result<Option<Bytes>, Failure> + Send>;

impl Leader<'_> {
    /// Uploads a snapshot whenever one is due, for ever.
    pub(super) async fn upload_bases(&self, run: Run) {
        loop {
            if timeout(TICK, self.wait_for(|state| self.is_base_due(run, state))).await.is_err() {
                continue;
            }
            let (base, log_bytes) = self.retry(Task::Snapshot, || self.upload_base(run)).await;
            // Readers take a snapshot only from a run whose segments reach it.
            let index = base.name.end();
            self.state.send_modify(|state| state.awaited = index);
            self.wait_for(|state| state.position.is_some_and(|position| position.end >= index)).await;
            let now = self.now();
            self.state.send_modify(|state| {
                if state.lost < index {
                    state.advance(now, |position| {
                        let since = position.base.map_or(0, |last| last.log_bytes.saturating_sub(log_bytes));
                        position.base = Some(LastBase { log_bytes: since, ..base });
                    });
                }
            });
        }
    }

    fn is_base_due(&self, run: Run, state: &State) -> bool {
        let Some(position) = state.position else { return false };
        let is_outdated = |base: LastBase| {
            let age = Duration::from_millis(self.now().cast_unsigned().abs_diff(base.time));
            age >= limit(DAY, 2 * TICK) || base.log_bytes > base.bytes.max(LOG_BYTES_MIN)
        };
        // A snapshot is wasted work during an outage.
        let has_segment = position.segment.is_some_and(|(name, _)| name.run == run);
        has_segment && !state.is_failing(Task::Log) && position.base.is_none_or(is_outdated)
    }

    /// Returns this machine's time in Unix milliseconds.
    pub(super) fn now(&self) -> i64 {
        to_millis((self.writer.archive.clock)()).cast_signed()
    }

    /// Uploads a full snapshot. A backup would not do, because it omits the history that later entries may depend on.
    /// Also returns the size of the segments between the previous snapshot and this one.
    async fn upload_base(&self, run: Run) -> Result<(LastBase, u64), Failure> {
        self.check_state()?;
        // This gives the snapshot a time, and puts it after any segment that was lost.
        self.append_date().await;
        let time = self.now().cast_unsigned();
        let log_bytes = self.position().and_then(|position| position.base).map_or(0, |base| base.log_bytes);
        let (index, head, mut source) = self.open_snapshot().await?;
        if index < run.first {
            return Err(BackupError::Superseded.into());
        }
        let id = new_id()?;
        let mut parts = 0;
        let mut bytes = 0;
        let part_name = move |number| Name { run, file: File::Part { index, id, number } };
        let uploading = async {
            loop {
                let part;
                let read = move |_: &_| read_part(&mut source).map(|part| (part, source));
                (part, source) = self.writer.blocking(read).await?;
                if part.is_empty() {
                    break;
                }
                bytes += self.put(part_name(parts), part).await?;
                parts += 1;
            }
            // The node may have been found wrong in the meantime.
            self.check_state()
        };
        if let Err(failure) = uploading.await {
            // Pruning removes any part that this misses.
            let _ = self.writer.blocking(move |archive| archive.delete((0..parts).map(part_name))).await;
            return Err(failure);
        }
        let name = Name { run, file: File::Base { index, id, parts } };
        self.put(name, head.encode().into()).await?;
        Ok((LastBase { name, time, bytes, log_bytes: 0 }, log_bytes))
    }

    fn check_state(&self) -> Result<(), Failure> {
        if self.writer.group.is_suspect() { Err(Failure::Suspect) } else { Ok(()) }
    }

    async fn open_snapshot(&self) -> Result<(Index, Head, Source), Failure> {
        let head =
            |term: Term, members: &Membership| Head::new(self.handle.machine(), members.cluster, term, members.format);
        match self.handle.pin().await? {
            Pinned::View { index, term, membership, mut source } => {
                Ok((index, head(term, &membership), Box::new(move |bytes| Ok(source.read(bytes)?))))
            }
            Pinned::Stored(kept) => {
                let node = self.writer.group.node.upgrade().ok_or(Failure::Stopped)?;
                node.snapshot().await?;
                let snapshots = node.stored_snapshots();
                drop(node);
                let mut snapshot = self.writer.blocking(move |_| StoredSnapshot::latest(snapshots)).await?;
                let meta = snapshot.meta().clone();
                let source = move |bytes| {
                    let _kept = &kept;
                    Ok(Some(snapshot.read(bytes)?).filter(|piece| !piece.is_empty()))
                };
                Ok((meta.last_included_index, head(meta.last_included_term, &meta.membership), Box::new(source)))
            }
        }
    }

    /// Stores one object and reads it back. It is retried for a while, which is much cheaper than another snapshot.
    async fn put(&self, name: Name, payload: Bytes) -> Result<u64, Failure> {
        let started = Instant::now();
        let put = || async {
            let payload = payload.clone();
            let put = move |archive: &crate::Archive| {
                let bytes = archive.put(&name, &payload)?;
                archive.get(&name).map(|_| bytes)
            };
            match self.writer.blocking(put).await {
                Err(failure) if started.elapsed() < PART_RETRY_TIME_MAX => Err(failure),
                done => Ok(done),
            }
        };
        self.retry(Task::Part, put).await
    }
}

/// Returns the next part, which is empty at the end. A source's pieces may have any size.
fn read_part(source: &mut Source) -> Result<Bytes, Failure> {
    let wanted = limit(PART_BYTES, 64 << 10);
    let mut part = Vec::new();
    while part.len() < wanted {
        let Some(piece) = source(wanted - part.len())? else {
            *source = Box::new(|_| Ok(None));
            break;
        };
        part.extend_from_slice(&piece);
    }
    Ok(part.into())
}
