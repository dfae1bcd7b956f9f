//! Range reads. A large one is sent in pieces from one revision, so it takes little memory (C34).

use std::{collections::VecDeque, future::ready, ops::Bound, time::Duration};

use bytes::{BufMut, Bytes};
use coracle_level::{
    Error, Level, ReadAt, Snapshot,
    history::{RangePage, RangeQuery, Record, SortBy},
    internal::within,
};
use coracle_listener::{Purpose, Reservation, SMALL_BYTES, cpu};
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use tokio::time::timeout;

use crate::{
    convert::{self, signed},
    error::{Result, status},
    grpc::Messages,
    internal::probes,
    pb,
    store::Store,
};

/// Maximum size of a gRPC response. Most libraries accept no more.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// Memory for one of the store's pages and its encoding.
const PAGE_BYTES: usize = 10 << 20;
/// Size up to which the pages that were read to measure a response are kept, rather than read again.
const KEPT_BYTES_MAX: usize = 32 << 20;
/// Time after which a large list continues without a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of restarts when a compaction overtakes a read of the latest state.
pub(crate) const RESTARTS_MAX: usize = 3;

/// The response to a range request.
pub(crate) enum Listing {
    /// The whole response, and the memory for it and its encoding if it is large.
    Whole(pb::RangeResponse, Option<Reservation>),
    Paged(Box<Pages>),
}

/// The rest of a range in key order, at one revision.
#[derive(Clone)]
struct Cursor {
    at: ReadAt,
    /// `None` at the end.
    query: Option<RangeQuery>,
    /// Number of records so far.
    seen: u64,
    /// Whether the store has reported more records after those.
    has_more: bool,
}

/// A response that is too large for one of the store's pages.
pub(crate) struct Pages {
    store: Store,
    header: Option<pb::ResponseHeader>,
    count: u64,
    first: Vec<Record>,
    cursor: Cursor,
    /// Protects the revision from compaction, if it was the latest.
    snapshot: Option<Snapshot>,
    /// The memory for the first page, and for reading another.
    memory: Reservation,
}

pub(crate) async fn range(store: &Store, request: pb::RangeRequest) -> Result<Listing> {
    let query = convert::query(&request)?;
    let at = if request.serializable || probes::STALE_RANGE.is_on() { ReadAt::Stale } else { ReadAt::Linearizable };
    let whole = |page: RangePage, memory| {
        let header = store.header(page.latest);
        Ok(Listing::Whole(convert::range_response(&request, page, header), memory))
    };
    match store.client_range(at, query.clone()).await {
        Ok(mut page) if !is_cut(&page, query.limit) => {
            page.more &= page.count > page.records.len() as u64;
            whole(page, None)
        }
        Ok(page) => {
            drop(page);
            Ok(Listing::Paged(Box::new(Pages::open(store, query).await.map_err(status)?)))
        }
        Err(Error::LimitExceeded { .. }) if query.sort_by != SortBy::Key => {
            let mut collector = Collector::new(store);
            let mut restarts = 0;
            loop {
                let revision = query.revision.or(Some(store.probe(&query.range).await.map_err(status)?));
                match collector.read(&RangeQuery { revision, ..query.clone() }).await {
                    Ok(page) => {
                        let latest = revision.filter(|_| query.revision.is_none()).unwrap_or(page.latest);
                        return whole(RangePage { latest, ..page }, Some(collector.memory));
                    }
                    Err(Error::Compacted { .. }) if query.revision.is_none() && restarts < RESTARTS_MAX => {
                        restarts += 1
                    }
                    Err(error) => collector.make_room(error).await.map_err(status)?,
                }
            }
        }
        Err(error) => Err(status(error)),
    }
}

/// Returns whether the store has ended a page before the query's limit.
fn is_cut(page: &RangePage, limit: u64) -> bool {
    page.more && (1..limit).contains(&(page.records.len() as u64))
}

impl Cursor {
    fn new(at: ReadAt, query: RangeQuery) -> Cursor {
        Cursor { at, query: Some(query), seen: 0, has_more: false }
    }

    async fn next(&mut self, store: &Store) -> coracle_level::Result<Option<RangePage>> {
        let Some(mut query) = self.query.take() else { return Ok(None) };
        let page = store.range(self.at, query.clone()).await?;
        (self.seen, self.has_more) = (self.seen + page.records.len() as u64, page.more);
        if let Some(last) = page.records.last().filter(|_| is_cut(&page, query.limit)) {
            *if query.descending { &mut query.range.to } else { &mut query.range.from } =
                Bound::Excluded(Bytes::copy_from_slice(&last.key));
            (query.limit, query.count) = (query.limit - page.records.len() as u64, false);
            self.query = Some(query);
        }
        Ok(Some(page))
    }

