//! Handshake messages.

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Address, Host};

/// The peer protocol version, which covers frames and the snapshots in them. A process refuses any other version, so
/// that a node never installs a snapshot that it cannot read.
pub const PROTOCOL_VERSION: u32 = 3;

const CARRIER: u64 = 1 << 37;
const HOLD_SHIFT: u32 = 48;
const HOLD_BITS: u64 = u64::MAX << HOLD_SHIFT;
/// The bits in [`Hello::features`] that a host sets.
pub(crate) const HOST_BITS: u64 = HOLD_BITS | CARRIER | u32::MAX as u64;

/// The first message that a process sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's [`PROTOCOL_VERSION`].
    pub version: u32,
    /// The highest cluster format that the process supports, in the lower 32 bits: read it with [`Hello::format_max`].
    /// The upper 16 bits carry [`Hello::format_hold`], and bit 37 [`Features::has_carrier`].
    /// A host leaves the other bits 0; [`session`](crate::session) uses them to negotiate its features.
    pub features: u64,
    /// A random number generated at each process start.
    pub boot_nonce: u64,
    /// The groups that the process hosts, or some of them.
    pub groups: Vec<GroupHello>,
}

impl Hello {
    /// Returns the highest cluster format that the process supports. A 0 stands for format 1.
    pub fn format_max(&self) -> u32 {
        (self.features as u32).max(1)
    }

    /// Returns the cluster format beyond which the process asks its groups not to switch, if any.
    pub fn format_hold(&self) -> Option<u32> {
        Some((self.features >> HOLD_SHIFT) as u32).filter(|hold| *hold > 0)
    }

    /// Sets [`Hello::format_hold`].
    #[must_use]
    pub fn with_format_hold(self, hold: Option<u32>) -> Hello {
        let hold = u16::try_from(hold.unwrap_or(0)).unwrap_or(u16::MAX);
        Hello { features: (self.features & !HOLD_BITS) | (u64::from(hold) << HOLD_SHIFT), ..self }
    }

    /// Sets [`Features::has_carrier`].
    #[must_use]
    pub fn with_carrier(self) -> Hello {
        Hello { features: self.features | CARRIER, ..self }
    }
}

/// The features that a process's host announces in its [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Features {
    /// The highest cluster format that the process supports.
    pub format_max: u32,
    /// The cluster format beyond which the process asks its groups not to switch, if any.
    pub format_hold: Option<u32>,
    /// Whether the process accepts the carrier for messages that are not part of Raft. It is an ordinary
    /// [`Frame`](crate::Frame), so a transport needs no support for it.
    pub has_carrier: bool,
}

impl From<&Hello> for Features {
    fn from(hello: &Hello) -> Features {
        let has_carrier = hello.features & CARRIER != 0;
        Features { format_max: hello.format_max(), format_hold: hello.format_hold(), has_carrier }
    }
}

/// Maximum number of addresses read from an introduction. A node needs only a few, and the limit bounds the memory that
/// an unadmitted process can use.
const ADDRESSES_MAX: usize = 64;

/// The first message on a connection: the process's hello and its advertised addresses.
///
/// The addresses are a hint for peers whose records are out of date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "IntroductionFields", into = "IntroductionFields")]
pub struct Introduction {
    /// The hello.
    pub hello: Hello,
    /// The advertised addresses, omitting any that this version cannot parse.
    pub addresses: Vec<Address>,
}

/// Wire form of an [`Introduction`]: the fields of a hello, and the addresses if there are any.
#[derive(Serialize, Deserialize)]
struct IntroductionFields {
    version: u32,
    features: u64,
    boot_nonce: u64,
    groups: Vec<GroupHello>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<String>,
}

impl Introduction {
    /// Returns the host's current introduction.
    pub fn from_host(host: &dyn Host) -> Introduction {
        Introduction { hello: host.hello(), addresses: host.advertised() }
    }

    /// Parses announced addresses, skipping kinds that only later versions understand.
    pub fn parse_addresses<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<Address> {
        texts.into_iter().take(ADDRESSES_MAX).filter_map(|text| text.parse().ok()).collect()
    }
}

