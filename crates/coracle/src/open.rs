//! Opens stores and transports by URL and address. Only this module names concrete adapters.

use std::{path::Path, sync::Arc};

use coracle_node::{BootstrapMode, Configuration};
use coracle_storage::{Store, files::identity};
#[cfg(feature = "redis")]
pub(crate) use coracle_storage_redis::LostWrites;
#[cfg(feature = "redis")]
use coracle_storage_redis::{RedisClient, RedisOptions, RedisStore};
use coracle_transport::{Address, Network, Transport, network};

#[cfg(feature = "file-redb")]
use crate::state::DirectoryState;
use crate::{
    BuildError, StorageUrl,
    incomplete_restore::{check_for_start, check_not_recovering},
    multi_transport::MultiTransport,
    storage_url::StateEngine,
};

/// Storage options that are not part of the URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct StoreOptions {
    /// Whether to accept storage that can lose acknowledged writes: a storage server with weak or hidden settings, or a
    /// directory on tmpfs, ramfs or overlayfs for a node with a non-loopback address.
    pub allow_weaker_durability: bool,
    /// Memory for the `file:` storage page cache and write buffers, in bytes. It is allocated on demand.
    /// Default: 1/32 of the machine's or container's memory, between 32 and 256 MiB.
    pub memory_budget: Option<u64>,
    /// Whether the data is only copied elsewhere, which must work on a server that a node would refuse.
    pub(crate) is_for_backup: bool,
}

impl StoreOptions {
    /// Sets whether to accept storage that can lose acknowledged writes.
    #[must_use]
    pub fn allow_weaker_durability(mut self, is_allowed: bool) -> StoreOptions {
        self.allow_weaker_durability = is_allowed;
        self
    }

    /// Sets the memory for the `file:` storage page cache and write buffers, in bytes.
    #[must_use]
    pub fn memory_budget(mut self, bytes: u64) -> StoreOptions {
        self.memory_budget = Some(bytes);
        self
    }
}

/// Opens the store at `url`. This may block on disk or network I/O.
///
/// # Errors
/// Fails if the storage adapter is not compiled in, if the store cannot be opened, or if `coracle recover` was
/// interrupted there.
pub fn open_store(url: &StorageUrl) -> Result<Arc<dyn Store>, BuildError> {
    open_store_with(url, &StoreOptions::default())
}

/// Like [`open_store`], with additional options.
///
/// # Errors
/// See [`open_store`].
pub fn open_store_with(url: &StorageUrl, options: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
    check_not_recovering(url)?;
    match url {
        StorageUrl::Memory => memory_store(),
        StorageUrl::Sled { path } => sled_store(path),
        StorageUrl::File { path, state } => file_store(path, *state, options),
        #[cfg(feature = "redis")]
        StorageUrl::Redis(url) => Ok(Arc::new(RedisStore::open(url, redis_options(options))?)),
    }
}

/// Only storage servers record lost writes.
#[cfg(not(feature = "redis"))]
pub(crate) enum LostWrites {}

#[cfg(not(feature = "redis"))]
impl LostWrites {
    pub(crate) fn error(&self) -> coracle_storage::StorageError {
        match *self {}
    }

    pub(crate) fn forget(self) -> coracle_storage::Result<()> {
        match self {}
    }
}

/// A stopped node's store, and its record of lost writes, which no node may run on.
type Recoverable = (Arc<dyn Store>, Option<LostWrites>);

/// Like [`open_stopped`], but also opens a store that has lost acknowledged writes.
pub(crate) fn open_to_recover(url: &StorageUrl, options: &StoreOptions) -> Result<Option<Recoverable>, BuildError> {
    #[cfg(feature = "redis")]
    if let StorageUrl::Redis(url) = url {
        let (store, lost) = RedisStore::open_to_recover(url, redis_options(options))?;
        return Ok(Some((Arc::new(store), lost)));
    }
    Ok(open_stopped(url, options)?.map(|store| (store, None)))
}

