//! The open connections, as other connections see them.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::auth::UserId;
use coracle_listener::Account;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Usage;
use crate::{
    command::{self, Spec},
    resp::Protocol,
};

/// Values of [`Client::wait`], in addition to those of [`Unblock`].
const RUNNING: u8 = 0;
const BLOCKED: u8 = 1;

/// The reply with which `CLIENT UNBLOCK` ends a blocking command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unblock {
    Timeout = 2,
    Error = 3,
}

/// One connection. Per-request fields are atomic, so that requests take no lock.
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) usage: Arc<Usage>,
    pub(crate) details: Mutex<Details>,
    /// Whether a command that may write is in flight.
    pub(crate) is_writing: AtomicBool,
    /// Whether the client has sent a command that needs the store.
    pub(crate) uses_store: AtomicBool,
    pub(crate) buffers: BufferSizes,
    /// The last command's [index](Spec::index).
    command: AtomicUsize,
    /// When the last command arrived, in milliseconds after the connection was opened.
    active: AtomicU64,
    wait: AtomicU8,
}

/// A connection's buffer sizes in bytes, as of its last pause.
#[derive(Default)]
pub(crate) struct BufferSizes {
    pub(crate) input: AtomicUsize,
    pub(crate) input_capacity: AtomicUsize,
    /// Requests in flight.
    pub(crate) requests: AtomicUsize,
    pub(crate) transaction: AtomicUsize,
    pub(crate) output: AtomicUsize,
    pub(crate) output_capacity: AtomicUsize,
}

/// Connection properties that rarely change.
#[derive(Clone, Default)]
pub(crate) struct Details {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) local_address: Option<SocketAddr>,
    /// `None` before authentication, and on a port without users.
    pub(crate) user: Option<UserId>,
    pub(crate) name: Bytes,
    /// Client library name and version.
    pub(crate) library: (Bytes, Bytes),
    pub(crate) protocol: Protocol,
    pub(crate) database: u32,
    /// Channel, pattern and shard channel subscription counts.
    pub(crate) subscriptions: [usize; 3],
    /// Number of queued commands, or `None` outside `MULTI`.
    pub(crate) queued: Option<usize>,
    /// Whether the client has asked for reads that need no leader.
    pub(crate) is_stale: bool,
    pub(crate) is_monitor: bool,
    /// The last subcommand, such as `LIST`.
    pub(crate) subcommand: &'static str,
}

impl Details {
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }
}

impl Client {
    pub(crate) fn record_command(&self, spec: &Spec, now: Instant) {
        self.command.store(spec.index(), Relaxed);
        self.active.store(now.duration_since(self.usage.opened).as_millis() as u64, Relaxed);
    }

    pub(crate) fn last_command(&self) -> Option<&'static Spec> {
        command::all().nth(self.command.load(Relaxed))
    }

    pub(crate) fn age(&self) -> Duration {
        self.usage.opened.elapsed()
    }

    /// Returns the time since the last command arrived.
    pub(crate) fn idle_time(&self) -> Duration {
        self.age().saturating_sub(Duration::from_millis(self.active.load(Relaxed)))
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.wait.load(Relaxed) == BLOCKED
    }

    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        self.wait.store(if is_blocked { BLOCKED } else { RUNNING }, Relaxed);
    }

    /// Asks the connection to interrupt its blocking command. Returns whether it has one.
    pub(crate) fn unblock(&self, how: Unblock) -> bool {
        let was_blocked = self.wait.compare_exchange(BLOCKED, how as u8, Relaxed, Relaxed).is_ok();
        self.usage.wake();
        was_blocked
    }

    /// Returns how the current blocking command must end, if another client has unblocked it.
    pub(crate) fn unblocked(&self) -> Option<Unblock> {
        let wait = self.wait.load(Relaxed);
        [Unblock::Timeout, Unblock::Error].into_iter().find(|how| *how as u8 == wait)
    }
}

/// A node's connections by ID.
#[derive(Default)]
pub(crate) struct Clients {
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    last_id: AtomicU64,
}

impl Clients {
    pub(crate) fn add(&self, account: Account) -> Arc<Client> {
        let client = Arc::new(Client {
            id: self.last_id.fetch_add(1, Relaxed) + 1,
            usage: Arc::new(Usage::new(account)),
            details: Mutex::default(),
            is_writing: AtomicBool::new(false),
            uses_store: AtomicBool::new(false),
            buffers: BufferSizes::default(),
            command: AtomicUsize::new(usize::MAX),
            active: AtomicU64::new(0),
            wait: AtomicU8::new(RUNNING),
        });
        self.open.lock().insert(client.id, client.clone());
        client
    }

    /// Removes a client, and returns whether it was listed.
    pub(crate) fn remove(&self, id: u64) -> bool {
        self.open.lock().remove(&id).is_some()
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Returns the address to which the newest client has connected.
    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        self.open.lock().values().rev().find_map(|client| client.details.lock().local_address)
    }
}
