//! Checks the archive once an hour, and deletes the objects that no restore within the window needs.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use coracle::storage::internal::simulator::limit;
use tokio::time::sleep;

use super::{
    Failure, Leader, TICK,
    progress::{Position, Task},
};
use crate::{
    Archive, ArchiveError,
    catalog::{Base, History, Listed},
    internal::probes,
    name::{File, Run},
    points::from_millis,
    timelines::is_alone,
};

/// Delay before a new leader's first check, by which a rival that started with it has uploaded too.
const FIRST_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3600);

enum Finding {
    /// The timeline is no longer what the leader has uploaded.
    Changed,
    /// Another cluster with the same ID may be using the archive.
    Rival,
    Pruned,
}

impl Leader<'_> {
    /// Returns if someone else has continued, forked or deleted the leader's history.
    pub(super) async fn keep_pruning(&self, run: Run) {
        sleep(limit(FIRST_DELAY, TICK)).await;
        // Until a new timeline's first upload has completed, the timeline would seem to have been deleted.
        while self.progress.lock().position().is_some_and(|position| position.tip() == 0) {
            sleep(TICK).await;
        }
        loop {
            let check = || async {
                let position = self.progress.lock().position().ok_or(Failure::Stopped)?;
                self.writer.blocking(move |archive| archive.check_and_prune(run, position)).await
            };
            match self.retry(Task::Retention, check).await {
                Finding::Changed => {
                    return tracing::warn!("the archive has lost objects, or another cluster has written to it");
                }
                finding => self.progress.lock().has_rival = matches!(finding, Finding::Rival),
            }
            sleep(limit(INTERVAL, TICK)).await;
        }
    }
}

impl Archive {
    /// Compares the archive with `position`, which is from before the listing.
    fn check_and_prune(&self, run: Run, position: Position) -> Result<Finding, ArchiveError> {
        let objects = self.list(&run.group.to_string())?;
        let all = self.histories(&objects)?;
        let is_own = |history: &&History| {
            let is_tip = history.tip.id == run.id || history.tip.id == position.tip();
            let is_whole = position.first_base.is_none_or(|index| index > position.end)
                || history.range_with(position.end).is_some();
            is_tip && is_whole && is_alone(history, &all)
        };
        let Some(own) = all.iter().find(is_own) else { return Ok(Finding::Changed) };
        // A timeline that began after this one may be the true cluster's, however long that has been idle since.
        let is_rival = |other: &History| {
            let is_later = own.segments.first().is_some_and(|first| other.modified() >= first.modified);
            other.tip != own.tip && (is_later || !self.has_expired(other.modified(), own.modified()))
        };
        if all.iter().any(is_rival) {
            return Ok(Finding::Rival);
        }
        self.prune(own, &objects)?;
        Ok(Finding::Pruned)
    }

    fn has_expired(&self, time: SystemTime, now: SystemTime) -> bool {
        now.duration_since(time).is_ok_and(|age| age >= self.window)
    }

    /// Deletes everything before the newest intact snapshot that predates the window, and is not the last one.
    fn prune(&self, history: &History, objects: &[Listed]) -> Result<(), ArchiveError> {
        // Both clocks must agree, so that a jump in either one deletes nothing.
        let is_old = |base: &&Base| {
            let noted = history.time_after(base.index).map(from_millis);
            let has_expired = self.has_expired(base.modified, history.modified())
                && noted.is_some_and(|time| self.has_expired(time, (self.clock)()));
            has_expired || probes::PRUNED_WITHIN_WINDOW.is_on()
        };
        for base in history.bases_in(history.start()..=history.end()).rev().skip(1).filter(is_old) {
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
            // A batch may fail in part. In this order, that leaves no incomplete snapshot, no hole after a snapshot,
            // and no late upload without the segments that it repeats.
            let (bases, rest): (Vec<_>, _) = outdated.into_iter().partition(|it| matches!(it.file, File::Base { .. }));
            let own = BTreeSet::from_iter(history.segments.iter().map(|span| span.name));
            let (segments, others): (Vec<_>, _) = rest.into_iter().partition(|name| own.contains(name));
            return [bases, others, segments].into_iter().try_for_each(|names| self.delete(names));
        }
        Ok(())
    }
}
