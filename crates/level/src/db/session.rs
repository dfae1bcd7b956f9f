//! Sessions on a key-value store.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use coracle_kv::{Attempts, Call, Error, HandleOptions, IdempotencyKey, Kv, KvExt, Result, SessionId};

use super::{
    keeper::Keeper,
    session_pool::{AbandonedWrite, SessionHost, SessionPool},
};

/// A small session pool, shared by the handles created with [`Level::with_sessions`](crate::Level::with_sessions).
/// Clones share the pool.
///
/// Replicas keep a limited number of sessions and evict the least recently used, so use one pool per store rather than
/// one per handle. The first write opens a session; more are opened only when concurrent writes need them.
#[derive(Clone)]
pub struct Sessions {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    kv: Arc<dyn Kv>,
    pub(super) pool: SessionPool,
    pub(super) keeper: Keeper,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").field("open", &self.shared.pool.count()).finish_non_exhaustive()
    }
}

impl Sessions {
    /// Creates an empty pool for writes to `kv`.
    pub fn new(kv: Arc<dyn Kv>) -> Sessions {
        let shared = Shared { kv, pool: SessionPool::default(), keeper: Keeper::default() };
        Sessions { shared: Arc::new(shared) }
    }

    /// Closes all sessions in the pool. A later write opens a new one.
    ///
    /// # Errors
    /// A permanent error, or the last temporary error once the default [deadline](HandleOptions::deadline) has passed.
    pub async fn close(&self) -> Result<()> {
        self.close_with(&HandleOptions::default()).await
    }

    pub(super) async fn close_with(&self, options: &HandleOptions) -> Result<()> {
        for session in self.shared.pool.take_all() {
            let mut attempts = Attempts::new(options);
            session.wait_until_idle(attempts.deadline).await;
            attempts.retry(|| self.shared.kv.close_session(session.id)).await?;
        }
        Ok(())
    }

    /// Retries a write until its outcome is known or the deadline passes.
    /// All attempts share one sequence number, so the write is applied at most once (C22).
    ///
    /// Sessions are opened and checked through `kv`, with the writer's permissions.
    pub async fn send<T, F: Future<Output = Result<T>>>(
        &self,
        kv: &dyn Kv,
        options: &HandleOptions,
        attempt: impl FnMut(IdempotencyKey) -> F,
    ) -> Result<T> {
        self.shared.pool.send(&KvHost(kv), options, attempt).await
    }

    pub(super) fn kv(&self) -> &Arc<dyn Kv> {
        &self.shared.kv
    }
}

impl Shared {
    pub(super) fn kv(&self) -> &Arc<dyn Kv> {
        &self.kv
    }

    /// Makes replicas reject an abandoned write, in case an attempt is still in flight.
    ///
    /// Replicas reject it once they have seen a floor at or above its sequence number, which requires all earlier
    /// writes in the session to complete.
    pub(super) async fn fence(&self, write: &AbandonedWrite, attempts: &mut Attempts) -> Result<()> {
        if !write.wait_for_floor(attempts.deadline).await {
            return Err(Error::Unavailable("an earlier write may still be applied".to_owned()));
        }
        self.pool.check(&KvHost(&*self.kv), &write.session, attempts).await
    }
}

/// A store, or a user's view of one, as the host of sessions.
pub(super) struct KvHost<'a>(pub(super) &'a dyn Kv);

#[async_trait]
impl SessionHost<Error> for KvHost<'_> {
    async fn open(&self) -> Result<SessionId> {
        self.0.open_session().await
    }

    async fn touch(&self, key: IdempotencyKey) -> Result<()> {
        self.0.call(Call::write(Vec::new(), Some(key))).await.map(drop)
    }
}
