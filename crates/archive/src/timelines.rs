//! Lists an archive's timelines, and tells a deposed leader's late uploads from a clone's history.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    io::{self, ErrorKind},
    ops::RangeInclusive,
    time::SystemTime,
};

use coracle::core::{ClusterId, EntryBatch, Index};

use crate::{
    Archive, ArchiveError, Parent, Point, TimelineId,
    catalog::{self, History, Listed, Listing, Span},
    name::{Label, Name},
    store::retry,
};

/// One history of one Raft group.
///
/// A group has a single timeline, unless a clone of the cluster or a restored machine image has added another one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timeline {
    /// The ID by which a [`Replay`](crate::Replay) selects it.
    pub id: TimelineId,
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The group number.
    pub group: u64,
    /// Whether this is the [key-value store](coracle::Builder::key_value_store) beside a typed state machine.
    pub is_store: bool,
    /// The points that can be restored, oldest first. Several ranges mean that the archive has gaps.
    pub ranges: Vec<RangeInclusive<Point>>,
    /// The size of its objects.
    pub bytes: u64,
    /// The time of its last upload, by the store's clock.
    pub modified: SystemTime,
    /// The point from which its cluster was restored, if that is known.
    pub parent: Option<Parent>,
}

impl Archive {
    /// Lists what can be restored. This reads only a few objects; [`Archive::verify`] reads them all.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if the keys are wrong.
    pub fn timelines(&self) -> Result<Vec<Timeline>, ArchiveError> {
        let histories = self.open()?;
        histories.iter().map(|history| self.describe(history, &histories)).collect()
    }

    pub(crate) fn describe(&self, history: &History, all: &[History]) -> Result<Timeline, ArchiveError> {
        let sizes = history.segments.iter().map(|span| span.bytes).chain(history.bases.iter().map(|base| base.bytes));
        Ok(Timeline {
            id: id_of(history, all),
            cluster: history.tip.group.cluster,
            group: history.tip.group.number,
            is_store: history.tip.group.is_store,
            ranges: history.ranges().map(|range| self.points(history, range)).collect::<Result<_, _>>()?,
            bytes: sizes.fold(0, u64::saturating_add),
            modified: history.modified(),
            parent: history.label.and_then(|label| label.parent),
        })
    }

    /// Returns all histories, unless the keys fit none of them.
    pub(crate) fn open(&self) -> Result<Vec<History>, ArchiveError> {
        let Listing { objects, labels } = self.list("")?;
        self.check_keys_for_reading(&objects)?;
        let mut all = self.histories(&objects)?;
        for History { tip, label, .. } in &mut all {
            *label = labels.iter().find(|label| (label.group, label.timeline) == (tip.group, tip.timeline)).copied();
        }
        Ok(all)
    }

    pub(crate) fn list(&self, folder: &str) -> Result<Listing, ArchiveError> {
        let failed = |source| ArchiveError::Store { operation: "list the archive".to_owned(), source };
        // This is a reader's first request, so the address is probably wrong, and no progress is lost.
        let is_final = |error: &io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let stored = retry(self.retry_timeout, is_final, || self.store.list(folder)).map_err(failed)?;
        let mut objects: Vec<Listed> = stored
            .iter()
            .filter_map(|it| Some(Listed { name: Name::parse(&it.name)?, bytes: it.bytes, modified: it.modified }))
            .collect();
        objects.sort_by_key(|object| object.name);
        Ok(Listing { objects, labels: stored.iter().filter_map(|it| Label::parse(&it.name)).collect() })
    }

