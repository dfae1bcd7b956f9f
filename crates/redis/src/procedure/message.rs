//! The signals that the nodes' routers exchange through the log.

use bincode::config::{self, Configuration, Limit, LittleEndian, Varint};
use bytes::Bytes;
use coracle_level::{Error, store::IdempotencyKey};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Maximum decoded size. The largest reply fits.
const BYTES_MAX: usize = 512 << 20;
const CONFIG: Configuration<LittleEndian, Varint, Limit<BYTES_MAX>> = config::standard().with_limit();

/// A procedure's session and sequence number, which all its attempts share.
pub(super) type TicketKey = (u64, u64);

pub(super) fn ticket_key(once: IdempotencyKey) -> TicketKey {
    (once.session.0, once.sequence)
}

/// A request to run a procedure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) once: IdempotencyKey,
    /// The sequence number that must be applied first: the connection's previous write.
    pub(super) previous: Option<u64>,
    /// The encoded [`Invocation`](super::Invocation).
    pub(super) invocation: Bytes,
}

/// A node ignores a message that it cannot decode, and the sender then runs its procedure itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// Asks whether the leader has an executor. It may not have a Redis port.
    Probe,
    /// The leader of this term has an executor.
    Serving(u64),
    /// An order for the leader of this term. A later leader may apply it long after its client has gone.
    Order(u64, Order),
    /// One chunk of a large reply: the procedure, the attempt, and the bytes.
    Part(TicketKey, u64, Bytes),
    /// The executor has given up on an order.
    Failed(TicketKey, Error),
    /// The blocked client with this ID has stopped waiting.
    Left(u64),
    /// A procedure that scans keys keeps conflicting with direct writes.
    Contended,
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    let Ok(bytes) = bincode::serde::encode_to_vec(value, CONFIG) else { unreachable!("plain data always encodes") };
    bytes.into()
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let decoded = bincode::serde::borrow_decode_from_slice(bytes, CONFIG);
    decoded.map(|(value, _)| value).map_err(|error| Error::Protocol(format!("invalid procedure message: {error}")))
}
