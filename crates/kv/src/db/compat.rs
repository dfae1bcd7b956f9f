//! Conversions and forwarders that programs for earlier releases use.

use super::{HandleOptions, WriteBatch, retry::retry, session::Sessions};
use crate::api::{Result, Transaction, Txn};

/// # Panics
/// If the batch contains an expiry or a range delete. Convert such a batch to a `Transaction`.
#[doc(hidden)]
impl From<WriteBatch> for Txn {
    fn from(batch: WriteBatch) -> Txn {
        Txn::from_plain(Transaction::from(batch).then)
    }
}

impl Sessions {
    /// Retries an idempotent request, which needs no session.
    #[doc(hidden)]
    pub async fn retry<T, F: Future<Output = Result<T>>>(
        options: &HandleOptions,
        request: impl FnMut() -> F,
    ) -> Result<T> {
        retry(options, request).await
    }
}
