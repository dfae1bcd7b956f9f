//! One connection's share of the budget.

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use coracle_kv::{Error, Result};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SetOnce},
    time::{Instant, timeout},
};

use super::{
    Budget, GUARANTEED_BYTES, POOLS, PURPOSES, Pool, Purpose, SMALL_BYTES, eviction::Victims, usage::Counters,
};
use crate::Activity;

/// Time after which a waiting reservation fails.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Waiting time after which heavier owners are disconnected, even if they read their replies.
const EVICTION_DELAY: Duration = Duration::from_secs(5);
/// Interval at which a waiting reservation looks for connections to close.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a reservation that is not first in its owner's queue tries anyway.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// The error for a request that may succeed later.
pub(super) const BUSY: Error = Error::Busy { retry_after: Duration::from_millis(100) };
/// Number of threads that one owner's long requests may occupy.
const THREADS_MAX: usize = 4;

/// A user, or a connection without one.
pub(super) struct Owner {
    pub(super) name: Option<String>,
    pub(super) held: [AtomicUsize; POOLS],
    /// The earliest time for a bulk write during a throttled period.
    pub(super) next_bulk_write: Mutex<Option<Instant>>,
    connections: AtomicUsize,
    /// Queues the owner's waiting reservations by purpose, so that only the first competes with other owners.
    turns: [tokio::sync::Mutex<()>; PURPOSES],
    threads: Arc<Semaphore>,
    /// Held while one of the owner's tasks waits for a thread of the scheduler.
    offloading: tokio::sync::Mutex<()>,
}

impl Owner {
    fn new(name: Option<String>) -> Arc<Owner> {
        let (held, next_bulk_write, connections, turns, offloading) = Default::default();
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        Arc::new(Owner { name, held, next_bulk_write, connections, turns, offloading, threads })
    }
}

pub(super) struct Connection {
    pub(super) budget: Budget,
    pub(super) id: u64,
    pub(super) port: &'static str,
    pub(super) address: Option<SocketAddr>,
    pub(super) holding: Mutex<Holding>,
    pub(super) counters: Counters,
    /// Unset for the node's own work, which cannot be disconnected.
    pub(super) slot: OnceLock<Slot>,
    pub(super) cut_off: SetOnce<()>,
}

pub(super) struct Slot {
    pub(super) activity: Weak<dyn Activity>,
    user_connections_max: usize,
}

pub(super) struct Holding {
    pub(super) owner: Arc<Owner>,
    pub(super) held: [usize; POOLS],
}

impl Drop for Connection {
    fn drop(&mut self) {
        let owner = &self.holding.get_mut().owner;
        owner.connections.fetch_sub(1, SeqCst);
        let mut registry = self.budget.0.registry.lock();
        registry.connections.remove(&self.id);
        registry.sample.close(owner.name.as_deref(), &self.counters);
    }
}

/// A connection's memory and work. Clones refer to the same account.
#[derive(Clone)]
pub struct Account(pub(super) Arc<Connection>);

impl Budget {
    /// Opens an account for a new connection, or for work that serves many clients.
    pub fn account(&self, port: &'static str, address: Option<SocketAddr>) -> Account {
        let owner = Owner::new(None);
        let mut registry = self.0.registry.lock();
        owner.connections.store(1, SeqCst);
        registry.last_id += 1;
        let connection = Arc::new(Connection {
            budget: self.clone(),
            id: registry.last_id,
            port,
            address,
            holding: Mutex::new(Holding { owner, held: [0; POOLS] }),
            counters: Counters::default(),
            slot: OnceLock::new(),
            cut_off: SetOnce::new(),
        });
        registry.connections.insert(connection.id, Arc::downgrade(&connection));
        Account(connection)
    }

    fn user(&self, id: u64, name: &str) -> Arc<Owner> {
        let users = &mut self.0.registry.lock().users;
        if let Some(owner) = users.get(&id).and_then(Weak::upgrade) {
            return owner;
        }
        users.retain(|_, owner| owner.strong_count() > 0);
        let owner = Owner::new(Some(name.to_owned()));
        users.insert(id, Arc::downgrade(&owner));
        owner
    }
}

