//! Lists the archive once an hour, deletes the objects that no restore within the window needs, and reads the others at
//! a slow pace.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use coracle::{core::Index, storage::internal::simulator::limit};
use tokio::time::{Instant, sleep};

use super::{
    Failure, TICK,
    leader::Leader,
    new_id,
    state::{Position, Task},
};
use crate::{
    Archive, ArchiveError,
    catalog::{Base, History, Listed},
    internal::probes,
    name::{File, Name, Run},
    object::damaged,
    points::from_millis,
    timelines::are_related,
    verify::missing_entries,
};

/// Delay before a new leader's first listing, by which a rival that started with it has uploaded too.
const FIRST_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3600);
/// Time between the reads of two random objects.
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// Time until a pruning that has failed is repeated. Each attempt downloads a snapshot.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Review {
    /// Whether another cluster with the same ID may be using the archive.
    has_rival: bool,
    /// A segment that follows a hole after the newest snapshot.
    after_hole: Option<Name>,
    /// Descriptions of the other losses.
    losses: BTreeSet<String>,
    /// The first entry that can be restored.
    oldest: Option<Index>,
    /// The objects that are kept.
    kept: Vec<Name>,
    pruning_error: Option<ArchiveError>,
}

impl Leader<'_> {
    pub(super) async fn keep_pruning(&self, run: Run) {
        sleep(limit(FIRST_DELAY, TICK)).await;
        let mut unreadable = BTreeSet::new();
        let mut reported = BTreeSet::new();
        loop {
            let review = || async {
                let window = self.writer.longest_window().await.max(self.writer.record().keep.unwrap_or_default());
                let position = self.position().ok_or(Failure::Stopped)?;
                self.writer.blocking(move |archive| archive.review(run, position, window)).await
            };
            let Review { has_rival, after_hole, losses, oldest, mut kept, pruning_error } =
                self.retry(Task::Listing, review).await;
            let interval = if pruning_error.is_some() { RETRY_INTERVAL } else { INTERVAL };
            self.state.send_modify(|state| {
                state.has_rival = has_rival;
                state.position = state.position.map(|it| Position { oldest: oldest.or(it.oldest), ..it });
                losses.difference(&reported).for_each(|loss| state.report_damage(loss.clone()));
                match pruning_error {
                    Some(error) => state.fail(Task::Pruning, &error.into()),
                    None => drop(state.succeed(Task::Pruning)),
                }
            });
            reported = losses;
            after_hole.inspect(|name| self.lose(*name, &damaged(name, "the entries before it are missing")));
            kept.retain(|name| !unreadable.contains(name));
            let listed_at = Instant::now();
            while listed_at.elapsed() < limit(interval, TICK) {
                sleep(limit(READ_INTERVAL, TICK)).await;
                let at = new_id().ok().and_then(|random| random.checked_rem(kept.len() as u64));
                if let Some(at) = at.filter(|_| !self.writer.is_hibernating()) {
                    let name = kept.swap_remove(at as usize);
                    // The uploads report a store that fails.
                    if matches!(self.read_back(name).await, Ok(false)) {
                        unreadable.insert(name);
                    }
                }
            }
            unreadable.retain(|name| kept.iter().any(|kept| kept.end() <= name.end()) || kept.is_empty());
        }
    }
}

impl Archive {
    /// Checks and prunes the history of `run`, which had reached `position` before this call.
    fn review(&self, run: Run, position: Position, window: Duration) -> Result<Review, ArchiveError> {
        let objects = self.list(&run.group.to_string())?.objects;
        let all = self.histories(&objects)?;
        // The run may have no segment yet, or the listing may be stale.
        let Some(own) = all.iter().find(|history| history.tip == run) else { return Ok(Review::default()) };
        let is_rival = |other: &History| match are_related(own, other) {
            // A history falls apart if all of one leader's objects are lost.
            true => other.end() >= own.start() && !has_expired(other.modified(), own.modified(), window),
            // A timeline of version 0.1.4 shows no sign of life while its cluster is idle.
            false => {
                own.segments.first().is_some_and(|first| other.modified() >= first.modified)
                    || !has_expired(other.modified(), own.modified(), window)
            }
        };
        let has_rival = all.iter().any(|other| other.tip != own.tip && is_rival(other));
        let base = position.base.map(|base| base.name.end());
        let whole_from = own.stretches().last().map_or(Index::ZERO, |stretch| *stretch.start());
        let after_hole =
            own.segments_in(whole_from..=whole_from).next().filter(|_| base.is_some_and(|it| it < whole_from));
        let pruned = match base {
            Some(base) if !has_rival && after_hole.is_none() => self.prune(own, &objects, base, window),
            _ => Ok((Index::ZERO, None)),
        };
        let (from, pruning_error) = pruned.unwrap_or_else(|error| (Index::ZERO, Some(error)));
        let bases = own.bases_in(from..=own.end()).flat_map(|base| base.parts().chain([base.name]));
        Ok(Review {
            has_rival,
            after_hole: after_hole.map(|span| span.name),
            losses: losses(own, &all, position, window),
            oldest: own.bases_in(from..=own.end()).next().map(|base| base.index),
            kept: own.segments_in(from..=own.end()).map(|span| span.name).chain(bases).collect(),
            pruning_error,
        })
    }

