//! Execution of the effects of procedures.

use bytes::Bytes;
use coracle_storage::Result;

use super::{
    LevelMachine, command,
    commit::Cause,
    head::{KeyExpiry, ValueHead},
    transaction::{Failure, Transaction, separate},
};
use crate::api::{
    Effect, Effects, Expiry, IdempotencyKey, Revision, WriteRequest, WriteResponse,
    procedure::{Expected, Notice, fingerprint},
};

impl LevelMachine {
    /// Executes `update`, which holds `effects`. Returns the encoded reply.
    pub(super) fn execute_effects(
        &mut self,
        index: u64,
        update: &WriteRequest,
        effects: &Effects,
        once: Option<IdempotencyKey>,
    ) -> Result<Bytes> {
        let execute = |machine: &mut LevelMachine| {
            let updated = separate(machine.update(index, update))?;
            // After a conflict, the procedure runs again under the same key.
            Ok((command::encode_updated(&updated), !matches!(updated, Ok(WriteResponse::Conflict(_)))))
        };
        let Some(once) = once else { return Ok(execute(self)?.0) };
        let reply = self.execute_in_session(index, once, 0, execute, |error| command::encode_updated(&Err(error)))?;
        if effects.is_announced
            && self.procedures.has_subscribers()
            && let Ok(WriteResponse::Completed(revision, reply)) = command::decode_updated(&reply)
        {
            self.procedures.notify(|| Notice::Completed { once, revision, reply });
        }
        Ok(reply)
    }

    pub(super) fn apply_effects(
        &mut self,
        index: u64,
        effects: &Effects,
    ) -> std::result::Result<WriteResponse, Failure> {
        for expected in &effects.expected {
            if !self.current(&expected.key, |found| self.is_expected(found, expected))? {
                self.procedures.notify(|| Notice::Conflict(expected.key.clone()));
                return Ok(WriteResponse::Conflict(Some(expected.key.clone())));
            }
        }
        if !self.check_conditions(&effects.conditions)?.0 {
            return Ok(WriteResponse::Conflict(None));
        }
        let mut transaction = Transaction::new(&*self.kv, &self.batch, Revision(index), self.expiry.expired_at());
        transaction.reserve(effects.writes.len());
        for (key, effect) in &effects.writes {
            match effect {
                Effect::Put(value, expiry) => {
                    let expiry = self.expiry.key_expiry(*expiry, || transaction.expiry(key))?;
                    transaction.put(key, value, expiry)?;
                }
                Effect::Expire(expiry) => drop(self.set_expiry(&mut transaction, key, *expiry)?),
                Effect::Delete => drop(transaction.delete(key)?),
                Effect::Release => transaction.release(key)?,
            }
        }
        for patch in &effects.patches {
            let patched =
                transaction.get(&patch.key)?.and_then(|old| Some((patch.apply(&old.value)?, old.head.expiry)));
            let Some((value, expiry)) = patched else { return Ok(WriteResponse::Conflict(Some(patch.key.clone()))) };
            transaction.put(&patch.key, &value, expiry)?;
        }
        let changes = transaction.into_changes();
        self.size.check(&changes)?;
        let is_changed = self.commit(index, changes, Cause::Steps)?;
        Ok(WriteResponse::Completed(Revision(if is_changed { index } else { index - 1 }), effects.reply.clone()))
    }

    fn is_expected(&self, found: Option<(ValueHead, &[u8])>, expected: &Expected) -> bool {
        let Some((head, value)) = found else { return expected.value.is_none() };
        let has_expiry = |expiry| match expiry {
            Expiry::After(ttl) => head.expiry == KeyExpiry::At(self.expiry.deadline(ttl)),
            expiry => expiry == Expiry::from(head.expiry),
        };
        expected.value == Some(fingerprint(value)) && expected.expiry.is_none_or(has_expiry)
    }
}
