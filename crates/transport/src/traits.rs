//! The transport trait, and the host that a transport serves.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};

use crate::{Address, Frame, GroupHello, Hello, Peer, Refusal, RemoteProcess};

/// The part of a process that a peer has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalScope {
    /// The whole process, so the reason may concern another group.
    Process,
    /// The local node in one group.
    Group,
}

/// The process that a transport serves. It introduces itself, admits remote processes and receives their frames.
/// A transport calls these methods from its own tasks, so they must not block.
///
/// The two provided methods are only shortcuts, so a wrapper that omits them loses no feature.
pub trait Host: Send + Sync + 'static {
    /// Returns this process's current hello, with all of its groups.
    fn hello(&self) -> Hello;

    /// Returns a hello with only these groups, omitting any that the process does not host. `groups` is sorted and has
    /// no duplicates.
    ///
    /// The default filters [`hello`](Host::hello). A host with many groups should look them up instead.
    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        let mut hello = self.hello();
        hello.groups.retain(|hosted| groups.binary_search(&hosted.group).is_ok());
        hello
    }

    /// Returns the advertised addresses, which are sent in each [`Introduction`](crate::Introduction).
    fn advertised(&self) -> Vec<Address>;

    /// Returns the local node for the group and its generation. Called for frames in both directions.
    ///
    /// The generation must take a new value whenever the group restarts or its [`GroupHello`] changes, as it does when
    /// the group receives its cluster ID. Both processes then check each other again.
    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)>;

    /// Decides whether a remote group may exchange messages with the same local group. Groups are checked separately,
    /// so a process can be admitted for one and refused for another. The check covers the cluster, the member's
    /// identity, copies of its data directory and the cluster format.
    ///
    /// # Errors
    /// Returns the refusal. It is logged, and sent to the remote process.
    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal>;

    /// Returns a member's addresses, or none if the node is not a member or they are unknown. With TLS, the member's
    /// certificate must match a host in these addresses.
    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address>;

    /// Receives frames from one process, in order. The transport has verified that the process hosts each sender and
    /// that its group is admitted. The host may drop frames when it is full; Raft retransmits them.
    fn receive(&self, frames: Vec<Frame>);

    /// Receives a single frame, like [`receive`](Host::receive).
    fn receive_one(&self, frame: Frame) {
        self.receive(vec![frame]);
    }

    /// Reports that a connection to a node was lost or could not be established.
    fn unreachable(&self, group: GroupId, peer: NodeId);

    /// Reports that `peer` refused this process, or its node in `group`.
    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope);

    /// Answers a request outside any group, as used to bootstrap or join a cluster. The host defines the encoding.
    /// Requests and responses are limited to 1 MiB.
    fn answer(&self, question: Bytes) -> Bytes;
}

/// The result of sending a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// The frame was queued.
    Queued,
    /// The frame was dropped because the send queue is full.
    Full,
    /// The frame was dropped because there is no connection.
    Unreachable,
}

/// Transport counters for one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PeerStats {
    /// Whether there is a connection.
    pub is_connected: bool,
    /// Frames written.
    pub frames_sent: u64,
    /// Frames received.
    pub frames_received: u64,
    /// Frames dropped because the queue was full or there was no connection.
    pub frames_dropped: u64,
    /// Bytes written.
    pub bytes_sent: u64,
    /// Bytes received.
    pub bytes_received: u64,
}

/// A transport error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// The transport cannot listen on the address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The address is for another transport.
    #[error("the {transport} transport does not support the address {address}")]
    Unsupported {
        /// The address.
        address: String,
        /// This transport's name.
        transport: &'static str,
    },
    /// The address requires TLS, but the transport has no certificates.
    #[error("{address} requires TLS: {reason}")]
    Tls {
        /// The address.
        address: String,
        /// The missing settings.
        reason: String,
    },
    /// A question was not answered.
    #[error("no response from {address}: {reason}")]
    Unanswered {
        /// The remote address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The transport was shut down.
    #[error("the transport is closed")]
    Closed,
}

/// Carries frames between processes.
#[async_trait]
pub trait Transport: Send + Sync {
    /// Listens on `bind` and delivers received frames to `host`. Returns the bound address, including the assigned
    /// port. Called before the other methods.
    ///
    /// # Errors
    /// Fails if the address is unsupported or cannot be bound, or if the transport is already listening or shut down.
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError>;

    /// Sets or replaces a node's addresses. The transport connects when it has a frame to send.
    fn set_peer(&self, peer: Peer);

    /// Removes a node. A group that stops must remove its peers, so that its queued frames are not attributed to a
    /// later replica.
    fn remove_peer(&self, group: GroupId, id: NodeId);

    /// Connects to a node even though no frame is queued, so that it receives this process's introduction. The default
    /// does nothing, leaving that to the next frame.
    fn greet(&self, group: GroupId, id: NodeId) {
        let _ = (group, id);
    }

    /// Sends a frame without blocking. Frames to one node arrive in order or not at all; Raft retransmits lost ones.
    fn send(&self, frame: Frame) -> Sent;

    /// Sends a small frame that may overtake others, such as a heartbeat or a vote. On a slow link, it would otherwise
    /// wait behind entries or a snapshot for longer than the election timeout. The default calls
    /// [`send`](Transport::send).
    fn send_urgent(&self, frame: Frame) -> Sent {
        self.send(frame)
    }

    /// Sends a request outside any group to the process at `address`, waiting a few seconds at most. Requests and
    /// responses are limited to 1 MiB. A request can arrive twice if its connection breaks.
    ///
    /// # Errors
    /// Fails if there is no response, the address is unsupported, or the transport is shut down.
    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError>;

    /// Returns a node's counters, which are all zero for an unknown node.
    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats;

    /// Stops listening, briefly flushes queued frames and closes all connections. Afterwards every node is unreachable
    /// and the address can be reused.
    async fn shutdown(&self);
}
