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
pub(super) struct Penalties(HashMap<UserId, Instant>);

impl Penalties {
    pub(super) fn record(&mut self, user: UserId, began: Instant) {
        let now = Instant::now();
        if now - began >= SLOW_TIME {
            self.0.insert(user, now + (now - began) * PENALTY_FACTOR);
        }
        self.0.retain(|_, until| now < *until);
    }

    pub(super) fn contains(&self, user: UserId) -> bool {
        self.0.contains_key(&user)
    }

    /// Picks the first job whose user has no penalty, or else the first job of the user whose penalty ends first.
    pub(super) fn pick(&self, jobs: impl Iterator<Item = (usize, UserId)>) -> Option<usize> {
        let mut best: Option<(Instant, usize)> = None;
        for (position, user) in jobs {
            let Some(until) = self.0.get(&user) else { return Some(position) };
            // Without users, all jobs are anyone's, and searching the whole queue for each would be wasted.
            if user == UserId::ANYONE {
                return Some(position);
            }
            best = best.into_iter().chain([(*until, position)]).min();
        }
        best.map(|(_, position)| position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c34_slow_user_lets_others_go_first_and_keeps_its_own_order() {
        let (mut penalties, [slow, slower, quick]) = (Penalties::default(), [1, 2, 3].map(UserId));
        let pick = |penalties: &Penalties, users: &[UserId]| penalties.pick(users.iter().copied().enumerate());
        assert_eq!(pick(&penalties, &[slow, quick]), Some(0));
        for (user, seconds) in [(slow, 10), (slower, 20)] {
            penalties.record(user, Instant::now().checked_sub(Duration::from_secs(seconds)).unwrap());
        }
        assert_eq!(pick(&penalties, &[slower, slow, slow, quick]), Some(3));
        assert_eq!(pick(&penalties, &[slower, slow, slow]), Some(1));
    }
}
