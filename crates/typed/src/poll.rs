//! Polls: queries that repeat the queries on which clients wait, many at a time. They stay within one process.
//!
//! The response holds the time that the state machine has spent (u64, in nanoseconds), and then an item per query: the
//! answer's index and hash (u64 each), followed by the encoded index and answer if they are small.

use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    codec::token::{Token, take_value},
    wire::{Items, MARK, Query, Response},
};

const POLL_MARK: [u8; 3] = [MARK[0], MARK[1], 7];
/// Maximum size of an answer that a poll returns. Each waiter fetches a larger one, within its own memory budget.
pub const POLLED_BYTES_MAX: usize = 4 << 10;
/// Time after which a poll leaves its remaining queries to the next one, so that commands can run.
const POLL_TIME_MAX: Duration = Duration::from_millis(2);

/// Identifies an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The index of the last entry that it reflects.
    pub index: u64,
    /// The XXH3 hash of its encoding.
    pub hash: u64,
}

impl Seen {
    /// Stands for a failure, which every waiter has to see.
    const FAILURE: Seen = Seen { index: u64::MAX, hash: 0 };

    /// Identifies an encoded pair of an index and an answer.
    pub fn of(value: &[u8]) -> Seen {
        split(value).map_or(Seen::FAILURE, |(index, answer)| Seen { index, hash: xxh3_64(answer) })
    }

    /// Returns whether this is news to a client that has `known`. An answer from the same state is not, even if a
    /// `HashMap` has changed its order.
    pub fn follows(self, known: Option<Seen>) -> bool {
        known.is_none_or(|known| self.hash != known.hash && self.index > known.index)
    }
}

/// One query's result in a poll.
#[derive(Clone, Debug)]
pub struct Polled {
    /// The answer's identity.
    pub seen: Seen,
    /// The encoded index and answer, or `None` if they are large, or the query has failed.
    pub value: Option<Bytes>,
}

/// Returns the integer in an encoded pair of an index and an answer, where it may be in an enum variant. A negative one
/// counts as 0.
pub fn count_in(value: &[u8]) -> Option<u64> {
    let (_, mut answer) = split(value)?;
    let mut rest = answer;
    if Token::take(&mut rest)? == Token::Map(1) {
        take_value(&mut rest)?;
        answer = rest;
    }
    rmp::decode::read_int::<i128, _>(&mut answer).ok().map(|count| u64::try_from(count).unwrap_or(0))
}

fn split(mut value: &[u8]) -> Option<(u64, &[u8])> {
    Token::take(&mut value).filter(|token| *token == Token::Array(2))?;
    Some((rmp::decode::read_int(&mut value).ok()?, value))
}

/// Encodes a poll for these encoded queries of the application.
pub fn encode_poll<'a>(queries: impl Iterator<Item = &'a [u8]>) -> Bytes {
    let mut out = POLL_MARK.to_vec();
    queries.for_each(|query| Items::put(&mut out, |out| out.put_slice(&Query::Ask(query).encode())));
    out.into()
}

/// Answers at least the first query in a poll. Returns `None` if `poll` is another kind of query.
pub fn answer_poll(poll: &[u8], mut respond: impl FnMut(&[u8]) -> Bytes) -> Option<Bytes> {
    let queries = Items(poll.strip_prefix(&POLL_MARK)?);
    let start = Instant::now();
    let mut out = vec![0; size_of::<u64>()];
    for query in queries {
        let response = respond(query);
        let value = if let Some(Response::Done(value)) = Response::decode(&response) { value } else { &[] };
        let seen = Seen::of(value);
        Items::put(&mut out, |out| {
            out.put_u64(seen.index);
            out.put_u64(seen.hash);
            out.put_slice(if value.len() <= POLLED_BYTES_MAX { value } else { &[] });
        });
        if start.elapsed() >= POLL_TIME_MAX {
            break;
        }
    }
    (&mut out[..]).put_u64(start.elapsed().as_nanos() as u64);
    Some(out.into())
}

/// Returns the time that a poll has taken, and its results in order.
pub fn decode_poll(mut response: &[u8]) -> (Duration, Vec<Polled>) {
    let spent = Duration::from_nanos(response.try_get_u64().unwrap_or(0));
    let results = Items(response).into_iter().map_while(|mut item| {
        let seen = Seen { index: item.try_get_u64().ok()?, hash: item.try_get_u64().ok()? };
        // A copy, because a slow client would otherwise keep the whole response in memory.
        Some(Polled { seen, value: (!item.is_empty()).then(|| Bytes::copy_from_slice(item)) })
    });
    (spent, results.collect())
}