    /// Returns whether the response has left out keys. The store also sets `more` if it merely stopped scanning.
    fn has_more(&self, count: u64) -> bool {
        self.has_more && count > self.seen
    }
}

impl Pages {
    /// Fixes the revision, and reads the first page again at it.
    async fn open(store: &Store, mut query: RangeQuery) -> coracle_level::Result<Pages> {
        let take_snapshot = async { Level::new(store.kv.clone()).snapshot().await.ok() };
        let snapshot = match query.revision {
            Some(_) => None,
            // A snapshot needs a leader, and waits for expired keys in any range. The history usually suffices.
            None => timeout(SNAPSHOT_TIMEOUT, take_snapshot).await.ok().flatten(),
        };
        // The permissions are checked once, when the revision is known.
        let latest = store.probe(&query.range).await?;
        // This may exceed a small budget, so it must follow all calls that reserve memory themselves.
        let memory = store.account.reserve(Purpose::Read, PAGE_BYTES + PAGE_BYTES / 2).await?;
        let pinned = snapshot.as_ref().map(Snapshot::revision);
        query.revision = query.revision.or(pinned.is_none().then_some(latest));
        let (store, header) = (store.unmetered(), store.header(pinned.map_or(latest, |pinned| pinned.min(latest))));
        let mut cursor = Cursor::new(pinned.map_or(ReadAt::Stale, ReadAt::Revision), query);
        cpu::spend(PAGE_BYTES).await;
        let RangePage { records: first, count, .. } = cursor.next(&store).await?.unwrap_or_default();
        Ok(Pages { store, header, count, first, cursor, snapshot, memory })
    }

    /// Returns the response in parts: the header, then pages with keys, then the other fields. Their encodings add
    /// up to that of the whole.
    pub(crate) fn parts(self) -> BoxStream<'static, Result<pb::RangeResponse>> {
        let Pages { store, header, count, first, cursor, snapshot, memory } = self;
        let start = [(pb::RangeResponse { header, ..Default::default() }, None), (part(first), Some(memory))];
        // The range may have been emptied before the first page was read again.
        stream::iter(start)
            .take(if count > 0 { 2 } else { 1 })
            .map(|(part, _)| Ok(part))
            .chain(rest(store, cursor, count, snapshot))
            .boxed()
    }

    /// Returns the response as one gRPC message in pieces. Its length comes first, which takes a pass of its own.
    pub(crate) async fn into_message(self) -> Result<Messages> {
        let Pages { store, header, count, first, mut cursor, snapshot, mut memory } = self;
        let mut kept = VecDeque::from([Bytes::from(pb::RangeResponse { header, ..part(first) }.encode_to_vec())]);
        let mut len = kept[0].len();
        let mut unkept = None;
        memory.resize(len + PAGE_BYTES);
        loop {
            let before = cursor.clone();
            let Some(page) = cursor.next(&store).await.map_err(status)? else { break };
            let part = part(page.records);
            len += part.encoded_len();
            within("answer_bytes_max", RESPONSE_BYTES_MAX, len).map_err(status)?;
            if unkept.is_none() && len <= KEPT_BYTES_MAX && memory.try_add(part.encoded_len()) {
                kept.push_back(part.encode_to_vec().into());
            } else {
                unkept.get_or_insert(before);
            }
        }
        len += last_part(&cursor, count).encoded_len();
        let mut prefix = vec![0];
        prefix.put_u32(len as u32);
        memory.release(PAGE_BYTES);
        let kept = stream::iter(kept).map(move |piece| {
            memory.release(piece.len());
            Ok(piece)
        });
        let rest = rest(store, unkept.unwrap_or(cursor), count, snapshot).map_ok(|part| {
            cpu::settle();
            part.encode_to_vec().into()
        });
        Ok(stream::once(ready(Ok(prefix.into()))).chain(kept).chain(rest).boxed())
    }
}

fn part(records: Vec<Record>) -> pb::RangeResponse {
    pb::RangeResponse { kvs: records.into_iter().map(convert::key_value).collect(), ..Default::default() }
}

fn last_part(cursor: &Cursor, count: u64) -> pb::RangeResponse {
    pb::RangeResponse { more: cursor.has_more(count), count: signed(count), ..Default::default() }
}