    /// Returns the distinct histories, ordered by group, and then with the longest first.
    pub(crate) fn histories(&self, objects: &[Listed]) -> Result<Vec<History>, ArchiveError> {
        let mut all = catalog::histories(objects);
        all.sort_by_key(|history| (history.tip.group, Reverse(history.end())));
        let mut distinct: Vec<History> = Vec::new();
        'all: for history in all {
            for longer in distinct.iter_mut().filter(|longer| are_related(longer, &history)) {
                // A very late upload may follow the pruning of everything around it.
                if history.end() < longer.start() && history.ranges().next().is_none() {
                    continue 'all;
                }
                if self.is_prefix(&history, longer)? {
                    let in_gaps = Vec::from_iter(history.segments.iter().filter(|span| is_in_gap(span, longer)));
                    longer.segments.extend(in_gaps);
                    longer.segments.sort_by_key(|span| span.first);
                    longer.bases.extend(history.bases);
                    longer.bases.sort_by_key(|base| (base.index, base.name));
                    longer.bases.dedup_by_key(|base| base.name);
                    continue 'all;
                }
            }
            distinct.push(history);
        }
        Ok(distinct)
    }

    /// Returns whether `longer` has the same entries as `shorter`, as far as it has not pruned or skipped them.
    fn is_prefix(&self, shorter: &History, longer: &History) -> Result<bool, ArchiveError> {
        let shared: BTreeSet<Name> = longer.segments.iter().map(|span| span.name).collect();
        let compare = || {
            let own = shorter.segments_in(longer.start()..=Index::MAX);
            for span in own.filter(|span| !shared.contains(&span.name) && !is_in_gap(span, longer)) {
                let range = span.first.max(longer.start())..=span.last;
                let mut others = Vec::new();
                for other in longer.segments_in(range.clone()) {
                    others.extend(self.read_segment(&other.name)?.entries);
                }
                if !are_equal(&self.read_segment(&span.name)?.entries, &others, &range) {
                    return Ok(false);
                }
            }
            // Pruning may have left nothing before the gap, apart from the late uploads in it.
            Ok(shorter.end() >= longer.start() || shorter.segments.last().is_some_and(|span| is_in_gap(span, longer)))
        };
        // Damage leaves the choice to the operator.
        compare().or_else(|error: ArchiveError| if error.is_unreadable() { Ok(false) } else { Err(error) })
    }
}

/// Returns whether a segment lies within a gap that a leader has declared, because it did not know of that upload.
/// Entries are still missing after it, so even a clone's segment could not become part of a later state.
fn is_in_gap(span: &Span, history: &History) -> bool {
    let next = history.segments.partition_point(|other| other.last < span.first);
    history.segments.get(next).is_some_and(|next| {
        let run = next.name.run;
        run.first == next.first && run.fork < span.first && span.last.next() < run.first
    })
}

/// Returns whether two histories are in the same timeline's folder.
pub(crate) fn are_related(one: &History, other: &History) -> bool {
    (one.tip.group, one.tip.timeline) == (other.tip.group, other.tip.timeline)
}

/// Returns whether no other history shares the timeline's folder.
pub(crate) fn is_alone(history: &History, all: &[History]) -> bool {
    all.iter().filter(|other| are_related(history, other)).count() == 1
}

/// Returns the timeline's own ID, or the last run's if two leaders have continued it differently.
pub(crate) fn id_of(history: &History, all: &[History]) -> TimelineId {
    match history.tip {
        tip if is_alone(history, all) => tip.timeline,
        // In version 0.1.4, a first run has its timeline's ID, which passes to the survivor if this branch is deleted.
        tip if tip.id == tip.timeline.0 => TimelineId(!tip.id),
        tip => TimelineId(tip.id),
    }
}

/// Returns whether two logs have the same entries in `range`, however they are batched.
pub(crate) fn are_equal(one: &[EntryBatch], other: &[EntryBatch], range: &RangeInclusive<Index>) -> bool {
    let [one, other] = [one, other].map(|batches| {
        let entries =
            batches.iter().flat_map(|batch| batch.iter().map(move |(index, entry)| (index, batch.term(), entry)));
        entries.filter(|(index, ..)| range.contains(index))
    });
    one.eq(other)
}
