//! Notices objects that have been lost or damaged since their upload.

use std::time::Duration;

use coracle::storage::internal::simulator::limit;
use tokio::time::sleep;

use super::{
    Failure, TICK,
    leader::Leader,
    state::{LastBase, Task},
};
use crate::{
    ArchiveError,
    name::{File, Name, Run},
    object::damaged,
};

/// Minimum time between two rounds, which otherwise follow each upload.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Number of a snapshot's parts that one round covers.
const PARTS_MAX: u64 = 16;

/// The progress in adding up a snapshot's parts, whose sizes are not recorded one by one.
#[derive(Clone, Copy)]
struct Tally {
    base: Name,
    parts: u64,
    bytes: u64,
}

impl Leader<'_> {
    /// Confirms after each upload that the previous segment and the newest snapshot exist. Returns if the whole archive
    /// is gone.
    pub(super) async fn keep_confirming(&self, run: Run) {
        let Some(mut position) = self.position() else { return };
        if let Some(base) = position.base {
            // The snapshot may have moved to a cold storage class while the cluster was down.
            self.retry(Task::Check, || self.read_back(part(base.name, 0).unwrap_or(base.name))).await;
        }
        let mut tally = None;
        loop {
            let previous = position.segment;
            self.wait_for(|state| state.position.is_some_and(|it| it.segment != previous)).await;
            position = self.position().unwrap_or(position);
            let Some(place) = self.state.borrow().place.clone() else { return };
            let has_place = || async {
                match self.writer.check_place(&place, run.timeline).await {
                    Err(Failure::OtherPlace(_)) => Ok(false),
                    checked => checked.map(|()| true),
                }
            };
            if !self.retry(Task::Check, has_place).await {
                return;
            }
            // Without a snapshot before it, the segment may be one whose loss is known.
            let is_needed = |(name, _): &(Name, u64)| position.base.is_some_and(|base| base.name.end() <= name.end());
            if let Some((name, bytes)) = previous.filter(is_needed) {
                self.expect_size(name, Some(bytes)).await;
            }
            if let Some(base) = position.base {
                tally = self.confirm_base(base, tally).await;
            }
            sleep(limit(INTERVAL_MIN, TICK)).await;
        }
    }

    /// Confirms a snapshot's description and its next few parts.
    async fn confirm_base(&self, base: LastBase, tally: Option<Tally>) -> Option<Tally> {
        self.expect_size(base.name, None).await?;
        let start = Tally { base: base.name, parts: 0, bytes: 0 };
        let mut tally = tally.filter(|tally| tally.base == base.name).unwrap_or(start);
        for name in (tally.parts..tally.parts + PARTS_MAX).map_while(|number| part(base.name, number)) {
            tally.bytes = tally.bytes.saturating_add(self.expect_size(name, None).await?);
            tally.parts += 1;
        }
        if part(base.name, tally.parts).is_some() {
            return Some(tally);
        }
        if tally.bytes != base.bytes {
            self.lose(base.name, &damaged(&base.name, "its parts have changed their size"));
        }
        None
    }

    /// Returns an object's size, unless it is missing or differs from `expected`.
    async fn expect_size(&self, name: Name, expected: Option<u64>) -> Option<u64> {
        let size = self.retry(Task::Check, || self.writer.blocking(move |archive| archive.size(&name))).await;
        let intact = size.filter(|size| expected.is_none_or(|expected| expected == *size));
        if intact.is_none() {
            self.lose(name, &damaged(&name, if size.is_some() { "its size has changed" } else { "it is missing" }));
        }
        intact
    }

    /// Reads an object, and returns whether it is intact.
    pub(super) async fn read_back(&self, name: Name) -> Result<bool, Failure> {
        match self.writer.blocking(move |archive| archive.get(&name)).await {
            Err(Failure::Archive(error)) if error.is_unreadable() => {
                self.lose(name, &error);
                Ok(false)
            }
            read => read.map(|_| true),
        }
    }

    /// Responds to an unreadable object. One that is cold or has a retired key is no loss to report.
    pub(super) fn lose(&self, name: Name, error: &ArchiveError) {
        let now = self.now();
        self.state.send_modify(|state| {
            if matches!(error, ArchiveError::Damaged { .. }) {
                state.report_damage(error.to_string());
            }
            state.lose(name.end(), now);
        });
    }
}

/// Returns the name of a snapshot's part, if it has that many.
fn part(base: Name, number: u64) -> Option<Name> {
    let File::Base { index, id, parts } = base.file else { return None };
    (number < parts).then_some(Name { file: File::Part { index, id, number }, ..base })
}
