//! The memory that all of a node's clients share, whichever port they use (C34).
//!
//! Each connection has an [`Account`], which belongs to an owner: its user, or the connection itself if it has none.
//! A [`Reservation`] takes memory from the account before that memory is allocated, and returns it on drop.
//!
//! Each [`Purpose`] may fill the budget only up to its own ceiling, so large reads leave room for writes, and both
//! leave room for small requests. Below the ceiling, an owner must leave a part of the remaining room to the others.
//!
//! | Use | Ceiling | An owner's limit, relative to the remaining room |
//! |---|---|---|
//! | Large replies to reads, and watch events | 3/8 | As much |
//! | The same, while other reads hold at most 1/8 | 11/16 | Four times, and 9/16 of the budget |
//! | Large requests, and replies to writes | 5/8 | Twice |
//! | Small requests and replies | 6/8 | Four times |
//! | Streams and watches | A separate 2/8 | As much |

mod account;
mod eviction;
mod line;
mod reservation;
#[cfg(test)]
mod tests;
mod throttle;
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

pub use self::{account::Account, reservation::Reservation, usage::Usage};
use self::{
    account::{Connection, Owner},
    line::Line,
};
use crate::cpu::Scheduler;

/// A request or reply up to this size is small.
pub const SMALL_BYTES: usize = 64 << 10;
/// An owner may always hold this much for small requests.
const GUARANTEED_BYTES: usize = 4 * SMALL_BYTES;
/// A reservation up to this size is possible under any budget, because a single request or reply may need it.
const POSSIBLE_BYTES: usize = 24 << 20;
/// Ceiling for small calls in the node's queue. A follower forwards 8 MiB at a time, and rejects everybody's commands
/// that wait 2 s behind those. One owner's shares of both kinds therefore stay below twice that.
const SMALL_CALLS_BYTES_MAX: usize = 8 << 20;
/// Ceiling for large calls in the node's queue. An owner may add a call while it holds less than half of this.
const LARGE_CALLS_BYTES_MAX: usize = 10 << 20;
/// No call counts for more, so that one owner's calls cannot reach [`LARGE_CALLS_BYTES_MAX`]. A call this large may
/// stand for any amount of work, so it fills its owner's share.
const CALL_BYTES_MAX: usize = LARGE_CALLS_BYTES_MAX / 2;

/// The use of reserved memory, which determines how much of the budget it can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The reply to a read, or a watcher's events. These can be produced later.
    Read,
    /// A request, or the reply to a write.
    Write,
    /// A stream or a watcher, which lasts until its client closes it.
    Stream,
    /// A call of up to [`SMALL_BYTES`] that the node has not answered yet.
    SmallCall,
    /// A larger call. The two kinds never wait for each other.
    LargeCall,
}

const PURPOSES: usize = 5;

/// A part of the budget whose bytes are counted together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pool {
    Messages,
    Streams,
    SmallCalls,
    LargeCalls,
}

const POOLS: usize = 4;

impl Purpose {
    /// Returns the purpose and the size to reserve for a call's place in the node's queue.
    pub fn of_call(bytes: usize) -> (Purpose, usize) {
        (if bytes <= SMALL_BYTES { Purpose::SmallCall } else { Purpose::LargeCall }, bytes.min(CALL_BYTES_MAX))
    }

    fn pool(self) -> Pool {
        match self {
            Purpose::Read | Purpose::Write => Pool::Messages,
            Purpose::Stream => Pool::Streams,
            Purpose::SmallCall => Pool::SmallCalls,
            Purpose::LargeCall => Pool::LargeCalls,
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
    line: Line,
    throttled: Mutex<Option<throttle::Period>>,
    throttle_log: LogLimit,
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
            line: Line::default(),
            throttled: Mutex::default(),
            throttle_log: LogLimit::new(1, LOG_INTERVAL),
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
            (Purpose::SmallCall, _) => (SMALL_CALLS_BYTES_MAX, 1),
            (Purpose::LargeCall, _) => (LARGE_CALLS_BYTES_MAX, 1),
        };
        Rule { ceiling, ratio }
    }

    /// Returns the highest pool size at which an owner that holds `own` can grow a reservation from `held` to `bytes`.
    /// Both the pool's size and `own` exclude `held`.
    fn threshold(&self, purpose: Purpose, is_small: bool, own: usize, (held, bytes): (usize, usize)) -> Option<usize> {
        let rule = self.rule(purpose, is_small);
        match purpose {
            // If a call had to fit, a steady flow of smaller ones would starve it. The extra byte makes both the
            // ceiling and the share exclusive.
            Purpose::LargeCall => rule.threshold(own + 1, 0),
            Purpose::Read if self.may_use_read_reserve(own, held, bytes) => {
                rule.threshold(own, bytes).max(Rule { ceiling: self.sixteenths(11), ratio: 4 }.threshold(own, bytes))
            }
            _ => rule.threshold(own, bytes),
        }
    }

    /// Returns whether a read may use the room above the ceiling for requests. These keep their memory until they are
    /// answered, so they would deadlock if they could take all the room for their replies.
    fn may_use_read_reserve(&self, own: usize, held: usize, bytes: usize) -> bool {
        let others = self.0.read_bytes.load(SeqCst).saturating_sub(held);
        others <= self.few_reads_bytes()
            && others.saturating_add(bytes) <= self.rule(Purpose::Read, false).ceiling
            // One owner alone must leave room for the others' large requests.
            && own.saturating_add(bytes) <= self.sixteenths(9)
    }

    /// Returns the size of the other reads at which the read reserve closes: twice what the history's cache may hold.
    fn few_reads_bytes(&self) -> usize {
        self.sixteenths(2)
    }

    fn sixteenths(&self, count: usize) -> usize {
        self.0.bytes_max / 16 * count
    }

    /// Returns the largest possible reservation.
    fn reservation_bytes_max(&self, purpose: Purpose) -> usize {
        self.rule(purpose, false).ceiling.max(POSSIBLE_BYTES)
    }

    /// Returns the pool size above which connections are closed. A small budget grants a single request more than its
    /// ceiling, and must then let that request finish.
    fn overdraft_threshold(&self, purpose: Purpose) -> usize {
        let ceiling = self.rule(purpose, true).ceiling;
        if purpose.pool() == Pool::Messages { ceiling.max(ceiling / 4 + POSSIBLE_BYTES) } else { ceiling }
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