/// Opens a stopped node's store, or returns `None` if the directory has none. Does not migrate data from an older
/// version.
pub(crate) fn open_stopped(url: &StorageUrl, options: &StoreOptions) -> Result<Option<Arc<dyn Store>>, BuildError> {
    check_not_recovering(url)?;
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = url
        && identity::read(path)?.is_none()
    {
        return Ok(None);
    }
    match url {
        #[cfg(feature = "file-redb")]
        StorageUrl::File { path, .. } if DirectoryState::exists(&coracle_storage::files::Directory::by_name(path))? => {
            use coracle_storage_file::{FileOptions, FileStore};
            let state = Arc::new(DirectoryState::of_stopped_node(path)?);
            Ok(Some(Arc::new(FileStore::open_with(path, FileOptions::default(), state)?)))
        }
        StorageUrl::File { path, .. } => file_store(path, StateEngine::Memory, options).map(Some),
        url => open_store_with(url, options).map(Some),
    }
}

#[cfg(feature = "redis")]
fn redis_options(options: &StoreOptions) -> RedisOptions {
    let StoreOptions { allow_weaker_durability, is_for_backup, .. } = *options;
    RedisOptions { allow_weaker_durability, is_for_backup, ..RedisOptions::default() }
}

/// A store supplied by the application instead of a URL.
pub(crate) enum GivenStore {
    Open(Arc<dyn Store>),
    /// A namespace on the server that a client points to.
    #[cfg(feature = "redis")]
    Redis(Box<RedisClient>, String),
}

impl GivenStore {
    /// Opens the store for a node, unless it is already open. May block on a server.
    pub(crate) fn open(self, options: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
        #[cfg(not(feature = "redis"))]
        let StoreOptions { .. } = options;
        match self {
            GivenStore::Open(store) => check_for_start(&*store).map(|()| store),
            #[cfg(feature = "redis")]
            GivenStore::Redis(client, namespace) => {
                Ok(Arc::new(RedisStore::open_with_client(&client, &namespace, redis_options(options))?))
            }
        }
    }
}

#[cfg(feature = "memory")]
fn memory_store() -> Result<Arc<dyn Store>, BuildError> {
    Ok(Arc::new(coracle_storage_memory::MemoryStore::new()))
}

#[cfg(not(feature = "memory"))]
fn memory_store() -> Result<Arc<dyn Store>, BuildError> {
    Err(BuildError::NotCompiled { what: "in-memory storage".to_owned(), feature: "memory" })
}

#[cfg(feature = "sled")]
fn sled_store(path: &Path) -> Result<Arc<dyn Store>, BuildError> {
    let options = coracle_storage_sled::SledOptions::default();
    Ok(Arc::new(coracle_storage_sled::SledStore::open(path, options)?))
}

#[cfg(not(feature = "sled"))]
fn sled_store(path: &Path) -> Result<Arc<dyn Store>, BuildError> {
    Err(BuildError::NotCompiled { what: format!("storage sled:{}", path.display()), feature: "sled" })
}

/// Returns the longest row key that a storage engine can write without locking out releases before 0.1.4, or `None` if
/// no key does that.
pub(crate) fn compatible_key_bytes_max(engine: &str) -> Option<usize> {
    (engine == "sled").then_some(coracle_storage::KV_COMPATIBLE_KEY_BYTES_MAX)
}

#[cfg(feature = "file-redb")]
fn file_store(path: &Path, state: StateEngine, options: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
    use coracle_storage_file::{FileOptions, FileStore};
    let budget = options.memory_budget.unwrap_or_else(crate::memory::embedded_budget);
    let mut options = FileOptions::default();
    // The log holds about three segments even when it is short, which would be half a small volume.
    let absolute = std::path::absolute(path).unwrap_or_default();
    let volume = absolute.ancestors().find_map(|path| coracle_storage::files::disk_space(path).ok());
    if let Some(volume) = volume.filter(|volume| volume.size_bytes > 0) {
        options.segment_bytes = (volume.size_bytes / 32).clamp(4 << 20, options.segment_bytes);
    }
    options.segment_bytes = coracle_storage::internal::simulator::limit(options.segment_bytes, 256 << 10);
    Ok(Arc::new(match state {
        StateEngine::Disk => {
            let directory = FileStore::create_directory(path)?;
            let state = DirectoryState::new(directory.clone(), Some(budget))?;
            FileStore::open_in(directory, options, Arc::new(state))?
        }
        StateEngine::Memory => FileStore::open(path, options, memory_store()?)?,
    }))
}

