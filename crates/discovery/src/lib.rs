//! Finds the nodes of a Coracle cluster on the local network, by mDNS.
//!
//! [`Discovery`] announces a node, and supplies the addresses of all others with the same cluster name.
//! It decides nothing: the node asks at each address, and only joins or bootstraps a cluster with those that answer.
//!
//! ```no_run
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! use coracle::Node;
//! use coracle_discovery::Discovery;
//!
//! let address = "/ip4/10.0.0.1/tcp/9490".parse()?;
//! let discovery = Discovery::start("chat", &[address])?;
//!
//! // Three such nodes bootstrap the cluster, and each later one joins it.
//! let node = Node::builder()
//!     .address("/ip4/10.0.0.1/tcp/9490")
//!     .cluster("chat")
//!     .discover(discovery.addresses(), 3)
//!     .build()
//!     .await?;
//! # drop(node);
//! # Ok(())
//! # }
//! ```
//!
//! Announcements are neither secret nor authenticated, and every program on the network can send some.
//! The number and the length of the addresses is limited, and a node whose own addresses use TLS only gets others with TLS.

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

/// DNS-SD type of all nodes.
const SERVICE: &str = "_coracle._tcp.local.";
/// Maximum time for the last messages, which withdraw the announcement.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before the search is started again, if it has ended by itself.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Announcement of a node, and search for the others of its cluster. Both end when this is dropped.
///
/// A member should keep it for as long as the node runs, because later nodes find the cluster through its members.
pub struct Discovery {
    service: ServiceDaemon,
    addresses: watch::Receiver<Vec<Address>>,
}

impl Discovery {
    /// Announces the node at `addresses` as one of the cluster with the name `cluster`, and searches for the others.
    /// Must be called within a tokio runtime.
    ///
    /// The mDNS messages only go to the networks in which the node has these addresses. Those of a node on a loopback address do not leave the machine.
    ///
    /// # Errors
    /// Returns an error if the name or an address cannot be announced, or the operating system refuses a thread.
    pub fn start(cluster: &str, addresses: &[Address]) -> Result<Discovery, Error> {
        let properties = record::encode(cluster, addresses)?;
        let mut hasher = DefaultHasher::new();
        (cluster, addresses).hash(&mut hasher);
        // A node that restarts replaces its earlier announcement.
        let instance = format!("{:016x}", hasher.finish());
        let host = format!("coracle-{instance}.local.");
        let port = addresses.first().and_then(record::port).unwrap_or_default();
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

    /// Returns the current addresses of the other nodes, in a channel that also receives later changes.
    pub fn addresses(&self) -> watch::Receiver<Vec<Address>> {
        self.addresses.clone()
    }

    /// Withdraws the announcement, and waits until that is done. If the process ends without it, others keep the address for about two minutes.
    pub async fn stop(self) {
        if let Ok(stopped) = self.service.shutdown() {
            // Without an answer in time, the others notice by themselves that the node is gone.
            let _ = time::timeout(STOP_TIMEOUT, stopped.recv_async()).await;
        }
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        // An error means that the service has already ended.
        let _ = self.service.shutdown();
    }
}

/// Keeps the addresses in the channel up to date until the service ends.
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
            // The service repeats its questions. The first event shows whether it can use the intended interfaces.
            Ok(ServiceEvent::SearchStarted(search)) if mem::take(&mut is_first) => {
                tracing::info!(search, "searching for nodes by mDNS");
            }
            Ok(_) => {}
            Err(_) => match service.browse(SERVICE) {
                Ok(again) => events = again,
                Err(mdns_sd::Error::DaemonShutdown) => return,
                Err(error) => {
                    tracing::warn!(%error, "the search by mDNS has ended, and is started again");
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
