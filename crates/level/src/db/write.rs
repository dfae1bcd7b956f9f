//! The write path: hooks, then retries until the outcome is known.

use std::time::Duration;

use super::{WriteBatch, hooks::Hooks, retry::Attempts, retrying_kv::RetryingKv};
use crate::api::{
    Answer, Call, Committed, Condition, Error, Outcome, Result, Transaction, WriteRequest, WriteResponse,
};

/// Pause before a write is repeated whose session had no room for the reply.
const FULL_SESSION_PAUSE: Duration = Duration::from_millis(20);

impl RetryingKv {
    /// Applies a batch unconditionally, and runs the hooks.
    pub(crate) async fn write(&self, hooks: &Hooks, batch: WriteBatch) -> Result<Committed> {
        let (steps, after) = batch.prepare(hooks)?;
        let committed: Committed = self.send(Call::write(steps, None)).await?.try_into()?;
        self.saw(committed.revision);
        after.run(committed.revision);
        Ok(committed)
    }

    /// Executes a transaction, and runs the hooks.
    pub(crate) async fn transact(
        &self,
        hooks: &Hooks,
        conditions: Vec<Condition>,
        then: WriteBatch,
        otherwise: WriteBatch,
    ) -> Result<Outcome> {
        let ((then, after_then), (otherwise, after_otherwise)) = (then.prepare(hooks)?, otherwise.prepare(hooks)?);
        let transaction = Transaction { conditions, then, otherwise };
        let outcome: Outcome = self.update(WriteRequest::Transaction(transaction)).await?.try_into()?;
        self.saw(outcome.revision);
        let after = if outcome.succeeded() { after_then } else { after_otherwise };
        after.run(outcome.revision);
        Ok(outcome)
    }

    /// Sends a write request, which is applied at most once.
    pub(super) async fn update(&self, update: WriteRequest) -> Result<WriteResponse> {
        self.send(Call::Update { update, once: None }).await?.try_into()
    }

    /// Retries a write until its outcome is known or the deadline passes.
    /// All attempts share one sequence number, so the write is applied at most once (C22).
    async fn send(&self, call: Call) -> Result<Answer> {
        let sessions = self.sessions.pool();
        let mut attempts = Attempts::new(&self.options);
        let write = sessions.begin(&**self.kv(), 1, &mut attempts).await?;
        let mut may_have_committed = false;
        loop {
            let key = write.idempotency_key();
            let error = match attempts.call(self.kv().call(call.clone().with_idempotency_key(key))).await {
                Ok(response) => return Ok(response),
                // The write had no effect. The replies to others are deleted when all earlier writes have ended, so the
                // oldest one would wait in vain.
                Err(error) if error.is_session_full() && key.floor + 1 < key.sequence => {
                    Error::Busy { retry_after: FULL_SESSION_PAUSE }
                }
                Err(error) => error,
            };
            may_have_committed |= error.has_unknown_outcome();
            if attempts.pause(&error).await {
                continue;
            }
            return Err(match error {
                Error::SessionExpired(_) => {
                    sessions.forget(&write);
                    error
                }
                // The log decided these errors, and replicas return them for every attempt.
                Error::NotAnInteger { .. }
                | Error::QuotaExceeded { .. }
                | Error::LeaseExpired(_)
                | Error::SnapshotGone(_)
                | Error::Unknown(_) => error,
                error if may_have_committed => unknown_after(&error),
                error => error,
            });
        }
    }
}

/// Returns the error for a write whose last attempt failed after an earlier one may have committed.
pub(super) fn unknown_after(error: &Error) -> Error {
    Error::Unknown(format!("an earlier attempt got no response, and the last one failed: {error}"))
}
