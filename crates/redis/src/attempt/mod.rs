//! Attempt at a procedure: reads the store, collects writes, and commits them if nothing that it has read has changed.

mod calls;
mod collections;
mod steps;

use std::{collections::BTreeMap, ops::Bound, slice, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, KeyRange, ReadAt, Revision, Snapshot, Step, Transaction,
    store::{ReadRequest, ReadResponse, ScanPage, ScanSpec},
};
use futures_util::future;
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use self::collections::members_len;
use crate::{
    command, cpu, error,
    layout::{Kind, MESSAGES},
    node::Node,
    work::{self, Failure},
};

/// Maximum number of elements that are read together with the key of their collection.
const PAGE_LEN: u32 = 1000;
/// Maximum number of keys in a page that is only counted.
const COUNT_LEN: u32 = 10_000;
/// Maximum size of everything that a command keeps in memory.
const KEPT_BYTES_MAX: usize = 64 << 20;
/// Size from which on a command waits until few others keep as much.
const LARGE_BYTES: usize = 4 << 20;
/// Approximate size of a key in memory, besides its name and value.
pub(crate) const KEY_BYTES: usize = 100;
/// Time by which the store lets keys live longer, because the time of its log advances in steps.
const EXPIRY_DELAY: Duration = Duration::from_millis(100);

/// See the module.
pub(crate) struct Attempt {
    pub(crate) node: Arc<Node>,
    /// Consistency of the first request.
    at: ReadAt,
    view: View,
    /// Ranges that the attempt has read.
    reads: Vec<KeyRange>,
    /// Ranges that the attempt removes before its other writes.
    cleared: Vec<KeyRange>,
    writes: BTreeMap<Bytes, Effect>,
    /// Size of the keys and values in `writes` and `messages`.
    written_bytes: usize,
    /// Size of the replies to the commands of a transaction or script.
    reply_bytes: usize,
    /// Keys and values of published messages, which subscribers receive in this order.
    messages: Vec<(Bytes, Bytes)>,
    /// Time of the log at the last look for a deadline in the store.
    log_time: Option<Duration>,
    /// Size of everything that the attempt keeps in memory.
    kept_bytes: usize,
    /// Held by an attempt that keeps much, or whose commit checks many keys.
    permit: Option<OwnedSemaphorePermit>,
}

/// Revision that the attempt reads.
enum View {
    /// Nothing was read yet.
    New,
    /// One request was answered at this revision. Most procedures need no other.
    Read(Revision),
    /// The revision stays readable.
    Pinned(Snapshot),
}

/// Last write to a key.
#[derive(Clone)]
enum Effect {
    Put(Bytes, Expiry),
    Delete,
    /// The value stays.
    Expire(Expiry),
}

impl Effect {
    /// Returns the approximate size of the write in memory.
    fn bytes(&self, key: &[u8]) -> usize {
        KEY_BYTES + key.len() + if let Effect::Put(value, _) = self { value.len() } else { 0 }
    }
}

impl Attempt {
    /// Begins an attempt, whose first request has the consistency `at`.
    pub(crate) fn new(node: Arc<Node>, at: ReadAt) -> Attempt {
        Attempt {
            node,
            at,
            view: View::New,
            reads: Vec::new(),
            cleared: Vec::new(),
            writes: BTreeMap::new(),
            written_bytes: 0,
            reply_bytes: 0,
            messages: Vec::new(),
            log_time: None,
            kept_bytes: 0,
            permit: None,
        }
    }

    /// Counts bytes that the attempt keeps in memory. Waits while too many others keep much.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`] if the attempt keeps too much.
    pub(crate) async fn keep(&mut self, bytes: usize) -> Result<(), Error> {
        self.kept_bytes = self.kept_bytes.saturating_add(bytes);
        if self.kept_bytes > KEPT_BYTES_MAX {
            let (limit, max) = ("bytes read per command".to_owned(), KEPT_BYTES_MAX as u64);
            return Err(Error::LimitExceeded { limit, max, got: self.kept_bytes as u64 });
        }
        let bytes = self.kept_bytes + self.written_bytes + self.reply_bytes;
        if bytes > LARGE_BYTES {
            self.take_permit().await?;
        }
        // The command goes on to sort, combine or encode everything that it has collected so far.
        cpu::spend(2 * bytes).await;
        Ok(())
    }

    async fn take_permit(&mut self) -> Result<(), Error> {
        if self.permit.is_none() {
            // The semaphore is never closed.
            let permit = self.node.large_reads.clone().acquire_owned().await;
            self.permit = Some(permit.map_err(|_| Error::Closed)?);
        }
        Ok(())
    }

