//! SCAN, KEYS and their relatives, which visit many keys.

use std::{
    hash::{BuildHasher, RandomState},
    ops::Bound,
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Error, KeyRange, collections::Score, store::ScanPage};

use super::args::Arguments;
use crate::{
    attempt::{Attempt, KEY_BYTES},
    command::Parsed,
    cpu,
    cursors::{self, Cursors},
    error,
    glob::Pattern,
    layout::{self, Kind, RESERVED},
    node::Node,
    resp::Reply,
    score,
    work::{Failure, Procedure, Work},
};

/// Number of keys that a scan returns by default, as in Redis.
const COUNT: u32 = 10;
/// Maximum number of keys in a request to the store.
const PAGE_LEN: u32 = 10_000;

/// SCAN, HSCAN, SSCAN or ZSCAN.
struct Scan {
    cursors: Arc<Cursors>,
    /// The collection to scan, or `None` for all keys.
    collection: Option<(Kind, Bytes)>,
    cursor: u64,
    pattern: Option<Pattern>,
    /// Only keys with this type.
    type_name: Option<String>,
    count: u32,
}

fn scan_with(node: &Node, collection: Option<(Kind, Bytes)>, mut args: Arguments) -> Parsed {
    let cursor = str::from_utf8(&args.word()?).ok().and_then(|cursor| cursor.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let cursors = node.cursors.clone();
    let mut scan = Scan { cursors, collection, cursor, pattern: None, type_name: None, count: COUNT };
    while let Some(option) = args.option() {
        match &*option {
            "MATCH" => scan.pattern = Some(Pattern::new(&args.word()?)?),
            "COUNT" => {
                let count = args.integer()?;
                if count < 1 {
                    return Err(error::syntax());
                }
                scan.count = u32::try_from(count).unwrap_or(PAGE_LEN).min(PAGE_LEN);
            }
            "TYPE" if scan.collection.is_none() => {
                scan.type_name = Some(String::from_utf8_lossy(&args.word()?).to_ascii_lowercase());
            }
            _ => return Err(error::syntax()),
        }
    }
    Ok(Work::procedure(scan))
}

pub(super) fn scan(node: &Node, args: Arguments) -> Parsed {
    scan_with(node, None, args)
}

pub(super) fn hscan(node: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    scan_with(node, Some((Kind::Hash, key)), args)
}

pub(super) fn sscan(node: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    scan_with(node, Some((Kind::Set, key)), args)
}

pub(super) fn zscan(node: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    scan_with(node, Some((Kind::SortedSet, key)), args)
}

#[async_trait]
impl Procedure for Scan {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let prefix = self.prefix();
        let reply = |cursor: u64, items| Ok(Reply::Array(vec![Reply::copy(cursor.to_string()), Reply::Array(items)]));
        if let Some((kind, key)) = &self.collection {
            attempt.pin().await?;
            match attempt.value(key).await? {
                None => return reply(0, Vec::new()),
                Some(value) if Kind::of(&value) != Some(*kind) => return Err(error::wrong_type().into()),
                Some(_) => {}
            }
        }
        let mut range = KeyRange::prefix(&prefix);
        if self.cursor != 0
            && let Some(after) = self.position(attempt, &range).await?
        {
            range.from = Bound::Excluded(after);
        }
        let ScanPage { entries, more } = match &self.collection {
            Some(_) => attempt.page(range, self.count, true).await?,
            None => visible_page(attempt, range, self.count, self.type_name.is_some()).await?,
        };
        let cursor = match entries.last() {
            Some((last, _)) if more => self.cursors.add(last),
            _ => 0,
        };
        let mut matching = Vec::new();
        for (row, value) in entries {
            if self.matches(&row, &value).await {
                matching.push((row, value));
            }
        }
        let items = matching.into_iter().flat_map(|(row, value)| match &self.collection {
            None => vec![Reply::Bulk(row)],
            Some((kind, key)) => {
                let name = Reply::Bulk(row.slice(kind.names_prefix(key).len()..));
                match kind {
                    Kind::Set => vec![name],
                    Kind::SortedSet => {
                        vec![name, Reply::copy(Score::decode(&value).map(score::text).unwrap_or_default())]
                    }
                    Kind::Hash | Kind::List => vec![name, Reply::Bulk(value)],
                }
            }
        });
        reply(cursor, items.collect())
    }
}

impl Scan {
    /// Returns the prefix of all keys in the store that may match.
    fn prefix(&self) -> Vec<u8> {
        let literal = self.pattern.as_ref().map(Pattern::prefix).unwrap_or_default();
        match &self.collection {
            Some((kind, key)) => [kind.names_prefix(key), literal].concat(),
            None => literal,
        }
    }

