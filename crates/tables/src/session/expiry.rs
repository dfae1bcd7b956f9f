//! The log entry that drops idle sessions' replies, for both the key-value and typed state machines (C22).

use bytes::Bytes;
use coracle_core::{ClusterFormat, Index};

/// Tag byte for the command and its query. Nodes encode client requests themselves, and never with this tag.
const TAG: u8 = 9;

/// Drops the replies of the sessions that no entry after this index has used.
///
/// The same bytes, sent as a query, ask whether there are any such replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyExpiry(pub Index);

impl ReplyExpiry {
    /// The first cluster format in which the command has an effect.
    pub const FORMAT: ClusterFormat = ClusterFormat::V0_2_0;

    /// Encodes the command or query.
    pub fn encode(self) -> Bytes {
        [&[TAG][..], &self.0.0.to_be_bytes()].concat().into()
    }

    /// Decodes the command or query. Returns `None` for any other.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<ReplyExpiry> {
        let index = bytes.strip_prefix(&[TAG])?.try_into().ok()?;
        Some(ReplyExpiry(Index(u64::from_be_bytes(index))))
    }

    /// Encodes the response to the command or query, which tells whether it has found any replies.
    pub fn response(has_found: bool) -> Bytes {
        Bytes::from_static(if has_found { &[TAG, 1] } else { &[TAG, 0] })
    }
}
