//! Streaming range scans.

use std::{
    fmt,
    future::{Future, poll_fn},
    marker::PhantomData,
    mem,
    ops::Bound,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use coracle_kv::{Error, KeyRange, ReadAt, Result, ScanPage, ScanSpec};
use futures_core::Stream;

use super::{
    projection::{Keys, Projection, Values},
    retrying_kv::Reader,
    snapshot::PinnedRevision,
};
use crate::db::codec::{Codec, Encode, KeyCodec, encode_after};

/// An ordered stream of keys and values, all read at the first request's revision.
///
/// Configure the scan first, for example with [`reverse`](Scan::reverse) and [`limit`](Scan::limit).
/// Then consume it as a [`Stream`], with [`next`](Scan::next), or all at once with [`collect_all`](Scan::collect_all).
/// A scan ends after its first error.
///
/// A scan that spans several pages holds a snapshot until it is dropped, so the application may pause between pages for
/// as long as it likes. It fails with [`Error::SnapshotGone`] if the process or its connection stalls for longer than
/// [`HandleOptions::hold`](crate::HandleOptions::hold).
pub struct Scan<P = (Bytes, Bytes)> {
    reader: Reader,
    range: KeyRange,
    /// Prefix shared by all keys in the range, which is stripped from the returned keys.
    prefix: Bytes,
    reverse: bool,
    values: bool,
    /// Number of entries that may still be returned.
    remaining: u64,
    returned: u64,
    /// Exclusive start key. It is held until the first request or seek, when the direction is known.
    after: Option<Bytes>,
    /// The next page's start, in scan order. `None` starts at the range's own bound.
    start: Option<Bound<Bytes>>,
    /// The fetched page, and the next entry's position in it.
    page: Vec<(Bytes, Bytes)>,
    next: usize,
    /// Whether the page holds the entire range. It then serves every seek, because its revision is not pinned.
    is_whole: bool,
    is_last: bool,
    has_sought: bool,
    fetch: Option<Fetch>,
    /// A key encoding error, deferred until the first item.
    error: Option<Error>,
    projection: PhantomData<fn() -> P>,
}

/// An in-flight page request. It also returns the revision if it pinned one.
type Fetch = Pin<Box<dyn Future<Output = Result<(ScanPage, Option<Arc<PinnedRevision>>)>> + Send>>;

impl<P> fmt::Debug for Scan<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("range", &self.range).field("returned", &self.returned).finish_non_exhaustive()
    }
}

impl<P> Scan<P> {
    /// Returns a scan of `range`, whose keys all begin with `prefix`.
    pub(crate) fn new(reader: Reader, range: Result<KeyRange>, prefix: Bytes) -> Scan<P> {
        let (range, error) = match range {
            Ok(range) => (range, None),
            Err(error) => (KeyRange::all(), Some(error)),
        };
        Scan {
            reader,
            range,
            prefix,
            reverse: false,
            values: true,
            remaining: u64::MAX,
            returned: 0,
            after: None,
            start: None,
            page: Vec::new(),
            next: 0,
            is_whole: false,
            is_last: false,
            has_sought: false,
            fetch: None,
            error,
            projection: PhantomData,
        }
    }

    /// Scans in descending order.
    #[must_use]
    pub fn reverse(self) -> Scan<P> {
        Scan { reverse: true, ..self }
    }

    /// Returns at most `limit` entries.
    #[must_use]
    pub fn limit(self, limit: u64) -> Scan<P> {
        Scan { remaining: limit, ..self }
    }

    /// Returns the number of entries yielded so far.
    pub fn returned(&self) -> u64 {
        self.returned
    }

    fn project<Q>(self, values: bool) -> Scan<Q> {
        let Scan { reader, range, prefix, reverse, remaining, after, error, .. } = self;
        Scan { reverse, values, remaining, after, error, ..Scan::new(reader, Ok(range), prefix) }
    }

    /// Narrows the range to start after the key passed to [`Scan::after`].
    fn narrow_range(&mut self) {
        let Some(after) = self.after.take() else { return };
        let bound = if self.reverse { &self.range.to } else { &self.range.from };
        if let Bound::Included(bound) | Bound::Excluded(bound) = bound
            && self.is_before(&after, bound)
        {
            return;
        }
        *(if self.reverse { &mut self.range.to } else { &mut self.range.from }) = Bound::Excluded(after);
    }

