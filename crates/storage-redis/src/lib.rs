//! Redis-backed storage for Coracle.
//!
//! [`RedisStore::open`] opens a namespace on a Redis server. Each node needs its own namespace, and should have its own
//! server. Every key is prefixed with `coracle:{namespace}:`.
//!
//! | Key | Contents |
//! |---|---|
//! | `owner` | The namespace lock: its fencing epoch, the holder's token and its last renewal; also records any lost acknowledged writes |
//! | `lanes` | The last write number in each lane. A lane is a sequence of numbered writes: `log`, `identity`, `owner`, `kv:<group>`, `snapshots:<group>` |
//! | `identity` | The node's identity |
//! | `clusters` | Cluster IDs added since `identity` was written, by group; only on a node with many groups |
//! | `log:<group>` | A log's term, vote, base and outline |
//! | `log:<group>:rows` | Entries by index, each with its index, term and checksum |
//! | `kv:<group>`, `kv:<group>:keys`, `kv:<group>:values` | Applied index; sorted keys; values by key |
//! | `snapshots:<group>`, `snapshots:<group>:<number>` | Snapshot list; one snapshot's chunks |
//!
//! # Durability
//!
//! [`durability`](coracle_storage::Store::durability) reports which failures an acknowledged write survives. This
//! depends on the server's settings, which the store checks every second and on every new connection:
//!
//! - With `appendonly yes`, `appendfsync always` and `no-appendfsync-on-rewrite no`, writes survive a power loss.
//! - Redis before 6.2 replies `OK` even after a failed sync, so writes survive only a crash of this process.
//! - Settings changed with `CONFIG SET` but not saved guarantee nothing, since they are lost when the server restarts.
//!   The safe order is to run `CONFIG SET`, wait until `INFO persistence` shows `aof_rewrite_in_progress:0`, then run
//!   `CONFIG REWRITE`.
//!
//! Opening fails if writes would not survive a power loss, unless
//! [`allow_weaker_durability`](RedisOptions::allow_weaker_durability) is set. A server whose eviction policy can evict
//! keys without a TTL is always rejected, and so is one that denies a command that the store needs.
//! [`durability_doubt`](RemoteStore::durability_doubt) reports properties that the server does not expose.
//!
//! # Lost connections and lost data
//!
//! Each write is a single script, which the server applies atomically after checking its number against its lane. If a
//! reply is lost, the store retries the write with the same number, and the server does not apply it twice. While the
//! server is unreachable, loading its data, out of memory or rejecting writes, requests wait with no timeout until it
//! recovers or the store is [closed](RedisStore::close).
//!
//! After every reconnect, the store verifies that the server still has all acknowledged writes. If not, the store stops
//! with [`StorageError::Lost`]. The loss is also recorded on the server, and no option opens the namespace again,
//! because a node restarted there would have forgotten its votes. Only [`RedisStore::open_to_recover`] reaches its
//! data.
//!
//! # One store at a time
//!
//! A store holds a lock on its namespace and renews it every second. Meanwhile, opening another store fails with
//! [`StorageError::Locked`]. Another store can take the lock immediately if the holder was closed or dropped, or if the
//! holder's process has exited on the same Linux machine. Otherwise it must wait until there has been no renewal for 10
//! s.
//!
//! After a takeover, the server fences off the previous holder, which stops with [`StorageError::Stopped`]. A holder
//! that has gone 5 s without renewing completes no requests until it renews, and its node sends nothing to its peers.
//!
//! # Limits
//!
//! - Only this process knows which writes were acknowledged. If both the process and the server go down, and the server
//!   comes back with fewer writes, the loss is not detected.
//! - Weaker settings take up to a second to be noticed, and writes in that time have only their durability.
//! - The server does not expose its command-line arguments or which settings were changed. Redis before 7 does not even
//!   show whether any were changed.
//! - Redis replication is asynchronous, so a replica promoted to master may lack acknowledged writes.
//! - Both copies of the term and vote are on the same server.
//!
//! ```no_run
//! use coracle_storage_redis::{RedisOptions, RedisStore, RedisUrl};
//!
//! let url: RedisUrl = "redis+unix:///run/redis.sock?namespace=n1".parse()?;
//! let store = RedisStore::open(&url, RedisOptions::default())?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod codec;
mod connection;
mod fence;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod guarantees;
mod identity;
mod info;
mod kv;
mod log;
mod open_mark;
mod permissions;
mod prefetch;
mod reply;
mod request_error;
mod script;
mod server;
mod settings;
mod snapshot;
mod url;

