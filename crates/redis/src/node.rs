//! The store as one client uses it, and everything that all connections share.

use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{Error, KeyRange, Kv, Level, Transaction, Update, User};
use tokio::{
    sync::{OnceCell, Semaphore},
    time::Instant,
};

use crate::{
    Options, access::Rights, blocking::Waiting, command, cpu::Scheduler, cursors::Cursors, layout::MESSAGES,
    pubsub::Hub, script::Scripts,
};

/// Number of keys that published messages overwrite in turn. Messages of one transaction need different keys.
const MESSAGE_KEYS: u64 = 1024;
/// Maximum number of messages in a transaction. Their keys differ, although other connections publish at the same time.
pub(crate) const MESSAGES_MAX: usize = 500;
/// Maximum number of commands that keep much data in memory at the same time.
const LARGE_READS_MAX: usize = 4;
/// Difference from which on a new distance between the Unix time and the log's time replaces the earlier one, in milliseconds.
const CLOCK_MILLIS: u64 = 500;

/// The store with the rights of a client, and the state of the server.
pub(crate) struct Node {
    pub(crate) db: Level,
    /// Rights of the client; `None` if it may do everything.
    rights: Option<Arc<dyn Rights>>,
    shared: Arc<Shared>,
}

/// State that all connections share.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) cursors: Arc<Cursors>,
    pub(crate) scripts: Scripts,
    /// Clients that wait for lists.
    pub(crate) waiting: Waiting,
    pub(crate) started: Instant,
    /// Number of open connections.
    pub(crate) connections: AtomicUsize,
    /// Number of connections since the start. The last one has this number as its ID.
    pub(crate) connections_total: AtomicU64,
    /// Number of requests since the start.
    pub(crate) requests_total: AtomicU64,
    /// Size of the buffers of all connections.
    pub(crate) buffer_bytes: AtomicUsize,
    /// Permits for commands that keep much data in memory.
    pub(crate) large_reads: Arc<Semaphore>,
    /// Permits for transactions that watch large collections.
    pub(crate) large_watches: Semaphore,
    next_message: AtomicU64,
    /// Unix time at the beginning of the log's time, in milliseconds.
    log_start: AtomicI64,
    /// Set once the store has accepted a conditional transaction.
    ready: OnceCell<()>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("connections", &self.connections).finish_non_exhaustive()
    }
}

impl Deref for Node {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Node {
    /// Returns the node for clients that may do everything.
    pub(crate) fn new(kv: Arc<dyn Kv>, options: Options) -> Node {
        let db = Level::new(kv);
        let scheduler = Arc::new(Scheduler::default());
        let shared = Shared {
            hub: Arc::new(Hub::new(db.clone(), scheduler.clone())),
            scheduler,
            options,
            cursors: Arc::default(),
            scripts: Scripts::default(),
            waiting: Waiting::default(),
            started: Instant::now(),
            connections: AtomicUsize::new(0),
            connections_total: AtomicU64::new(0),
            requests_total: AtomicU64::new(0),
            buffer_bytes: AtomicUsize::new(0),
            large_reads: Arc::new(Semaphore::new(LARGE_READS_MAX)),
            large_watches: Semaphore::new(1),
            next_message: AtomicU64::new(0),
            log_start: AtomicI64::new(0),
            ready: OnceCell::new(),
        };
        Node { db, rights: None, shared: Arc::new(shared) }
    }

    /// Returns the node for a client with these rights.
    pub(crate) fn with_rights(&self, rights: Arc<dyn Rights>) -> Node {
        Node { db: Level::new(rights.kv()), rights: Some(rights), shared: self.shared.clone() }
    }

    /// Returns the client's user with its current roles.
    pub(crate) fn user(&self) -> Result<Arc<User>, Error> {
        self.rights.as_ref().map_or_else(|| Ok(Arc::new(User::anyone())), |rights| rights.user())
    }

    /// Checks that the client may read keys. The store would reject all reads that share a request.
    pub(crate) fn check_keys(&self, keys: &[Bytes]) -> Result<(), Error> {
        self.rights.as_ref().map_or(Ok(()), |rights| rights.user()?.check_keys(keys))
    }

    /// Checks that the client may read all keys in a range.
    pub(crate) fn check_range(&self, range: &KeyRange) -> Result<(), Error> {
        self.rights.as_ref().map_or(Ok(()), |rights| rights.user()?.check_range(range))
    }

    /// Returns whether the store keeps the order of all writes of a pipeline.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.initialized()
    }

    /// Waits until the store has accepted a conditional transaction.
    ///
    /// Before the first one, a store may have to ask whether its cluster supports them. Other writes of the same pipeline could then overtake it.
    pub(crate) async fn prepare(&self) -> Result<(), Error> {
        let accept =
            || async { self.db.kv().update(Update::Transaction(Transaction::default()), None).await.map(drop) };
        self.ready.get_or_try_init(accept).await?;
        Ok(())
    }

    /// Returns the Unix time for the current time of the log, in milliseconds.
    ///
    /// A deadline has the same Unix time as long as the two clocks keep their distance, although the log's time is up to 100 ms behind.
    pub(crate) fn unix_millis(&self, log_time: Duration) -> i64 {
        let log_time = i64::try_from(log_time.as_millis()).unwrap_or(i64::MAX);
        let start = command::unix_millis().saturating_sub(log_time);
        let known = self.log_start.load(Ordering::Relaxed);
        if known.abs_diff(start) <= CLOCK_MILLIS {
            return known + log_time;
        }
        self.log_start.store(start, Ordering::Relaxed);
        start + log_time
    }

    /// Returns the key for the next published message.
    pub(crate) fn message_key(&self) -> Bytes {
        let number = self.next_message.fetch_add(1, Ordering::Relaxed) % MESSAGE_KEYS;
        [MESSAGES, number.to_string().as_bytes()].concat().into()
    }
}
