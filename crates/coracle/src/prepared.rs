//! A node that is not listening yet.

use std::{fmt, sync::Arc};

use coracle_core::NodeId;
use coracle_node::{BootstrapMode, NodeOptions, NodeRuntime, StartOptions};
use coracle_storage::Store;
use coracle_transport::Transport;
use futures_util::future::BoxFuture;

use crate::{
    BuildError, Node, StorageUrl, TransportOptions,
    archive::{self, Archiver},
    combined::PreparedStore,
    machine::Machine,
    node::KvOptions,
    space::Space,
    startup::LeaderWaits,
};

/// A node that has opened its store but is not listening yet. Returned by
/// [`Builder::prepare`](crate::Builder::prepare).
///
/// Its ID is final, so you can register it elsewhere before starting it. Dropping it releases the store.
#[must_use = "a prepared node does nothing until it listens"]
pub struct PreparedNode {
    pub(crate) id: NodeId,
    pub(crate) options: NodeOptions,
    pub(crate) start: StartOptions,
    pub(crate) runtime: NodeRuntime,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) machine: Machine,
    pub(crate) transport_options: TransportOptions,
    pub(crate) kv: KvOptions,
    /// The storage URL, if the node has no data there yet.
    pub(crate) new_store: Option<StorageUrl>,
    pub(crate) space: Arc<Space>,
    /// The key-value store, if it runs beside a typed state machine.
    pub(crate) beside: Option<PreparedStore>,
    pub(crate) archiver: Option<Arc<dyn Archiver>>,
}

impl PreparedNode {
    /// Returns the node ID.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Listens for peers and starts the node. A new node waits until all `peers` are up, or until a cluster accepts it.
    ///
    /// # Errors
    /// Fails if an address cannot be bound or the node cannot start.
    pub async fn listen(self) -> Result<Node, BuildError> {
        self.start_boxed().await
    }

    /// Compiles the future in this crate. An `async fn` is compiled again in every crate that awaits it.
    fn start_boxed(self) -> BoxFuture<'static, Result<Node, BuildError>> {
        Box::pin(self.start())
    }

    async fn start(self) -> Result<Node, BuildError> {
        let PreparedNode {
            id,
            options,
            start,
            runtime,
            store,
            transport,
            transport_options,
            machine,
            kv,
            new_store,
            space,
            beside,
            archiver,
        } = self;
        let is_alone = options.founding == BootstrapMode::Alone;
        let Machine { machine, changes, .. } = machine.on_node(id);
        let node = coracle_node::Group::start_on(&runtime, options, start, store, transport, machine).await?;
        if let (true, Some(url)) = (is_alone, new_store) {
            tracing::warn!(
                "bootstrapped a new single-node cluster in {url}; to join an existing cluster instead, restart with --join (Builder::join) and a different --storage"
            );
        }
        let combined = beside.as_ref().map(|store| store.combined.clone());
        let node = Node::new(node, changes, kv.clone(), space, transport_options, combined);
        archive::start(&node, archiver.as_ref(), None);
        if let Some(store) = beside {
            Box::pin(store.start(&node, kv, archiver)).await?;
        }
        Box::pin(node.finish_start(&LeaderWaits::default())).await
    }
}

impl fmt::Debug for PreparedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedNode").field("id", &self.id).finish_non_exhaustive()
    }
}
