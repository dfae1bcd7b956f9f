//! Key-value data: a sorted set orders the keys, and a hash holds the values.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{
    CountKeys, Detail, KvBatch, KvOp, KvRepair, KvRoles, KvStore, Page, Result, ScanRange, StorageError, ValueStart,
    VisitRow,
};
use parking_lot::Mutex;
use redis::Value;

use crate::{
    permissions,
    prefetch::Prefetched,
    reply,
    script::{Commands, KeyType, Script},
    server::{Lane, Server},
};

/// The last batch's applied index, in decimal. It is absent in new data and during a replacement.
const APPLIED: &str = "applied";
/// Field that exists only during a replacement of all data.
const REPLACING: &str = "replacing";

/// Maximum row bytes that one request reads or adds. A request blocks the server.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of rows that one request reads or adds.
pub(crate) const PAGE_ROWS: usize = 4_096;

/// Maximum number of set-aside copies per group.
const ASIDE_MAX: usize = 4;

/// One group's key-value data. Each batch is one script call, and is as durable as the server's settings allow when
/// `write` returns.
pub(crate) struct RedisKv {
    server: Arc<Server>,
    lane: Lane,
    meta_key: String,
    order_key: String,
    values_key: String,
    prefetched: Prefetched,
    state: Mutex<State>,
}

/// State after the last write.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    applied: Index,
    is_replacing: bool,
}

impl RedisKv {
    pub(crate) fn open(server: Arc<Server>, group: GroupId) -> Result<RedisKv> {
        let meta_key = server.key(&format!("kv:{group}"));
        let mut commands = Commands::default();
        commands.push("HMGET", &meta_key, KeyType::Hash, [APPLIED.into(), REPLACING.into()]);
        let replies = server.read(commands)?;
        let Some(Value::Array(fields)) = replies.first() else {
            return Err(server.malformed("the key-value metadata is missing"));
        };
        let [applied, replacing] = &fields[..] else {
            return Err(server.malformed("the key-value metadata has too many fields"));
        };
        let is_new = *applied == Value::Nil;
        let applied = if is_new { 0 } else { reply::number(applied).map_err(|what| server.malformed(&what))? };
        let order_key = format!("{meta_key}:keys");
        let values_key = format!("{meta_key}:values");
        Ok(RedisKv {
            lane: Lane::new(format!("kv:{group}")),
            prefetched: Prefetched::new(server.clone(), [order_key.clone(), values_key.clone()]),
            order_key,
            values_key,
            state: Mutex::new(State { applied: Index(applied), is_replacing: *replacing != Value::Nil }),
            meta_key,
            server,
        })
    }

    /// Adds the commands that delete a group's data and the copies that were set aside.
    pub(crate) fn push_deletion(server: &Server, group: GroupId, commands: &mut Commands) {
        let meta_key = server.key(&format!("kv:{group}"));
        commands.unlink(&meta_key, KeyType::Hash);
        let copies = (1..=ASIDE_MAX).map(|number| format!("{meta_key}:aside:{number}"));
        for prefix in copies.chain([meta_key.clone()]) {
            commands.unlink(&format!("{prefix}:keys"), KeyType::SortedSet);
            commands.unlink(&format!("{prefix}:values"), KeyType::Hash);
        }
    }

    /// Runs a write that changes these keys, or any key if there is no list. The caller holds the state's lock.
    fn commit(&self, commands: Commands, changed: Option<&[Bytes]>) -> Result<()> {
        self.prefetched.bypass(changed, || self.server.write(&self.lane, commands))
    }

    /// Adds the commands that set or delete keys. A value of `None` deletes the key.
    fn change(&self, commands: &mut Commands, rows: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let mut order = Vec::new();
        let mut values = Vec::new();
        let mut deleted = Vec::new();
        for (key, value) in rows {
            match value {
                Some(value) => {
                    order.extend([b"0".to_vec(), key.to_vec()]);
                    values.extend([key.to_vec(), value.to_vec()]);
                }
                None => deleted.push(key.to_vec()),
            }
        }
        commands.push_all("HDEL", &self.values_key, KeyType::Hash, deleted.clone());
        commands.push_all("ZREM", &self.order_key, KeyType::SortedSet, deleted);
        commands.push_all("HSET", &self.values_key, KeyType::Hash, values);
        commands.push_all("ZADD", &self.order_key, KeyType::SortedSet, order);
    }

    /// Returns the error for a key that exists in only the sorted set or only the hash, because something else deleted
    /// it from the other.
    fn inconsistent(&self, key: &[u8], problem: &str) -> StorageError {
        StorageError::damaged(&self.server.place, format!("a {}-byte key {problem}", key.len()))
    }