use std::{
    collections::HashMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::{ClusterId, GroupId};
use coracle_storage::{
    Closable, DeleteGroups, Durability, Identity, KvStore, LogStore, RemoteStore, Result, SnapshotStore, StorageError,
    Store, StoreRoles,
};
use parking_lot::Mutex;
use redis::{ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo, TlsCertificates};

/// A Redis client, re-exported from the `redis` crate.
pub use redis::Client as RedisClient;

pub use crate::url::{RedisUrl, RedisUrlError};
use crate::{
    fence::{Purpose, RenewalThread},
    identity::RedisIdentity,
    kv::RedisKv,
    log::RedisLog,
    script::Commands,
    server::{Lane, Server},
    snapshot::RedisSnapshots,
    url::Address,
};

const ENGINE: &str = "redis";
/// Default time without a renewal after which another process may take the namespace.
const TAKEOVER: Duration = Duration::from_secs(10);

/// Options for opening a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisOptions {
    /// Whether to accept a server that can lose acknowledged writes, or does not reveal whether it can. `durability`
    /// still reports the actual value.
    pub allow_weaker_durability: bool,
    /// Whether the store is opened only to copy its data elsewhere. The server's persistence, eviction policy and ACL
    /// are then not checked, so never run a node on such a store.
    pub is_for_backup: bool,
    /// Timeout for each connection attempt.
    pub connect_timeout: Duration,
    /// Response timeout, after which the request is retried on another connection. A request may also keep running for
    /// this long after the store is closed.
    pub response_timeout: Duration,
    /// Time that opening waits for a server that is unreachable or not ready: loading its data, out of connections, or
    /// still writing its initial append-only file.
    pub open_timeout: Duration,
    /// Certificates for `rediss`.
    pub tls: RedisTls,
}

impl Default for RedisOptions {
    fn default() -> RedisOptions {
        RedisOptions {
            allow_weaker_durability: false,
            is_for_backup: false,
            connect_timeout: Duration::from_secs(3),
            response_timeout: Duration::from_secs(10),
            open_timeout: Duration::from_secs(10),
            tls: RedisTls::default(),
        }
    }
}

/// PEM certificates for `rediss`. Certificates named in the URL take precedence.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RedisTls {
    /// CA certificate for verifying the server. Defaults to the system's root certificates.
    pub authority: Option<Vec<u8>>,
    /// Client certificate and key, for servers that require them.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl fmt::Debug for RedisTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = self.authority.is_some();
        let identity = self.identity.is_some();
        f.debug_struct("RedisTls").field("authority", &authority).field("identity", &identity).finish()
    }
}

/// A Redis-backed store. Clones share the same store, which is closed once all clones and all handles obtained from it
/// are dropped.
#[derive(Clone)]
pub struct RedisStore {
    shared: Arc<Shared>,
}

struct Shared {
    server: Arc<Server>,
    identity: RedisIdentity,
    log: Arc<RedisLog>,
    kv: Mutex<HashMap<GroupId, Arc<RedisKv>>>,
    snapshots: Mutex<HashMap<GroupId, Arc<RedisSnapshots>>>,
}

impl RedisStore {
    /// Connects to the server and locks the namespace. This waits 10 s if the previous holder ran on another machine
    /// and did not shut down cleanly.
    ///
    /// # Errors
    /// - [`StorageError::Locked`]: another process is using the namespace.
    /// - [`StorageError::Lost`]: an earlier process found that the server had lost acknowledged writes.
    /// - [`StorageError::Invalid`]: the durability is too low, or the server configuration or the URL must be fixed,
    ///   for example because of a wrong password, a missing permission or a read-only replica.
    /// - [`StorageError::Engine`]: the namespace was written by an incompatible version.
    /// - [`StorageError::Io`]: the server did not become available in time.
    pub fn open(url: &RedisUrl, options: RedisOptions) -> Result<RedisStore> {
        RedisStore::open_with_takeover(url, options, TAKEOVER)
    }