impl Account {
    /// Returns the budget that this account is part of.
    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }

    /// Moves the connection, and everything that it holds, to a user.
    pub fn set_user(&self, id: u64, name: &str) {
        let user = self.budget().user(id, name);
        let mut holding = self.0.holding.lock();
        let Holding { owner, held } = &mut *holding;
        for (pool, bytes) in held.iter().enumerate() {
            owner.held[pool].fetch_sub(*bytes, SeqCst);
            user.held[pool].fetch_add(*bytes, SeqCst);
        }
        owner.connections.fetch_sub(1, SeqCst);
        let connections = user.connections.fetch_add(1, SeqCst) + 1;
        *owner = user;
        drop(holding);
        if self.0.slot.get().is_some_and(|slot| connections > slot.user_connections_max) {
            self.cut_off("the port is almost full, and its user has most of the connections");
        }
    }

    /// Returns the memory that the connection holds for requests and replies.
    pub fn bytes(&self) -> usize {
        self.0.holding.lock().held[Pool::Messages as usize]
    }

    /// Returns whether `bytes` could be reserved now.
    pub fn has_room(&self, purpose: Purpose, bytes: usize) -> bool {
        self.fits(&self.0.holding.lock().owner, purpose, (0, bytes), bytes <= SMALL_BYTES)
    }

    /// Waits for one of the owner's threads. The caller also needs a permit for the thread pool that all owners share.
    pub async fn thread(&self) -> Option<OwnedSemaphorePermit> {
        self.owner().threads.clone().acquire_owned().await.ok()
    }

    /// Runs `waiting` once the owner's earlier calls have completed, so that owners take turns in a shared queue.
    pub(crate) async fn in_turn<T>(&self, waiting: impl Future<Output = T>) -> T {
        let owner = self.owner();
        let _turn = owner.offloading.lock().await;
        waiting.await
    }

    /// Returns a number that identifies the connection for as long as the process runs.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Lets the budget close the connection when memory is short, or if its user turns out to have more than
    /// `user_connections_max` on all ports.
    pub(crate) fn attach(&self, activity: &Arc<dyn Activity>, user_connections_max: usize) {
        self.0.slot.get_or_init(|| Slot { activity: Arc::downgrade(activity), user_connections_max });
    }

    /// Waits until the connection must close at once.
    pub(crate) async fn wait_for_cut_off(&self) {
        self.0.cut_off.wait().await;
    }

    pub(super) fn owner(&self) -> Arc<Owner> {
        self.0.holding.lock().owner.clone()
    }

    /// Applies the rule to a reservation of `held + bytes`, as if its first part had been released.
    fn fits(&self, owner: &Owner, purpose: Purpose, (held, bytes): (usize, usize), is_small: bool) -> bool {
        let pool = purpose.pool();
        let budget = self.budget();
        let bytes = bytes.saturating_add(held);
        let own = owner.held[pool as usize].load(SeqCst).saturating_sub(held);
        let guaranteed = if pool == Pool::Streams { SMALL_BYTES } else { GUARANTEED_BYTES };
        if is_small && own.saturating_add(bytes) <= guaranteed {
            return true;
        }
        let level = budget.gauge(pool).bytes.load(SeqCst).saturating_sub(held);
        bytes <= budget.reservation_bytes_max(purpose)
            && Some(level) <= budget.threshold(purpose, is_small, own, (held, bytes))
    }

    /// Takes bytes from the budget if the rule permits it. Concurrent calls can exceed it by one reservation each.
    pub(super) fn try_take(&self, purpose: Purpose, bytes: usize, is_small: bool) -> bool {
        self.try_extend(purpose, (0, bytes), is_small)
    }

    /// Like `try_take`, for a single request that already holds some bytes.
    pub(super) fn try_extend(&self, purpose: Purpose, (held, bytes): (usize, usize), is_small: bool) -> bool {
        let mut holding = self.0.holding.lock();
        let fits = self.fits(&holding.owner, purpose, (held, bytes), is_small);
        if fits {
            self.add(&mut holding, purpose, bytes);
        }
        fits
    }

    /// Takes bytes that are already allocated. If the budget is overdrawn, the heaviest owner is disconnected.
    pub(super) fn take(&self, purpose: Purpose, bytes: usize) {
        let total = self.add(&mut self.0.holding.lock(), purpose, bytes);
        if let Some(excess @ 1..) = total.checked_sub(self.budget().overdraft_threshold(purpose)) {
            self.evict(purpose.pool(), excess, Victims::Any);
        }
    }

    /// Returns the pool's new size.
    fn add(&self, holding: &mut Holding, purpose: Purpose, bytes: usize) -> usize {
        let pool = purpose.pool();
        if purpose == Purpose::Read {
            self.budget().0.read_bytes.fetch_add(bytes, SeqCst);
        }
        holding.held[pool as usize] += bytes;
        holding.owner.held[pool as usize].fetch_add(bytes, SeqCst);
        self.budget().gauge(pool).bytes.fetch_add(bytes, SeqCst) + bytes
    }

    pub(super) fn give_back(&self, purpose: Purpose, bytes: usize) {
        let pool = purpose.pool();
        let few = self.budget().few_reads_bytes();
        let reads = (purpose == Purpose::Read).then(|| self.budget().0.read_bytes.fetch_sub(bytes, SeqCst));
        let opens_read_reserve = reads.is_some_and(|before| before > few && before - bytes <= few);
        {
            let mut holding = self.0.holding.lock();
            holding.held[pool as usize] -= bytes;
            holding.owner.held[pool as usize].fetch_sub(bytes, SeqCst);
        }
        let gauge = self.budget().gauge(pool);
        if gauge.bytes.fetch_sub(bytes, SeqCst) - bytes < gauge.awaited.load(SeqCst) || opens_read_reserve {
            gauge.awaited.store(0, SeqCst);
            gauge.released.notify_waiters();
        }
        if pool == Pool::LargeCalls {
            self.budget().advance_line();
        }
    }

    /// Returns the error for bytes that cannot be reserved now, and makes room for a retry.
    pub(super) fn refuse(&self, purpose: Purpose, bytes: usize) -> Error {
        let ceiling = self.budget().rule(purpose, false).ceiling;
        let victims = match purpose {
            Purpose::Write => Victims::Heavier(ceiling / 2),
            Purpose::Stream => {
                Victims::Heavier((ceiling / 16).max(4 * self.owner().held[Pool::Streams as usize].load(SeqCst)))
            }
            Purpose::Read | Purpose::SmallCall | Purpose::LargeCall => Victims::Stalled,
        };
        self.evict(purpose.pool(), bytes, victims);
        self.check_size(purpose, bytes).err().unwrap_or(BUSY)
    }

    fn check_size(&self, purpose: Purpose, bytes: usize) -> Result<()> {
        coracle_kv::limits::within("client_memory", self.budget().reservation_bytes_max(purpose), bytes)
    }

    /// Waits until the rule permits `bytes`, and takes them.
    pub(super) async fn wait_and_take(&self, purpose: Purpose, bytes: usize) -> Result<()> {
        self.check_size(purpose, bytes)?;
        let pool = purpose.pool();
        let is_small = bytes <= SMALL_BYTES;
        let began = Instant::now();
        let owner = self.owner();
        let gauge = self.budget().gauge(pool);
        let waiting = async {
            let mut turn = None;
            loop {
                // A small request must not wait behind its owner's large ones. The turn's holder may be a response
                // that is no longer polled, so the others do not depend on it.
                if !is_small && turn.is_none() {
                    turn = timeout(TURN_TIMEOUT, owner.turns[purpose as usize].lock()).await.ok();
                }
                let released = gauge.released.notified();
                let own = owner.held[pool as usize].load(SeqCst);
                let threshold = self.budget().threshold(purpose, is_small, own, (0, bytes));
                gauge.awaited.fetch_max(threshold.unwrap_or(0) + 1, SeqCst);
                if self.try_take(purpose, bytes, is_small) {
                    return;
                }
                // A slow disk or a lost quorum fills the queue too, which is no client's fault.
                let is_patient = began.elapsed() < EVICTION_DELAY || pool == Pool::SmallCalls;
                self.evict(pool, bytes, if is_patient { Victims::Stalled } else { Victims::Heavier(0) });
                // The threshold rises without notice when the owner releases memory.
                if is_small || turn.is_some() {
                    let _ = timeout(CHECK_INTERVAL, released).await;
                }
            }
        };
        timeout(WAIT_TIMEOUT, waiting).await.map_err(|_| BUSY)
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("port", &self.0.port).field("address", &self.0.address).finish_non_exhaustive()
    }
}