    /// Deletes everything before the newest intact snapshot that predates the window and the one at `newest`. Returns
    /// that snapshot's index, or zero, and why the deletion has failed. The objects may be gone even then.
    fn prune(
        &self,
        history: &History,
        objects: &[Listed],
        newest: Index,
        window: Duration,
    ) -> Result<(Index, Option<ArchiveError>), ArchiveError> {
        // Both clocks must agree, so that a jump in either one deletes nothing.
        let is_old = |base: &&Base| {
            let noted = history.time_after(base.index).map(from_millis);
            let has_expired = has_expired(base.modified, history.modified(), window)
                && noted.is_some_and(|time| has_expired(time, (self.clock)(), window));
            has_expired || probes::PRUNED_WITHIN_WINDOW.is_on()
        };
        for base in history.bases_in(history.start()..=newest.prev()).rev().filter(is_old) {
            let names = objects.iter().map(|object| object.name);
            let outdated = Vec::from_iter(
                names.filter(|name| name.run.timeline == history.tip.timeline && name.end() < base.index),
            );
            if outdated.is_empty() {
                break;
            }
            match self.check_base(base) {
                Ok(_) => probes::ARCHIVE_PRUNED.reach(),
                // Earlier snapshots are cold too, so pruning would stop unnoticed.
                Err(error @ ArchiveError::Cold { .. }) => return Err(error),
                Err(error) if error.is_unreadable() && probes::UNREAD_SNAPSHOT_TRUSTED.is_on() => {}
                Err(error) if error.is_unreadable() => {
                    tracing::warn!(%error, "keeping an earlier snapshot");
                    continue;
                }
                Err(error) => return Err(error),
            }
            let from = history.start();
            tracing::info!(%from, before = %base.index, objects = outdated.len(), "pruning the archive");
            return Ok((base.index, self.delete_from(history, outdated).err()));
        }
        Ok((Index::ZERO, None))
    }

    /// Deletes objects in batches that may fail in part. In this order, that leaves no incomplete snapshot, no hole
    /// after a snapshot, and no late upload without the segments that it repeats.
    pub(crate) fn delete_from(&self, history: &History, names: Vec<Name>) -> Result<(), ArchiveError> {
        let (bases, rest): (Vec<_>, _) = names.into_iter().partition(|name| matches!(name.file, File::Base { .. }));
        let own = BTreeSet::from_iter(history.segments.iter().map(|span| span.name));
        let (segments, others): (Vec<_>, _) = rest.into_iter().partition(|name| own.contains(name));
        [bases, others, segments].into_iter().try_for_each(|names| self.delete(names))
    }
}

/// Describes the objects that a history should have, but lacks. It had reached `position` before the listing.
fn losses(history: &History, all: &[History], position: Position, window: Duration) -> BTreeSet<String> {
    // Pruning leaves a snapshot that predates the window.
    let first = history.bases_in(history.start()..=history.end()).next().filter(|first| {
        position.oldest.is_some_and(|oldest| oldest < first.index)
            && !has_expired(first.modified, history.modified(), window)
    });
    let start = first.map(|first| damaged(&first.name, "the snapshots before it are missing"));
    // The listing may have missed the parts of a snapshot that was completed meanwhile.
    let known = position.base.map_or(Index::ZERO, |base| base.name.end());
    let incomplete = history.bases.iter().filter(|base| !base.is_complete && base.index <= known);
    let parts = incomplete.map(|base| damaged(&base.name, "some of its parts are missing"));
    missing_entries(history, all).into_iter().chain(start).chain(parts).map(|error| error.to_string()).collect()
}

fn has_expired(time: SystemTime, now: SystemTime, window: Duration) -> bool {
    now.duration_since(time).is_ok_and(|age| age >= window)
}
