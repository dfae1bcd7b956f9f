//! Finds the history that a new leader's log continues, and the place that holds it.

use coracle::{
    core::{Index, Status},
    internal::{ArchiveAccess, ArchivePlace},
};

use super::{
    Failure,
    leader::Leader,
    new_id,
    state::{LastBase, Position},
};
use crate::{
    Archive, TimelineId,
    catalog::History,
    internal::probes,
    name::Run,
    timelines::{are_equal, is_alone},
};

/// The comparison with the log stops after this many entries or segments. A single entry would not do, because two
/// copies of a cluster may well write the same no-op at the same index.
const COMPARED_ENTRIES: u64 = 1000;
const COMPARED_SEGMENTS: usize = 32;
/// Maximum length of a place's name in the record.
const NAME_CHARS_MAX: usize = 300;

impl Leader<'_> {
    /// Returns a run that continues the position, after a gap if the log has lost the next entry.
    pub(super) async fn resume(&self) -> Result<Run, Failure> {
        if self.position().is_none() {
            let position = self.adopt_timeline().await?;
            let now = self.now();
            self.state.send_modify(|state| {
                state.position = Some(position);
                state.restorable = (position.base.map(|_| position.end), now);
            });
        }
        self.open_place().await?;
        let mut position = self.position().ok_or(Failure::Stopped)?;
        let Status { base_index, applied_index, .. } = *self.handle.status();
        if base_index > position.end {
            probes::ARCHIVE_GAP.reach();
            let from = position.end.next();
            tracing::warn!(%from, to = %applied_index, "the archive has a gap, because this node lacks those entries");
            if probes::GAP_STARTS_TIMELINE.is_on() {
                position = Position { timeline: TimelineId(new_id()?), segment: None, ..position };
            }
            position = Position { end: applied_index.max(base_index), date: None, base: None, ..position };
            self.state.send_modify(|state| state.position = Some(position));
        }
        let (parent, fork) = position.segment.map_or((0, Index::ZERO), |(name, _)| (name.run.id, name.end()));
        let Position { timeline, end, .. } = position;
        Ok(Run { group: self.writer.folder(), timeline, id: new_id()?, parent, fork, first: end.next() })
    }

    /// Checks that this node's store is the recorded place. Without one, or if every member finds it empty, it becomes
    /// that.
    async fn open_place(&self) -> Result<(), Failure> {
        let position = self.position().ok_or(Failure::Stopped)?;
        let archive = &self.writer.archive;
        let name = archive.store.place().chars().take(NAME_CHARS_MAX).collect();
        let key = archive.keys.as_ref().map(|keys| keys.fingerprint().to_owned());
        let recorded = self.state.borrow().place.clone();
        let Some(recorded) = recorded else {
            // In a cluster format without the record, every leader gets here, and writes the same label.
            let id = if self.writer.record().edition == 0 { position.timeline.0 } else { new_id()? };
            return self.begin_place(position, ArchivePlace { id, name, key, is_replaced: false }).await;
        };
        let mut place = ArchivePlace { name, key, ..recorded };
        match self.writer.check_place(&recorded, position.timeline).await {
            Ok(()) => {}
            Err(Failure::OtherPlace(_)) if place.name == recorded.name && self.is_empty_for_all().await? => {
                // The store may have been unreachable a moment ago.
                if self.writer.check_place(&recorded, position.timeline).await.is_err() {
                    tracing::error!(place = place.name, "the archive is empty; beginning again with a snapshot");
                    place = ArchivePlace { id: new_id()?, is_replaced: true, ..place };
                    return self.begin_place(position, place).await;
                }
            }
            Err(failure) => return Err(failure),
        }
        self.state.send_modify(|state| {
            // A snapshot with the new key lets the latest state do without the old one.
            if let Some(base) =
                state.position.as_mut().and_then(|it| it.base.as_mut()).filter(|_| place.key != recorded.key)
            {
                base.time = 0;
            }
            state.place = Some(place);
        });
        Ok(())
    }

    /// Returns whether this node can write to its store, most voters find theirs empty, and no member may have found
    /// the archive.
    async fn is_empty_for_all(&self) -> Result<bool, Failure> {
        self.writer.probe().await?;
        let reports = self.writer.group.health.ask_members(self.handle).await;
        let members = &self.handle.status().membership;
        let voters = members.nodes.iter().filter(|node| members.is_voter(node.id)).count();
        let empty =
            reports.iter().filter(|(id, it)| matches!(it.access, ArchiveAccess::Elsewhere(_)) && members.is_voter(*id));
        let is_found =
            reports.iter().any(|(_, it)| matches!(it.access, ArchiveAccess::Proven | ArchiveAccess::Untried));
        Ok(1 + empty.count() > voters / 2 && !is_found)
    }

    /// Labels this node's store as the place. It needs a snapshot, unless it holds the last one.
    async fn begin_place(&self, position: Position, place: ArchivePlace) -> Result<(), Failure> {
        let label = self.writer.label(&place, position.timeline);
        let begin = move |archive: &Archive| {
            archive.put(&label, &[])?;
            match position.base.map(|base| archive.get(&base.name)).transpose() {
                Err(error) if error.is_unreadable() => Ok(false),
                read => read.map(|_| !place.is_replaced),
            }
        };
        let has_base = self.writer.blocking(begin).await?;
        let now = self.now();
        self.state.send_modify(|state| {
            if !has_base {
                state.lose(position.end, now);
            }
            state.place = Some(place);
        });
        Ok(())
    }

    /// Returns the end of the timeline whose last entries are this log's, or else the start of a new one. Only a group
    /// without a record needs this: a new one, or one that has been upgraded or holds its format.
    async fn adopt_timeline(&self) -> Result<Position, Failure> {
        let folder = self.writer.folder();
        let all = self.writer.blocking(move |archive| archive.histories(&archive.list_for_writing(folder)?)).await?;
        let applied = self.handle.status().applied_index;
        for history in all.iter().filter(|history| history.end() <= applied && is_alone(history, &all)) {
            if self.is_continued(history).await? {
                return Ok(end_of(history));
            }
        }
        let timeline = TimelineId(new_id()?);
        if all.is_empty() {
            tracing::info!(%timeline, "starting the archive");
        } else {
            tracing::warn!(%timeline, "starting a new timeline, because this log continues none in the archive");
        }
        Ok(Position { timeline, oldest: None, end: applied, segment: None, date: None, base: None })
    }

    /// Returns whether the log holds the history's last entries.
    async fn is_continued(&self, history: &History) -> Result<bool, Failure> {
        let kept = self.handle.status().base_index.next();
        let from = kept.max(Index(history.end().0.saturating_sub(COMPARED_ENTRIES)));
        for span in history.segments_in(from..=history.end()).rev().take(COMPARED_SEGMENTS) {
            let name = span.name;
            let archived = match self.writer.blocking(move |archive| archive.read_segment(&name)).await {
                Err(Failure::Archive(error)) if error.is_unreadable() => return Ok(false),
                read => read?.entries,
            };
            let range = from.max(span.first)..=span.last;
            let mut own = Vec::new();
            let mut next = *range.start();
            while next <= span.last {
                own.extend(self.handle.read_entries(next, span.last).await?);
                next = own.last().map_or(span.last, |batch| batch.last()).next();
            }
            if !are_equal(&archived, &own, &range) {
                return Ok(false);
            }
        }
        Ok(from <= history.end())
    }
}

fn end_of(history: &History) -> Position {
    let end = history.end();
    let base = history.range_with(end).and_then(|range| history.bases_in(range).next_back()).map(|base| LastBase {
        name: base.name,
        time: history.time_after(base.index).unwrap_or(0),
        bytes: base.bytes,
        log_bytes: history.segments_in(base.index.next()..=end).map(|span| span.bytes).fold(0, u64::saturating_add),
    });
    let segment = history.segments.last().map(|span| (span.name, span.bytes));
    Position { timeline: history.tip.timeline, oldest: None, end, segment, date: None, base }
}