    /// Opens a store that another process may take over after `takeover` passes without a renewal, instead of the 10 s
    /// used by [`open`](RedisStore::open). The timeout is stored with the namespace, so the other process needs no
    /// matching option. For tests only.
    ///
    /// # Errors
    /// Fails like [`open`](RedisStore::open).
    pub fn open_with_takeover(url: &RedisUrl, options: RedisOptions, takeover: Duration) -> Result<RedisStore> {
        RedisStore::open_url(url, options, takeover, Purpose::Run)
    }

    /// Like [`open`](RedisStore::open), but also opens a namespace that has lost acknowledged writes, and returns that
    /// loss. Never run a node on such a store.
    ///
    /// # Errors
    /// Fails like [`open`](RedisStore::open), except for [`StorageError::Lost`].
    pub fn open_to_recover(url: &RedisUrl, options: RedisOptions) -> Result<(RedisStore, Option<LostWrites>)> {
        let store = RedisStore::open_url(url, options, TAKEOVER, Purpose::Recover)?;
        let server = store.shared.server.clone();
        Ok((store, server.recorded_loss()?.map(|what| LostWrites { server, what })))
    }

    fn open_url(url: &RedisUrl, options: RedisOptions, takeover: Duration, purpose: Purpose) -> Result<RedisStore> {
        let url = &url.with_password_read()?;
        let client = client(url, &url.tls(&options.tls)?)?;
        RedisStore::open_on(url, client, options, takeover, purpose)
    }

    /// Like [`open`](RedisStore::open), but takes the address, username, password, database and certificates from an
    /// existing client. The store opens its own connections.
    ///
    /// # Errors
    /// Fails like [`open`](RedisStore::open). An invalid namespace is [`StorageError::Invalid`].
    pub fn open_with_client(client: &RedisClient, namespace: &str, options: RedisOptions) -> Result<RedisStore> {
        let url = RedisUrl::from_client(client, namespace).map_err(|error| StorageError::Invalid(error.reason))?;
        if url.is_tls() {
            choose_tls_provider();
        }
        let info = client.get_connection_info().clone().set_redis_settings(plain_settings());
        let client = redis::Client::open(info).map_err(|error| StorageError::Invalid(format!("{url}: {error}")))?;
        RedisStore::open_on(&url, client, options, TAKEOVER, Purpose::Run)
    }

    fn open_on(
        url: &RedisUrl,
        client: redis::Client,
        options: RedisOptions,
        takeover: Duration,
        purpose: Purpose,
    ) -> Result<RedisStore> {
        let server = Arc::new(Server::new(url, client, options, takeover, token()?));
        if !server.options.is_for_backup {
            server.retry(Some(Instant::now() + server.options.open_timeout), || server.try_commands())?;
        }
        server.open(purpose)?;
        let renewal_thread = RenewalThread::start(&server)?;
        server.renewal_thread.get_or_init(|| renewal_thread);
        let identity = RedisIdentity::new(server.clone());
        let log = Arc::new(RedisLog::new(server.clone()));
        let shared = Shared { server, identity, log, kv: Mutex::default(), snapshots: Mutex::default() };
        Ok(RedisStore { shared: Arc::new(shared) })
    }

    /// Closes the store. Requests that are waiting for the server return [`StorageError::Stopped`] within the response
    /// timeout, as do all later requests. This lets a process exit while the server is unreachable.
    pub fn close(&self) {
        self.shared.server.close();
    }
}

/// A namespace's record that its server lost acknowledged writes. It keeps the store open.
pub struct LostWrites {
    server: Arc<Server>,
    what: String,
}

impl LostWrites {
    /// Returns the [`StorageError::Lost`] with which [`RedisStore::open`] fails.
    pub fn error(&self) -> StorageError {
        self.server.lost(self.what.clone())
    }

    /// Deletes the record, so that a node can use the namespace again. Every group in it must belong to a new cluster
    /// by now.
    ///
    /// # Errors
    /// Fails if the store has stopped.
    pub fn forget(self) -> Result<()> {
        self.server.forget_loss(&Lane::new("owner"))
    }
}

