//! Limits the work of groups without a leader. Thousands of them would otherwise overload their process until no
//! election finishes in time.

use std::{sync::Arc, time::Duration};

use coracle_transport::LogLimit;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

/// Maximum number of groups that campaign at a time.
const CAMPAIGNS_MAX: usize = 128;
/// Maximum number of those that have already failed, or lack a quorum. The rest is kept for those that can succeed.
const RETRIES_MAX: usize = CAMPAIGNS_MAX / 2;
/// Maximum number of starting groups that poll their peers in each [`POLL_SLOT`].
const POLLS_MAX: usize = 32;
const POLL_SLOT: Duration = Duration::from_millis(20);
/// Maximum number of log lines of one kind in each [`LOG_INTERVAL`], shared by all groups.
const LINES_MAX: u32 = 3;
const LOG_INTERVAL: Duration = Duration::from_secs(3);

/// The limits that the groups of a process share. Groups are served in the order of their arrival.
pub(crate) struct Pacer {
    campaigns: Arc<Semaphore>,
    retries: Arc<Semaphore>,
    polls: Semaphore,
    pub(crate) progress_log: LogLimit,
    pub(crate) disk_log: LogLimit,
}

/// The right to campaign, until it is dropped.
pub(crate) struct CampaignPermit {
    _campaign: OwnedSemaphorePermit,
    _retry: Option<OwnedSemaphorePermit>,
}

impl Pacer {
    pub(crate) fn new() -> Pacer {
        Pacer {
            campaigns: Arc::new(Semaphore::new(CAMPAIGNS_MAX)),
            retries: Arc::new(Semaphore::new(RETRIES_MAX)),
            polls: Semaphore::new(POLLS_MAX),
            progress_log: LogLimit::new(LINES_MAX, LOG_INTERVAL),
            disk_log: LogLimit::new(LINES_MAX, LOG_INTERVAL),
        }
    }

    /// Returns a permit if one is free and no other group waits for it.
    pub(crate) fn try_campaign(&self, is_retry: bool) -> Option<CampaignPermit> {
        let _retry = if is_retry { Some(self.retries.clone().try_acquire_owned().ok()?) } else { None };
        Some(CampaignPermit { _campaign: self.campaigns.clone().try_acquire_owned().ok()?, _retry })
    }

    /// Waits for a permit.
    pub(crate) async fn campaign(&self, is_retry: bool) -> CampaignPermit {
        let _retry = if is_retry { Some(acquire(&self.retries).await) } else { None };
        CampaignPermit { _campaign: acquire(&self.campaigns).await, _retry }
    }

    /// Pauses a starting group between two polls of its peers: for `duration`, or longer if many groups are starting.
    pub(crate) async fn pause(&self, duration: Duration) {
        let slot = duration.min(POLL_SLOT);
        sleep(duration - slot).await;
        let _permit = self.polls.acquire().await;
        sleep(slot).await;
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_owned().await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use tokio::{task::JoinSet, time::Instant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_with_the_number_of_starting_groups() {
        for (groups, expected) in [(1, 200), (POLLS_MAX, 200), (100 * POLLS_MAX, 2180)] {
            let pacer = Arc::new(Pacer::new());
            let began = Instant::now();
            let pause = |pacer: Arc<Pacer>| async move { pacer.pause(Duration::from_millis(200)).await };
            (0..groups).map(|_| pause(pacer.clone())).collect::<JoinSet<()>>().join_all().await;
            assert_eq!(began.elapsed().as_millis(), expected);
        }
    }

    #[test]
    fn retries_leave_room_for_first_campaigns() {
        let pacer = Pacer::new();
        let take_all = |is_retry| std::iter::from_fn(|| pacer.try_campaign(is_retry)).collect::<Vec<_>>();
        let retries = take_all(true);
        let first = take_all(false);
        assert_eq!((retries.len(), first.len()), (RETRIES_MAX, CAMPAIGNS_MAX - RETRIES_MAX));
    }
}
