//! Answers queries, except for the part that needs the application.

use bytes::Bytes;
use coracle_core::Index;
use serde::{Serialize, de::DeserializeOwned};

use super::{Ledger, put_response};
use crate::{
    codec::Encoding,
    wire::{Ineffective, Query, Response},
};

/// Initial buffer capacity for an answer.
const ANSWER_BYTES: usize = 64;

/// The work that a query leaves to the caller.
pub enum Asked<Q> {
    /// The query has this response.
    Done(Bytes),
    /// Ask the application, and pass its answer to [`Ledger::answer`].
    Application(Q),
    /// Respond with a [`Dump`](crate::internal::Dump).
    Dump,
    /// Respond with the applied index and a snapshot.
    Snapshot,
}

impl Ledger {
    /// Decodes a query.
    pub fn query<Q: Serialize + DeserializeOwned>(&self, query: &[u8]) -> Asked<Q> {
        Asked::Done(match Query::decode(query) {
            Some(Query::Version) if self.options.migrates_early && self.encoding == Encoding::Lossless => {
                self.encode(&self.version())
            }
            Some(Query::Version) => self.encode(&self.status.versions.accepted().0),
            Some(_) if !self.status.unconfirmed.is_empty() => Response::Unconfirmed.encode(),
            Some(Query::Ask(payload)) => match Encoding::Lossless.decode(payload) {
                Ok(query) => return Asked::Application(query),
                Err(why) => Response::Invalid(&why).encode(),
            },
            Some(Query::Reply(session, sequence)) => {
                let reply = self.sessions.reply(session, sequence);
                reply.map_or_else(|| Response::SessionExpired.encode(), Bytes::copy_from_slice)
            }
            Some(Query::Ineffective(from, to)) => {
                let indexes = self.ineffective.range(from.0..).copied().take_while(|index| *index <= to.0);
                let ineffective: Ineffective = (self.ineffective_from, indexes.collect());
                self.encode(&ineffective)
            }
            Some(Query::Dump) => return Asked::Dump,
            Some(Query::Snapshot) => return Asked::Snapshot,
            None => self.sessions.preview_expiry(query).unwrap_or_else(|| Response::Undecodable.encode()),
        })
    }

    /// Encodes the answer to an application's query.
    pub fn answer(&self, applied: Index, answer: &impl Serialize) -> Bytes {
        self.encode(&(applied.0, answer))
    }

    fn encode(&self, answer: &impl Serialize) -> Bytes {
        let mut out = Vec::with_capacity(ANSWER_BYTES);
        put_response(Encoding::Lossless, answer, usize::MAX, &mut out);
        out.into()
    }
}