#[cfg(not(feature = "file-redb"))]
fn file_store(path: &Path, _: StateEngine, _: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
    Err(BuildError::NotCompiled { what: format!("storage file:{}", path.display()), feature: "file" })
}

/// Transport options that are not part of the address.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TransportOptions {
    /// The node's certificate and key, and the CA. Required for TLS addresses.
    #[cfg(feature = "tls")]
    pub tls: Option<coracle_transport::tls::Tls>,
}

/// The transport that serves a node's `custom:` addresses.
pub(crate) type CustomTransport = Option<Arc<dyn Transport>>;

impl TransportOptions {
    /// Sets the certificates for TLS addresses.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: coracle_transport::tls::Tls) -> TransportOptions {
        self.tls = Some(tls);
        self
    }

    pub(crate) fn certificate_expiry(&self) -> Option<std::time::SystemTime> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return tls.expiring(std::time::Duration::MAX).iter().map(|expiry| expiry.not_after).min();
        }
        None
    }

    /// Checks that certificates are configured if the address uses TLS.
    #[cfg(feature = "tls")]
    fn check_security(&self, address: &Address) -> Result<(), BuildError> {
        if address.is_tls() && self.tls.is_none() {
            return Err(BuildError::NoCertificates { address: address.to_string() });
        }
        Ok(())
    }

    #[cfg(not(feature = "tls"))]
    fn check_security(&self, address: &Address) -> Result<(), BuildError> {
        if address.is_tls() {
            return Err(BuildError::NotCompiled { what: format!("the address {address}"), feature: "tls" });
        }
        Ok(())
    }

    /// Checks that the node's certificate is valid for its addresses, so that peers accept it.
    #[cfg(feature = "tls")]
    pub(crate) fn check_certificate(&self, addresses: &[Address]) -> Result<(), BuildError> {
        use coracle_transport::tls::names_fit;
        let Some(tls) = &self.tls else { return Ok(()) };
        let fits = |address: &Address| address.host().is_none_or(|host| names_fit(tls.certificate(), &[host]));
        match addresses.iter().find(|address| address.is_tls() && !fits(address)) {
            Some(address) => {
                let address = address.to_string();
                let names = tls.certificate().names();
                Err(BuildError::CertificateForOthers { address, names })
            }
            None => Ok(()),
        }
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn check_certificate(&self, _: &[Address]) -> Result<(), BuildError> {
        Ok(())
    }
}

/// Creates a transport that can listen on all of `binds` and reach any address on their networks. Memory addresses
/// share one process-wide network. Must be called within a tokio runtime.
///
/// # Errors
/// Fails if an address is unsupported, if its adapter is not compiled in, or if a TLS address has no certificates.
pub fn open_transport(binds: &[Address], options: &TransportOptions) -> Result<Arc<dyn Transport>, BuildError> {
    open_transport_with(binds, options, None)
}

/// Like [`open_transport`], with the application's transport for one `custom:` address.
pub(crate) fn open_transport_with(
    binds: &[Address],
    options: &TransportOptions,
    mut custom: CustomTransport,
) -> Result<Arc<dyn Transport>, BuildError> {
    let parts = binds.iter().map(|bind| Ok((network(bind), open_one(bind, options, &mut custom)?)));
    let mut parts = parts.collect::<Result<Vec<_>, BuildError>>()?;
    match parts.len() {
        0 => Err(BuildError::NoAddress),
        _ if custom.is_some() => {
            let what = "Builder::custom_transport requires an address that starts with custom:".to_owned();
            Err(Configuration::Invalid { what }.into())
        }
        1 => Ok(parts.remove(0).1),
        _ => Ok(Arc::new(MultiTransport::new(parts))),
    }
}

/// Checks that a node listening on `binds` can reach the nodes that it needs to start.
pub(crate) fn check_reach(
    binds: &[Address],
    bootstrap: &BootstrapMode,
    options: &TransportOptions,
) -> Result<(), BuildError> {
    let (BootstrapMode::Peers(peers) | BootstrapMode::Join(peers)) = bootstrap else { return Ok(()) };
    peers.iter().try_for_each(|peer| options.check_security(peer))?;
    let out_of_reach = peers.iter().find(|peer| binds.iter().all(|bind| network(bind) != network(peer)));
    match (out_of_reach, binds.first()) {
        (Some(peer), Some(bind)) => Err(BuildError::OutOfReach { peer: peer.to_string(), bind: bind.to_string() }),
        _ => Ok(()),
    }
}

