//! The write path: hooks, then retries until the outcome is known.

use std::time::Duration;

use super::{hooks::Hooks, retry::Attempts, retrying_kv::RetryingKv};
use crate::api::{Answer, Call, Committed, Error, Outcome, Result, Step, Transaction, WriteRequest, WriteResponse};

/// Pause before a write is repeated whose session had no room for the reply.
const FULL_SESSION_PAUSE: Duration = Duration::from_millis(20);

impl RetryingKv {
    /// Applies steps unconditionally, and runs the hooks.
    pub(crate) async fn write(&self, hooks: &Hooks, steps: Vec<Step>) -> Result<Committed> {
        let steps = hooks.before(steps)?;
        let written = if hooks.is_empty() { Vec::new() } else { steps.clone() };
        let committed: Committed = self.send(Call::write(steps, None)).await?.try_into()?;
        self.saw(committed.revision);
        hooks.after(committed.revision, &written);
        Ok(committed)
    }

    /// Executes a transaction, and runs the hooks.
    pub(crate) async fn transact(&self, hooks: &Hooks, mut transaction: Transaction) -> Result<Outcome> {
        if hooks.is_empty() {
            return self.execute(transaction).await;
        }
        transaction.then = hooks.before(transaction.then)?;
        transaction.otherwise = hooks.before(transaction.otherwise)?;
        let outcome = self.execute(transaction.clone()).await?;
        hooks.after(outcome.revision, if outcome.succeeded() { &transaction.then } else { &transaction.otherwise });
        Ok(outcome)
    }

    async fn execute(&self, transaction: Transaction) -> Result<Outcome> {
        let outcome: Outcome = self.update(WriteRequest::Transaction(transaction)).await?.try_into()?;
        self.saw(outcome.revision);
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
