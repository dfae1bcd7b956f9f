//! The compact log and wire encoding of unconditional writes. Callers build [`Step`]s, and [`Call::write`] converts
//! them.
//!
//! [`Call::write`]: crate::Call::write

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Expiry, Limits, Outcome, Result, Revision, Step, StepResult, Transaction, User, limits::within};

/// One operation in a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Sets a key.
    Put {
        /// The key, which may be empty.
        key: Bytes,
        /// The value, which may be empty.
        value: Bytes,
    },
    /// Deletes a key. Deleting a missing key is not an error.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Adds to a 64-bit decimal integer. A missing key counts as 0.
    Increment {
        /// The key.
        key: Bytes,
        /// Amount to add, which may be negative.
        by: i64,
    },
}

/// Unconditional operations, applied atomically as one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// The operations, in order.
    pub ops: Vec<Op>,
}

/// The result of writing a `WriteBatch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// Revision of the write.
    pub revision: Revision,
    /// The new value after each increment, in order.
    pub integers: Vec<i64>,
}

impl Step {
    /// Returns whether the step has an equivalent [`Op`].
    pub fn is_plain(&self) -> bool {
        matches!(self, Step::Put { expiry: Expiry::Never, .. } | Step::Delete(_) | Step::Increment(..))
    }
}

impl Txn {
    /// Converts steps that are all [plain](Step::is_plain). `collect` reuses the allocation.
    pub fn from_plain(steps: Vec<Step>) -> Txn {
        let ops = steps.into_iter().map(|step| match step {
            Step::Put { key, value, expiry: Expiry::Never } => Op::Put { key, value },
            Step::Delete(key) => Op::Delete { key },
            Step::Increment(key, by) => Op::Increment { key, by },
            _ => panic!("a `Txn` cannot hold an expiry or a range delete; use a `Transaction`"),
        });
        Txn { ops: ops.collect() }
    }
}

impl Limits {
    pub(super) fn check(&self, txn: &Txn) -> Result<()> {
        within("batch_ops_max", self.batch_ops_max, txn.ops.len())?;
        self.check_fields(txn.ops.iter().map(|op| match op {
            Op::Put { key, value } => ((&key[..], key.len(), value.len()), true),
            Op::Increment { key, .. } => ((&key[..], key.len(), 0), true),
            Op::Delete { key } => ((&key[..], key.len(), 0), false),
        }))
    }
}

impl User {
    pub(super) fn check_txn(&self, txn: &Txn) -> Result<()> {
        txn.ops.iter().try_for_each(|op| match op {
            Op::Put { key, .. } | Op::Delete { key } | Op::Increment { key, .. } => self.check_key(key, true),
        })
    }
}

impl From<Op> for Step {
    fn from(op: Op) -> Step {
        match op {
            Op::Put { key, value } => Step::Put { key, value, expiry: Expiry::Never },
            Op::Delete { key } => Step::Delete(key),
            Op::Increment { key, by } => Step::Increment(key, by),
        }
    }
}

impl From<Txn> for Transaction {
    fn from(txn: Txn) -> Transaction {
        Transaction { then: txn.ops.into_iter().map(Step::from).collect(), ..Transaction::default() }
    }
}

impl From<&Outcome> for Committed {
    fn from(outcome: &Outcome) -> Committed {
        let integers = outcome.results.iter().filter_map(|result| match result {
            StepResult::Integer(sum) => Some(*sum),
            _ => None,
        });
        Committed { revision: outcome.revision, integers: integers.collect() }
    }
}
