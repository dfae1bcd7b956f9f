//! Translation between a [`Call`] and the state machine's commands and queries.

use bytes::Bytes;
use coracle_kv::{Answer, Call, Error, ReadAt, Result, SessionLimits, UserId, WriteRequest};

use super::{
    Command, CommandReply, Query, QueryReply, cap::encode_capped, decode_answer, decode_found, decode_reply,
    decode_updated, encode_command_of, encode_lookup_of, encode_query, encode_query_of, encode_update_of,
};
use crate::unknown_variant;

/// Decodes the state machine's response to an [`EncodedCall`].
pub type Decode = fn(&[u8]) -> Result<Answer>;

/// A [`Call`] in the form that the state machine executes.
#[derive(Debug)]
pub enum EncodedCall {
    /// A command to append to the log.
    Command(Bytes, Decode),
    /// A query to run on one replica.
    Query(Bytes, ReadAt, Decode),
}

/// Encodes a call. Commands name `author`, and snapshots belong to `holder`.
///
/// # Errors
/// [`Error::Unsupported`] for [`Call::After`], which needs [`encode_ordered`](super::encode_ordered).
#[deny(clippy::wildcard_enum_match_arm)]
pub fn encode_call(call: Call, author: Option<UserId>, holder: UserId, limits: SessionLimits) -> Result<EncodedCall> {
    let command = |command| EncodedCall::Command(encode_command_of(author, &command), command_answer);
    let read = |at, query| EncodedCall::Query(encode_query(&query), at, query_answer);
    Ok(match call {
        Call::GetMany { at, keys } => read(at, Query::GetMany { at: at.revision(), keys }),
        Call::ContainsMany { at, keys } => read(at, Query::ContainsMany { at: at.revision(), keys }),
        Call::Page { at, scan } => read(at, Query::Page { at: at.revision(), scan }),
        Call::Lookup { at, lookup } => {
            let query = encode_lookup_of(holder, at.revision(), &lookup);
            EncodedCall::Query(query, at, |bytes| decode_found(bytes).map(Answer::Found))
        }
        Call::Snapshot { .. } => {
            EncodedCall::Query(encode_query_of(holder, &Query::Hold), ReadAt::Linearizable, query_answer)
        }
        Call::Release(revision) => {
            EncodedCall::Query(encode_query_of(holder, &Query::Release(revision)), ReadAt::Stale, query_answer)
        }
        Call::Commit { txn, once } => command(Command::Txn { txn, once }),
        Call::OpenSession => command(Command::OpenSession { limits }),
        Call::CloseSession(session) => command(Command::CloseSession { session }),
        Call::Update { update, once } => {
            let author = if let (WriteRequest::Effects(effects), Some(UserId::PROGRAM)) = (&update, author) {
                Some(effects.author)
            } else {
                author
            };
            let command = encode_update_of(author, &update, once);
            EncodedCall::Command(command, |bytes| decode_updated(bytes).map(Answer::Updated))
        }
        Call::Capped { bytes_max, read } => match encode_call(*read, author, holder, limits)? {
            EncodedCall::Query(query, at, decode) => EncodedCall::Query(encode_capped(bytes_max, &query), at, decode),
            EncodedCall::Command(..) => return Err(Error::not_implemented("capped writes")),
        },
        Call::After { .. } => return Err(Error::not_implemented("ordered writes")),
        _ => unknown_variant(),
    })
}

fn command_answer(bytes: &[u8]) -> Result<Answer> {
    Ok(match decode_reply(bytes)? {
        CommandReply::Committed(committed) => Answer::Committed(committed),
        CommandReply::SessionOpened(session) => Answer::Session(session),
        CommandReply::SessionClosed => Answer::Done,
    })
}

fn query_answer(bytes: &[u8]) -> Result<Answer> {
    Ok(match decode_answer(bytes)? {
        QueryReply::Values(values) => Answer::Values(values),
        QueryReply::Contained(found) => Answer::Contained(found),
        QueryReply::Page(page) => Answer::Page(page),
        QueryReply::Held(revision) => Answer::Snapshot(revision),
        QueryReply::Released => Answer::Done,
    })
}
