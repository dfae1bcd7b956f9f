//! Encodings of commands about users and of users, which a cluster supports from format 3 on.
//!
//! | Message | Contents |
//! |---|---|
//! | Command about users | 3, [`UserCommand`] |
//! | Reply to it | 3, `Result<()>` |
//! | Command of a user | 4, the user's ID (u64), a command of version 1 or 2 |
//! | Query of a user, in any format | 4, the user's ID (u64), a query of version 1 or 2 |

use bytes::Bytes;

use super::{BUFFER_BYTES, decode, encode, encode_lookup, encode_query, encode_reply, encode_updated, is_update};
use crate::{
    api::{Error, ReadRequest, Result, Revision, User, UserCommand, UserId},
    machine::command::Query,
};

/// First byte of a command about users, and of its reply.
const VERSION: u8 = 3;
/// First byte of a command of a user.
const OF_USER: u8 = 4;
/// Length of the bytes before a user's command.
const HEAD_BYTES: usize = 9;

/// Encodes a command about users, for the log.
pub fn encode_user_command(command: &UserCommand) -> Bytes {
    encode(VERSION, command, BUFFER_BYTES)
}

/// Returns whether a log entry's command changes users.
#[doc(hidden)]
pub fn is_user_command(bytes: &[u8]) -> bool {
    bytes.first() == Some(&VERSION)
}

pub(crate) fn decode_user_command(bytes: &[u8]) -> Result<UserCommand> {
    decode(VERSION, "command about users", bytes)
}

/// Encodes the reply to a command about users.
pub(crate) fn encode_administered(reply: &Result<()>) -> Bytes {
    encode(VERSION, reply, BUFFER_BYTES)
}

/// Decodes the reply to a command about users.
///
/// # Errors
/// The error in the reply, or [`Error::Protocol`] if the bytes are not such a reply.
pub fn decode_administered(bytes: &[u8]) -> Result<()> {
    decode::<Result<()>>(VERSION, "reply to a command about users", bytes)?
}

/// Encodes a user for a row of the store. `version` is the version of the row.
pub(crate) fn encode_user(version: u8, user: &User) -> Bytes {
    encode(version, user, BUFFER_BYTES)
}

pub(crate) fn decode_stored_user(version: u8, bytes: &[u8]) -> Result<User> {
    decode(version, "user", bytes)
}

/// Returns a buffer with the beginning of a command, and room for `bytes` after it.
pub(super) fn begin(user: Option<UserId>, bytes: usize) -> Vec<u8> {
    let Some(user) = user else { return Vec::with_capacity(bytes) };
    let mut out = Vec::with_capacity(HEAD_BYTES + bytes);
    out.push(OF_USER);
    out.extend_from_slice(&user.0.to_le_bytes());
    out
}

/// Encodes a query on behalf of a user, who then holds the revision that the query pins or releases. A query without a
/// user acts for [`UserId::PROGRAM`].
pub fn encode_query_of(user: UserId, query: &Query) -> Bytes {
    with_user(user, &encode_query(query))
}

/// Encodes a lookup on behalf of a user, who then holds the revision that the lookup pins.
pub fn encode_lookup_of(user: UserId, at: Option<Revision>, lookup: &ReadRequest) -> Bytes {
    with_user(user, &encode_lookup(at, lookup))
}

fn with_user(user: UserId, query: &[u8]) -> Bytes {
    let mut out = begin(Some(user), query.len());
    out.extend_from_slice(query);
    out.into()
}

/// Splits a command or a query into the user and the message itself. Other messages have no user.
pub(crate) fn split_user(bytes: &[u8]) -> (Option<UserId>, &[u8]) {
    if let Some((&OF_USER, rest)) = bytes.split_first()
        && let Some((user, command)) = rest.split_first_chunk()
    {
        return (Some(UserId(u64::from_le_bytes(*user))), command);
    }
    (None, bytes)
}

/// Encodes an error as the reply to a command of version 1 or 2.
pub(crate) fn encode_failure(command: &[u8], error: Error) -> Bytes {
    if is_update(command) { encode_updated(&Err(error)) } else { encode_reply(&Err(error)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        api::{SessionId, UserChange, UserRole, WriteRequest},
        machine::command::{Command, encode_command, encode_command_of, encode_update, encode_update_of},
    };

    #[test]
    fn command_of_a_user_is_the_same_command_after_its_id() {
        let (user, command) = (Some(UserId(258)), Command::CloseSession { session: SessionId(5) });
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