impl From<Hello> for Introduction {
    /// Returns an introduction without addresses.
    fn from(hello: Hello) -> Introduction {
        Introduction { hello, addresses: Vec::new() }
    }
}

impl From<IntroductionFields> for Introduction {
    fn from(fields: IntroductionFields) -> Introduction {
        let IntroductionFields { version, features, boot_nonce, groups, addresses } = fields;
        let hello = Hello { version, features, boot_nonce, groups };
        Introduction { hello, addresses: Introduction::parse_addresses(&addresses) }
    }
}

impl From<Introduction> for IntroductionFields {
    fn from(introduction: Introduction) -> IntroductionFields {
        let Hello { version, features, boot_nonce, groups } = introduction.hello;
        let addresses = introduction.addresses.iter().map(Address::to_string).collect();
        IntroductionFields { version, features, boot_nonce, groups, addresses }
    }
}

/// Describes one group that a process hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHello {
    /// The group.
    pub group: GroupId,
    /// The cluster name.
    pub cluster_name: String,
    /// The cluster ID, or `None` before bootstrap.
    pub cluster: Option<ClusterId>,
    /// The node that hosts the group in this process.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
}

impl Refusal {
    /// Returns the refusal for a process that supports cluster formats up to `supported` when the cluster uses
    /// `format`.
    ///
    /// Each format after the first is reported as a higher protocol version, because that is the only refusal that
    /// makes every release tell its operator to upgrade.
    pub fn unsupported_format(format: u32, supported: u32) -> Refusal {
        let version = |format: u32| PROTOCOL_VERSION.saturating_add(format - 1);
        Refusal::Version { ours: version(format), theirs: version(supported.max(1)) }
    }
}

/// The reason one process refuses another. `ours` is always the refusing process's value, and `theirs` the refused
/// one's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The protocol versions differ.
    #[error("protocol version {theirs} is not supported: the refusing node uses version {ours}")]
    Version {
        /// The refusing process's version.
        ours: u32,
        /// The refused process's version.
        theirs: u32,
    },
    /// The cluster names differ.
    #[error("cluster name mismatch: the node belongs to \"{theirs}\", the refusing node to \"{ours}\"")]
    ClusterName {
        /// The refusing process's cluster name.
        ours: String,
        /// The refused process's cluster name.
        theirs: String,
    },
    /// The cluster names match but the cluster IDs differ.
    #[error(
        "cluster ID mismatch: the node belongs to another cluster with the same name (ID {theirs}, expected {ours})"
    )]
    Cluster {
        /// The refusing process's cluster ID.
        ours: ClusterId,
        /// The refused process's cluster ID.
        theirs: ClusterId,
    },
    /// The node is not a member of the refusing process's cluster.
    #[error("node {node} is not a member of this cluster")]
    Stranger {
        /// The refused node.
        node: NodeId,
    },
    /// The node has a member's ID but a different incarnation.
    #[error("node {node} is a member with a different incarnation: its data directory was wiped or copied")]
    Incarnation {
        /// The refused node.
        node: NodeId,
    },
    /// The node announced new addresses, and the refusing process is still checking that nothing answers at the old
    /// ones. Only sent to processes that announce addresses.
    #[error("node {node} has moved: the refusing node is checking its old addresses first")]
    Moved {
        /// The refused node.
        node: NodeId,
    },
    /// Another process is running with the node's identity, so one of the two data directories is a copy.
    #[error("another process is running as node {node}: one data directory is a copy of the other")]
    Copied {
        /// The refused node.
        node: NodeId,
    },
    /// The process at an address does not host the expected node.
    #[error("the process at this address does not host node {node} of group {group}")]
    NotHosted {
        /// The expected node's group.
        group: GroupId,
        /// The expected node.
        node: NodeId,
    },
    /// A member's certificate does not match any of its addresses.
    #[error(
        "the certificate is valid for {}, but node {node} is at {}: it must name a host in the node's addresses",
        presented.join(", "), expected.join(", ")
    )]
    Certificate {
        /// The refused node.
        node: NodeId,
        /// Hosts in the member's addresses.
        expected: Vec<String>,
        /// Names in the certificate.
        presented: Vec<String>,
    },
    /// The two processes have no group in common.
    #[error("no group in common")]
    NoGroup,
}
