//! A restore with no further option has every write that was acknowledged two seconds before its target, and none from
//! after it. Otherwise it fails, which a healthy archive does only for a time in a gap.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use coracle::{ProblemKind, core::Index};
use coracle_archive::{Archive, ArchiveError, Until};
use fastrand::Rng;
use parking_lot::Mutex;

use super::replay;
use crate::{
    bucket::KEY_VALUES,
    clients::{ADMIN, Clients, eventually},
    diagnosis::problems,
    shape::{Shape, millis, up_to},
    trace::{count, counted, violation},
};

const PRECISION: Duration = Duration::from_secs(2);

/// When each write was sent and acknowledged, by its index.
#[derive(Default)]
pub(super) struct Writes(Mutex<BTreeMap<Index, RangeInclusive<SystemTime>>>);

impl Writes {
    pub(super) fn add(&self, index: Index, sent: SystemTime) {
        self.0.lock().insert(index, sent..=SystemTime::now());
    }

    /// Restores the times at which a recent write must just be missing, and must just be there.
    pub(super) fn check_recent(&self, shape: &Shape, rng: &mut Rng) {
        let archive = KEY_VALUES.copy().archive();
        let recent = SystemTime::now() - PRECISION - up_to(rng, 2 * PRECISION);
        let is_reported = || counted("nodes: without a date") > 0;
        let write = self.0.lock().values().find(|write| *write.end() >= recent).cloned();
        for time in write.iter().flat_map(|write| [*write.start() - millis(1), *write.end() + PRECISION]) {
            let Err(error) = self.restore(&archive, time) else { continue };
            match error.downcast_ref() {
                Some(ArchiveError::Unreachable { .. } | ArchiveError::NotFound { .. }) => {}
                Some(ArchiveError::UnknownTime { .. }) if !shape.has_exact_clocks() || is_reported() => {
                    count("restores to a time without a date");
                }
                Some(ArchiveError::Damaged { .. }) if shape.damages_archive() => {}
                _ => violation(format_args!("a restore to {} has failed: {error}", Until::Time(time))),
            }
        }
    }

    /// Checks that a new write can be restored by its time, once no member reports a problem with the archive.
    pub(super) fn check_healthy(&self, clients: &Clients) {
        if !clients.shape.has_mostly_right_clocks() {
            return;
        }
        eventually("a healthy archive restores a time", || {
            for host in 1..=clients.shape.nodes {
                let list = problems(clients, host)?;
                ensure!(list.problems.iter().all(|it| it.kind != ProblemKind::Archive.as_str()), "n{host}: {list:?}");
            }
            let sent = SystemTime::now();
            self.add(Index(clients.block_on(clients.level(ADMIN, None).del("archive/none"))?.0), sent);
            let time = SystemTime::now() + PRECISION;
            std::thread::sleep(3 * PRECISION);
            self.restore(&KEY_VALUES.copy().archive(), time)
        });
        count("healthy archives restored");
    }

    fn restore(&self, archive: &Archive, time: SystemTime) -> Result<()> {
        let target = Until::Time(time);
        let (point, _) = replay::key_values(archive.replay(target))?;
        for (index, write) in self.0.lock().iter() {
            if *index <= point.index && *write.start() > time {
                violation(format_args!("a restore to {target} has reached {point}, but {index} was sent later"));
            } else if *index > point.index && *write.end() + PRECISION <= time {
                violation(format_args!("a restore to {target} has reached {point}, but lacks the older write {index}"));
            }
        }
        count("restores to a time checked");
        Ok(())
    }
}

/// Checks that a restored cluster's writes need no choice of timeline, although it shares its parent's archive.
pub(crate) fn check_restored(clients: &Clients) {
    Writes::default().check_healthy(clients);
}