    /// Returns the suffixes of those structures (sorted set, hash) that exist under `prefix`.
    fn existing(&self, prefix: &str) -> Result<Vec<(&'static str, KeyType)>> {
        let parts = [("keys", KeyType::SortedSet), ("values", KeyType::Hash)];
        let mut commands = Commands::default();
        parts.iter().for_each(|(suffix, kind)| commands.push("EXISTS", &format!("{prefix}:{suffix}"), *kind, []));
        let found = parts.into_iter().zip(self.server.read(commands)?);
        Ok(found.filter(|(_, reply)| *reply == Value::Int(1)).map(|(part, _)| part).collect())
    }

    /// Returns an unused prefix for data that is set aside.
    fn aside_prefix(&self) -> Result<String> {
        for number in 1..=ASIDE_MAX {
            let prefix = format!("{}:aside:{number}", self.meta_key);
            if self.existing(&prefix)?.is_empty() {
                return Ok(prefix);
            }
        }
        let what = format!("{ASIDE_MAX} copies of damaged data already exist: delete {}:aside:*", self.meta_key);
        Err(StorageError::Invalid(what))
    }

    /// Reads the first keys in a range, each followed by its value if `has_values` is set. `bounds` are the lower and
    /// upper bound in Redis notation.
    fn query(
        &self,
        range: &ScanRange,
        bounds: &[Vec<u8>; 2],
        (rows, bytes): (usize, usize),
        has_values: bool,
    ) -> Result<Vec<Value>> {
        let (command, [first, last]) = match (range.reverse, bounds) {
            (false, [lower, upper]) => ("ZRANGEBYLEX", [lower, upper]),
            (true, [lower, upper]) => ("ZREVRANGEBYLEX", [upper, lower]),
        };
        let limits = [rows.min(PAGE_ROWS), bytes.min(PAGE_BYTES)].map(|limit| limit.to_string().into_bytes());
        let args = [command.into(), first.clone(), last.clone()].into_iter().chain(limits);
        let keys = [self.order_key.clone()].into_iter().chain(has_values.then(|| self.values_key.clone()));
        self.server.query(Script::Scan, keys, args)
    }

    /// Reads one scan page.
    fn page(&self, range: &ScanRange, bounds: &[Vec<u8>; 2], rows: usize, bytes: usize) -> Result<Page> {
        let replies = self.query(range, bounds, (rows, bytes), true)?;
        let mut page = Page::with_capacity(replies.len() / 2);
        let mut replies =
            replies.into_iter().map(|value| reply::bytes(value).map_err(|what| self.server.malformed(&what)));
        while let Some(key) = replies.next() {
            let key = key?.unwrap_or_default();
            match replies.next().transpose()?.flatten() {
                Some(value) => page.push((key, value)),
                None => return Err(self.inconsistent(&key, "has no value")),
            }
        }
        Ok(page)
    }
}

impl KvStore for RedisKv {
    fn applied(&self) -> Result<Option<Index>> {
        self.server.check_open()?;
        let state = self.state.lock();
        Ok((!state.is_replacing).then_some(state.applied))
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut state = self.state.lock();
        state.check_replacing(false)?;
        let rows: BTreeMap<Bytes, Option<Bytes>> = batch
            .into_iter()
            .map(|op| match op {
                KvOp::Put(key, value) => (key, Some(value)),
                KvOp::Delete(key) => (key, None),
            })
            .collect();
        let mut commands = Commands::default();
        let expected = if state.applied == Index::ZERO { String::new() } else { state.applied.to_string() };
        commands.check(&self.meta_key, APPLIED, &expected);
        let keys: Vec<Bytes> = rows.keys().cloned().collect();
        self.change(&mut commands, rows);
        if applied != Index::ZERO {
            commands.set(&self.meta_key, APPLIED, applied.to_string());
        }
        self.commit(commands, Some(&keys))?;
        state.applied = applied;
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.prefetched.get(key).filter(|_| self.server.may_answer()) {
            return Ok(value);
        }
        let mut commands = Commands::default();
        commands.push("HGET", &self.values_key, KeyType::Hash, [key.to_vec()]);
        commands.push("ZSCORE", &self.order_key, KeyType::SortedSet, [key.to_vec()]);
        let mut replies = self.server.read(commands)?.into_iter();
        let value = replies.next().map_or(Ok(None), reply::bytes).map_err(|what| self.server.malformed(&what))?;
        let is_key = replies.next().is_some_and(|score| score != Value::Nil);
        match value {
            Some(_) if !is_key => Err(self.inconsistent(key, "has a value but is missing from the key index")),
            None if is_key => Err(self.inconsistent(key, "has no value")),
            value => Ok(value),
        }
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let mut page = Page::new();
        if range.is_empty() {
            return Ok(page);
        }
        let mut bounds = bounds(range);
        let mut bytes_left = bytes_max;
        loop {
            // The result has at least one row, even if both limits are 0.
            let rows = (count_max - page.len().min(count_max)).max(1);
            let more = self.page(range, &bounds, rows, bytes_left.max(1))?;
            let Some((last, _)) = more.last() else { return Ok(page) };
            bounds[usize::from(range.reverse)] = bound(&Bound::Excluded(last.clone()), b'-');
            bytes_left =
                more.iter().fold(bytes_left, |left, (key, value)| left.saturating_sub(key.len() + value.len()));
            page.extend(more);
            if page.len() >= count_max || bytes_left == 0 {
                return Ok(page);
            }
        }
    }

