//! Encodes a command that must follow an earlier write in its session. Requires cluster format 9.
//!
//! The encoding is the byte 5, the session ID (u64), the earlier write's sequence number (u64), and any other command.

use bytes::Bytes;
use coracle_kv::SessionId;

/// Tag byte for an ordered command.
const AFTER: u8 = 5;

/// Wraps an encoded command, so that replicas execute it only if `session` has a cached reply for the write `previous`.
pub fn encode_ordered(session: SessionId, previous: u64, command: &[u8]) -> Bytes {
    [&[AFTER][..], &session.0.to_le_bytes(), &previous.to_le_bytes(), command].concat().into()
}

/// Splits a command into its predecessor, if any, and the inner command.
pub(crate) fn split_previous(bytes: &[u8]) -> (Option<(SessionId, u64)>, &[u8]) {
    if let Some((&AFTER, rest)) = bytes.split_first()
        && let Some((session, rest)) = rest.split_first_chunk()
        && let Some((previous, command)) = rest.split_first_chunk()
    {
        return (Some((SessionId(u64::from_le_bytes(*session)), u64::from_le_bytes(*previous))), command);
    }
    (None, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordered_command_keeps_its_encoding() {
        let bytes = encode_ordered(SessionId(258), 7, b"\x01x");
        assert_eq!(bytes[..], *b"\x05\x02\x01\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01x");
        assert_eq!(split_previous(&bytes), (Some((SessionId(258), 7)), &b"\x01x"[..]));
        for other in [&b""[..], b"\x01x", &bytes[..16]] {
            assert_eq!(split_previous(other), (None, other));
        }
    }
}
