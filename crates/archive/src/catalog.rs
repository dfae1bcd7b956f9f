//! Derives an archive's histories from its object names.

use std::{collections::BTreeMap, ops::RangeInclusive, time::SystemTime};

use coracle::core::Index;

use crate::name::{File, Label, Name, Run};

/// The contents of a folder.
pub(crate) struct Listing {
    /// Sorted by name.
    pub(crate) objects: Vec<Listed>,
    pub(crate) labels: Vec<Label>,
}

/// An object in a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listed {
    pub(crate) name: Name,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
}

/// A listed segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) name: Name,
    pub(crate) first: Index,
    pub(crate) last: Index,
    /// The latest time note, or 0 if there is none.
    pub(crate) time: u64,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
}

/// A listed snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Base {
    pub(crate) name: Name,
    pub(crate) index: Index,
    id: u64,
    pub(crate) parts: u64,
    /// Whether all parts are listed.
    pub(crate) is_complete: bool,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
}

impl Base {
    pub(crate) fn parts(&self) -> impl Iterator<Item = Name> + use<> {
        let Base { name: Name { run, .. }, index, id, parts, .. } = *self;
        (0..parts).map(move |number| Name { run, file: File::Part { index, id, number } })
    }
}

/// A run that no other run continues, and its ancestors. There is at least one segment.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) tip: Run,
    /// One of the timeline's labels. Only readers set it.
    pub(crate) label: Option<Label>,
    /// In log order, possibly with gaps.
    pub(crate) segments: Vec<Span>,
    /// The snapshots at indexes within `segments`, in log order.
    pub(crate) bases: Vec<Base>,
}

impl History {
    pub(crate) fn start(&self) -> Index {
        self.segments.first().map_or(Index::ZERO, |span| span.first)
    }

    pub(crate) fn end(&self) -> Index {
        self.segments.last().map_or(Index::ZERO, |span| span.last)
    }

    /// Returns the time of the last upload, by the store's clock.
    pub(crate) fn modified(&self) -> SystemTime {
        self.segments.last().map_or(SystemTime::UNIX_EPOCH, |span| span.modified)
    }

    /// Returns the sequences of segments without a gap.
    pub(crate) fn stretches(&self) -> impl Iterator<Item = RangeInclusive<Index>> {
        let stretches = self.segments.chunk_by(|earlier, later| earlier.last.next() == later.first);
        stretches.filter_map(|spans| Some(spans.first()?.first..=spans.last()?.last))
    }

    /// Returns the ranges of indexes that can be restored. Each starts at a snapshot.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = RangeInclusive<Index>> {
        self.stretches().filter_map(|stretch| Some(self.bases_in(stretch.clone()).next()?.index..=*stretch.end()))
    }

    pub(crate) fn range_with(&self, index: Index) -> Option<RangeInclusive<Index>> {
        self.ranges().find(|range| range.contains(&index))
    }

    pub(crate) fn bases_in(&self, range: RangeInclusive<Index>) -> impl DoubleEndedIterator<Item = &Base> {
        self.bases.iter().filter(move |base| base.is_complete && range.contains(&base.index))
    }

    /// Returns the segments that have entries in `range`.
    pub(crate) fn segments_in(&self, range: RangeInclusive<Index>) -> impl DoubleEndedIterator<Item = &Span> {
        let (from, to) = range.into_inner();
        self.segments.iter().filter(move |span| from <= to && span.last >= from && span.first <= to)
    }

    /// Returns a time note from shortly after `index` was applied.
    pub(crate) fn time_after(&self, index: Index) -> Option<u64> {
        self.segments_in(index..=Index::MAX).map(|span| span.time).find(|time| *time > 0)
    }
}

#[derive(Default)]
struct RunObjects {
    segments: Vec<Span>,
    bases: Vec<Base>,
}

/// Returns the history of each run whose end no other run continues. `objects` must be sorted by name.
pub(crate) fn histories(objects: &[Listed]) -> Vec<History> {
    let runs = objects.chunk_by(|one, other| one.name.run == other.name.run);
    let runs = runs.filter_map(|objects| Some((objects.first()?.name.run, RunObjects::new(objects))));
    let runs: BTreeMap<Run, RunObjects> = runs.filter(|(_, objects)| !objects.segments.is_empty()).collect();
    let by_id: BTreeMap<_, Run> = runs.keys().map(|run| ((run.group, run.timeline, run.id), *run)).collect();
    // Requiring an earlier fork rules out cycles.
    let parent_of = |run: &Run| by_id.get(&(run.group, run.timeline, run.parent)).filter(|it| it.fork < run.fork);
    let mut continued_at = BTreeMap::<Run, Index>::new();
    for (parent, fork) in runs.keys().filter_map(|run| Some((*parent_of(run)?, run.fork))) {
        let at = continued_at.entry(parent).or_default();
        *at = fork.max(*at);
    }
    let is_tip = |run: &&Run| continued_at.get(run).is_none_or(|at| runs[run].segments.iter().any(|it| it.last > *at));
    let history = |tip: &Run| {
        let mut history = History { tip: *tip, label: None, segments: Vec::new(), bases: Vec::new() };
        let mut limit = Index::MAX;
        for run in std::iter::successors(Some(tip), |run| parent_of(run)) {
            runs[run].add_to(&mut history, limit);
            limit = run.fork;
        }
        history.segments.sort_by_key(|span| span.first);
        history.bases.sort_by_key(|base| base.index);
        history
    };
    runs.keys().filter(is_tip).map(history).collect()
}

impl RunObjects {
    fn new(objects: &[Listed]) -> RunObjects {
        let mut run = RunObjects::default();
        // The number and size of each snapshot's parts, which sort before it.
        let mut found = BTreeMap::<(Index, u64), (u64, u64)>::new();
        for &Listed { name, bytes, modified } in objects {
            match name.file {
                File::Segment { first, last, time } => {
                    run.segments.push(Span { name, first, last, time, bytes, modified });
                }
                File::Part { index, id, .. } => {
                    let (count, total) = found.entry((index, id)).or_default();
                    *count += 1;
                    *total = total.saturating_add(bytes);
                }
                File::Base { index, id, parts } => {
                    let (count, bytes) = found.remove(&(index, id)).unwrap_or_default();
                    run.bases.push(Base { name, index, id, parts, is_complete: count == parts, bytes, modified });
                }
            }
        }
        run
    }

    /// Adds the objects up to `limit`. A snapshot beyond the run's own entries may not fit a later run.
    fn add_to(&self, history: &mut History, limit: Index) {
        let segments = self.segments.iter().filter(|span| span.last <= limit);
        let end = segments.clone().map(|span| span.last).max().unwrap_or_default();
        history.segments.extend(segments);
        history.bases.extend(self.bases.iter().filter(|base| base.index <= end));
    }
}