    /// Returns whether `key` precedes `other` in scan order.
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.reverse { key > other } else { key < other }
    }

    /// Continues at the first entry whose key is not before `target`.
    fn seek_to(&mut self, target: Bytes) {
        self.fetch = None;
        self.narrow_range();
        let is_inside = self.range.contains(&target);
        let is_buffered = match (self.page.get(self.next), self.page.last()) {
            (Some((first, _)), Some((last, _))) => !self.is_before(&target, first) && !self.is_before(last, &target),
            _ => false,
        };
        if is_inside && (self.is_whole || is_buffered) {
            let from = if self.is_whole { 0 } else { self.next };
            self.next = from + self.page[from..].partition_point(|(key, _)| self.is_before(key, &target));
            return;
        }
        if self.is_whole {
            self.next = self.page.len();
            return;
        }
        self.page.clear();
        self.next = 0;
        self.is_last = !is_inside;
        self.start = Some(Bound::Included(target));
        self.has_sought = true;
    }

    fn start_fetch(&mut self) -> Fetch {
        self.narrow_range();
        let page_len = u64::from(self.reader.store.options.page_len.max(1));
        let KeyRange { mut from, mut to } = self.range.clone();
        if let Some(start) = self.start.clone() {
            *(if self.reverse { &mut to } else { &mut from }) = start;
        }
        let limit = u32::try_from(self.remaining.min(page_len)).unwrap_or(u32::MAX);
        let scan = ScanSpec { from, to, reverse: self.reverse, limit, values: self.values };
        // A short scan has a single page and skips the pin, since releasing it would cost another request.
        let is_short = self.remaining <= page_len && !self.has_sought;
        let reader = self.reader.clone();
        Box::pin(async move {
            if matches!(reader.at, ReadAt::Revision(_)) {
                return Ok((reader.page(scan).await?, None));
            }
            if is_short {
                let page = reader.page(scan.clone()).await?;
                if !page.more || page.entries.len() >= limit as usize {
                    return Ok((page, None));
                }
            }
            reader.open(scan).await
        })
    }

    fn finish_fetch(&mut self, page: ScanPage, pin: Option<Arc<PinnedRevision>>) {
        if let Some(pin) = pin {
            self.reader = Reader::at_pinned(pin);
        }
        self.is_whole = self.start.is_none() && !page.more;
        self.is_last = !page.more || page.entries.is_empty();
        if let Some((last, _)) = page.entries.last() {
            self.start = Some(Bound::Excluded(last.clone()));
        }
        self.page = page.entries;
        self.next = 0;
    }

    /// Removes the next entry from the page, or copies it if a seek may need it again.
    fn next_entry(&mut self) -> Option<(Bytes, Bytes)> {
        let entry = self.page.get_mut(self.next)?;
        let (mut key, value) = if self.is_whole { entry.clone() } else { mem::take(entry) };
        key.advance(self.prefix.len().min(key.len()));
        self.next += 1;
        self.returned += 1;
        self.remaining -= 1;
        Some((key, value))
    }

    fn fail(&mut self, error: Error) -> Error {
        self.page.clear();
        self.is_last = true;
        error
    }
}

impl<P: Projection> Scan<P> {
    /// Starts after `key` in scan order. Pass the previous page's last key to paginate.
    #[must_use]
    pub fn after(mut self, key: impl Encode<P::Key>) -> Scan<P> {
        match encode_after::<P::Key>(&self.prefix, &key) {
            Ok(key) => self.after = Some(key),
            Err(error) => self.error = Some(error),
        }
        self
    }

    /// Moves to `key`, or to the next key in scan order if it does not exist. Entries already yielded still count
    /// toward the limit. Seeking outside the range ends the scan until the next seek back into it.
    ///
    /// The revision stays the same, with one exception: a scan whose [`limit`](Scan::limit) was reached on its first
    /// page holds no snapshot, and continues at the latest revision. To avoid that, scan a
    /// [`Snapshot`](crate::Snapshot).
    pub fn seek(&mut self, key: impl Encode<P::Key>) {
        match encode_after::<P::Key>(&self.prefix, &key) {
            Ok(key) => self.seek_to(key),
            Err(error) => self.error = Some(error),
        }
    }

    /// Returns the next entry, or `None` at the end.
    pub async fn next(&mut self) -> Option<Result<P::Item>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next `count` entries, or fewer at the end.
    ///
    /// # Errors
    /// The first error from fetching or decoding a page.
    pub async fn next_many(&mut self, count: usize) -> Result<Vec<P::Item>> {
        let mut entries = Vec::new();
        while entries.len() < count
            && let Some(entry) = self.next().await
        {
            entries.push(entry?);
        }
        Ok(entries)
    }

    /// Returns all entries.
    ///
    /// # Errors
    /// The first error from fetching or decoding a page.
    pub async fn collect_all(mut self) -> Result<Vec<P::Item>> {
        self.next_many(usize::MAX).await
    }
}

impl<K: KeyCodec, V: Codec> Scan<(K, V)> {
    /// Yields only keys, without fetching values.
    #[must_use]
    pub fn keys(self) -> Scan<Keys<K>> {
        self.project(false)
    }

    /// Yields only values.
    #[must_use]
    pub fn values(self) -> Scan<Values<K, V>> {
        self.project(true)
    }
}

impl Scan {
    /// Yields entries with empty values, without fetching them. Use [`keys`](Scan::keys) to get plain keys.
    #[must_use]
    pub fn keys_only(self) -> Scan {
        Scan { values: false, ..self }
    }
}

impl<P: Projection> Stream for Scan<P> {
    type Item = Result<P::Item>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(error) = this.error.take() {
                return Poll::Ready(Some(Err(this.fail(error))));
            }
            if this.remaining == 0 {
                return Poll::Ready(None);
            }
            if let Some((key, value)) = this.next_entry() {
                return Poll::Ready(Some(P::decode(key, value).map_err(|error| this.fail(error))));
            }
            if this.is_last {
                return Poll::Ready(None);
            }
            let mut fetch = this.fetch.take().unwrap_or_else(|| this.start_fetch());
            let Poll::Ready(fetched) = fetch.as_mut().poll(context) else {
                this.fetch = Some(fetch);
                return Poll::Pending;
            };
            match fetched {
                Ok((page, pin)) => this.finish_fetch(page, pin),
                Err(error) => return Poll::Ready(Some(Err(this.fail(error)))),
            }
        }
    }
}
