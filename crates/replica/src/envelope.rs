//! Adds the sender's state machine to bootstrap and join messages (C28).

use bytes::Bytes;
use coracle_storage::MachineId;
use serde::{Deserialize, Serialize};

use crate::{Wire, WireError};

/// First byte of an envelope. Versions without envelopes take it for an unknown version, and send an empty response.
const MARK: u8 = 0xa5;

/// An [`Inquiry`](crate::Inquiry) or its response, tagged with the sender's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender's state machine, or `None` if it does not host the group.
    pub machine: Option<MachineId>,
    /// The encoded message; empty if the sender is not ready to respond.
    pub message: Bytes,
}

impl Wire for MachineId {}
impl Wire for (Option<MachineId>, Bytes) {}

impl Wire for Envelope {
    fn encode(&self) -> Bytes {
        [&[MARK][..], &(self.machine.clone(), self.message.clone()).encode()].concat().into()
    }

    fn decode(bytes: &[u8]) -> Result<Envelope, WireError> {
        let fields =
            bytes.strip_prefix(&[MARK]).ok_or_else(|| WireError::Undecodable("invalid message envelope".to_owned()))?;
        Wire::decode(fields).map(|(machine, message)| Envelope { machine, message })
    }
}
