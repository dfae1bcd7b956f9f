//! Expiry of pinned revisions.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use coracle_kv::{Error, Result, Revision, UserId, UserTable, limits::HOLD_MAX};

/// Expiry deadlines for client-pinned revisions.
///
/// Implementations of [`Kv`](coracle_kv::Kv) on a [`LevelMachine`](crate::LevelMachine) need this table,
/// because the state machine has no clock. Each pin is removed exactly once, in [`release`](HoldDeadlines::release) or
/// in [`expired`](HoldDeadlines::expired). The caller then sends a [`Query::Release`](crate::wire::Query::Release) to
/// the state machine.
///
/// A pin belongs to the user that took it. Methods without a user act for [`UserId::PROGRAM`].
#[derive(Debug, Default)]
pub struct HoldDeadlines {
    pins: BTreeMap<(Revision, UserId), Pins>,
}

/// One user's pins on one revision, which expire together.
#[derive(Debug)]
struct Pins {
    count: u32,
    duration: Duration,
    expires: Instant,
}

impl HoldDeadlines {
    /// Returns an empty table.
    pub fn new() -> HoldDeadlines {
        HoldDeadlines::default()
    }

    /// Pins a revision for `duration`, capped at one hour. All pins on a revision last as long as the longest.
    ///
    /// Shorthand for [`hold_of`](HoldDeadlines::hold_of) with [`UserId::PROGRAM`].
    pub fn hold(&mut self, revision: Revision, duration: Duration, now: Instant) {
        self.hold_of(UserId::PROGRAM, revision, duration, now);
    }

    /// Pins a revision on a user's behalf for `duration`, capped at one hour. All that user's pins on the revision last
    /// as long as the longest.
    pub fn hold_of(&mut self, user: UserId, revision: Revision, duration: Duration, now: Instant) {
        let duration = duration.min(HOLD_MAX);
        let pins = self.pins.entry((revision, user)).or_insert(Pins { count: 0, duration, expires: now });
        pins.count = pins.count.saturating_add(1);
        pins.duration = pins.duration.max(duration);
        pins.expires = now + pins.duration;
    }

    /// Resets the idle timeout for a revision's pins. Call it on each read at that revision.
    ///
    /// Shorthand for [`touch_of`](HoldDeadlines::touch_of) with [`UserId::PROGRAM`].
    pub fn touch(&mut self, revision: Revision, now: Instant) {
        self.touch_of(UserId::PROGRAM, revision, now);
    }

    /// Resets the idle timeout for a user's pins on a revision. Returns whether anyone has pinned the revision.
    ///
    /// Other users' pins are not extended, because they count against those users' quotas.
    pub fn touch_of(&mut self, user: UserId, revision: Revision, now: Instant) -> bool {
        let extends_all = user == UserId::PROGRAM || user == UserId::ANYONE;
        let mut is_pinned = false;
        for ((_, holder), pins) in self.pins.range_mut(holders(revision)) {
            is_pinned = true;
            if extends_all || *holder == user || *holder == UserId::ANYONE {
                pins.expires = now + pins.duration;
            }
        }
        is_pinned
    }

    /// Removes one pin from a revision. Returns whether there was a pin, which the state machine must then release.
    ///
    /// Shorthand for [`release_of`](HoldDeadlines::release_of) with [`UserId::PROGRAM`].
    pub fn release(&mut self, revision: Revision) -> bool {
        matches!(self.release_of(UserId::PROGRAM, revision, &UserTable::new()), Ok(Some(_)))
    }

    /// Removes one pin from a revision on a user's behalf. Returns the holder, whose pin the state machine must then
    /// release, or `None` if the revision has no pins.
    ///
    /// A user with no pin on the revision releases a pin taken before authentication was enabled. Only an admin can
    /// release another user's pin.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] if all pins on the revision belong to other users.
    pub fn release_of(&mut self, user: UserId, revision: Revision, users: &UserTable) -> Result<Option<UserId>> {
        if let Some(holder) = [user, UserId::ANYONE].into_iter().find(|holder| self.remove(*holder, revision)) {
            return Ok(Some(holder));
        }
        let Some((&(_, holder), _)) = self.pins.range(holders(revision)).next() else { return Ok(None) };
        let is_admin = users.values().any(|other| other.id == user && other.is_admin());
        if !is_admin && !users.is_empty() && user != UserId::PROGRAM {
            return Err(Error::PermissionDenied(format!("snapshot {revision} belongs to another user")));
        }
        self.remove(holder, revision);
        Ok(Some(holder))
    }

