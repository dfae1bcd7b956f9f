//! Zero-configuration peer discovery for Coracle clusters on a local network, using mDNS.
//!
//! [`Discovery`] announces a node and reports the addresses of other nodes with the same cluster name. The results are
//! only hints: the node contacts each address, and joins or bootstraps a cluster only with nodes that respond.
//!
//! ```no_run
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! use coracle::Node;
//! use coracle_discovery::Discovery;
//!
//! let address = "/ip4/10.0.0.1/tcp/9490".parse()?;
//! let discovery = Discovery::start("chat", &[address])?;
//!
//! // The first three nodes bootstrap the cluster, and later ones join it.
//! let node = Node::builder()
//!     .address("/ip4/10.0.0.1/tcp/9490")
//!     .insecure_plaintext_peers(true) // or a /tls address with certificates
//!     .cluster("chat")
//!     .discover(discovery.addresses(), 3)
//!     .build()
//!     .await?;
//! # drop(node);
//! # Ok(())
//! # }
//! ```
//!
//! Announcements are neither encrypted nor authenticated, and any host on the network can send them.
//! The number and length of addresses are limited, and a node that uses TLS only accepts TLS addresses.

mod error;
mod interfaces;
mod record;
mod table;

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    mem,
    time::Duration,
};

use coracle_transport::Address;
use mdns_sd::{Receiver, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::{sync::watch, time};

pub use error::Error;
use table::Table;

/// DNS-SD service type for all nodes.
const SERVICE: &str = "_coracle._tcp.local.";
/// Timeout for withdrawing the announcement.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before browsing restarts after it has stopped unexpectedly.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Announces a node and browses for its peers until dropped.
///
/// Keep it alive while the node runs, because new nodes find the cluster through its existing members.
pub struct Discovery {
    service: ServiceDaemon,
    addresses: watch::Receiver<Vec<Address>>,
}

impl Discovery {
    /// Announces the node at `addresses` as part of `cluster`, and starts browsing for its peers.
    /// Must be called within a tokio runtime.
    ///
    /// mDNS traffic is sent only on the networks that these addresses belong to. With a loopback address, it stays on
    /// localhost.
    ///
    /// # Errors
    /// Fails if the name or an address cannot be announced, or the mDNS thread cannot be spawned.
    pub fn start(cluster: &str, addresses: &[Address]) -> Result<Discovery, Error> {
        let properties = record::encode(cluster, addresses)?;
        let mut hasher = DefaultHasher::new();
        (cluster, addresses).hash(&mut hasher);
        // A node that restarts replaces its earlier announcement.
        let instance = format!("{:016x}", hasher.finish());
        let host = format!("coracle-{instance}.local.");
        let port = addresses.first().and_then(Address::port).unwrap_or_default();
        let announcement = ServiceInfo::new(SERVICE, &instance, &host, (), port, &properties[..])?.enable_addr_auto();

        let (sender, receiver) = watch::channel(Vec::new());
        let discovery = Discovery { service: ServiceDaemon::new()?, addresses: receiver };
        let service = &discovery.service;
        interfaces::select(service, addresses)?;
        let events = service.browse(SERVICE)?;
        service.register(announcement)?;
        tokio::spawn(follow(service.clone(), events, Table::new(cluster, addresses), sender));
        Ok(discovery)
    }

    /// Returns a channel with the other nodes' current addresses.
    pub fn addresses(&self) -> watch::Receiver<Vec<Address>> {
        self.addresses.clone()
    }

    /// Withdraws the announcement and waits for that to complete. If the process exits without calling this, peers
    /// cache the address for about two minutes.
    pub async fn stop(self) {
        if let Ok(stopped) = self.service.shutdown() {
            // On a timeout, peers eventually notice on their own that the node is gone.
            let _ = time::timeout(STOP_TIMEOUT, stopped.recv_async()).await;
        }
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        // An error means that the service has already stopped.
        let _ = self.service.shutdown();
    }
}

/// Keeps the addresses in the channel up to date until the service stops.
async fn follow(
    service: ServiceDaemon,
    mut events: Receiver<ServiceEvent>,
    mut table: Table,
    sender: watch::Sender<Vec<Address>>,
) {
    let mut is_first = true;
    loop {
        match events.recv_async().await {
            Ok(ServiceEvent::ServiceResolved(node)) => table.insert(&node.fullname, &node.txt_properties),
            Ok(ServiceEvent::ServiceRemoved(_, name)) => table.remove(&name),
            // The service repeats its queries. The first event shows whether it can use the intended interfaces.
            Ok(ServiceEvent::SearchStarted(search)) if mem::take(&mut is_first) => {
                tracing::info!(search, "browsing for peers with mDNS");
            }
            Ok(_) => {}
            Err(_) => match service.browse(SERVICE) {
                Ok(again) => events = again,
                Err(mdns_sd::Error::DaemonShutdown) => return,
                Err(error) => {
                    tracing::warn!(%error, "mDNS browsing stopped; restarting it");
                    time::sleep(RESTART_PAUSE).await;
                }
            },
        }
        let addresses = table.addresses();
        sender.send_if_modified(|current| {
            let is_new = *current != addresses;
            *current = addresses;
            is_new
        });
    }
}
