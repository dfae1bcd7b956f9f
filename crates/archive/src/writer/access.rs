//! Proves on every member that it could continue the archive, which would otherwise show only after an election.

use std::time::Duration;

use coracle::{
    internal::{ArchiveAccess, ArchivePlace, ArchiveRecord},
    storage::internal::simulator::limit,
};
use tokio::time::{Instant, timeout};

use super::{Failure, TICK, Writer, state::Position};
use crate::{Archive, ArchiveError, Parent, TimelineId, name::Label};

/// Time between two checks that this node sees the archive.
const INTERVAL: Duration = Duration::from_secs(30);
/// Likewise after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two checks that it can write, and between any checks while its group hibernates.
const PROBE_INTERVAL: Duration = Duration::from_secs(3600);

impl Writer {
    pub(super) async fn keep_proving_access(&self) {
        let health = &self.group.health;
        let mut probe_at = Instant::now();
        loop {
            let record = self.record();
            let before = health.access();
            let must_probe = before != ArchiveAccess::Proven || health.is_in_doubt() || Instant::now() >= probe_at;
            // Without a record, the first check cannot tell a wrong key, because a new archive is still empty.
            if must_probe && (before != ArchiveAccess::Untried || record.progress.is_some()) {
                probe_at = Instant::now() + PROBE_INTERVAL;
            }
            if !record.is_off && (must_probe || !self.is_hibernating()) {
                let access = match self.check_access(&record, must_probe).await {
                    Ok(()) => ArchiveAccess::Proven,
                    Err(failure @ Failure::WrongKey { .. }) => ArchiveAccess::WrongKey(failure.to_string()),
                    Err(failure @ Failure::OtherPlace(_)) => ArchiveAccess::Elsewhere(failure.to_string()),
                    Err(failure) => ArchiveAccess::Failed(failure.to_string()),
                };
                if let ArchiveAccess::WrongKey(error) | ArchiveAccess::Failed(error) | ArchiveAccess::Elsewhere(error) =
                    &access
                    && matches!(before, ArchiveAccess::Proven | ArchiveAccess::Untried)
                {
                    tracing::warn!(error, "this node cannot use the archive");
                }
                health.set_access(access);
            }
            let interval = if health.access() == ArchiveAccess::Proven { INTERVAL } else { RETRY_INTERVAL };
            let mut records = self.group.handle.record();
            let moved = async { drop(records.wait_for(|it| ArchiveRecord::read(it).place != record.place).await) };
            let _ = timeout(limit(interval, 2 * TICK), moved).await;
        }
    }

    async fn check_access(&self, record: &ArchiveRecord, must_probe: bool) -> Result<(), Failure> {
        if let Some((place, position)) = record.place.as_ref().zip(Position::of(record)) {
            self.check_place(place, position.timeline).await?;
            // A copy of the archive has its label too.
            if let Some((segment, _)) = position.segment.filter(|_| !place.is_replaced) {
                self.check_present(segment.to_string()).await?;
            }
        } else if record.progress.is_none() && self.group.health.access() != ArchiveAccess::Untried && must_probe {
            let folder = self.folder();
            self.blocking(move |archive| archive.list_for_writing(folder)).await?;
        }
        if must_probe { self.probe().await } else { Ok(()) }
    }

    /// Checks that this node has the key of the recorded place, and sees its label.
    pub(super) async fn check_place(&self, place: &ArchivePlace, timeline: TimelineId) -> Result<(), Failure> {
        let keys = self.archive.keys.as_ref();
        if !place.key.as_ref().map_or(keys.is_none(), |key| keys.is_some_and(|keys| keys.has(key))) {
            let describe = |key: Option<&str>| key.map_or("no key".to_owned(), |key| format!("the key {key}"));
            let own = describe(keys.map(|keys| keys.fingerprint()));
            return Err(Failure::WrongKey { cluster: describe(place.key.as_deref()), own });
        }
        self.check_present(self.label(place, timeline).to_string()).await
    }

    async fn check_present(&self, name: String) -> Result<(), Failure> {
        let size = self.blocking(move |archive| archive.size(&name)).await?;
        size.map(drop).ok_or_else(|| Failure::OtherPlace(self.archive.store.place()))
    }

    pub(super) fn label(&self, place: &ArchivePlace, timeline: TimelineId) -> Label {
        let parent = self.record().parent.map(|it| Parent { timeline: TimelineId(it.timeline), index: it.index });
        Label { group: self.folder(), timeline, id: place.id, parent }
    }

    /// Writes an object, and reads it back.
    pub(super) async fn probe(&self) -> Result<(), Failure> {
        let name = format!("{}/probe-{}/object", self.folder(), self.group.handle.status().id);
        let probe = move |archive: &Archive| {
            archive.put(&name, &[])?;
            archive.get(&name)?;
            // A store that forbids deletions can still archive, and the leader reports that it cannot prune.
            drop(archive.store.delete(&name));
            Ok::<(), ArchiveError>(())
        };
        self.blocking(probe).await
    }
}