    /// Pins the newest revision for all reads. A procedure that needs several requests calls this first.
    pub(crate) async fn pin(&mut self) -> Result<(), Error> {
        if matches!(self.view, View::New) {
            self.view = View::Pinned(self.node.db.snapshot().await?);
        }
        Ok(())
    }

    /// Returns the consistency of the next request.
    ///
    /// # Errors
    /// [`Error::Conflict`] for a second request without a pinned revision. The next attempt pins one.
    fn next_read(&self) -> Result<ReadAt, Error> {
        match &self.view {
            View::New => Ok(self.at),
            View::Read(_) => Err(Error::Conflict),
            View::Pinned(snapshot) => Ok(ReadAt::Revision(snapshot.revision())),
        }
    }

    /// Returns the revision that the attempt has read, if it has read any.
    pub(crate) fn revision(&self) -> Option<Revision> {
        match &self.view {
            View::New => None,
            View::Read(revision) => Some(*revision),
            View::Pinned(snapshot) => Some(snapshot.revision()),
        }
    }

    fn saw(&mut self, revision: Revision) {
        if matches!(self.view, View::New) {
            self.view = View::Read(revision);
        }
    }

    /// Returns the value that the attempt gives to a key, or `None` if the value is that of the store.
    fn written(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match self.writes.get(key) {
            Some(Effect::Put(value, _)) => Some(Some(value.clone())),
            Some(Effect::Delete) => Some(None),
            Some(Effect::Expire(_)) => None,
            None => self.is_cleared(key).then_some(None),
        }
    }

    /// Announces the cost of looking up this many keys among the cleared ranges.
    async fn before_merge(&self, keys: usize) {
        cpu::spend(keys.saturating_mul(20 * self.cleared.len())).await;
    }

