//! The store as one client uses it, and everything that all connections share.

use std::{
    collections::HashMap,
    fmt,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, KeyRange, Level, Outcome, ReadAt, Transaction,
    auth::{User, UserId},
    handle::Sessions,
    store::{Kv, OrderedWriter, WriteRequest},
};
use coracle_listener::Slots;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    Options, access::Rights, blocking::Waiting, command, cpu::Scheduler, cursors::Cursors, error, layout::MESSAGES,
    pubsub::Hub, resp::Reply, script::Scripts, work,
};

/// Number of keys that published messages overwrite in turn. Messages of one transaction need different keys.
const MESSAGE_KEYS: u64 = 1024;
/// Maximum number of messages in a transaction. Their keys differ, although other connections publish at the same time.
pub(crate) const MESSAGES_MAX: usize = 500;
/// Maximum number of commands that keep much data in memory at the same time.
const LARGE_READS_MAX: usize = 4;
/// Difference from which on a new distance between the Unix time and the log's time replaces the earlier one, in
/// milliseconds.
const CLOCK_MILLIS: u64 = 500;
/// Idle time after which a connection can be evicted. Its client reconnects when it needs to.
const IDLE_TIME_MIN: Duration = Duration::from_secs(5);

/// Maximum number of users whose session pools are remembered: twice as many as a store can have, because removed users
/// stay.
const POOLS_MAX: usize = 20_000;

/// The store with the rights of a client, and the state of the server.
pub(crate) struct Node {
    /// The store, for reads.
    pub(crate) db: Level,
    /// Orders the writes of the client's connection.
    pub(crate) writer: OrderedWriter,
    /// Number of retryable or unknown errors in the current pipeline: of a write, and of the commands rejected behind
    /// it.
    failures: AtomicUsize,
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
    /// Open connections.
    pub(crate) slots: Slots,
    /// Number of connections since the start. The last one has this number as its ID.
    pub(crate) connections_total: AtomicU64,
    /// Number of requests since the start.
    pub(crate) requests_total: AtomicU64,
    /// Size of the buffers of all connections.
    pub(crate) buffer_bytes: AtomicUsize,
    /// Permits for commands that keep much data in memory.
    pub(crate) large_reads: Arc<Semaphore>,
    next_message: AtomicU64,
    /// Unix time at the beginning of the log's time, in milliseconds.
    log_start: AtomicI64,
    /// The store with all rights.
    kv: Arc<dyn Kv>,
    /// Session pool of each user, which all its connections share. Clients without a login have no user.
    pools: Mutex<HashMap<Option<UserId>, Sessions>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("connections", &self.slots.connections()).finish_non_exhaustive()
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
        let scheduler = Arc::new(Scheduler::default());
        let shared = Shared {
            hub: Arc::new(Hub::new(Level::new(kv.clone()), scheduler.clone())),
            scheduler,
            slots: Slots::new("Redis", options.connections_max, IDLE_TIME_MIN),
            options,
            cursors: Arc::default(),
            scripts: Scripts::default(),
            waiting: Waiting::default(),
            started: Instant::now(),
            connections_total: AtomicU64::new(0),
            requests_total: AtomicU64::new(0),
            buffer_bytes: AtomicUsize::new(0),
            large_reads: Arc::new(Semaphore::new(LARGE_READS_MAX)),
            next_message: AtomicU64::new(0),
            log_start: AtomicI64::new(0),
            kv,
            pools: Mutex::default(),
        };
        Node::of_client(Arc::new(shared), None, None)
    }

    /// Returns the node for a new connection.
    pub(crate) fn for_connection(&self) -> Node {
        Node::of_client(self.shared.clone(), None, None)
    }

    /// Returns the node for the same connection after a login.
    pub(crate) async fn with_rights(&self, rights: Arc<dyn Rights>) -> Result<Node, Error> {
        // The writes of the new user must not overtake one of the previous user.
        self.admit(ReadAt::Linearizable).await?;
        let user = rights.user()?.id;
        Ok(Node::of_client(self.shared.clone(), Some(rights), Some(user)))
    }

    fn of_client(shared: Arc<Shared>, rights: Option<Arc<dyn Rights>>, user: Option<UserId>) -> Node {
        let kv = rights.as_ref().map_or_else(|| shared.kv.clone(), |rights| rights.kv());
        let writer = {
            let mut pools = shared.pools.lock();
            if pools.len() >= POOLS_MAX {
                pools.clear();
            }
            OrderedWriter::new(kv.clone(), pools.entry(user).or_insert_with(|| Sessions::new(shared.kv.clone())))
        };
        Node { db: Level::new(kv), writer, failures: AtomicUsize::new(0), rights, shared }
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

    /// Returns whether the client may change any key, which it needs for a session.
    pub(crate) fn is_writer(&self) -> bool {
        self.rights.as_ref().is_none_or(|rights| rights.user().is_ok_and(|user| user.check_writer().is_ok()))
    }

    /// Executes a transaction exactly once, after all earlier writes of the connection.
    pub(crate) async fn write(&self, transaction: Transaction) -> Result<Outcome, Error> {
        work::outcome(self.writer.update(WriteRequest::Transaction(transaction)).await?)
    }

    /// Checks that the next command may use the store: it must not run behind a failed write of the same pipeline.
    /// Also fences earlier writes with an unknown outcome, unless reads with consistency `at` may miss them anyway.
    pub(crate) async fn admit(&self, at: ReadAt) -> Result<(), Error> {
        self.check_pipeline()?;
        if matches!(at, ReadAt::Stale | ReadAt::Bounded(_)) { Ok(()) } else { self.writer.fence().await }
    }

    /// Checks that no write of the current pipeline has failed.
    pub(crate) fn check_pipeline(&self) -> Result<(), Error> {
        match self.failures() {
            0 => Ok(()),
            _ => Err(Error::Unavailable("an earlier write in the pipeline failed".to_owned())),
        }
    }

    /// Returns the reply for a failed write. Unless the command itself was at fault, the commands pipelined behind it
    /// fail too.
    pub(crate) fn fail(&self, error: &Error) -> Reply {
        if error.is_retryable() || error.has_unknown_outcome() || *error == Error::Closed {
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
        error::from_store(error)
    }

    /// Returns the number of retryable or unknown errors in the current pipeline.
    pub(crate) fn failures(&self) -> usize {
        self.failures.load(Ordering::Relaxed)
    }

    /// Admits commands again.
    pub(crate) fn forget_failures(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }

    /// Returns the Unix time for the current time of the log, in milliseconds.
    ///
    /// A deadline has the same Unix time as long as the two clocks keep their distance, although the log's time is up
    /// to 100 ms behind.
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
