//! Encoding of the messages for bootstrap and join: a version byte, then bincode's legacy encoding.

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Membership, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::joining::{Invite, InviteAnswer, JoinAnswer, JoinRequest};

/// Version of the encoding, and first byte of each message.
const VERSION: u8 = 2;
/// Maximum size of a message in bytes.
const BYTES_MAX: usize = 1 << 20;

/// The request that a node sends to each of its peers until it is bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The group being bootstrapped. A process may host many.
    pub group: GroupId,
    /// The destination address, as the sender knows it.
    pub at: String,
    /// ID of the sender.
    pub id: NodeId,
    /// The sender's incarnation, echoed in the response.
    pub incarnation: Incarnation,
    /// The sender's configured cluster name.
    pub cluster_name: String,
    /// The sender's advertised addresses.
    pub addresses: Vec<String>,
}

/// Response to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The incarnation from the request, which proves that this is not a response to an earlier incarnation.
    pub echo: Incarnation,
    /// The responder's ID.
    pub id: NodeId,
    /// The responder's incarnation.
    pub incarnation: Incarnation,
    /// A random number that the responder generated at startup.
    pub boot_nonce: u64,
    /// The responder's configured cluster name.
    pub cluster_name: String,
    /// The responder's advertised addresses.
    pub addresses: Vec<String>,
    /// The responder's advertised client address.
    pub client_address: String,
    /// The responder's bootstrap state.
    pub state: AnswerState,
}

/// A node's bootstrap state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnswerState {
    /// The node is not bootstrapped.
    Unfounded {
        /// The node's peer list, including itself. Empty if it has none.
        peers: Vec<String>,
    },
    /// The node is bootstrapped and has the first log entry.
    Founded {
        /// Data of the entry at index 1.
        first: Bytes,
    },
    /// The node joined an existing cluster and does not have the first log entry.
    Joined {
        /// ID of the cluster.
        cluster: ClusterId,
    },
}

impl AnswerState {
    /// Returns the node's cluster ID, or `None` if it has no cluster or its first entry cannot be decoded.
    pub fn cluster(&self) -> Option<ClusterId> {
        match self {
            AnswerState::Unfounded { .. } => None,
            AnswerState::Founded { first } => Membership::decode(first.clone()).ok().map(|first| first.cluster),
            AnswerState::Joined { cluster } => Some(*cluster),
        }
    }
}

/// A message that a process accepts from nodes outside its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inquiry {
    /// A bootstrap request from a peer. The response is an [`Answer`].
    Founding(Question),
    /// An invitation from a cluster member. The response is an [`InviteAnswer`].
    Invite(Invite),
    /// Request to join the cluster. The response is a [`JoinAnswer`].
    Join(JoinRequest),
}

impl Inquiry {
    /// Returns the group that the message is for.
    pub fn group(&self) -> GroupId {
        match self {
            Inquiry::Founding(question) => question.group,
            Inquiry::Invite(invite) => invite.group,
            Inquiry::Join(request) => request.group,
        }
    }
}

/// Error returned when decoding a message fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The message version is not supported.
    #[error("unsupported message version {found}, expected version {VERSION}")]
    Version {
        /// Version of the message.
        found: u8,
    },
    /// The message is too large.
    #[error("message too large: {got} bytes, maximum {max}")]
    TooLarge {
        /// Maximum size in bytes.
        max: usize,
        /// Size of the message in bytes.
        got: usize,
    },
    /// The message is malformed.
    #[error("cannot decode the message: {0}")]
    Undecodable(String),
}

/// A message exchanged between nodes outside a group.
pub trait Wire: Serialize + DeserializeOwned {
    /// Encodes the message.
    fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Returns an error unless the bytes were produced by `encode`.
    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        decode(bytes)
    }
}

impl Wire for Inquiry {}
impl Wire for Answer {}
impl Wire for InviteAnswer {}
impl Wire for JoinAnswer {}

fn encode(value: &impl Serialize) -> Bytes {
    let mut out = vec![VERSION];
    // Strings, numbers and bytes always encode. An empty message, which does not decode, covers the impossible error.
    if bincode::serde::encode_into_std_write(value, &mut out, bincode::config::legacy()).is_err() {
        out.clear();
    }
    out.into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    if bytes.len() > BYTES_MAX {
        return Err(WireError::TooLarge { max: BYTES_MAX, got: bytes.len() });
    }
    let Some((version, rest)) = bytes.split_first() else {
        return Err(WireError::Undecodable("empty message".to_owned()));
    };
    if *version != VERSION {
        return Err(WireError::Version { found: *version });
    }
    let config = bincode::config::legacy().with_limit::<BYTES_MAX>();
    let (value, used) =
        bincode::serde::decode_from_slice(rest, config).map_err(|error| WireError::Undecodable(error.to_string()))?;
    if used != rest.len() {
        return Err(WireError::Undecodable(format!("{} trailing bytes", rest.len() - used)));
    }
    Ok(value)
}