fn open_one(
    bind: &Address,
    options: &TransportOptions,
    custom: &mut CustomTransport,
) -> Result<Arc<dyn Transport>, BuildError> {
    options.check_security(bind)?;
    match network(bind) {
        Some(Network::Memory) => memory(bind),
        Some(Network::Sockets) => sockets(bind, options),
        Some(Network::Grpc) => grpc(bind, options),
        None => custom.take().ok_or_else(|| BuildError::Unsupported {
            what: format!("the peer address {bind} without Builder::transport or its own Builder::custom_transport"),
        }),
    }
}

#[cfg(feature = "memory")]
fn memory(_: &Address) -> Result<Arc<dyn Transport>, BuildError> {
    static NETWORK: std::sync::OnceLock<coracle_transport_memory::MemoryNetwork> = std::sync::OnceLock::new();
    let network = NETWORK.get_or_init(coracle_transport_memory::MemoryNetwork::new);
    Ok(Arc::new(network.transport()))
}

#[cfg(not(feature = "memory"))]
fn memory(address: &Address) -> Result<Arc<dyn Transport>, BuildError> {
    Err(BuildError::NotCompiled { what: format!("the address {address}"), feature: "memory" })
}

#[cfg(feature = "tcp")]
fn sockets(_: &Address, options: &TransportOptions) -> Result<Arc<dyn Transport>, BuildError> {
    let tcp = coracle_transport_tcp::TcpOptions::default();
    #[cfg(feature = "tls")]
    let tcp = coracle_transport_tcp::TcpOptions { tls: options.tls.clone(), ..tcp };
    #[cfg(not(feature = "tls"))]
    let TransportOptions {} = options;
    Ok(Arc::new(coracle_transport_tcp::TcpTransport::new(tcp)))
}

#[cfg(not(feature = "tcp"))]
fn sockets(address: &Address, _: &TransportOptions) -> Result<Arc<dyn Transport>, BuildError> {
    Err(BuildError::NotCompiled { what: format!("the address {address}"), feature: "tcp" })
}

#[cfg(feature = "grpc")]
fn grpc(_: &Address, options: &TransportOptions) -> Result<Arc<dyn Transport>, BuildError> {
    let grpc = coracle_transport_grpc::GrpcOptions::default();
    #[cfg(feature = "tls")]
    let grpc = coracle_transport_grpc::GrpcOptions { tls: options.tls.clone(), ..grpc };
    #[cfg(not(feature = "tls"))]
    let TransportOptions {} = options;
    Ok(Arc::new(coracle_transport_grpc::GrpcTransport::new(grpc)))
}

#[cfg(not(feature = "grpc"))]
fn grpc(address: &Address, _: &TransportOptions) -> Result<Arc<dyn Transport>, BuildError> {
    Err(BuildError::NotCompiled { what: format!("the address {address}"), feature: "grpc" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<Address> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn refused(texts: &[&str]) -> String {
        open_transport(&addresses(texts), &TransportOptions::default()).map(drop).unwrap_err().to_string()
    }

    #[test]
    fn errors_name_the_address_without_a_transport() {
        assert!(refused(&[]).contains("at least one address"));
        let none = TransportOptions::default();
        let peers = BootstrapMode::Peers(addresses(&["/memory/2", "/ip4/127.0.0.1/tcp/1"]));
        let error = check_reach(&addresses(&["/memory/1"]), &peers, &none);
        assert!(error.unwrap_err().to_string().contains("/ip4/127.0.0.1/tcp/1"));
        let secure = addresses(&["/ip4/127.0.0.1/tcp/1/tls"]);
        let peers = BootstrapMode::Peers(secure.clone());
        for error in [open_transport(&secure, &none).map(drop), check_reach(&secure, &peers, &none)] {
            let text = error.unwrap_err().to_string();
            assert!(text.contains("/ip4/127.0.0.1/tcp/1/tls") && text.contains("tls"), "{text}");
        }
        if cfg!(not(feature = "grpc")) {
            assert!(refused(&["/ip4/127.0.0.1/tcp/1/http"]).contains("/ip4/127.0.0.1/tcp/1/http"));
        }
    }
}
