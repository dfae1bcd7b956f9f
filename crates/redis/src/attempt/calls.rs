//! Commands of a transaction or script, which share one attempt.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_level::Error;

use super::{Attempt, Effect, KEPT_BYTES_MAX};
use crate::{
    command, cpu, execute,
    node::MESSAGES_MAX,
    resp::{Reply, Request},
    work::Failure,
};

/// Writes of an attempt at an earlier point.
pub(crate) struct Savepoint {
    writes: BTreeMap<Bytes, Effect>,
    written_bytes: usize,
    cleared: usize,
    messages: usize,
}

impl Attempt {
    /// Executes a command, and returns its reply, which may be an error.
    ///
    /// # Errors
    /// If the store has failed, or the commands so far exceed a limit. The attempt must not be committed then.
    pub(crate) async fn call(&mut self, request: Request) -> Result<Reply, Error> {
        // A command may visit all earlier writes.
        cpu::spend(command::cost(&request).saturating_add(self.written_bytes)).await;
        let work = command::work(&self.node, request);
        let reply = match execute::perform(self, work).await {
            Ok(reply) | Err(Failure::Command(reply)) => reply,
            Err(Failure::Store(error)) => return Err(error),
        };
        self.reply_bytes += reply.bytes();
        for (limit, max, got) in [
            ("transaction or script reply size", KEPT_BYTES_MAX, self.reply_bytes),
            ("transaction or script write size", KEPT_BYTES_MAX, self.written_bytes),
            ("messages per transaction", MESSAGES_MAX, self.messages.len()),
        ] {
            if got > max {
                return Err(Error::LimitExceeded { limit: limit.to_owned(), max: max as u64, got: got as u64 });
            }
        }
        self.keep(0).await?;
        Ok(reply)
    }

    pub(crate) fn savepoint(&self) -> Savepoint {
        let (cleared, messages) = (self.cleared.len(), self.messages.len());
        Savepoint { writes: self.writes.clone(), written_bytes: self.written_bytes, cleared, messages }
    }

    /// Discards the writes since a savepoint. The reads stay, because the reply depends on them.
    pub(crate) fn roll_back(&mut self, Savepoint { writes, written_bytes, cleared, messages }: Savepoint) {
        (self.writes, self.written_bytes) = (writes, written_bytes);
        self.cleared.truncate(cleared);
        self.messages.truncate(messages);
    }
}
