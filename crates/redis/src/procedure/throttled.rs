//! Skips the jobs whose owner is throttled (C34).
//!
//! A job's effects are unknown until it has run, so the throttle delays the jobs that follow a bulk write.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use coracle_listener::Account;

/// The accounts that one search for a job has skipped, with their delays.
#[derive(Default)]
pub(super) struct Throttled(BTreeMap<u64, Duration>);

impl Throttled {
    /// Returns whether to skip a job. An account stays skipped for the rest of this search even if its delay ends, so
    /// its jobs keep their order. A retry does not wait for its own earlier attempt's charge.
    pub(super) fn skips(&mut self, account: &Account, is_retry: bool) -> bool {
        if !is_retry
            && let Entry::Vacant(entry) = self.0.entry(account.id())
            && let Some(delay) = account.throttle_delay()
        {
            entry.insert(delay);
        }
        self.0.contains_key(&account.id())
    }

    /// Returns the time after which to search again.
    pub(super) fn delay(&self) -> Option<Duration> {
        self.0.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use coracle_listener::Budget;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn c34_job_cannot_overtake_its_throttled_predecessor() {
        let budget = Budget::default();
        let mut throttled = Throttled::default();
        let [greedy, modest] = [(); 2].map(|()| budget.account("test", None));
        greedy.charge_write(256 << 10);
        budget.throttle();
        assert!(!throttled.skips(&greedy, true));
        assert!(throttled.skips(&greedy, false) && !throttled.skips(&modest, false));
        tokio::time::advance(throttled.delay().unwrap()).await;
        assert!(throttled.skips(&greedy, true) && !Throttled::default().skips(&greedy, false));
    }
}