    fn remove(&mut self, holder: UserId, revision: Revision) -> bool {
        let Some(pins) = self.pins.get_mut(&(revision, holder)) else { return false };
        pins.count -= 1;
        if pins.count == 0 {
            self.pins.remove(&(revision, holder));
        }
        true
    }

    /// Removes all expired pins. Returns their revisions, which the state machine must then release.
    ///
    /// Shorthand for [`expired_with_holders`](HoldDeadlines::expired_with_holders) without the holders.
    pub fn expired(&mut self, now: Instant) -> Vec<Revision> {
        self.expired_with_holders(now).into_iter().map(|(revision, _)| revision).collect()
    }

    /// Removes all expired pins. Returns each pin's revision and holder, for the state machine to release.
    pub fn expired_with_holders(&mut self, now: Instant) -> Vec<(Revision, UserId)> {
        let mut expired = Vec::new();
        self.pins.retain(|&pin, pins| {
            let is_expired = pins.expires <= now;
            if is_expired {
                expired.extend(std::iter::repeat_n(pin, pins.count as usize));
            }
            !is_expired
        });
        expired
    }

    /// Returns the time at which the next pin expires.
    pub fn next(&self) -> Option<Instant> {
        self.pins.values().map(|pins| pins.expires).min()
    }
}

/// Returns the key range that covers all pins on a revision.
fn holders(revision: Revision) -> RangeInclusive<(Revision, UserId)> {
    (revision, UserId(0))..=(revision, UserId(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pin_expires_unless_it_is_read() {
        let start = Instant::now();
        let mut deadlines = HoldDeadlines::new();
        deadlines.hold(Revision(1), SECOND, start);
        deadlines.hold(Revision(2), SECOND, start);
        deadlines.touch(Revision(2), start + SECOND / 2);
        assert_eq!(deadlines.next(), Some(start + SECOND));
        assert_eq!(deadlines.expired(start + SECOND), [Revision(1)]);
        assert_eq!(deadlines.expired(start + SECOND * 3 / 2), [Revision(2)]);
        assert_eq!(deadlines.next(), None);
    }

    #[test]
    fn each_pin_ends_once() {
        let start = Instant::now();
        let mut deadlines = HoldDeadlines::new();
        for _ in 0..3 {
            deadlines.hold(Revision(1), SECOND, start);
        }
        assert!(deadlines.release(Revision(1)) && !deadlines.release(Revision(2)));
        assert_eq!(deadlines.expired(start + SECOND), [Revision(1), Revision(1)]);
        assert!(!deadlines.release(Revision(1)));
    }

    #[test]
    fn user_cannot_extend_the_pin_of_another() {
        let (start, [ada, eve]) = (Instant::now(), [UserId(1), UserId(2)]);
        let mut deadlines = HoldDeadlines::new();
        deadlines.hold_of(ada, Revision(7), SECOND, start);
        deadlines.hold_of(eve, Revision(7), 9 * SECOND, start);
        assert!(deadlines.touch_of(eve, Revision(7), start + SECOND / 2));
        assert!(!deadlines.touch_of(eve, Revision(8), start));
        assert_eq!(deadlines.expired_with_holders(start + SECOND), [(Revision(7), ada)]);
    }

    #[test]
    fn pin_duration_is_limited() {
        let start = Instant::now();
        let mut deadlines = HoldDeadlines::new();
        deadlines.hold(Revision(1), Duration::MAX, start);
        assert_eq!(deadlines.next(), Some(start + HOLD_MAX));
    }
}
