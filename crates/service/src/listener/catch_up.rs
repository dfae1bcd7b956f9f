//! Reads the history for the watches that lag behind a node's recent changes, in one pass for all of them (C34).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle::level::{
    Change, Changes, Error, ReadAt, Result, Revision, Value,
    history::{Event, EventPage, EventQuery, HistoryStatus, Position},
    internal::{PageMemory, read_revisions},
    store::{Kv, KvExt, ReadRequest},
};
use coracle_listener::{
    Account, Purpose, Reservation, cpu,
    history::{Encoding, Hub, Interest, Page},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::internal::probes;

/// Number of a connection's watches that may hold a page. They must leave room for the changes that are being sent.
const PAGES_MAX: usize = 16;
/// Size above which a watch's page ends at the next revision.
const PAGE_BYTES: usize = 1 << 20;

/// A node's history. Clones share their reads.
#[derive(Clone)]
pub(crate) struct SharedHistory {
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    /// Created for the first lagging watch, with an account in that watch's budget.
    hub: Arc<OnceLock<Arc<Hub<Copies>>>>,
}

impl SharedHistory {
    pub(crate) fn new(kv: Arc<dyn Kv>) -> SharedHistory {
        SharedHistory { kv, hub: Arc::default() }
    }
}

/// Keeps each change in memory of its own, which all watches share.
#[derive(Default)]
struct Copies;

impl Encoding for Copies {
    type Event = Change;

    fn encode(&mut self, event: Event) -> (Change, usize) {
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let change = match &event.change {
            Change::Put { key, value } => {
                Change::Put { key: copy(key), value: Value { value: copy(&value.value), ..*value } }
            }
            Change::Expired { key } => Change::Expired { key: copy(key) },
            other => Change::Deleted { key: copy(other.key()) },
        };
        let bytes = size(&change);
        (change, bytes)
    }
}

/// Returns the memory that a change takes in a watch's queue.
fn size(change: &Change) -> usize {
    let value_len = if let Change::Put { value, .. } = change { value.value.len() } else { 0 };
    size_of::<Changes>() + size_of::<Change>() + change.key().len() + value_len
}

/// The permit and the memory for a watch's page, once it has them.
type Held = Option<(OwnedSemaphorePermit, Reservation)>;

/// One connection's access to the history.
#[derive(Clone)]
pub(super) struct CatchUp {
    history: SharedHistory,
    account: Account,
    pages: Arc<Semaphore>,
}

impl CatchUp {
    pub(super) fn new(history: SharedHistory, account: Account) -> CatchUp {
        CatchUp { history, account, pages: Arc::new(Semaphore::new(PAGES_MAX)) }
    }

    /// Reads a watch's next events, in whole revisions. The caller checks the client's permissions.
    pub(super) async fn read(self, query: EventQuery) -> Result<(EventPage, PageMemory)> {
        let kv = &*self.history.kv;
        let status: Option<HistoryStatus> = kv.lookup(ReadAt::Stale, ReadRequest::History).await?.value.try_into()?;
        let status = status.filter(|status| (status.oldest..=status.latest).contains(&query.from.revision));
        let mut held = None;
        let shared = match status {
            Some(status) => self.read_shared(&query, status.latest, &mut held).await?,
            None => None,
        };
        let page = match shared {
            Some(page) => page,
            // The store has the exact error, and reads what the hub cannot: a huge revision, or none at all.
            None => {
                self.admit(&mut held).await?;
                read_revisions(kv, query).await?
            }
        };
        cpu::charge(cpu::ITEM * page.events.len());
        held.iter_mut().for_each(|(_, memory)| memory.resize(page.events.iter().map(|it| size(&it.change)).sum()));
        Ok((page, Box::new(held)))
    }

    /// Reads through the hub, and skips to the watch's next event or past `latest`. Returns `None` if the hub fails.
    async fn read_shared(&self, query: &EventQuery, latest: Revision, held: &mut Held) -> Result<Option<EventPage>> {
        let SharedHistory { kv, hub } = &self.history;
        let hub = hub.get_or_init(|| Hub::new(kv.clone(), self.account.budget().account("watches", None), true));
        let interest = Interest { range: query.range.clone(), has_values: query.values, has_previous: false };
        let mut from = query.from.revision;
        while from <= latest {
            let mut _advance = None;
            if hub.cached(&interest, from).is_none() {
                let Ok(advance) = hub.advance(interest.clone(), from, latest).await else { return Ok(None) };
                (from, _advance) = (advance.from, Some(advance));
            }
            self.admit(held).await?;
            probes::CATCH_UP_PAGE_CACHED.widen();
            // The hub may have dropped the page while the watch waited for memory.
            if let Some(page) = hub.cached(&interest, from) {
                return Ok(Some(select(&page, &interest, from)));
            }
        }
        Ok(Some(EventPage { events: Vec::new(), next: Position::before(from), more: false, latest }))
    }

    /// Waits until the watch may hold a page.
    async fn admit(&self, held: &mut Held) -> Result<()> {
        if held.is_none() {
            let permit = self.pages.clone().acquire_owned().await.map_err(|_| Error::Closed)?;
            *held = Some((permit, self.account.reserve(Purpose::Read, 2 * PAGE_BYTES).await?));
        }
        Ok(())
    }
}

/// Returns the next events for one watch.
fn select(page: &Page<Copies>, interest: &Interest, from: Revision) -> EventPage {
    let mut events = Vec::<Event>::new();
    let mut bytes = 0;
    let mut end = page.revisions.end;
    for entry in page.events(&interest.range, from..end) {
        if bytes >= PAGE_BYTES && events.last().is_some_and(|last| last.revision < entry.revision) {
            end = entry.revision;
            break;
        }
        let mut change = entry.event.clone();
        if let (Change::Put { value, .. }, false) = (&mut change, interest.has_values) {
            value.value = Bytes::new();
        }
        bytes += size(&change);
        events.push(Event { revision: entry.revision, change, lease: None, previous: None });
    }
    EventPage { events, next: Position::before(end), more: end <= page.latest, latest: page.latest }
}

#[cfg(test)]
mod tests;
