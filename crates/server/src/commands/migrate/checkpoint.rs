//! A temporary key in the target that tells whether an unanswered transaction was applied.
//!
//! Each transaction watches the key and sets it to its own number. Modifying the key therefore aborts a transaction
//! that is still on its way, and the number is then final.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

use super::connection::{Connection, Request, error_text, select};
use crate::common::exit::Outcome;

pub(super) const DATABASE: u64 = 0;

pub(super) struct Checkpoint {
    /// A name that is never reused, so that a delayed `DEL` cannot erase a later checkpoint.
    key: Bytes,
    /// The latest transaction's number.
    transaction: u64,
}

impl Checkpoint {
    pub(super) fn new() -> Checkpoint {
        let key = format!("coracle-copy-checkpoint:{:016x}", RandomState::new().hash_one(0));
        Checkpoint { key: key.into(), transaction: 0 }
    }

    /// Returns whether the user may watch, write and delete a checkpoint.
    pub(super) fn is_permitted(connection: &mut Connection) -> Outcome<bool> {
        let probe = Checkpoint::new();
        let key = || probe.key.clone();
        for request in [select(DATABASE), request!["DEL", key()], request!["UNWATCH"], request!["SET", key(), "0"]] {
            if error_text(&connection.ask(&request)?).is_some() {
                return Ok(false);
            }
        }
        let may_watch = error_text(&connection.ask(&request!["WATCH", key()])?).is_none();
        connection.call::<()>(&request!["UNWATCH"])?;
        probe.delete(connection)?;
        Ok(may_watch)
    }

    /// Prepares the connection for a transaction, and returns the request that the transaction must include.
    pub(super) fn watch(&mut self, connection: &mut Connection) -> Outcome<Request> {
        // If `WATCH` were pipelined with the transaction, both could arrive after the key was modified.
        connection.call_all::<()>(&[select(DATABASE), request!["WATCH", self.key.clone()]])?;
        self.transaction += 1;
        Ok(request!["SET", self.key.clone(), self.transaction.to_string()])
    }

    /// Returns whether the latest transaction was applied. If not, it never will be.
    pub(super) fn resolve(&self, connection: &mut Connection) -> Outcome<bool> {
        connection.call_all::<()>(&[select(DATABASE), request!["APPEND", self.key.clone(), "."]])?;
        let value: Option<String> = connection.call(&request!["GET", self.key.clone()])?;
        Ok(value.is_some_and(|value| value.trim_end_matches('.').parse() == Ok(self.transaction)))
    }

    pub(super) fn delete(self, connection: &mut Connection) -> Outcome {
        connection.call_all::<()>(&[select(DATABASE), request!["DEL", self.key]]).map(drop)
    }
}
