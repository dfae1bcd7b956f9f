//! Resumes a watch from the on-disk history when the in-memory change buffer does not reach back far enough.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use futures_util::{FutureExt, future::BoxFuture};

use crate::{
    ChangeStream, Changes, Error, Kv, KvExt, ReadAt, ReadRequest, Result, Revision, WatchSpec,
    history::{Event, EventPage, EventQuery, Position},
    internal::probes,
};

/// Keeps a page's memory reserved until it is dropped.
pub type PageMemory = Box<dyn Send>;
/// Reads events like [`read_revisions`], and also returns their memory.
pub type PageReader = Box<dyn Fn(EventQuery) -> BoxFuture<'static, Result<(EventPage, PageMemory)>> + Send>;

/// Returns a watch that falls back to `kv`'s history for changes that the streams from `open` can no longer deliver.
pub fn resuming_watch(
    kv: Arc<dyn Kv>,
    spec: WatchSpec,
    open: impl Fn(WatchSpec) -> ChangeStream + Send + Unpin + 'static,
) -> ChangeStream {
    let read = move |query| {
        let kv = kv.clone();
        async move { Ok((read_revisions(&*kv, query).await?, Box::new(()) as PageMemory)) }.boxed()
    };
    resuming_watch_with(Box::new(read), spec, open)
}

/// Like [`resuming_watch`], but reads the history through `read`.
pub fn resuming_watch_with(
    read: PageReader,
    spec: WatchSpec,
    open: impl Fn(WatchSpec) -> ChangeStream + Send + Unpin + 'static,
) -> ChangeStream {
    let state = State::Live(open(spec.clone()));
    Box::pin(Resuming { read, spec, open, state, queue: VecDeque::new(), memory: None, has_started: false })
}

struct Resuming<F> {
    read: PageReader,
    spec: WatchSpec,
    open: F,
    state: State,
    queue: VecDeque<Changes>,
    /// The memory for `queue`.
    memory: Option<PageMemory>,
    has_started: bool,
}

struct Page {
    changes: VecDeque<Changes>,
    /// The last revision read.
    last: Revision,
    memory: PageMemory,
}

enum State {
    Live(ChangeStream),
    /// Reads the changes after a revision.
    Reading(Revision, BoxFuture<'static, Result<Page>>),
    Ended,
}

/// Reads events from this node's history, in whole revisions.
///
/// # Errors
/// Same as for [`EventQuery`].
pub async fn read_revisions(kv: &dyn Kv, mut query: EventQuery) -> Result<EventPage> {
    let first = query.from.revision;
    let mut events = Vec::new();
    loop {
        let page: EventPage = kv.lookup(ReadAt::Stale, ReadRequest::Events(query.clone())).await?.value.try_into()?;
        events.extend(page.events);
        if page.next.revision > first || !page.more {
            events.retain(|event: &Event| event.revision < page.next.revision);
            return Ok(EventPage { events, next: Position::before(page.next.revision), ..page });
        }
        query.from = page.next;
    }
}

fn group_by_revision((page, memory): (EventPage, PageMemory)) -> Page {
    let mut all = VecDeque::<Changes>::new();
    for event in page.events {
        match all.back_mut().filter(|last| last.revision == event.revision) {
            Some(last) => last.changes.push(event.change),
            None => all.push_back(Changes { revision: event.revision, changes: vec![event.change] }),
        }
    }
    Page { changes: all, last: Revision(page.next.revision.0 - 1), memory }
}

impl<F: Fn(WatchSpec) -> ChangeStream + Unpin> Stream for Resuming<F> {
    type Item = Result<Changes>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        let this = self.get_mut();
        loop {
            if let Some(changes) = this.queue.pop_front() {
                this.memory.take_if(|_| this.queue.is_empty());
                return Poll::Ready(Some(Ok(changes)));
            }
            this.state = match &mut this.state {
                State::Ended => return Poll::Ready(None),
                State::Live(changes) => match ready!(changes.as_mut().poll_next(cx)) {
                    Some(Err(compacted @ Error::Compacted { after, .. })) => {
                        let (WatchSpec { range, values, .. }, from) = (this.spec.clone(), Position::after(after));
                        let query = EventQuery { range, from, values, previous: false };
                        let reading = (this.read)(query).map(|read| match read {
                            Err(Error::Unsupported(_)) => Err(compacted),
                            read => read.map(group_by_revision),
                        });
                        State::Reading(after, reading.boxed())
                    }
                    next => {
                        this.has_started = true;
                        return Poll::Ready(next);
                    }
                },
                State::Reading(after, reading) => match ready!(reading.poll_unpin(cx)) {
                    Ok(Page { changes, last, memory }) => {
                        (this.memory, this.queue) = ((!changes.is_empty()).then_some(memory), changes);
                        if !std::mem::replace(&mut this.has_started, true) {
                            this.queue.push_front(Changes { revision: *after, changes: Vec::new() });
                        }
                        probes::WATCH_HISTORY_READ.widen();
                        State::Live((this.open)(WatchSpec { after: Some(last), ..this.spec.clone() }))
                    }
                    Err(error) => {
                        this.state = State::Ended;
                        return Poll::Ready(Some(Err(error)));
                    }
                },
            };
        }
    }
}