impl fmt::Debug for LostWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LostWrites").field("what", &self.what).finish_non_exhaustive()
    }
}

impl fmt::Debug for RedisStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisStore").field("place", &self.shared.server.place).finish_non_exhaustive()
    }
}

impl Store for RedisStore {
    fn engine(&self) -> &'static str {
        ENGINE
    }

    fn durability(&self) -> Durability {
        self.shared.server.state().guarantees.durability
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.shared.identity.read()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.shared.identity.write(identity)
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.shared.identity.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.shared.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        let mut snapshots = self.shared.snapshots.lock();
        if let Some(found) = snapshots.get(&group) {
            return Ok(found.clone());
        }
        let opened = Arc::new(RedisSnapshots::open(self.shared.server.clone(), group)?);
        snapshots.insert(group, opened.clone());
        Ok(opened)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let mut kv = self.shared.kv.lock();
        if let Some(found) = kv.get(&group) {
            return Ok(found.clone());
        }
        let opened = Arc::new(RedisKv::open(self.shared.server.clone(), group)?);
        kv.insert(group, opened.clone());
        Ok(opened)
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = StoreRoles::default();
        roles.remote = Some(self);
        roles.deletion = Some(self);
        roles.closable = Some(self);
        roles
    }
}

impl DeleteGroups for RedisStore {
    /// Deletes all keys in one script. The group's lanes stay, because a missing lane counts as lost writes.
    fn delete_group(&self, group: GroupId) -> Result<()> {
        let Shared { server, log, kv, snapshots, .. } = &*self.shared;
        kv.lock().remove(&group);
        snapshots.lock().remove(&group);
        let mut commands = Commands::default();
        RedisSnapshots::push_deletion(server, group, &mut commands)?;
        RedisKv::push_deletion(server, group, &mut commands);
        log.delete(group, commands)
    }
}

impl Closable for RedisStore {
    fn close(&self) {
        RedisStore::close(self);
    }
}

impl RemoteStore for RedisStore {
    fn durability_doubt(&self) -> Option<&'static str> {
        self.shared.server.state().guarantees.doubt()
    }

    fn may_answer(&self) -> bool {
        self.shared.server.may_answer()
    }

    fn has_begun_snapshot(&self, group: GroupId) -> Result<bool> {
        RedisSnapshots::has_catalog(&self.shared.server, group)
    }
}

/// Creates a client for the server. It does not connect yet.
fn client(url: &RedisUrl, tls: &RedisTls) -> Result<redis::Client> {
    let invalid = |error: redis::RedisError| StorageError::Invalid(format!("{url}: {error}"));
    let address = match &url.address {
        Address::Tcp { host, port, is_tls: false } => ConnectionAddr::Tcp(host.clone(), *port),
        Address::Tcp { host, port, is_tls: true } => {
            ConnectionAddr::TcpTls { host: host.clone(), port: *port, insecure: false, tls_params: None }
        }
        Address::Unix(path) => ConnectionAddr::Unix(path.clone()),
    };
    let info = address.into_connection_info().map_err(invalid)?.set_redis_settings(plain_settings());
    if !url.is_tls() {
        return redis::Client::open(info).map_err(invalid);
    }
    choose_tls_provider();
    let client_tls = tls.identity.clone().map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
    // The parser's error quotes the key.
    redis::Client::build_with_tls(info, TlsCertificates { client_tls, root_cert: tls.authority.clone() })
        .map_err(|_| StorageError::Invalid(format!("{url}: a certificate or the private key is not valid PEM")))
}

/// Returns settings without credentials, because connections authenticate themselves.
fn plain_settings() -> RedisConnectionInfo {
    RedisConnectionInfo::default().set_skip_set_lib_name()
}

/// Installs the crypto provider, which is required if a process links more than one. An earlier choice is kept.
fn choose_tls_provider() {
    let _earlier_choice = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// Returns a random token that identifies this store instance.
fn token() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| StorageError::io("generate random bytes", std::io::Error::other(error.to_string())))?;
    Ok(hex::encode(bytes))
}
