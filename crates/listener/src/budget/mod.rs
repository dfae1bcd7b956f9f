//! The memory that all of a node's clients share, whichever port they use (C34).
//!
//! Each connection has an [`Account`], which belongs to an owner: its user, or the connection itself if it has none.
//! A [`Reservation`] takes memory from the account before that memory is allocated, and returns it on drop.
//!
//! Each [`Purpose`] may fill the budget only up to its own ceiling, so large reads leave room for writes, and both
//! leave room for small requests. Below the ceiling, an owner must leave a part of the remaining room to the others.

mod account;
mod eviction;
mod reservation;
#[cfg(test)]
mod tests;
mod usage;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use coracle_transport::{LogLimit, links::LOG_INTERVAL};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use self::account::{Connection, Owner};
pub use self::{account::Account, reservation::Reservation, usage::Usage};
use crate::cpu::Scheduler;

/// A request or reply up to this size is small.
pub const SMALL_BYTES: usize = 64 << 10;
/// An owner may always hold this much for small requests.
const GUARANTEED_BYTES: usize = 4 * SMALL_BYTES;
/// A reservation up to this size is possible under any budget, because a single request or reply may need it.
const POSSIBLE_BYTES: usize = 24 << 20;
/// Ceilings for small and large calls in the node's queue. A follower forwards 8 MiB at a time, and rejects everybody's
/// commands that wait 2 s behind those. Below twice that, a command waits for only one such round.
const QUEUE_BYTES_MAX: (usize, usize) = (15 << 20, 12 << 20);
/// An owner's only call gets in up to this size, such as a delete of one range, while the queue is below this level.
const ONLY_CALL_BYTES_MAX: (usize, usize) = (512 << 10, 32 << 20);

/// The use of reserved memory, which determines how much of the budget it can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The reply to a read, or a watcher's events. These can be produced later.
    Read,
    /// A request, or the reply to a write.
    Write,
    /// A stream or a watcher, which lasts until its client closes it.
    Stream,
    /// A call that the node has not answered yet.
    Queue,
}

/// A part of the budget whose bytes are counted together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pool {
    Messages,
    Streams,
    Queue,
}

const POOLS: usize = 3;

impl Purpose {
    fn pool(self) -> Pool {
        match self {
            Purpose::Read | Purpose::Write => Pool::Messages,
            Purpose::Stream => Pool::Streams,
            Purpose::Queue => Pool::Queue,
        }
    }
}

/// The condition for a reservation.
#[derive(Clone, Copy)]
struct Rule {
    /// Maximum pool size.
    ceiling: usize,
    /// An owner that holds more than this many times the remaining room gets no more.
    ratio: usize,
}

impl Rule {
    /// Returns the highest pool size at which an owner that holds `own` can reserve `bytes`.
    fn threshold(self, own: usize, bytes: usize) -> Option<usize> {
        // Idle connections hold a little memory, so the largest reservations cannot wait for an empty pool.
        self.ceiling.checked_sub(bytes.min(self.ceiling / 4 * 3).max(own / self.ratio))
    }
}

#[derive(Default)]
struct Gauge {
    bytes: AtomicUsize,
    /// One more than the highest pool size at which a waiting reservation may succeed, or 0 if none waits.
    awaited: AtomicUsize,
    released: Notify,
}

/// The memory and CPU time that a node's clients share. Clones refer to the same budget.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    bytes_max: usize,
    gauges: [Gauge; POOLS],
    /// The part of the messages' pool that is reserved for [`Purpose::Read`].
    read_bytes: AtomicUsize,
    registry: Mutex<Registry>,
    scheduler: Arc<Scheduler>,
    cut_off_log: LogLimit,
    slow_log: LogLimit,
}

#[derive(Default)]
struct Registry {
    last_id: u64,
    connections: BTreeMap<u64, Weak<Connection>>,
    users: BTreeMap<u64, Weak<Owner>>,
    /// The earliest time for the next search for connections to close, by pool and by kind of victim.
    next_search: [[Option<Instant>; 3]; POOLS],
    sample: usage::Sample,
}

impl Budget {
    /// The size that is enough for the largest requests that the ports permit.
    pub const BYTES_DEFAULT: usize = 2 << 30;

    /// Creates a budget of `bytes_max`.
    pub fn new(bytes_max: usize) -> Budget {
        Budget(Arc::new(Shared {
            bytes_max,
            gauges: Default::default(),
            read_bytes: AtomicUsize::new(0),
            registry: Mutex::default(),
            scheduler: Arc::default(),
            cut_off_log: LogLimit::new(10, LOG_INTERVAL),
            slow_log: LogLimit::new(10, LOG_INTERVAL),
        }))
    }

    /// Returns the budget's size.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    /// Returns the total size of all reservations.
    pub fn bytes(&self) -> usize {
        self.0.gauges.iter().map(|gauge| gauge.bytes.load(SeqCst)).sum()
    }

    /// Returns the scheduler for all tasks that serve clients.
    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.0.scheduler
    }

    fn gauge(&self, pool: Pool) -> &Gauge {
        &self.0.gauges[pool as usize]
    }

    fn rule(&self, purpose: Purpose, is_small: bool) -> Rule {
        let eighth = self.0.bytes_max / 8;
        let (ceiling, ratio) = match (purpose, is_small) {
            (Purpose::Stream, _) => (2 * eighth, 1),
            (Purpose::Read | Purpose::Write, true) => (6 * eighth, 4),
            (Purpose::Write, false) => (5 * eighth, 2),
            (Purpose::Read, false) => (3 * eighth, 1),
            (Purpose::Queue, true) => (QUEUE_BYTES_MAX.0, 1),
            (Purpose::Queue, false) => (QUEUE_BYTES_MAX.1, 1),
        };
        Rule { ceiling, ratio }
    }

    /// Returns the size up to which reads count as few. That is twice what the history's cache may hold.
    fn few_reads_bytes(&self) -> usize {
        self.0.bytes_max / 8
    }

    /// Returns whether the other reads are few, and leave room for one that grows from `held` to `bytes`.
    fn has_few_reads(&self, held: usize, bytes: usize) -> bool {
        let others = self.0.read_bytes.load(SeqCst).saturating_sub(held);
        others <= self.few_reads_bytes() && others.saturating_add(bytes) <= self.rule(Purpose::Read, false).ceiling
    }

    /// Returns the rule for a read while there are few. Requests keep their memory until they are answered, so they
    /// would deadlock if they could take all the room for their replies.
    fn few_reads_rule(&self) -> Rule {
        Rule { ceiling: self.0.bytes_max / 16 * 11, ratio: 4 }
    }

    /// Returns the largest possible reservation.
    fn reservation_bytes_max(&self, purpose: Purpose) -> usize {
        self.rule(purpose, false).ceiling.max(POSSIBLE_BYTES)
    }

    /// Returns all open connections. The caller must drop them outside the registry's lock, which their drop takes.
    fn connections(&self) -> Vec<Account> {
        self.0.registry.lock().connections.values().filter_map(Weak::upgrade).map(Account).collect()
    }
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::new(Budget::BYTES_DEFAULT)
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget").field("bytes", &self.bytes()).field("bytes_max", &self.bytes_max()).finish()
    }
}
