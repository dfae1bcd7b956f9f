//! Chooses the timeline that a restore takes if the archive has several.

use std::{iter, time::Duration};

use crate::{Archive, ArchiveError, Until, catalog::History, points::to_millis, timelines::id_of};

/// Time without an upload after which a cluster counts as stopped or failing, rather than idle.
const SILENCE_MIN: Duration = Duration::from_secs(300);

impl Archive {
    /// Returns the only candidate that can be meant by `target`.
    pub(crate) fn choose<'a>(
        &self,
        target: Until,
        candidates: &[&'a History],
        all: &[History],
    ) -> Result<&'a History, ArchiveError> {
        let first = match candidates {
            [] => return Err(ArchiveError::NotFound { requested: None }),
            [only] => return Ok(only),
            [first, ..] => first,
        };
        let mut fitting = candidates.to_vec();
        // The groups of one process hold unrelated states.
        if candidates.iter().all(|history| history.tip.group.number == first.tip.group.number) {
            fitting.retain(|history| self.may_have_begun(history, target));
            let begun = fitting.clone();
            fitting.retain(|other| !begun.iter().any(|history| rules_out(history, other, target, all)));
            if !fitting.iter().any(|history| may_cover(history, target)) && fitting.len() != 1 {
                return Err(self.unreachable(target, candidates, all));
            }
        }
        match fitting[..] {
            [history] => Ok(history),
            _ => Err(ArchiveError::Ambiguous { timelines: fitting.iter().map(|it| id_of(it, all)).collect() }),
        }
    }

    /// Returns false only if the target certainly precedes the history. Otherwise pruning or damage would select
    /// another timeline.
    pub(crate) fn may_have_begun(&self, history: &History, target: Until) -> bool {
        let is_whole =
            history.segments.first().is_some_and(|it| it.name.run.parent == 0 && it.first == it.name.run.first);
        match target {
            Until::Index(index) if is_whole => history.start() <= index,
            Until::Time(time) if is_whole => {
                times(history).any(|noted| noted <= to_millis(time)) || !matches!(self.find(history, target), Ok(None))
            }
            _ => true,
        }
    }
}

/// Returns the time at which each segment ends.
fn times(history: &History) -> impl DoubleEndedIterator<Item = u64> {
    history.segments.iter().map(|span| span.time).filter(|time| *time > 0)
}

/// Returns whether a history that had begun at the target has not ended before it.
fn may_cover(history: &History, target: Until) -> bool {
    match target {
        Until::Latest => true,
        Until::Index(index) => index <= history.end(),
        Until::Time(time) => times(history).any(|noted| noted >= to_millis(time)),
    }
}

/// Returns whether `history` covers the target, and `other` cannot be meant.
///
/// A timeline that has ended may be the lost production cluster's, whose parent still runs, or beside which an empty
/// cluster has started. So only its own successor replaces it for [`Until::Latest`].
fn rules_out(history: &History, other: &History, target: Until, all: &[History]) -> bool {
    let [Some(start), Some(other_start), Some(other_end)] =
        [times(history).next(), times(other).next(), times(other).next_back()]
    else {
        return false;
    };
    let is_same_cluster = history.tip.group == other.tip.group;
    let is_successor = is_same_cluster || descends_from(history, other, all);
    let is_family = is_successor || descends_from(other, history, all);
    let is_earlier = other_end < start || (is_same_cluster && other.end() < history.start());
    let is_long = |from: u64, to: u64| Duration::from_millis(to.saturating_sub(from)) >= SILENCE_MIN;
    match (target, may_cover(other, target)) {
        _ if !may_cover(history, target) => false,
        (Until::Latest, _) => is_successor && is_earlier,
        (Until::Index(index), true) => is_family && (history.start()..other.start()).contains(&index),
        (Until::Index(_), false) => is_family,
        // The other one has been pruned, and its first segment ends at most this much after it begins.
        (Until::Time(time), true) => is_family && start <= to_millis(time) && is_long(to_millis(time), other_start),
        (Until::Time(time), false) if is_successor => is_earlier || is_long(other_end, to_millis(time)),
        // An idle cluster of version 0.1.4 uploads nothing, and has no label.
        (Until::Time(time), false) => is_earlier && other.label.is_some() && is_long(other_end, to_millis(time)),
    }
}

/// Returns whether a history's cluster was restored from `ancestor`'s, perhaps through others.
fn descends_from(history: &History, ancestor: &History, all: &[History]) -> bool {
    let parent_of = |child: &&History| {
        let parent = child.label?.parent?.timeline;
        all.iter().find(|history| history.tip.timeline == parent)
    };
    let mut ancestors = iter::successors(Some(history), parent_of).skip(1).take(all.len());
    ancestors.any(|found| found.tip.group == ancestor.tip.group)
}
