//! Watches that survive lost connections, node changes and restarts.

use std::{
    fmt,
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle_kv::{
    Attempts, Backoff, ChangeStream, Changes, Error, KeyRange, KvExt, ReadAt, Result, Revision, WatchSpec,
};
use futures_core::Stream;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use super::{Level, retrying_kv::RetryingKv, watch_events::Health};

/// A stream of changes to a key range, in log order. Each item holds the changes from one log entry.
///
/// The watch resumes automatically after a lost connection, a node failure or a cluster restart, with no gaps or
/// duplicates. It ends after its first error: [`Error::Compacted`] if the changes needed to resume are gone, or a
/// permanent error such as [`Error::Unsupported`].
///
/// During an outage the stream yields nothing. Use [`Watch::next_event`] to be notified of outages.
pub struct Watch {
    pub(super) store: Arc<RetryingKv>,
    /// The request with which to resume.
    spec: WatchSpec,
    /// Revision up to which all changes were returned.
    revision: Revision,
    source: Source,
    /// The first item, received while the watch was starting but not yet yielded.
    first: Option<Changes>,
    backoff: Backoff,
    /// Error that ended the last stream.
    last_error: Option<Error>,
    reports_progress: bool,
    pub(super) health: Health,
}

enum Source {
    /// A node's stream, and whether it has yielded an item.
    Open(ChangeStream, bool),
    /// Backing off before the next attempt.
    Pause(Pin<Box<Sleep>>),
    Ended,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("spec", &self.spec).field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Level {
    /// Watches a key range from now on. The watch sees every write that starts after this call returns, and none that
    /// completed before the call.
    ///
    /// A range is `"a".."c"`, `..`, [`Prefix("user/")`](crate::Prefix) or [`Key("leader")`](crate::Key).
    ///
    /// # Errors
    /// Same as [`Level::get`], or [`Error::Unsupported`] if the store does not support watches.
    pub async fn watch(&self, range: impl Into<KeyRange>) -> Result<Watch> {
        self.watch_with(WatchSpec { range: range.into(), after: None, values: true }).await
    }

    /// Watches a key range for changes after `revision`, typically taken from an earlier read or
    /// [watch](Watch::revision).
    ///
    /// # Errors
    /// [`Error::Compacted`] if that revision has been compacted. Read the keys again, then watch from that read's
    /// revision. Otherwise the same as [`Level::watch`].
    pub async fn watch_after(&self, range: impl Into<KeyRange>, revision: Revision) -> Result<Watch> {
        self.watch_with(WatchSpec { range: range.into(), after: Some(revision), values: true }).await
    }

    /// Watches a key range with full control over the options, for example to omit values.
    ///
    /// # Errors
    /// Same as [`Level::watch_after`].
    pub async fn watch_with(&self, spec: WatchSpec) -> Result<Watch> {
        Watch::begin(self.store().clone(), spec).await
    }
}

impl Watch {
    /// Starts a watch, and waits until a node has accepted it.
    async fn begin(store: Arc<RetryingKv>, spec: WatchSpec) -> Result<Watch> {
        let mut attempts = Attempts::new(&store.options);
        loop {
            match Watch::begin_once(store.clone(), spec.clone(), &mut attempts).await {
                // The node's change buffer was reset after the read, for example by a cluster format upgrade.
                Err(Error::Compacted { .. }) if spec.after.is_none() && Instant::now() < attempts.deadline => {
                    sleep(store.options.backoff_min).await;
                }
                result => return result,
            }
        }
    }

    async fn begin_once(store: Arc<RetryingKv>, mut spec: WatchSpec, attempts: &mut Attempts) -> Result<Watch> {
        let revision = match spec.after {
            Some(revision) => revision,
            // The node that serves the watch may lag. A linearizable read separates earlier writes from later ones.
            None => {
                let read = attempts.retry(|| store.kv().contains_many(ReadAt::Linearizable, Vec::new())).await?;
                store.saw(read.revision);
                read.revision
            }
        };
        spec.after = Some(revision);
        let backoff = Backoff::new(store.options.backoff_min, store.options.backoff_max);
        let source = Source::Open(store.kv().watch(spec.clone()), false);
        let mut watch = Watch {
            store,
            spec,
            revision,
            source,
            first: None,
            backoff,
            last_error: None,
            reports_progress: false,
            health: Health::default(),
        };
        let first = timeout_at(attempts.deadline, poll_fn(|context| watch.poll_changes(context))).await;
        match first {
            Ok(Some(first)) => watch.first = Some(first?),
            Ok(None) | Err(_) => {
                let silent = || Error::Unavailable("no node accepted the watch".to_owned());
                return Err(watch.last_error.unwrap_or_else(silent));
            }
        }
        // Failures before the watch started do not count as an outage.
        watch.health = Health::default();
        Ok(watch)
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.source, Source::Ended)
    }

    /// Returns whether a node has accepted the current stream.
    pub(super) fn is_receiving(&self) -> bool {
        matches!(self.source, Source::Open(_, true))
    }

    /// Also yields progress notifications, which carry a revision but no changes.
    #[must_use]
    pub fn with_progress(self) -> Watch {
        Watch { reports_progress: true, ..self }
    }

    /// Returns the revision up to which all changes have been delivered. A new watch can resume
    /// [after](WatchSpec::after) it.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the next log entry's changes, or `None` after an error.
    pub async fn next(&mut self) -> Option<Result<Changes>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next changes or progress notification, reconnecting if the stream has ended.
    fn poll_changes(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        loop {
            let (error, has_started) = match &mut self.source {
                Source::Ended => return Poll::Ready(None),
                Source::Pause(pause) => {
                    ready!(pause.as_mut().poll(context));
                    self.source = Source::Open(self.store.kv().watch(self.spec.clone()), false);
                    continue;
                }
                Source::Open(stream, has_started) => match ready!(stream.as_mut().poll_next(context)) {
                    Some(Ok(changes)) => {
                        *has_started = true;
                        self.health.refusal = None;
                        self.backoff = Backoff::new(self.store.options.backoff_min, self.store.options.backoff_max);
                        return Poll::Ready(Some(Ok(changes)));
                    }
                    Some(Err(error)) => (error, *has_started),
                    None => (Error::Unavailable("watch stream closed".to_owned()), *has_started),
                },
            };
            // `Closed` is final only if the stream never started, which means that the store itself is closed.
            let is_passing = error.is_retryable() || matches!(error, Error::Unknown(_));
            if !(is_passing || has_started && error == Error::Closed) {
                self.source = Source::Ended;
                return Poll::Ready(Some(Err(error)));
            }
            self.health.is_suspect = true;
            self.health.refusal = (!has_started).then(|| error.clone());
            self.last_error = Some(error);
            self.source = Source::Pause(Box::pin(sleep(self.backoff.next_pause())));
        }
    }
}

impl Stream for Watch {
    type Item = Result<Changes>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let changes = match ready!(this.poll_changes(context)) {
                Some(Ok(changes)) => changes,
                ended => return Poll::Ready(ended),
            };
            let is_progress = changes.changes.is_empty();
            // A new stream may repeat the last changes.
            if changes.revision < this.revision || changes.revision == this.revision && !is_progress {
                continue;
            }
            this.revision = changes.revision;
            this.spec.after = Some(changes.revision);
            this.store.saw(changes.revision);
            if !is_progress || this.reports_progress {
                return Poll::Ready(Some(Ok(changes)));
            }
        }
    }
}
