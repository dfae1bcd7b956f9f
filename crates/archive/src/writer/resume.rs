//! Finds the history that a new leader's log continues.

use coracle::{core::Index, internal::read_entries};

use super::{
    Failure, Leader, new_id,
    progress::{LastBase, Position},
};
use crate::{
    TimelineId,
    catalog::History,
    name::Run,
    timelines::{are_equal, is_alone},
};

/// The comparison with the log stops after this many entries or segments. A single entry would not do, because two
/// copies of a cluster may well write the same no-op at the same index.
const COMPARED_ENTRIES: u64 = 1000;
const COMPARED_SEGMENTS: usize = 32;

impl Leader<'_> {
    /// Returns a run that continues the archive, or else starts a new timeline.
    pub(super) async fn resume(&self) -> Result<Position, Failure> {
        let group = self.writer.folder()?;
        let objects = self.writer.list_with_fitting_keys(group).await?;
        let all = self.writer.blocking(move |archive| archive.histories(&objects)).await?;
        // From here on, the log has every entry that this cluster had archived at the time of the listing.
        let applied = self.writer.node()?.catch_up().await.map_err(Failure::Quorum)?;
        let id = new_id()?;
        // A missing snapshot can be replaced only in a run with entries of its own.
        let can_continue = |history: &History| history.end() < applied || history.range_with(applied).is_some();
        for history in
            all.iter().filter(|history| history.end() <= applied && can_continue(history) && is_alone(history, &all))
        {
            if self.is_continued(history).await? {
                let run =
                    Run { id, parent: history.tip.id, fork: history.end(), first: history.end().next(), ..history.tip };
                return Ok(after(history, run));
            }
        }
        let timeline = TimelineId(id);
        if all.is_empty() {
            tracing::info!(%timeline, "starting the archive");
        } else {
            tracing::warn!(%timeline, "starting a new timeline, because this log continues none in the archive");
        }
        Ok(Position::without_base(Run { group, timeline, id, parent: 0, fork: Index::ZERO, first: applied }))
    }

    /// Returns whether the log holds the history's last entries.
    async fn is_continued(&self, history: &History) -> Result<bool, Failure> {
        let kept = self.writer.node()?.raft_status().base_index.next();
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
                let reading = read_entries(&self.writer.node()?, next, span.last);
                own.extend(reading.await?);
                next = own.last().map_or(span.last, |batch| batch.last()).next();
            }
            if !are_equal(&archived, &own, &range) {
                return Ok(false);
            }
        }
        Ok(from <= history.end())
    }
}

fn after(history: &History, run: Run) -> Position {
    let end = history.end();
    let range = history.range_with(end);
    let last_base = range.clone().and_then(|range| history.bases_in(range).next_back()).map(|base| LastBase {
        index: base.index,
        time: history.time_after(base.index).unwrap_or(0),
        bytes: base.bytes,
        log_bytes: history.segments_in(base.index.next()..=end).map(|span| span.bytes).fold(0, u64::saturating_add),
    });
    Position { run, end, has_segment: false, first_base: range.map(|range| *range.start()), last_base }
}
