//! Encodings for user administration and for requests on a user's behalf, which require cluster format 3.
//!
//! | Message | Contents |
//! |---|---|
//! | User administration command | 3, [`UserCommand`] |
//! | Reply to it | 3, `Result<()>` |
//! | Command on a user's behalf | 4, the user's ID (u64), a version 1 or 2 command |
//! | Query on a user's behalf, in any format | 4, the user's ID (u64), a version 1 or 2 query |

use bytes::Bytes;
use coracle_kv::{Error, ReadRequest, Result, Revision, UserCommand, UserId};

use super::{BUFFER_BYTES, decode, encode, encode_lookup, encode_query, encode_reply, encode_updated, is_update};
use crate::command::Query;

/// Tag byte for user administration commands and their replies.
const VERSION: u8 = 3;
/// Tag byte for a request on a user's behalf.
const OF_USER: u8 = 4;
/// Length of that tag plus the user ID.
const HEAD_BYTES: usize = 9;

/// Encodes a user administration command, for the log.
pub fn encode_user_command(command: &UserCommand) -> Bytes {
    encode(VERSION, command, BUFFER_BYTES)
}

/// Returns whether a log entry's command changes users.
pub fn is_user_command(bytes: &[u8]) -> bool {
    bytes.first() == Some(&VERSION)
}

pub(crate) fn decode_user_command(bytes: &[u8]) -> Result<UserCommand> {
    decode(VERSION, "command about users", bytes)
}

/// Encodes the reply to a user administration command.
pub(crate) fn encode_administered(reply: &Result<()>) -> Bytes {
    encode(VERSION, reply, BUFFER_BYTES)
}

/// Decodes the reply to a user administration command.
///
/// # Errors
/// The error in the reply, or [`Error::Protocol`] if the bytes are not such a reply.
pub fn decode_administered(bytes: &[u8]) -> Result<()> {
    decode::<Result<()>>(VERSION, "reply to a command about users", bytes)?
}

/// Returns a buffer with the user prefix, if any, and room for `bytes` more.
pub(super) fn begin(user: Option<UserId>, bytes: usize) -> Vec<u8> {
    let Some(user) = user else { return Vec::with_capacity(bytes) };
    let mut out = Vec::with_capacity(HEAD_BYTES + bytes);
    out.push(OF_USER);
    out.extend_from_slice(&user.0.to_le_bytes());
    out
}

/// Encodes a query on a user's behalf, so that it pins or releases that user's revision. A query without a user acts
/// for [`UserId::PROGRAM`].
pub fn encode_query_of(user: UserId, query: &Query) -> Bytes {
    with_user(user, &encode_query(query))
}

/// Encodes a lookup on a user's behalf, so that any revision it pins belongs to that user.
pub fn encode_lookup_of(user: UserId, at: Option<Revision>, lookup: &ReadRequest) -> Bytes {
    with_user(user, &encode_lookup(at, lookup))
}

fn with_user(user: UserId, query: &[u8]) -> Bytes {
    let mut out = begin(Some(user), query.len());
    out.extend_from_slice(query);
    out.into()
}

/// Splits a command or query into its user, if it names one, and the inner message.
pub(crate) fn split_user(bytes: &[u8]) -> (Option<UserId>, &[u8]) {
    if let Some((&OF_USER, rest)) = bytes.split_first()
        && let Some((user, command)) = rest.split_first_chunk()
    {
        return (Some(UserId(u64::from_le_bytes(*user))), command);
    }
    (None, bytes)
}

/// Encodes an error as the reply to a version 1 or 2 command.
pub(crate) fn encode_failure(command: &[u8], error: Error) -> Bytes {
    if is_update(command) { encode_updated(&Err(error)) } else { encode_reply(&Err(error)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, encode_command, encode_command_of, encode_update, encode_update_of};
    use coracle_kv::{SessionId, UserChange, UserRole, WriteRequest};

    #[test]
    fn command_of_a_user_is_the_same_command_after_its_id() {
        let user = Some(UserId(258));
        let command = Command::CloseSession { session: SessionId(5) };
        let bytes = encode_command_of(user, &command);
        assert_eq!(bytes[..HEAD_BYTES], *b"\x04\x02\x01\0\0\0\0\0\0");
        assert_eq!(split_user(&bytes), (user, &encode_command(&command)[..]));
        let update = WriteRequest::Grant(std::time::Duration::from_secs(1));
        let plain = encode_update(&update, None);
        assert_eq!(split_user(&encode_update_of(user, &update, None)), (user, &plain[..]));
        for other in [&plain[..], b"", b"\x04\0"] {
            assert_eq!(split_user(other), (None, other));
        }
    }

    #[test]
    fn command_about_users_keeps_its_encoding() {
        let roles = vec![UserRole::Read(Bytes::from("a")), UserRole::Admin];
        let change = UserChange { roles: Some(roles), has_certificate: Some(true), ..UserChange::default() };
        let command = UserCommand::Set { name: "n".to_owned(), change };
        let expected =
            b"\x03\0\0\0\0\x01\0\0\0\0\0\0\0n\x01\x02\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0a\x02\0\0\0\0\0\x01\x01";
        let bytes = encode_user_command(&command);
        assert_eq!(bytes[..], expected[..]);
        assert_eq!(decode_user_command(&bytes), Ok(command));
        assert_eq!(decode_administered(&encode_administered(&Ok(()))), Ok(()));
        let refused = Err(Error::Rejected("no".to_owned()));
        assert_eq!(decode_administered(&encode_administered(&refused)), refused);
    }
}
