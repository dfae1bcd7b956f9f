//! Conditional writes and expiring keys.

use std::time::Duration;

use bytes::Bytes;
use coracle_kv::{
    Committed, Condition, Error, Expiry, Outcome, ReadRequest, Result, Revision, Step, Transaction, copy,
};

use super::{Level, WriteBatch};

impl Level {
    /// Sets a key with a TTL (a [`Duration`]) or a [`Lease`](crate::Lease). A later put without an expiry makes the key
    /// permanent.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`](crate::Error::LeaseExpired) if the lease has expired. Otherwise the same as
    /// [`Level::write`].
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expiry: impl Into<Expiry>,
    ) -> Result<Revision> {
        let batch = WriteBatch::from_steps(vec![Step::put_with(key, value, expiry)]);
        Ok(self.store().write(&self.hooks, batch).await?.revision)
    }

    /// Returns a key's remaining TTL, or `None` if the key does not exist or never expires.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn time_to_live(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        let response = self.store().lookup(self.reader.at, ReadRequest::TimesToLive(vec![copy(key)])).await?;
        Ok(Vec::try_from(response)?.pop().flatten().flatten())
    }

    /// Sets a key only if it does not exist. Returns the write's revision, or `None` if the key exists.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn put_if_absent(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Revision>> {
        let key = copy(key);
        self.put_if(Condition::Absent(key.clone()), key, copy(value)).await
    }

    /// Sets a key only if its current value is `expected`. Returns the write's revision, or `None` if the value
    /// differs.
    ///
    /// # Errors
    /// Same as [`Level::write`].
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

    /// Atomically applies a batch if all conditions hold. Otherwise writes nothing and returns `None`.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn write_if(
        &self,
        conditions: impl IntoIterator<Item = Condition>,
        batch: WriteBatch,
    ) -> Result<Option<Committed>> {
        let conditions = conditions.into_iter().collect();
        let outcome = self.store().transact(&self.hooks, conditions, batch, WriteBatch::new()).await?;
        Ok(outcome.succeeded().then(|| Committed::from(&outcome)))
    }

    /// Executes an if/then/else [`Transaction`], which can read as well as write.
    ///
    /// This handle's [`before_write`](Level::before_write) hooks run for the steps in both branches. Steps contain raw
    /// keys, so no sublevel's hooks run; use [`Level::write_if`] with [`WriteBatch::sublevel`] for those.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the transaction is nested and the handle has hooks. Otherwise the same as
    /// [`Level::write`].
    pub async fn transact(&self, transaction: Transaction) -> Result<Outcome> {
        let Transaction { conditions, then, otherwise } = transaction;
        // Hooks would also run for the steps that a nested transaction skips.
        if !self.hooks.is_empty()
            && then.iter().chain(&otherwise).any(|step| matches!(step, Step::If { .. } | Step::Rewrite { .. }))
        {
            return Err(Error::Unsupported("a handle with hooks cannot run nested transactions".to_owned()));
        }
        let then = WriteBatch::from_steps(then);
        let otherwise = WriteBatch::from_steps(otherwise);
        self.store().transact(&self.hooks, conditions, then, otherwise).await
    }
}
