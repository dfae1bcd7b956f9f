//! The jobs that wait for the executor. The user who has had the least of its time goes first (C34).

use std::{collections::VecDeque, time::Duration};

use coracle_level::auth::UserId;

/// A job that costs this much is slow.
const SLOW_TIME: Duration = Duration::from_millis(10);

/// One user's jobs, which keep their order.
struct Lane<J> {
    user: UserId,
    jobs: VecDeque<J>,
    /// The value of the backlog's clock at which the user's next turn begins.
    turn: Duration,
    was_slow: bool,
}

pub(super) struct Backlog<J> {
    /// The users who have jobs, or whose next turn has not come yet.
    lanes: Vec<Lane<J>>,
    /// The latest turn that has begun. A user who joins starts here, so that idle time earns no credit.
    clock: Duration,
}

impl<J> Backlog<J> {
    pub(super) fn new() -> Backlog<J> {
        Backlog { lanes: Vec::new(), clock: Duration::ZERO }
    }

    fn lane(&mut self, user: UserId) -> &mut Lane<J> {
        let at = self.lanes.iter().position(|lane| lane.user == user).unwrap_or_else(|| {
            self.lanes.push(Lane { user, jobs: VecDeque::new(), turn: self.clock, was_slow: false });
            self.lanes.len() - 1
        });
        &mut self.lanes[at]
    }

    pub(super) fn push_back(&mut self, user: UserId, job: J) {
        self.lane(user).jobs.push_back(job);
    }

    /// Puts a job back. Unless its user has been charged, it is the next one again.
    pub(super) fn push_front(&mut self, user: UserId, job: J) {
        self.lane(user).jobs.push_front(job);
    }

    /// Takes the next job among those that may run.
    pub(super) fn pop(&mut self, mut may_run: impl FnMut(&J) -> bool) -> Option<J> {
        self.lanes.retain(|lane| !lane.jobs.is_empty() || lane.turn > self.clock);
        let ready = self.lanes.iter_mut().filter_map(|lane| Some((lane.jobs.iter().position(&mut may_run)?, lane)));
        let (at, lane) = ready.min_by_key(|(_, lane)| lane.turn)?;
        self.clock = self.clock.max(lane.turn);
        // Like idle time, time for which its jobs were skipped earns no credit.
        lane.turn = self.clock;
        lane.jobs.remove(at)
    }

    /// Delays a user's next turn by the cost of its job.
    pub(super) fn charge(&mut self, user: UserId, cost: Duration) {
        let lane = self.lane(user);
        (lane.turn, lane.was_slow) = (lane.turn + cost, cost >= SLOW_TIME);
    }

    /// Returns whether a user's previous job was slow.
    pub(super) fn was_slow(&self, user: UserId) -> bool {
        self.lanes.iter().any(|lane| lane.user == user && lane.was_slow)
    }

    pub(super) fn retain(&mut self, is_wanted: impl Fn(&J) -> bool) {
        self.lanes.iter_mut().for_each(|lane| lane.jobs.retain(&is_wanted));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &J> {
        self.lanes.iter().flat_map(|lane| &lane.jobs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: UserId = UserId(1);
    const MODEST: UserId = UserId(2);

    /// Runs jobs, each of which is its user and its cost in milliseconds, and returns their costs.
    fn run(backlog: &mut Backlog<(UserId, u64)>, count: usize) -> Vec<u64> {
        let next = || {
            let (user, millis) = backlog.pop(|_| true)?;
            backlog.charge(user, Duration::from_millis(millis));
            Some(millis)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    fn add(backlog: &mut Backlog<(UserId, u64)>, user: UserId, costs: &[u64]) {
        costs.iter().for_each(|&millis| backlog.push_back(user, (user, millis)));
    }

    #[test]
    fn c34_users_share_the_time_and_keep_their_own_order() {
        let mut backlog = Backlog::new();
        add(&mut backlog, GREEDY, &[100, 101, 5, 102]);
        assert_eq!(run(&mut backlog, 2), [100, 101]);
        add(&mut backlog, MODEST, &[1, 2, 99, 3]);
        assert_eq!(run(&mut backlog, 9), [1, 2, 99, 5, 3, 102]);
        assert!(backlog.was_slow(GREEDY) && !backlog.was_slow(MODEST));
    }

    #[test]
    fn job_that_is_put_back_for_free_is_the_next_one() {
        let mut backlog = Backlog::new();
        add(&mut backlog, GREEDY, &[1, 2]);
        run(&mut backlog, 1);
        let job = backlog.pop(|_| true).unwrap();
        add(&mut backlog, MODEST, &[3]);
        backlog.push_front(GREEDY, job);
        assert_eq!(run(&mut backlog, 9), [2, 3]);
    }
}