    async fn matches(&self, row: &[u8], value: &[u8]) -> bool {
        let name = match &self.collection {
            Some((kind, key)) => &row[kind.names_prefix(key).len()..],
            None => row,
        };
        if let Some(pattern) = &self.pattern {
            cpu::spend(pattern.cost().of(name)).await;
        }
        let type_name = self.type_name.as_ref();
        type_name.is_none_or(|wanted| wanted == type_name_of(value))
            && self.pattern.as_ref().is_none_or(|pattern| pattern.matches(name))
    }

    /// Returns the key after which the scan continues. If the key is gone, the scan begins again, and returns some keys
    /// twice.
    async fn position(&self, attempt: &mut Attempt, range: &KeyRange) -> Result<Option<Bytes>, Failure> {
        // The cursor may come from a scan of another range.
        if let Some(key) = self.cursors.find(self.cursor).filter(|key| range.contains(key)) {
            return Ok(Some(key));
        }
        let mut rest = range.clone();
        loop {
            let page = attempt.page(rest.clone(), PAGE_LEN, false).await?;
            if let Some((key, _)) = page.entries.iter().find(|(key, _)| cursors::cursor(key) == self.cursor) {
                return Ok(Some(key.clone()));
            }
            match page.entries.last() {
                Some((last, _)) if page.more => rest.from = Bound::Excluded(last.clone()),
                _ => return Ok(None),
            }
        }
    }
}

fn type_name_of(value: &[u8]) -> &'static str {
    Kind::of(value).map_or("string", Kind::name)
}

/// Returns a page of the keys that clients see.
async fn visible_page(attempt: &mut Attempt, range: KeyRange, limit: u32, values: bool) -> Result<ScanPage, Error> {
    let mut page = attempt.page(range.clone(), limit, values).await?;
    match page.entries.iter().position(|(key, _)| layout::is_reserved(key)) {
        None => Ok(page),
        // The reserved keys may be many, so the next page begins after them.
        Some(0) => attempt.page(KeyRange { from: after_reserved(), to: range.to }, limit, values).await,
        Some(visible) => {
            page.entries.truncate(visible);
            Ok(ScanPage { more: true, ..page })
        }
    }
}

/// Returns the beginning of the keys after the reserved ones.
fn after_reserved() -> Bound<Bytes> {
    match KeyRange::prefix(RESERVED).to {
        Bound::Excluded(end) | Bound::Included(end) => Bound::Included(end),
        Bound::Unbounded => Bound::Unbounded,
    }
}

/// DBSIZE.
struct Size;

#[async_trait]
impl Procedure for Size {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let before = attempt.range_len(KeyRange::new(..RESERVED)).await?;
        let after = attempt.range_len(KeyRange { from: after_reserved(), to: Bound::Unbounded }).await?;
        Ok(Reply::count(before + after))
    }
}

/// KEYS.
struct Keys(Pattern);

#[async_trait]
impl Procedure for Keys {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let mut rest = KeyRange::prefix(self.0.prefix());
        let mut keys: Vec<Bytes> = Vec::new();
        loop {
            let ScanPage { entries, more } = visible_page(attempt, rest.clone(), PAGE_LEN, false).await?;
            let last = entries.last().map(|(last, _)| last.clone());
            let before = keys.len();
            let cost = self.0.cost();
            for (key, _) in entries {
                cpu::spend(cost.of(&key)).await;
                if self.0.matches(&key) {
                    // A slice would keep the whole page in memory.
                    keys.push(Bytes::copy_from_slice(&key));
                }
            }
            attempt.keep(keys[before..].iter().map(|key| KEY_BYTES + key.len()).sum()).await?;
            match last {
                Some(last) if more => rest.from = Bound::Excluded(last),
                _ => return Ok(Reply::values(keys)),
            }
        }
    }
}

/// RANDOMKEY.
struct RandomKey;

#[async_trait]
impl Procedure for RandomKey {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let page = visible_page(attempt, KeyRange::all(), PAGE_LEN, false).await?;
        let at = random_below(page.entries.len());
        Ok(Reply::value(page.entries.into_iter().nth(at).map(|(key, _)| key)))
    }
}

/// Returns a random number below `limit`, or 0.
pub(super) fn random_below(limit: usize) -> usize {
    // The keys of the standard library's hash maps are random enough.
    if limit == 0 { 0 } else { RandomState::new().hash_one(()) as usize % limit }
}

pub(super) fn keys(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(Keys(Pattern::new(&args.word()?)?)))
}

pub(super) fn dbsize(_: &Node, _: Arguments) -> Parsed {
    Ok(Work::procedure(Size))
}

pub(super) fn randomkey(_: &Node, _: Arguments) -> Parsed {
    Ok(Work::procedure(RandomKey))
}
