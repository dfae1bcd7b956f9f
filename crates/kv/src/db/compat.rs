//! Conversions that programs for earlier releases use.

use super::WriteBatch;
use crate::api::{Transaction, Txn};

/// # Panics
/// If the batch contains an expiry or a range delete. Convert such a batch to a `Transaction`.
#[doc(hidden)]
impl From<WriteBatch> for Txn {
    fn from(batch: WriteBatch) -> Txn {
        Txn::from_plain(Transaction::from(batch).then)
    }
}
