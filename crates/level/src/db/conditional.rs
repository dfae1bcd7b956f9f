//! Conditional writes, and keys that expire.

use std::time::Duration;

use bytes::Bytes;

use super::{Level, WriteBatch, steps::copy};
use crate::{Committed, Condition, Expiry, Outcome, ReadRequest, Result, Revision, Step, Transaction};

impl Level {
    /// Sets a key that expires: after a [`Duration`], or with a [`Lease`](crate::Lease). A later write without an expiry makes it permanent.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`](crate::Error::LeaseExpired) if the lease has ended. Otherwise as for [`Level::write`].
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expiry: impl Into<Expiry>,
    ) -> Result<Revision> {
        Ok(self.store().write(&self.hooks, vec![Step::put_with(key, value, expiry)]).await?.revision)
    }

    /// Returns the time until a key expires. Returns `None` if it does not expire, or does not exist.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn time_to_live(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        let response = self.store().lookup(self.reader.at, ReadRequest::TimesToLive(vec![copy(key)])).await?;
        Ok(Vec::try_from(response)?.pop().flatten().flatten())
    }

    /// Sets a key if it does not exist. Returns the revision of the write, or `None` if the key exists.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn put_if_absent(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Revision>> {
        let key = copy(key);
        self.put_if(Condition::Absent(key.clone()), key, copy(value)).await
    }

    /// Sets a key if its value is `expected`. Returns the revision of the write, or `None` if the value is another one.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: impl AsRef<[u8]>,
        new: impl AsRef<[u8]>,
    ) -> Result<Option<Revision>> {
        let key = copy(key);
        self.put_if(Condition::ValueIs(key.clone(), copy(expected)), key, copy(new)).await
    }

    pub(crate) async fn put_if(&self, condition: Condition, key: Bytes, value: Bytes) -> Result<Option<Revision>> {
        let then = vec![Step::Put { key, value, expiry: Expiry::Never }];
        let outcome = self.transact(Transaction { conditions: vec![condition], then, otherwise: Vec::new() }).await?;
        Ok(outcome.succeeded().then_some(outcome.revision))
    }

    /// Commits all changes of a batch together, if all conditions hold. Otherwise returns `None`.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn write_if(
        &self,
        conditions: impl IntoIterator<Item = Condition>,
        batch: WriteBatch,
    ) -> Result<Option<Committed>> {
        let conditions = conditions.into_iter().collect();
        let outcome = self.transact(Transaction { conditions, ..batch.into() }).await?;
        Ok(outcome.succeeded().then(|| Committed::from(&outcome)))
    }

    /// Executes a conditional transaction, with steps for both cases and with reads.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn transact(&self, transaction: Transaction) -> Result<Outcome> {
        self.store().transact(&self.hooks, transaction).await
    }
}