    fn flush(&self) -> Result<Index> {
        self.server.check_open()?;
        let state = self.state.lock();
        state.check_replacing(false)?;
        Ok(state.applied)
    }

    fn replace_begin(&self) -> Result<()> {
        let mut state = self.state.lock();
        let mut commands = Commands::default();
        commands.set(&self.meta_key, REPLACING, "1");
        commands.push("HDEL", &self.meta_key, KeyType::Hash, [APPLIED.into()]);
        commands.unlink(&self.order_key, KeyType::SortedSet);
        commands.unlink(&self.values_key, KeyType::Hash);
        self.commit(commands, None)?;
        *state = State { applied: Index::ZERO, is_replacing: true };
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        let state = self.state.lock();
        state.check_replacing(true)?;
        let mut rows = page.into_iter().peekable();
        while rows.peek().is_some() {
            let mut portion = Vec::new();
            let mut bytes = 0;
            while let Some((key, value)) = rows.next_if(|_| bytes < PAGE_BYTES && portion.len() < PAGE_ROWS) {
                bytes += key.len() + value.len();
                portion.push((key, Some(value)));
            }
            let mut commands = Commands::default();
            commands.check(&self.meta_key, REPLACING, "1");
            self.change(&mut commands, portion);
            self.commit(commands, None)?;
        }
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        let mut state = self.state.lock();
        state.check_replacing(true)?;
        let mut commands = Commands::default();
        commands.check(&self.meta_key, REPLACING, "1");
        commands.push("HDEL", &self.meta_key, KeyType::Hash, [REPLACING.into()]);
        if applied != Index::ZERO {
            commands.set(&self.meta_key, APPLIED, applied.to_string());
        }
        self.commit(commands, None)?;
        *state = State { applied, is_replacing: false };
        Ok(())
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        if detail != Detail::Key {
            self.scan(range, count_max, bytes_max)?
                .iter()
                .for_each(|(key, value)| visit(key, ValueStart::whole(value)));
            return Ok(());
        }
        for key in self.query(range, &bounds(range), (count_max.max(1), PAGE_BYTES), false)? {
            let key = reply::bytes(key).map_err(|what| self.server.malformed(&what))?;
            visit(&key.unwrap_or_default(), ValueStart::whole(&[]));
        }
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.repair = Some(self);
        roles.prefetch = Some(&self.prefetched);
        roles.counter = self.server.can_count.load(Ordering::Relaxed).then_some(self);
        roles
    }
}

impl KvRepair for RedisKv {
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    fn set_aside(&self, reason: &str) -> Result<()> {
        let mut state = self.state.lock();
        let kept = self.aside_prefix()?;
        let mut commands = Commands::default();
        for (suffix, kind) in self.existing(&self.meta_key)? {
            commands.rename(&format!("{}:{suffix}", self.meta_key), &format!("{kept}:{suffix}"), kind);
        }
        commands.push("HDEL", &self.meta_key, KeyType::Hash, [APPLIED.into(), REPLACING.into()]);
        self.commit(commands, None)?;
        *state = State::default();
        tracing::warn!(reason, kept, "set the key-value data aside");
        Ok(())
    }
}

impl CountKeys for RedisKv {
    fn count_keys(&self, range: &ScanRange) -> Result<u64> {
        let mut commands = Commands::default();
        commands.push(permissions::COUNT, &self.order_key, KeyType::SortedSet, bounds(range));
        let count = self.server.read(commands)?.pop().unwrap_or_default();
        reply::number(&count).map_err(|what| self.server.malformed(&what))
    }
}

impl State {
    /// Checks whether a replacement is in progress.
    fn check_replacing(&self, expected: bool) -> Result<()> {
        match (self.is_replacing, expected) {
            (true, false) => Err(StorageError::Invalid("the data is being replaced".into())),
            (false, true) => Err(StorageError::Invalid("no replacement is in progress".into())),
            _ => Ok(()),
        }
    }
}

/// Converts a range's lower and upper bound to Redis notation.
fn bounds(range: &ScanRange) -> [Vec<u8>; 2] {
    [bound(&range.from, b'-'), bound(&range.to, b'+')]
}

/// Converts a bound to Redis notation.
fn bound(bound: &Bound<Bytes>, unbounded: u8) -> Vec<u8> {
    let marked = |mark: u8, key: &Bytes| [&[mark], &key[..]].concat();
    match bound {
        Bound::Included(key) => marked(b'[', key),
        Bound::Excluded(key) => marked(b'(', key),
        Bound::Unbounded => vec![unbounded],
    }
}