    fn is_cleared(&self, key: &Bytes) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
    }

    /// Returns the values of keys, in the order of the keys.
    pub(crate) async fn values(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Error> {
        self.before_merge(keys.len()).await;
        let unwritten: Vec<Bytes> = keys.iter().filter(|key| self.written(key).is_none()).cloned().collect();
        let mut found = Vec::new().into_iter();
        if !unwritten.is_empty() {
            self.note_reads(&unwritten).await?;
            let read = self.node.db.kv().get_many(self.next_read()?, unwritten).await?;
            self.saw(read.revision);
            self.keep(read.value.iter().flatten().map(|value| value.value.len()).sum()).await?;
            found = read.value.into_iter();
        }
        let value = |key: &Bytes| match self.written(key) {
            Some(value) => value,
            None => found.next().flatten().map(|value| value.value),
        };
        Ok(keys.iter().map(value).collect())
    }

    /// Records that the attempt depends on these keys.
    async fn note_reads(&mut self, keys: &[Bytes]) -> Result<(), Error> {
        self.keep(keys.iter().map(|key| KEY_BYTES + key.len()).sum()).await?;
        self.reads.extend(keys.iter().map(KeyRange::key));
        Ok(())
    }

    pub(crate) async fn value(&mut self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        Ok(self.values(slice::from_ref(key)).await?.pop().flatten())
    }

    /// Returns the number of keys that exist, without their values. A repeated key counts each time.
    pub(crate) async fn count(&mut self, keys: &[Bytes]) -> Result<usize, Error> {
        if self.has_writes() {
            return Ok(self.values(keys).await?.iter().flatten().count());
        }
        self.note_reads(keys).await?;
        let read = self.node.db.kv().contains_many(self.next_read()?, keys.to_vec()).await?;
        self.saw(read.revision);
        Ok(read.value.into_iter().filter(|exists| *exists).count())
    }

    /// Returns a string, or an error if the key has a collection.
    pub(crate) async fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>, Failure> {
        match self.value(key).await? {
            Some(value) if Kind::of(&value).is_some() => Err(error::wrong_type().into()),
            value => Ok(value),
        }
    }

    /// Returns whether a key has a collection of this type. An absent key has none.
    ///
    /// # Errors
    /// The reply for a key of another type.
    pub(crate) async fn is_kind(&mut self, kind: Kind, key: &Bytes) -> Result<bool, Failure> {
        has_kind(self.value(key).await?.as_ref(), kind)
    }

    /// Returns the value of an element of a collection.
    pub(crate) async fn element(&mut self, kind: Kind, key: &Bytes, name: &[u8]) -> Result<Option<Bytes>, Failure> {
        let mut values = self.values(&[key.clone(), kind.element(key, name)]).await?;
        let element = values.pop().flatten();
        let exists = has_kind(values.pop().flatten().as_ref(), kind)?;
        Ok(element.filter(|_| exists))
    }

    /// Returns the names of some elements in the store. Other writes to the collection are no conflict.
    pub(crate) async fn some_elements(&mut self, kind: Kind, key: &Bytes, limit: u32) -> Result<Vec<Bytes>, Error> {
        let prefix = kind.elements_prefix(key).len();
        let page = self.page(kind.elements(key), limit, false).await?;
        Ok(page.entries.into_iter().map(|(row, _)| row.slice(prefix..)).collect())
    }

    /// Returns whether the attempt has writes, which pages of the store do not show.
    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty() || !self.cleared.is_empty()
    }

    /// Returns the elements of a collection by name, in the order of the names. An absent collection has none.
    pub(crate) async fn elements(&mut self, kind: Kind, key: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let range = kind.elements(key);
        let Some(page) = self.first_page(kind, key, PAGE_LEN, true).await? else { return Ok(Vec::new()) };
        let entries = if page.more {
            self.scan(&range).await?
        } else {
            self.keep(entries_bytes(&page.entries)).await?;
            page.entries
        };
        let prefix = kind.elements_prefix(key).len();
        self.before_merge(entries.len()).await;
        let entries = self.with_writes(&range, entries).into_iter();
        Ok(entries.map(|(row, value)| (row.slice(prefix..), value)).collect())
    }

    /// Returns the number of elements of a collection.
    pub(crate) async fn len(&mut self, kind: Kind, key: &Bytes) -> Result<usize, Failure> {
        if self.has_writes() {
            return Ok(self.elements(kind, key).await?.len());
        }
        let Some(page) = self.first_page(kind, key, COUNT_LEN, false).await? else { return Ok(0) };
        let rest = match page.entries.last() {
            Some((last, _)) if page.more => KeyRange { from: Bound::Excluded(last.clone()), ..kind.elements(key) },
            _ => return Ok(page.entries.len()),
        };
        Ok(page.entries.len() + self.range_len(rest).await?)
    }

    /// Returns the first stored elements of a collection, or `None` if it is absent. Pins the revision if there are
    /// more.
    async fn first_page(
        &mut self,
        kind: Kind,
        key: &Bytes,
        limit: u32,
        values: bool,
    ) -> Result<Option<ScanPage>, Failure> {
        let range = kind.elements(key);
        let scan = ScanSpec { from: range.from.clone(), to: range.to.clone(), reverse: false, limit, values };
        let (value, page) = loop {
            let (at, kv) = (self.next_read()?, self.node.db.kv());
            let (value, page) = future::join(kv.get_many(at, vec![key.clone()]), kv.page(at, scan.clone())).await;
            let (value, page) = (value?, page?);
            if value.revision == page.revision && (!page.value.more || matches!(self.view, View::Pinned(_))) {
                self.saw(page.revision);
                break (value.value, page.value);
            }
            self.pin().await?;
        };
        self.reads.extend([KeyRange::key(key), range]);
        let value = self.written(key).unwrap_or_else(|| value.into_iter().next().flatten().map(|value| value.value));
        Ok(has_kind(value.as_ref(), kind)?.then_some(page))
    }

    async fn scan(&mut self, range: &KeyRange) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let View::Pinned(snapshot) = &self.view else { return Err(Error::Conflict.into()) };
        let (mut scan, mut entries) = (snapshot.scan((range.from.clone(), range.to.clone())), Vec::new());
        loop {
            let page = scan.next_many(PAGE_LEN as usize).await?;
            if page.is_empty() {
                return Ok(entries);
            }
            self.keep(entries_bytes(&page)).await?;
            entries.extend(page);
        }
    }

    /// Returns entries of the store with the changes of this attempt.
    fn with_writes(&self, range: &KeyRange, mut entries: Vec<(Bytes, Bytes)>) -> Vec<(Bytes, Bytes)> {
        if !self.has_writes() {
            return entries;
        }
        entries.retain(|(key, _)| self.written(key).is_none());
        entries.extend(self.writes.iter().filter_map(|(key, effect)| match effect {
            Effect::Put(value, _) if range.contains(key) => Some((key.clone(), value.clone())),
            _ => None,
        }));
        entries.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        entries
    }

    /// Returns the first entries of a range in the store. Other writes to the range are no conflict.
    pub(crate) async fn page(&mut self, range: KeyRange, limit: u32, values: bool) -> Result<ScanPage, Error> {
        let scan = ScanSpec { from: range.from, to: range.to, reverse: false, limit, values };
        let read = self.node.db.kv().page(self.next_read()?, scan).await?;
        self.saw(read.revision);
        cpu::spend(2 * entries_bytes(&read.value.entries)).await;
        Ok(read.value)
    }

    /// Returns the number of keys in a range of the store. Other writes to the range are no conflict.
    pub(crate) async fn range_len(&mut self, mut range: KeyRange) -> Result<usize, Error> {
        match self.node.db.kv().lookup(self.next_read()?, ReadRequest::Count(range.clone())).await {
            Ok(read) => {
                self.saw(read.revision);
                return if let ReadResponse::Count(keys) = read.value {
                    Ok(keys as usize)
                } else {
                    Err(work::mismatched())
                };
            }
            // One lookup counts a limited number of keys, and none in cluster format 1.
            Err(Error::LimitExceeded { .. } | Error::Unsupported(_)) => {}
            Err(error) => return Err(error),
        }
        let mut count = 0;
        loop {
            let page = self.page(range.clone(), COUNT_LEN, false).await?;
            count += page.entries.len();
            match page.entries.last() {
                Some((last, _)) if page.more => range.from = Bound::Excluded(last.clone()),
                _ => return Ok(count),
            }
        }
    }

    /// Returns the expiry of a key, or `None` if the key is absent. Another key with this expiry ends at the same time.
    pub(crate) async fn expiry(&mut self, key: &Bytes) -> Result<Option<Expiry>, Error> {
        let is_put = match self.writes.get(key) {
            Some(Effect::Put(_, Expiry::Keep)) => true,
            Some(Effect::Put(_, expiry) | Effect::Expire(expiry)) => return Ok(Some(*expiry)),
            Some(Effect::Delete) => return Ok(None),
            None if self.is_cleared(key) => return Ok(None),
            None => false,
        };
        self.reads.push(KeyRange::key(key));
        let lookup = ReadRequest::Deadlines(vec![key.clone()]);
        let read = self.node.db.kv().lookup(self.next_read()?, lookup).await?;
        self.saw(read.revision);
        let ReadResponse::Deadlines { now, keys } = read.value else { return Err(work::mismatched()) };
        self.log_time = Some(now);
        let found = keys.into_iter().next().flatten().map(|deadline| deadline.map_or(Expiry::Never, Expiry::At));
        Ok(if is_put { found.or(Some(Expiry::Never)) } else { found })
    }

    /// Returns the remaining time of a key: `None` if the key is absent, and `Some(None)` if it never expires.
    pub(crate) async fn time_to_live(&mut self, key: &Bytes) -> Result<Option<Option<Duration>>, Error> {
        let expiry = self.expiry(key).await?;
        let now = self.log_time.unwrap_or_default();
        Ok(expiry.map(|expiry| match expiry {
            Expiry::After(ttl) => Some(ttl),
            Expiry::At(deadline) => Some(deadline.saturating_sub(now + EXPIRY_DELAY).max(Duration::from_millis(1))),
            _ => None,
        }))
    }

    /// Returns the Unix time of the last look for a deadline, in milliseconds.
    pub(crate) fn unix_millis(&self) -> i64 {
        self.log_time.map_or_else(command::unix_millis, |time| self.node.unix_millis(time))
    }

    pub(crate) fn put(&mut self, key: &Bytes, value: impl Into<Bytes>, expiry: Expiry) {
        if key.starts_with(MESSAGES) {
            let value = value.into();
            self.written_bytes += value.len();
            return self.messages.push((key.clone(), value));
        }
        // The store sees only the last write to a key.
        let expiry = match (expiry, self.writes.get(key)) {
            (Expiry::Keep, Some(Effect::Put(_, before) | Effect::Expire(before))) => *before,
            (Expiry::Keep, Some(Effect::Delete)) => Expiry::Never,
            (expiry, _) => expiry,
        };
        self.record(key, Effect::Put(value.into(), expiry));
    }

    pub(crate) fn delete(&mut self, key: &Bytes) {
        self.record(key, Effect::Delete);
    }

    fn record(&mut self, key: &Bytes, effect: Effect) {
        self.written_bytes += effect.bytes(key);
        self.written_bytes -= self.writes.insert(key.clone(), effect).map_or(0, |replaced| replaced.bytes(key));
    }

    /// Changes the expiry of a key that exists.
    pub(crate) fn expire(&mut self, key: &Bytes, expiry: Expiry) {
        let effect = match self.writes.get(key) {
            Some(Effect::Put(value, _)) => Effect::Put(value.clone(), expiry),
            _ => Effect::Expire(expiry),
        };
        self.record(key, effect);
    }

    /// Removes all keys in a range.
    pub(crate) fn clear(&mut self, range: KeyRange) {
        if !range.is_empty() {
            let removed = self.writes.range((range.from.clone(), range.to.clone())).map(|(key, _)| key.clone());
            for key in removed.collect::<Vec<Bytes>>() {
                self.written_bytes -= self.writes.remove(&key).map_or(0, |effect| effect.bytes(&key));
            }
            self.cleared.push(range);
        }
    }

    /// Begins a collection, unless it exists.
    pub(crate) async fn create(&mut self, kind: Kind, key: &Bytes) -> Result<(), Failure> {
        if !self.is_kind(kind, key).await? {
            self.clear(kind.elements(key));
            self.put(key, kind.marker(), Expiry::Never);
        }
        Ok(())
    }

    /// Replaces a key by a collection. Without elements, the key is only removed.
    pub(crate) async fn replace(
        &mut self,
        kind: Kind,
        key: &Bytes,
        elements: Vec<(Bytes, Bytes)>,
        expiry: Expiry,
    ) -> Result<(), Error> {
        // The store key of each element repeats the collection's key.
        self.keep(elements.len().saturating_mul(key.len())).await?;
        self.clear(kind.elements(key));
        if elements.is_empty() {
            self.delete(key);
            return Ok(());
        }
        self.put(key, kind.marker(), expiry);
        for (name, value) in elements {
            self.put(&kind.element(key, &name), value, Expiry::Never);
        }
        Ok(())
    }

    /// Ends a collection if it has no elements.
    pub(crate) async fn delete_empty(&mut self, kind: Kind, key: &Bytes) -> Result<(), Error> {
        if self.is_empty(&kind.elements(key)).await? {
            self.delete(key);
        }
        Ok(())
    }

    /// Returns whether a range has no key. A single key shows that it has one, so that writes to the others are no
    /// conflict.
    async fn is_empty(&mut self, range: &KeyRange) -> Result<bool, Error> {
        let mut removed = 0;
        for (_, effect) in self.writes.iter().filter(|(key, _)| range.contains(key)) {
            if matches!(effect, Effect::Put(..)) {
                return Ok(false);
            }
            removed += 1;
        }
        let mut rest = range.clone();
        loop {
            let page = self.page(rest.clone(), removed + 1, false).await?;
            if let Some((key, _)) = page.entries.iter().find(|(key, _)| self.written(key).is_none()) {
                self.reads.push(KeyRange::key(key));
                return Ok(false);
            }
            match page.entries.last() {
                // The store returns less than the limit if the names are long.
                Some((last, _)) if page.more => rest.from = Bound::Excluded(last.clone()),
                _ => break,
            }
        }
        self.reads.push(range.clone());
        Ok(true)
    }

    /// Commits the writes, if the conditions hold and no other write has changed what the attempt has read. Returns
    /// whether this was the case.
    pub(crate) async fn commit(self, mut conditions: Vec<Condition>) -> Result<bool, Error> {
        let revision = self.revision().unwrap_or_default();
        let Attempt { node, reads, cleared, writes, messages, .. } = self;
        if conditions.is_empty() && cleared.is_empty() && writes.is_empty() && messages.is_empty() {
            // All reads have shown one revision.
            return Ok(true);
        }
        conditions.extend(reads.into_iter().map(|range| Condition::Unchanged(range, revision)));
        let clear = |range| Step::Clear { range, limit: None, reverse: false };
        let write = |(key, effect)| match effect {
            Effect::Put(value, expiry) => Step::Put { key, value, expiry },
            Effect::Delete => Step::Delete(key),
            Effect::Expire(expiry) => Step::Expire { key, expiry },
        };
        let has_messages = !messages.is_empty();
        let messages = messages.into_iter().map(|(key, value)| Step::Put { key, value, expiry: Expiry::Never });
        let then = cleared.into_iter().map(clear).chain(writes.into_iter().map(write)).chain(messages).collect();
        let transaction = Transaction { conditions, then, otherwise: Vec::new() };
        let outcome = node.write(transaction).await?;
        if outcome.held && has_messages {
            node.hub.record(outcome.revision);
        }
        Ok(outcome.held)
    }
}

/// Returns the approximate size of entries in memory.
fn entries_bytes(entries: &[(Bytes, Bytes)]) -> usize {
    entries.iter().map(|(key, value)| KEY_BYTES + key.len() + value.len()).sum()
}

/// Returns whether a key has a collection of this type. An absent key has none.
///
/// # Errors
/// The reply for a key of another type.
fn has_kind(value: Option<&Bytes>, kind: Kind) -> Result<bool, Failure> {
    match value.map(|value| Kind::of(value)) {
        None => Ok(false),
        Some(Some(found)) if found == kind => Ok(true),
        Some(_) => Err(error::wrong_type().into()),
    }
}
