//! Uploads snapshots, from which restores start.

use bytes::Bytes;
use coracle::{BackupError, internal::StoredSnapshot, storage::internal::simulator::limit};
use tokio::time::sleep;

use super::{
    Failure, Leader, TICK, new_id,
    progress::{LastBase, Task},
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

impl Leader<'_> {
    /// Uploads a snapshot whenever one is due, for ever.
    pub(super) async fn upload_bases(&self, run: Run) {
        loop {
            if self.is_base_due() {
                let base = self.retry(Task::Snapshot, || self.upload_base(run)).await;
                self.progress.lock().update(|position| {
                    position.first_base.get_or_insert(base.index);
                    position.last_base = Some(base);
                });
            }
            sleep(TICK).await;
        }
    }

    fn is_base_due(&self) -> bool {
        let progress = self.progress.lock();
        let Some(position) = progress.position() else { return false };
        let now = to_millis((self.writer.archive.clock)());
        let is_outdated = |base: LastBase| {
            let is_old = u128::from(now.abs_diff(base.time)) >= limit(DAY, 2 * TICK).as_millis();
            position.end > base.index && (is_old || base.log_bytes > base.bytes.max(LOG_BYTES_MIN))
        };
        // A snapshot counts only in a run that has entries, and is wasted work during an outage.
        position.has_segment && !progress.is_failing(Task::Log) && position.last_base.is_none_or(is_outdated)
    }

    async fn upload_base(&self, run: Run) -> Result<LastBase, Failure> {
        if self.writer.group.is_suspect() {
            return Err(Failure::Suspect);
        }
        self.progress.lock().base_in_upload = Some(self.writer.node()?.applied_index());
        let uploaded = self.upload_snapshot(run).await;
        self.progress.lock().base_in_upload = None;
        uploaded
    }

    /// Uploads a full snapshot. A backup would not do, because it omits the history that later entries may depend on.
    async fn upload_snapshot(&self, run: Run) -> Result<LastBase, Failure> {
        let node = self.writer.node()?;
        let taken = node.snapshot().await.map_err(Failure::Snapshot)?;
        let time = to_millis((self.writer.archive.clock)());
        let snapshots = node.stored_snapshots();
        let machine = node.machine_id().clone();
        drop(node);
        let mut snapshot = self.writer.blocking(move |_| StoredSnapshot::latest(snapshots)).await?;
        let meta = snapshot.meta();
        let index = meta.last_included_index;
        if index < taken {
            return Err(BackupError::Superseded.into());
        }
        let id = new_id()?;
        let head = Head::new(machine, meta.membership.cluster, meta.last_included_term, meta.membership.format());
        let mut parts = 0;
        let mut bytes = 0;
        let part_name = move |number| Name { run, file: File::Part { index, id, number } };
        let uploading = async {
            loop {
                let part;
                let read = move |_: &_| snapshot.read(limit(PART_BYTES, 64 << 10)).map(|part| (part, snapshot));
                (part, snapshot) = self.writer.blocking(read).await?;
                if part.is_empty() {
                    break;
                }
                bytes += self.put(part_name(parts), part).await;
                parts += 1;
            }
            // The node may have been found wrong in the meantime.
            if self.writer.group.is_suspect() { Err(Failure::Suspect) } else { Ok(()) }
        };
        if let Err(failure) = uploading.await {
            // Pruning removes any part that this misses.
            let _ = self.writer.blocking(move |archive| archive.delete((0..parts).map(part_name))).await;
            return Err(failure);
        }
        self.put(Name { run, file: File::Base { index, id, parts } }, head.encode().into()).await;
        Ok(LastBase { index, time, bytes, log_bytes: 0 })
    }

    /// Retries one object, which is much cheaper than another snapshot.
    async fn put(&self, name: Name, payload: Bytes) -> u64 {
        let put = || {
            let payload = payload.clone();
            self.writer.blocking(move |archive| archive.put(&name, &payload))
        };
        self.retry(Task::Part, put).await
    }
}