/// Returns the remaining pages, each once the client has room for it, and then the last part.
fn rest(
    store: Store,
    cursor: Cursor,
    count: u64,
    snapshot: Option<Snapshot>,
) -> BoxStream<'static, Result<pb::RangeResponse>> {
    let next = move |open: Option<(Store, Cursor, Option<Snapshot>)>| async move {
        let Some((store, mut cursor, snapshot)) = open else { return Ok(None) };
        let _memory = store.account.reserve(Purpose::Read, if cursor.query.is_some() { PAGE_BYTES } else { 0 }).await?;
        cpu::spend(PAGE_BYTES).await;
        Ok(Some(match cursor.next(&store).await?.filter(|page| !page.records.is_empty()) {
            Some(page) => (part(page.records), Some((store, cursor, snapshot))),
            None => (last_part(&cursor, count), None),
        }))
    };
    stream::try_unfold(Some((store, cursor, snapshot)), next).map_err(status).boxed()
}

/// Collects a response that cannot be sent in pieces.
///
/// It first tries to stay small. A large response then reserves its memory itself, and reads without the store's own
/// reservations, because waiting for those while it holds memory could deadlock. The caller must therefore have checked
/// the client's permissions, at the revision that it reads or later.
pub(crate) struct Collector {
    store: Store,
    pub(crate) memory: Reservation,
    bytes: usize,
    is_large: bool,
}

impl Collector {
    pub(crate) fn new(store: &Store) -> Collector {
        Collector { store: store.clone(), memory: store.account.reservation(Purpose::Read), bytes: 0, is_large: false }
    }

    /// Waits for the memory that another attempt needs, or returns the error if memory was not its cause.
    pub(crate) async fn make_room(&mut self, error: Error) -> coracle_level::Result<()> {
        let has_outgrown = !self.is_large && self.bytes > SMALL_BYTES;
        self.bytes = 0;
        if has_outgrown {
            (self.store, self.is_large) = (self.store.unmetered(), true);
            self.memory = self.store.account.reserve(Purpose::Read, 2 * PAGE_BYTES).await?;
            cpu::spend(PAGE_BYTES).await;
            return Ok(());
        }
        if self.memory.is_short() { self.memory.wait().await } else { Err(error) }
    }

    /// Returns whether `holds`, which makes this many `comparisons`, accepts every record of a key-ordered query at a
    /// fixed revision. If there is none, it must accept `None`.
    pub(crate) async fn all(
        &mut self,
        query: RangeQuery,
        comparisons: usize,
        holds: impl Fn(Option<&Record>) -> bool,
    ) -> coracle_level::Result<bool> {
        let mut cursor = Cursor::new(ReadAt::Stale, query);
        while let Some(page) = cursor.next(&self.store).await? {
            let kept = self.bytes;
            self.count(&page)?;
            self.bytes = kept;
            cpu::spend(10 * comparisons * page.records.len()).await;
            if !page.records.iter().all(|record| holds(Some(record))) {
                return Ok(false);
            }
        }
        Ok(cursor.seen > 0 || holds(None))
    }

    /// Runs a query at a fixed revision, whatever the size of its result.
    pub(crate) async fn read(&mut self, query: &RangeQuery) -> coracle_level::Result<RangePage> {
        match self.read_pages(query.clone()).await {
            Err(Error::LimitExceeded { limit, .. }) if limit == "answer_bytes_max" && query.sort_by != SortBy::Key => {}
            page => return page,
        }
        let values = query.values || query.sort_by == SortBy::Value;
        let by_key = RangeQuery { limit: u64::MAX, sort_by: SortBy::Key, descending: false, values, ..query.clone() };
        let mut page = self.read_pages(by_key).await?;
        cpu::spend(10 * cpu::ITEM * page.records.len()).await;
        page.records.sort_unstable_by(|one, other| query.compare(one, other));
        page.more = page.records.len() as u64 > query.limit;
        page.records.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
        page.records.iter_mut().filter(|_| !query.values).for_each(|record| record.value.value.clear());
        Ok(page)
    }

    fn count(&mut self, page: &RangePage) -> coracle_level::Result<()> {
        let size = |record: &Record| size_of::<Record>() + record.key.len() + record.value.value.len();
        self.bytes += page.records.iter().map(size).sum::<usize>();
        match self.is_large {
            // The encoded response takes as much again.
            true => self.memory.try_cover(2 * self.bytes + PAGE_BYTES),
            false => within("client_memory", SMALL_BYTES, self.bytes),
        }
    }

    async fn read_pages(&mut self, query: RangeQuery) -> coracle_level::Result<RangePage> {
        let mut cursor = Cursor::new(ReadAt::Stale, query);
        let mut all = None;
        while let Some(page) = cursor.next(&self.store).await? {
            self.count(&page)?;
            match &mut all {
                None => all = Some(page),
                Some(RangePage { records, .. }) => records.extend(page.records),
            }
        }
        let all = all.unwrap_or_default();
        Ok(RangePage { more: cursor.has_more(all.count), ..all })
    }
}
