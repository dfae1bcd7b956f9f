//! The write path: hooks, then retries until the outcome is known.

use coracle_kv::{Answer, Call, Committed, Condition, Outcome, Result, Transaction, WriteRequest, WriteResponse};

use super::{WriteBatch, hooks::Hooks, retrying_kv::RetryingKv, session::KvHost};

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

    /// Retries a write until its outcome is known or the deadline passes. It is applied at most once (C22).
    async fn send(&self, call: Call) -> Result<Answer> {
        let kv = &**self.kv();
        let attempt = |key| kv.call(call.clone().with_idempotency_key(key));
        self.sessions.shared.pool.send(&KvHost(kv), &self.options, attempt).await
    }
}
