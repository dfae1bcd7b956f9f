//! Storage for Coracle on a Redis server.
//!
//! [`RedisStore::open`] opens a namespace on a server. Each node needs a namespace of its own, and should have a server of its own.
//! The name of every key starts with `coracle:{namespace}:`.
//!
//! | Key | Contents |
//! |---|---|
//! | `owner` | The fence: epoch of the last opening, token of the store that holds the namespace, its last renewal; acknowledged writes that were found missing |
//! | `lanes` | Number of the last write in each lane. A lane is a sequence of numbered writes: `log`, `identity`, `kv:<group>`, `snapshots:<group>` |
//! | `identity` | Identity of the node |
//! | `log:<group>` | Term, vote, start and outline of a log |
//! | `log:<group>:rows` | Entries by index, each with its index, term and checksum |
//! | `kv:<group>`, `kv:<group>:keys`, `kv:<group>:values` | Applied index; keys in order; values by key |
//! | `snapshots:<group>`, `snapshots:<group>:<number>` | List of snapshots; pieces of one snapshot |
//!
//! # Durability
//!
//! An acknowledged write survives the failures that [`durability`](coracle_storage::Store::durability) returns. They depend on the server's settings.
//! The store checks the settings at each connection:
//!
//! - `appendonly yes`, `appendfsync always` and `no-appendfsync-on-rewrite no` survive a power loss.
//! - Redis before 6.2 replies `OK` after a failed sync. Writes then survive only a crash of this process.
//! - Settings that were changed with `CONFIG SET` and not saved survive nothing, since a restart of the server loses them.
//!   The safe order is `CONFIG SET`, then waiting until `INFO persistence` shows `aof_rewrite_in_progress:0`, then `CONFIG REWRITE`.
//!
//! Opening fails if writes would not survive a power loss, unless [`allow_weaker_durability`](RedisOptions::allow_weaker_durability) is set.
//! For an existing namespace only the settings count, as in earlier versions; the store then logs a warning.
//! A server whose eviction policy can evict keys without expiry is always refused.
//! [`durability_doubt`](coracle_storage::Store::durability_doubt) names properties that the server does not show.
//!
//! # Lost connections and lost data
//!
//! A write is one script. The server applies it atomically, and checks its number in its lane.
//! If a reply is lost, the store sends the write again with the same number, and the server does not apply it twice.
//! While the server is absent, loads its data, is out of memory or refuses writes, requests wait until it is available or the store is [closed](RedisStore::close). There is no time limit.
//! After each new connection, the store checks that the server still has all acknowledged writes. If not, the store stops with [`StorageError::Lost`].
//! The loss is also recorded on the server, and later openings fail unless weaker durability is allowed: a node that started there again would have lost its votes.
//!
//! # One store at a time
//!
//! A store holds the fence of its namespace, which is the right to use it, and renews it every second.
//! While it does, opening another store fails with [`StorageError::Locked`].
//! Another store can take the fence at once if the holder was closed or dropped, or if the holder's process has ended on the same Linux machine.
//! Otherwise, it has to see no renewal for 10 s.
//! From then on the server refuses every request of the earlier holder, which stops with [`StorageError::Stopped`].
//! A holder that has not renewed for 5 s completes no request until it has, and its node sends nothing to its peers.
//!
//! # Limits
//!
//! - Only this process knows which writes were acknowledged. If process and server both end, and the server comes back with fewer writes, the loss is not detected.
//! - Changed settings are noticed at the next connection.
//! - The server does not show which settings were changed, nor its arguments. Redis before 7 does not even show that any were changed.
//! - A replica that replaces its master may lack acknowledged writes: replication in Redis is asynchronous.
//! - Both copies of term and vote are on the same server.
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
mod reply;
mod request_error;
mod script;
mod server;
mod settings;
mod snapshot;
mod url;

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use coracle_core::GroupId;
use coracle_storage::{Durability, Identity, KvStore, LogStore, Result, SnapshotStore, StorageError, Store};
use parking_lot::Mutex;
use redis::{ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo, TlsCertificates};

/// Client of a Redis server, from the crate `redis`.
pub use redis::Client as RedisClient;

pub use crate::url::{RedisUrl, RedisUrlError};
use crate::{
    fence::RenewalThread, identity::RedisIdentity, kv::RedisKv, log::RedisLog, server::Server,
    snapshot::RedisSnapshots, url::Address,
};

const ENGINE: &str = "redis";
/// Default time without a renewal after which another process may take the namespace.
const TAKEOVER: Duration = Duration::from_secs(10);

/// Options for opening a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisOptions {
    /// Whether to accept a server that can lose acknowledged writes, does not show whether it can, or is known to have lost some. `durability` still returns the actual value.
    pub allow_weaker_durability: bool,
    /// Timeout of one attempt to connect.
    pub connect_timeout: Duration,
    /// Timeout of a reply. After it, the request is sent again on another connection.
    /// A request may also go on for this long after the store was closed.
    pub response_timeout: Duration,
    /// Maximum time that opening waits for a server that is absent or not ready: it loads its data, has no free connection, or is still writing its first append-only file.
    pub open_timeout: Duration,
    /// Certificates for `rediss`.
    pub tls: RedisTls,
}

