//! Keeps one user's slow procedures from holding up everybody else's in the executor.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use coracle_kv::auth::UserId;

/// A procedure that takes this long is slow.
const SLOW_TIME: Duration = Duration::from_millis(10);
/// After a slow procedure, other users go first for this many times its duration.
const PENALTY_FACTOR: u32 = 16;

/// The users who have run slow procedures, each with the time until which others go first.
#[derive(Default)]
pub(super) struct Penalties {
    until: HashMap<UserId, Instant>,
    /// The user to whom all queued jobs belong, if a search has found no other since one last arrived.
    sole_user: Option<UserId>,
}

impl Penalties {
    pub(super) fn record(&mut self, user: UserId, began: Instant) {
        let now = Instant::now();
        if now - began >= SLOW_TIME {
            self.until.insert(user, now + (now - began) * PENALTY_FACTOR);
        }
        self.until.retain(|_, until| now < *until);
    }

    pub(super) fn contains(&self, user: UserId) -> bool {
        self.until.contains_key(&user)
    }

    /// Records that a user's job has joined the queue.
    pub(super) fn add_job(&mut self, user: UserId) {
        self.sole_user.take_if(|sole| *sole != user);
    }

    /// Picks the first job whose user has no penalty, or else the first job of the user whose penalty ends first.
    pub(super) fn pick(&mut self, jobs: impl Iterator<Item = (usize, UserId)>) -> Option<usize> {
        let (mut best, mut has_others): (Option<(Instant, usize, UserId)>, _) = (None, false);
        for (position, user) in jobs {
            if best.is_some_and(|(.., first)| first == user) {
                continue;
            }
            let Some(until) = self.until.get(&user).filter(|_| self.sole_user != Some(user)) else {
                return Some(position);
            };
            has_others |= best.is_some();
            best = best.filter(|(earliest, ..)| earliest <= until).or(Some((*until, position, user)));
        }
        self.sole_user = best.filter(|_| !has_others).map(|(.., user)| user);
        best.map(|(_, position, _)| position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c34_slow_user_lets_others_go_first_and_keeps_its_own_order() {
        let (mut penalties, [slow, slower, quick]) = (Penalties::default(), [1, 2, 3].map(UserId));
        let pick = |penalties: &mut Penalties, users: &[UserId]| penalties.pick(users.iter().copied().enumerate());
        assert_eq!(pick(&mut penalties, &[slow, quick]), Some(0));
        for (user, seconds) in [(slow, 10), (slower, 20)] {
            penalties.record(user, Instant::now().checked_sub(Duration::from_secs(seconds)).unwrap());
        }
        assert_eq!(pick(&mut penalties, &[slower, slow, slow, quick]), Some(3));
        assert_eq!(pick(&mut penalties, &[slower, slow, slow]), Some(1));
        assert_eq!(pick(&mut penalties, &[slow, slow]), Some(0));
        penalties.add_job(quick);
        assert_eq!(pick(&mut penalties, &[slow, quick]), Some(1));
    }
}
