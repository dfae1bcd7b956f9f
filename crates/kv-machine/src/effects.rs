//! Applies procedure effects.

use bytes::Bytes;
use coracle_core::ClusterFormat::V0_1_3;
use coracle_kv::{
    Effect, Effects, Expiry, WriteResponse,
    procedure::{Expected, Margin, Notice, Splice, fingerprint},
};

use super::{
    LevelMachine,
    commit::Cause,
    head::{KeyExpiry, StoredValue, ValueHead},
    transaction::{Fallible, Transaction},
};
use crate::internal::probes;

impl LevelMachine {
    pub(super) fn apply_effects(&mut self, index: u64, effects: &Effects) -> Fallible<WriteResponse> {
        for expected in &effects.expected {
            let is_expected =
                self.current(&expected.key, expected.value.is_some(), |found| self.is_expected(found, expected))?;
            self.meter.check()?;
            if probes::EXPECTED_KEY_CHANGED.finds(!is_expected) {
                self.procedures.notify(|| Notice::Conflict(expected.key.clone()));
                return Ok(WriteResponse::Conflict(Some(expected.key.clone())));
            }
        }
        if probes::PROCEDURE_CONDITION_FAILED.finds(!self.check_conditions(&effects.conditions)?.0) {
            return Ok(WriteResponse::Conflict(None));
        }
        Ok(match self.transact(index, Cause::Steps, |machine, it| machine.write_effects(it, effects))? {
            (None, revision) => WriteResponse::Completed(revision, effects.reply.clone()),
            (conflict, _) => WriteResponse::Conflict(conflict),
        })
    }

    /// Adds the effects to a transaction. If a patch or an edit does not fit, adds nothing and returns its key.
    fn write_effects(&self, transaction: &mut Transaction<'_>, effects: &Effects) -> Fallible<Option<Bytes>> {
        let (margin, writes) =
            if self.format >= V0_1_3 { effects.split_margin() } else { (Margin::None, &effects.writes[..]) };
        transaction.set_margin(margin);
        transaction.reserve(writes.len());
        for (key, effect) in writes {
            match effect {
                Effect::Put(value, expiry) => {
                    let expiry = self.expiry.key_expiry(*expiry, || transaction.expiry(key))?;
                    transaction.put(key, value, expiry)?;
                }
                Effect::Expire(expiry) => drop(self.set_expiry(transaction, key, *expiry)?),
                Effect::Delete => drop(transaction.delete(key)?),
                Effect::Release => transaction.release(key)?,
                Effect::Edit(splices, expiry) => {
                    let edit = |old: StoredValue| Some((Splice::apply_all(splices, &old.value)?, old.head));
                    let Some((value, old)) = transaction.get(key)?.and_then(edit) else {
                        transaction.discard();
                        return Ok(Some(key.clone()));
                    };
                    transaction.overwrite(key, old, &value, self.expiry.key_expiry(*expiry, || Ok(old.expiry))?)?;
                }
            }
            self.meter.check()?;
        }
        for patch in &effects.patches {
            let patched =
                transaction.get(&patch.key)?.and_then(|old| Some((patch.apply(&old.value)?, old.head.expiry)));
            let Some((value, expiry)) = patched else {
                transaction.discard();
                return Ok(Some(patch.key.clone()));
            };
            transaction.put(&patch.key, &value, expiry)?;
            self.meter.check()?;
        }
        Ok(None)
    }

    fn is_expected(&self, found: Option<(ValueHead, &[u8])>, expected: &Expected) -> bool {
        let Some((head, value)) = found else { return expected.value.is_none() };
        let has_expiry = |expiry| match expiry {
            Expiry::After(ttl) => head.expiry == KeyExpiry::At(self.expiry.key_deadline(ttl)),
            expiry => expiry == Expiry::from(head.expiry),
        };
        expected.value.is_some_and(|it| it == fingerprint(value)) && expected.expiry.is_none_or(has_expiry)
    }
}
