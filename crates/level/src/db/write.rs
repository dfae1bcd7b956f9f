//! The way of a write: hooks, the choice of a request that the cluster supports, and attempts until the outcome is known.

use std::{future::Future, time::Duration};

use super::{hooks::Hooks, retry::Attempts, session::is_session_full, steps::plain_ops, store::Store};
use crate::{
    Committed, Error, IdempotencyKey, Op, Outcome, Result, Step, StepResult, Transaction, Txn, WriteBatch,
    WriteRequest, WriteResponse,
};

/// Pause before a write is repeated whose session had no room for the reply.
const FULL_SESSION_PAUSE: Duration = Duration::from_millis(20);

impl Store {
    /// Commits a batch, and runs the hooks.
    pub(crate) async fn write(&self, hooks: &Hooks, batch: WriteBatch) -> Result<Committed> {
        if hooks.is_empty() {
            return self.commit(batch.into_ops()).await;
        }
        let steps = hooks.before(batch.into_steps())?;
        let committed = self.commit(plain_ops(steps.clone())).await?;
        hooks.after(committed.revision, &steps);
        Ok(committed)
    }

    /// Commits changes: as operations, which every cluster supports, or as steps if they are no operations.
    async fn commit(&self, changes: std::result::Result<Vec<Op>, Vec<Step>>) -> Result<Committed> {
        let ops = match changes {
            Ok(ops) => ops,
            Err(then) => {
                let transaction = Transaction { then, ..Transaction::default() };
                return Ok(committed(&self.execute(transaction).await?));
            }
        };
        let txn = Txn { ops };
        let committed = self.send(|once| self.kv().commit(txn.clone(), Some(once))).await?;
        self.saw(committed.revision);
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
        hooks.after(outcome.revision, if outcome.held { &transaction.then } else { &transaction.otherwise });
        Ok(outcome)
    }

    async fn execute(&self, transaction: Transaction) -> Result<Outcome> {
        match self.update(WriteRequest::Transaction(transaction)).await? {
            WriteResponse::Transaction(outcome) => {
                self.saw(outcome.revision);
                Ok(outcome)
            }
            _ => Err(mismatched_update()),
        }
    }

    /// Sends a state-changing request, which takes effect once.
    pub(super) async fn update(&self, update: WriteRequest) -> Result<WriteResponse> {
        self.send(|once| self.kv().update(update.clone(), Some(once))).await
    }

    /// Repeats a write until its outcome is known, or until the deadline. All attempts have the same sequence number, so that the write takes effect once (C22).
    async fn send<T, F>(&self, attempt: impl Fn(IdempotencyKey) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let sessions = self.sessions.pool();
        let mut attempts = Attempts::new(&self.options);
        let write = sessions.begin(&**self.kv(), 1, &mut attempts).await?;
        let mut may_have_committed = false;
        loop {
            let once = write.once();
            let error = match attempts.call(attempt(once)).await {
                Ok(response) => return Ok(response),
                // The write had no effect. The replies to others are deleted when all earlier writes have ended, so the oldest one would wait in vain.
                Err(error) if is_session_full(&error) && once.floor + 1 < once.sequence => {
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

/// Returns the result of a transaction in the form of [`Kv::commit`](crate::Kv::commit).
pub(super) fn committed(outcome: &Outcome) -> Committed {
    let integers = outcome.results.iter().filter_map(|result| match result {
        StepResult::Integer(sum) => Some(*sum),
        _ => None,
    });
    Committed { revision: outcome.revision, integers: integers.collect() }
}

/// Returns the error for a write whose last attempt failed after an earlier one may have committed.
pub(super) fn unknown_after(error: &Error) -> Error {
    Error::Unknown(format!("an earlier attempt got no response, and the last one failed: {error}"))
}

/// Returns the error for a response to another kind of update. The update may have taken effect.
pub(super) fn mismatched_update() -> Error {
    Error::Unknown("the response belongs to another kind of request".to_owned())
}
