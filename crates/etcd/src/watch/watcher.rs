//! One watcher's request, and its position in the history.

use std::time::Duration;

use coracle_level::{Error, Revision};
use coracle_listener::{Reservation, history::Interest};
use futures_util::future::AbortHandle;
use tokio::time::Instant;

use super::{Page, after, output::Message};
use crate::{
    convert,
    pb::{self, watch_create_request::FilterType},
};

/// Time without a response after which a watcher is sent a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Size above which a response ends at the next revision.
const RESPONSE_BYTES: usize = 1 << 20;

pub(super) struct Watcher {
    pub(super) interest: Interest,
    /// The first revision that has not been sent.
    pub(super) from: Revision,
    pub(super) request: pb::WatchCreateRequest,
    /// The last revision reported by the store watch, once that has started.
    pub(super) reported: Option<Revision>,
    /// Whether the watcher is in the queue, or waits for the hub.
    pub(super) is_queued: bool,
    /// The last response's time and revision.
    pub(super) responded: (Instant, Revision),
    /// Cancels the store watch.
    pub(super) signals: AbortHandle,
    /// Cancels the request to the hub.
    pub(super) read: Option<AbortHandle>,
    pub(super) _memory: Reservation,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.signals.abort();
        self.read.iter().for_each(AbortHandle::abort);
    }
}

impl Watcher {
    /// Returns whether the store's watch will report every change that the watcher has not sent.
    pub(super) fn is_following(&self) -> bool {
        self.reported.is_some_and(|reported| self.from > reported)
    }

    /// Returns the time of the next progress notification, if the client has asked for them.
    pub(super) fn progress_time(&self) -> Option<Instant> {
        self.request.progress_notify.then(|| self.responded.0 + PROGRESS_INTERVAL)
    }

    pub(super) fn is_progress_due(&self) -> bool {
        self.progress_time().is_some_and(|time| time <= Instant::now())
    }

    /// Returns whether a failed store watch can be reopened. A leaderless node accepts each watch and closes it seconds
    /// later, whereas a node that is rebuilding its data rejects it.
    pub(super) fn can_resume_after(&self, error: &Error, requires_leader: bool) -> bool {
        match error {
            Error::Unavailable(_) => !requires_leader && self.reported.is_some(),
            error => matches!(error, Error::Compacted { .. }),
        }
    }

    pub(super) fn starts_after(&self, revision: Revision) -> bool {
        convert::revision(self.request.start_revision).is_some_and(|start| start > after(revision))
    }

    /// Returns the events for one response, and the revision after them.
    pub(super) fn next_events<'a>(&self, page: &'a Page, last: Option<Revision>) -> (Vec<Message<'a>>, Revision) {
        let end = last.map_or(page.revisions.end, |last| page.revisions.end.min(after(last)));
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut revision = self.from;
        for entry in page.events(&self.interest.range, self.from..end).filter(|entry| self.wants(entry.event.is_put)) {
            if bytes >= RESPONSE_BYTES && entry.revision > revision {
                return (messages, entry.revision);
            }
            let message = page.encoding.message(&entry.event, self.interest.has_previous);
            (bytes, revision) = (bytes + message.len(), entry.revision);
            messages.push(message);
        }
        (messages, end)
    }

    fn wants(&self, is_put: bool) -> bool {
        !self.request.filters.contains(&if is_put { FilterType::Noput } else { FilterType::Nodelete }.into())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_level::MemoryKv;
    use coracle_level::{
        KeyRange, Level, WriteBatch,
        history::{HistoryCommand, Retention},
    };
    use coracle_listener::{Budget, Purpose};
    use futures_util::future::join_all;

    use super::*;
    use crate::watch::Hub;

    #[tokio::test(start_paused = true)]
    async fn large_page_is_sent_in_responses_of_whole_revisions() {
        let kv = Arc::new(MemoryKv::new());
        let account = Budget::new(1 << 30).account("test", None);
        let db = Level::new(kv.clone());
        let from =
            after(db.change_history(HistoryCommand::Enable(Retention::default())).await.unwrap().unwrap().latest);
        for _ in 0..10 {
            let mut batch = WriteBatch::new();
            (0..3).for_each(|key| _ = batch.put(vec![key], vec![0; 100_000]));
            db.write(batch).await.unwrap();
        }
        let interest = Interest { range: KeyRange::all(), has_values: true, has_previous: false };
        let hub = Hub::new(kv, account.clone(), true);
        // So many lagging watchers share one large page.
        join_all((0..2000).map(|_| hub.advance(interest.clone(), from, Revision(1 << 20)))).await;
        let page = hub.cached(&interest, from).unwrap();
        let mut watcher = Watcher {
            interest,
            from,
            request: pb::WatchCreateRequest::default(),
            reported: None,
            is_queued: false,
            responded: (Instant::now(), from),
            signals: AbortHandle::new_pair().0,
            read: None,
            _memory: account.reservation(Purpose::Stream),
        };
        let mut sizes = Vec::new();
        while watcher.from < page.revisions.end {
            let (events, end) = watcher.next_events(&page, None);
            sizes.push(events.len());
            watcher.from = end;
        }
        assert_eq!(sizes, [12, 12, 6]);
    }
}
