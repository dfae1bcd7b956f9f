//! The public handles.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    Error, Events, Incarnation, Node, Options, Result, Store,
    driver::{Command, Driver},
    event::Members,
};

/// This process's presence in a cluster. Clones refer to the same process.
///
/// A background task sends the heartbeats, so do not block the tokio runtime for longer than the timeout.
///
/// If the last clone is dropped without calling [`leave`](Presence::leave), heartbeats stop and the process is declared
/// dead.
#[derive(Clone, Debug)]
pub struct Presence {
    observer: Observer,
    node: watch::Receiver<Node>,
}

/// A read-only view of a cluster, for a process that is not a member.
#[derive(Clone, Debug)]
pub struct Observer {
    members: Arc<Members>,
    commands: mpsc::UnboundedSender<Command>,
}

impl Presence {
    /// Registers this process.
    ///
    /// If a previous process with the same node ID has crashed, this waits until it is declared dead.
    ///
    /// # Errors
    /// - [`Error::InvalidOptions`] if the options are inconsistent.
    /// - [`Error::Duplicate`], after about two timeouts, if another live process has the node ID. If both start
    ///   together, one of them gets this error.
    /// - [`Error::Refused`] if the store rejects the request, and [`Error::Unavailable`] if it does not respond for 10
    ///   s.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn join(store: &Store, options: Options) -> Result<Presence> {
        let (sender, node) = watch::channel(Node { id: options.node_id.clone(), incarnation: Incarnation::random() });
        Ok(Presence { observer: start(store, options, Some(sender)).await?, node })
    }

    /// Returns this process. Its incarnation changes if it is declared dead.
    pub fn node(&self) -> Node {
        self.node.borrow().clone()
    }

    /// Returns the live processes, including this one, ordered by ID.
    ///
    /// The list reflects the store's last response, so it is at most one poll interval old unless the store is
    /// [unavailable](crate::Event::Unavailable).
    pub fn nodes(&self) -> Vec<Node> {
        self.observer.nodes()
    }

    /// Subscribes to future changes. Subscribe before calling [`nodes`](Presence::nodes), so that you miss none.
    pub fn events(&self) -> Events {
        self.observer.events()
    }

    /// Waits for a process to die. Returns `None` once this process has stopped reporting its presence.
    ///
    /// Each death is delivered to one waiting process. If that process dies before [confirming](Death::confirm) it,
    /// another one receives it. A death is therefore handled at least once, and exactly once if its handler finishes.
    pub async fn next_death(&self) -> Option<Death> {
        let (caller, death) = oneshot::channel();
        self.observer.commands.send(Command::NextDeath(caller)).ok()?;
        death.await.ok()
    }

    /// Leaves the cluster. Other processes receive [`Event::Left`](crate::Event::Left).
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Refused`] if the store did not execute the request. The process stays
    /// registered and can retry. [`Error::Closed`] if it has already left.
    pub async fn leave(&self) -> Result<()> {
        let (caller, left) = oneshot::channel();
        self.observer.commands.send(Command::Leave(caller)).map_err(|_| Error::Closed)?;
        left.await.map_err(|_| Error::Closed)?
    }
}

impl Observer {
    /// Connects to the store. The node ID in `options` is ignored, and each process is judged by its own timeout.
    ///
    /// # Errors
    /// As for [`Presence::join`], except for [`Error::Duplicate`].
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start(store: &Store, options: Options) -> Result<Observer> {
        start(store, options, None).await
    }

    /// Returns the live processes, like [`Presence::nodes`].
    pub fn nodes(&self) -> Vec<Node> {
        self.members.nodes()
    }

    /// Subscribes to future changes, like [`Presence::events`].
    pub fn events(&self) -> Events {
        self.members.subscribe()
    }
}

async fn start(store: &Store, options: Options, node: Option<watch::Sender<Node>>) -> Result<Observer> {
    options.validate()?;
    let session = store.backend.open(&options);
    let (commands, receiver) = mpsc::unbounded_channel();
    let (ready, started) = oneshot::channel();
    let members = Arc::new(Members::new());
    let channel = (commands.downgrade(), receiver);
    tokio::spawn(Driver::new(session, options, members.clone(), channel, node, ready).run());
    started.await.map_err(|_| Error::Closed)??;
    Ok(Observer { members, commands })
}

/// A death that this process must handle.
///
/// If it is dropped without [`confirm`](Death::confirm), it is redelivered to this or another process.
#[derive(Debug)]
pub struct Death {
    node: Node,
    /// The incarnation under which this process claimed the death.
    claimer: Incarnation,
    commands: mpsc::WeakUnboundedSender<Command>,
    is_settled: bool,
}

impl Death {
    pub(crate) fn new(node: Node, claimer: Incarnation, commands: mpsc::WeakUnboundedSender<Command>) -> Death {
        Death { node, claimer, commands, is_settled: false }
    }

    /// Returns the dead process. Its ID may already have been reused.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the death's ID, which is the incarnation that died.
    pub fn id(&self) -> Incarnation {
        self.node.incarnation
    }

    /// Acknowledges the death so that it is not redelivered. Waits while the store is unavailable.
    ///
    /// # Errors
    /// [`Error::Closed`] if this process leaves first, in which case the death may be redelivered.
    pub async fn confirm(mut self) -> Result<()> {
        let (caller, confirmed) = oneshot::channel();
        let commands = self.commands.upgrade().ok_or(Error::Closed)?;
        commands.send(Command::Confirm(self.id(), caller)).map_err(|_| Error::Closed)?;
        self.is_settled = true;
        // A waiting confirmation must not keep the presence alive.
        drop(commands);
        confirmed.await.map_err(|_| Error::Closed)
    }
}

impl Drop for Death {
    fn drop(&mut self) {
        if let Some(commands) = self.commands.upgrade().filter(|_| !self.is_settled) {
            // Without a receiver, this process has left, and its deaths are already free.
            let _ = commands.send(Command::Release { death: self.id(), claimer: self.claimer });
        }
    }
}
