//! Picks the connections to close when memory is short.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use tokio::time::Instant;

use super::{Account, Pool, SMALL_BYTES};

/// Time without reading after which a client counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(2);
/// Minimum time between searches, each of which visits every connection.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);

/// The connections that may be closed for a reservation. Their owner is never lighter than the reservation's.
#[derive(Clone, Copy)]
pub(super) enum Victims {
    /// Those whose client has stopped reading.
    Stalled,
    /// Also those whose owner holds more than this, and more than the reservation's owner would.
    Heavier(usize),
    /// Any connection, because the budget is overdrawn.
    Any,
}

impl Account {
    /// Returns whether this account's client has stopped reading.
    pub(super) fn is_stalled(&self) -> bool {
        let since = self.0.slot.get().and_then(|slot| slot.activity.upgrade()?.stalled_since());
        since.is_some_and(|since| since.elapsed() >= STALL_TIME)
    }

    /// Closes the heaviest owners' heaviest connections, until they hold `bytes` together.
    pub(super) fn evict(&self, pool: Pool, bytes: usize, victims: Victims) {
        let budget = self.budget();
        let index = pool as usize;
        let now = Instant::now();
        let owner = self.owner();
        let own = owner.held[index].load(SeqCst);
        let mut freed = 0;
        let mut candidates = Vec::new();
        // The heaviest owner's frequent searches must not displace those that would find it.
        let kind = match victims {
            Victims::Any => 0,
            Victims::Heavier(_) if own < budget.gauge(pool).bytes.load(SeqCst) / 2 => 1,
            Victims::Heavier(_) | Victims::Stalled => 2,
        };
        {
            let next_search = &mut budget.0.registry.lock().next_search[index][kind];
            if next_search.is_some_and(|at| now < at) {
                return;
            }
            *next_search = Some(now + SEARCH_INTERVAL);
        }
        let heavy_owner_bytes = (budget.gauge(pool).bytes.load(SeqCst) / 8).max(2 * SMALL_BYTES);
        for other in budget.connections() {
            let (held, its_owner) = {
                let holding = other.0.holding.lock();
                (holding.held[index], holding.owner.clone())
            };
            if other.0.cut_off.initialized() {
                freed += held;
                continue;
            }
            let Some(activity) = other.0.slot.get().and_then(|slot| slot.activity.upgrade()) else { continue };
            let total = its_owner.held[index].load(SeqCst);
            // Idle streams are normal.
            let stalled_since = activity.stalled_since().filter(|_| pool != Pool::Streams);
            let is_stalled = stalled_since.is_some_and(|since| now.duration_since(since) >= STALL_TIME);
            let is_eligible = match victims {
                Victims::Any => true,
                _ if is_stalled => total >= own,
                Victims::Stalled => false,
                Victims::Heavier(least) => !Arc::ptr_eq(&owner, &its_owner) && total > least.max(own + bytes),
            };
            // An owner can also take much of a pool through many light connections.
            let is_heavy = held > 2 * SMALL_BYTES || held > 0 && total > heavy_owner_bytes;
            if is_eligible && is_heavy {
                candidates.push((total, is_stalled, held, other));
            }
        }
        candidates.sort_by_key(|(total, is_stalled, held, _)| Reverse((*total, *is_stalled, *held)));
        for (_, is_stalled, held, victim) in candidates {
            if freed >= bytes {
                break;
            }
            freed += held;
            victim.cut_off(if is_stalled { "it does not read its replies" } else { "its user holds the most memory" });
        }
    }

    /// Closes the connection without waiting for its requests.
    pub(super) fn cut_off(&self, reason: &str) {
        if self.0.cut_off.set(()).is_ok()
            && let Some(suppressed) = self.budget().0.cut_off_log.permit()
        {
            let port = self.0.port;
            let from = self.0.address.map(tracing::field::display);
            let user = self.owner();
            let user = user.name.as_ref().map(tracing::field::debug);
            let bytes = self.bytes();
            tracing::warn!(
                port,
                from,
                user,
                bytes,
                reason,
                suppressed,
                "disconnected a client to make room for others"
            );
        }
    }
}
