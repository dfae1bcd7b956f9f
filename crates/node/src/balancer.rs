//! The task that spreads leaders evenly over processes. [`Balancer`] decides which groups move where.

use std::{
    hash::{BuildHasher, RandomState},
    iter,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use coracle_core::NodeId;
use coracle_replica::Balancer;
use tokio::{sync::watch, time::sleep};

use crate::{
    host::{GroupHost, HostedGroup},
    inbox::Item,
};

/// Minimum interval between balancing rounds.
const ROUND: Duration = Duration::from_millis(500);
/// Minimum number of process heartbeats between rounds, so that each round sees the effect of earlier rounds.
const HEARTBEATS_PER_ROUND: u32 = 3;
/// Maximum number of transfers per round.
const TRANSFERS_MAX: usize = 256;

/// Runs rounds whenever `is_on` is true.
pub(crate) async fn balance(host: Arc<GroupHost>, mut is_on: watch::Receiver<bool>) {
    let Some(neighbors) = &host.neighbors else { return };
    let seeds = RandomState::new();
    let mut balancer = Balancer::new(seeds.hash_one(neighbors.own.node), TRANSFERS_MAX);
    for round in 0_u64.. {
        sleep(ROUND.max(neighbors.interval().saturating_mul(HEARTBEATS_PER_ROUND))).await;
        if is_on.wait_for(|is_on| *is_on).await.is_err() {
            return;
        }
        // This is only evaluated if the leaders are uneven.
        let led = iter::once_with(|| {
            let mut led = host.select(|state| !state.successors.lock().is_empty());
            // Idle groups move first, since nobody waits for them. The random order gets past failing transfers.
            led.sort_by_cached_key(|hosted| {
                (!hosted.state.is_hibernating(), seeds.hash_one((round, hosted.state.group())))
            });
            led
        });
        let successors = |hosted: HostedGroup| (hosted.state.group(), hosted.state.successors.lock().clone());
        let count = neighbors.leaderships.load(Ordering::Relaxed);
        let transfers: Vec<(_, NodeId)> =
            balancer.plan(count, &neighbors.peer_leaderships(), led.flatten().map(successors));
        for (group, to) in transfers {
            host.hosted(group).inspect(|hosted| hosted.inbox.push([Item::HandOver(to)]));
        }
    }
}