impl Default for RedisOptions {
    fn default() -> RedisOptions {
        RedisOptions {
            allow_weaker_durability: false,
            connect_timeout: Duration::from_secs(3),
            response_timeout: Duration::from_secs(10),
            open_timeout: Duration::from_secs(10),
            tls: RedisTls::default(),
        }
    }
}

/// Certificates for `rediss` in PEM format. Certificates in the URL take precedence.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RedisTls {
    /// Certificate of the authority that signed the server's certificate. If there is none, the system's authorities are used.
    pub authority: Option<Vec<u8>>,
    /// Certificate and key of this node, for a server that requires them.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl fmt::Debug for RedisTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (authority, identity) = (self.authority.is_some(), self.identity.is_some());
        f.debug_struct("RedisTls").field("authority", &authority).field("identity", &identity).finish()
    }
}

/// A store on a Redis server. Clones are the same store. It is closed when the last clone and the last of its parts are dropped.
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
    /// Connects to the server and takes the namespace.
    /// This waits 10 s if an earlier holder of the namespace was not closed, as after a crash, and its process was on another machine.
    ///
    /// # Errors
    /// - [`StorageError::Locked`]: another process uses the namespace.
    /// - [`StorageError::Lost`]: an earlier process found that the server had lost acknowledged writes.
    /// - [`StorageError::Invalid`]: the durability is too low, or the server's configuration or the URL has to be changed, for example a password, a permission or a read-only replica.
    /// - [`StorageError::Engine`]: another version wrote the namespace.
    /// - [`StorageError::Io`]: the server was not available in time.
    pub fn open(url: &RedisUrl, options: RedisOptions) -> Result<RedisStore> {
        RedisStore::open_with_takeover(url, options, TAKEOVER)
    }

    /// Opens a store that another process may take over after `takeover` without a renewal. With [`open`](RedisStore::open) that is 10 s.
    /// The server keeps this time with the namespace, so the other process needs no option for it.
    /// For tests only.
    ///
    /// # Errors
    /// Fails like [`open`](RedisStore::open).
    #[doc(hidden)]
    pub fn open_with_takeover(url: &RedisUrl, options: RedisOptions, takeover: Duration) -> Result<RedisStore> {
        let url = &url.with_password_read()?;
        let client = client(url, &url.tls(&options.tls)?)?;
        RedisStore::open_on(url, client, options, takeover)
    }

    /// Takes a namespace on the server of an existing client, as [`open`](RedisStore::open) does.
    /// The store makes connections of its own, with the address, the user, the password, the database and the certificates of the client.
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
        RedisStore::open_on(&url, client, options, TAKEOVER)
    }

    fn open_on(url: &RedisUrl, client: redis::Client, options: RedisOptions, takeover: Duration) -> Result<RedisStore> {
        let server = Arc::new(Server::new(url, client, options, takeover, token()?));
        server.open()?;
        let renewal_thread = RenewalThread::start(&server)?;
        server.renewal_thread.get_or_init(|| renewal_thread);
        let identity = RedisIdentity::new(server.clone());
        let log = Arc::new(RedisLog::new(server.clone()));
        let shared = Shared { server, identity, log, kv: Mutex::default(), snapshots: Mutex::default() };
        Ok(RedisStore { shared: Arc::new(shared) })
    }

    /// Closes the store. Requests that wait for the server return [`StorageError::Stopped`] after the response timeout at the latest, and so do all later requests.
    /// This allows a process to end while the server is absent.
    pub fn close(&self) {
        self.shared.server.close();
    }
}

impl fmt::Debug for RedisStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisStore").field("place", &self.shared.server.place).finish_non_exhaustive()
    }
}

impl Store for RedisStore {
    fn close(&self) {
        RedisStore::close(self);
    }

    fn may_answer(&self) -> bool {
        self.shared.server.may_answer()
    }

    fn engine(&self) -> &'static str {
        ENGINE
    }

    fn durability(&self) -> Durability {
        self.shared.server.state().guarantees.durability
    }

    fn durability_doubt(&self) -> Option<&'static str> {
        self.shared.server.state().guarantees.doubt()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.shared.identity.read()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.shared.identity.write(identity)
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

    fn has_begun_snapshot(&self, group: GroupId) -> Result<bool> {
        RedisSnapshots::has_catalog(&self.shared.server, group)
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
    redis::Client::build_with_tls(info, TlsCertificates { client_tls, root_cert: tls.authority.clone() })
        .map_err(invalid)
}

/// Returns settings without a login: connections log in by themselves.
fn plain_settings() -> RedisConnectionInfo {
    RedisConnectionInfo::default().set_skip_set_lib_name()
}

/// Chooses the cryptography provider, which a process with more than one has to do. An earlier choice stays.
fn choose_tls_provider() {
    let _earlier_choice = rustls::crypto::ring::default_provider().install_default();
}

/// Returns a random token that identifies one opening of a store.
fn token() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| StorageError::io("draw random bytes", std::io::Error::other(error.to_string())))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
