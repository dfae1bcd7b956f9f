//! Tracks a lock's holder.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use coracle_kv::{Change, Error, KeyRange, Result, Revision, Versioned};
use futures_core::Stream;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use tokio::time::sleep;

use super::queue::{Holder, Queue, is_temporary};
use crate::db::Watch;

/// A stream of an election's leaders, created by [`Election::observe`](crate::Election::observe).
///
/// The first item is the leader at the time of that call, and each later item is a new leader or a new value.
/// An item is `None` while there is no leader, which includes the moment between two leaders.
///
/// The stream waits out failovers and outages. If the changes that it missed have been compacted, it skips to the
/// current leader. It ends after a permanent error, such as [`Error::PermissionDenied`].
pub struct LeaderWatch {
    leaders: BoxStream<'static, Result<Option<Holder>>>,
}

impl fmt::Debug for LeaderWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderWatch").finish_non_exhaustive()
    }
}

impl LeaderWatch {
    pub(super) fn new(queue: Queue, current: Versioned<Option<Holder>>) -> LeaderWatch {
        let first = stream::iter([Ok(current.value.clone())]);
        let later = stream::unfold(Some(Observer::new(queue, current)), |observer| async {
            let mut observer = observer?;
            let leader = observer.changed().await;
            let observer = leader.is_ok().then_some(observer);
            Some((leader, observer))
        });
        LeaderWatch { leaders: first.chain(later).fuse().boxed() }
    }

    /// Returns the next item, or `None` after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Option<Holder>>> {
        self.leaders.next().await
    }
}

impl Stream for LeaderWatch {
    type Item = Result<Option<Holder>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.leaders.poll_next_unpin(context)
    }
}

/// A watch on the holder key that recovers from compaction.
pub(super) struct Observer {
    queue: Queue,
    /// The holder as of `revision`.
    holder: Option<Holder>,
    revision: Revision,
    watch: Option<Watch>,
}

impl Observer {
    pub(super) fn new(queue: Queue, current: Versioned<Option<Holder>>) -> Observer {
        Observer { queue, holder: current.value, revision: current.revision, watch: None }
    }

    /// Waits until the holder or its value changes, and returns the new holder.
    pub(super) async fn changed(&mut self) -> Result<Option<Holder>> {
        loop {
            let next = match self.next_change().await {
                Err(error) if is_temporary(&error) => {
                    sleep(self.queue.watch_pause()).await;
                    if !matches!(error, Error::Compacted { .. }) {
                        continue;
                    }
                    let queue = &self.queue;
                    queue.persist(|| queue.holder()).await?
                }
                next => next?,
            };
            self.revision = next.revision;
            if next.value != self.holder {
                self.holder.clone_from(&next.value);
                return Ok(next.value);
            }
        }
    }

    async fn next_change(&mut self) -> Result<Versioned<Option<Holder>>> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.queue.db.watch_after(KeyRange::key(self.queue.holder_key()), self.revision).await?,
        };
        let mut changes = watch.next().await.unwrap_or(Err(Error::Closed))?;
        self.watch = Some(watch);
        let value = match changes.changes.pop() {
            Some(Change::Put { value, .. }) => Some(Holder::from_stored(value)),
            _ => None,
        };
        Ok(Versioned { value, revision: changes.revision })
    }
}
