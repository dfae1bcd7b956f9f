//! Keys and values for the dashboard, in the CLI's notation.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle::level::{
    Error, KeyRange, ReadAt, Result, Revision,
    history::{RangePage, RangeQuery, Record},
    procedure::is_client_key,
    store::{Kv, KvExt, ReadRequest, ScanSpec},
};
#[cfg(feature = "redis")]
use coracle_redis::copy::Row;
use serde_json::{Value as Json, json};
use url::form_urlencoded;

use crate::text;

/// Maximum number of keys that the page shows at a time.
pub(super) const KEYS_MAX: u32 = 50;
/// Maximum value bytes shown in the key list.
const PREVIEW_BYTES_MAX: usize = 200;
/// Maximum bytes shown for a single value.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// A request's query parameters.
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a URL's query string.
    pub(super) fn new(query: &str) -> Query {
        Query(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Decodes a parameter to bytes.
    pub(super) fn bytes(&self, name: &str) -> Option<Bytes> {
        let (_, value) = self.0.iter().find(|(given, _)| given == name)?;
        Some(text::bytes(value))
    }

    /// Returns the keys that begin with `prefix` and follow `after`. Without `prefix`, the request is not for keys.
    pub(super) fn range(&self) -> Option<KeyRange> {
        let prefix = self.bytes("prefix")?;
        let mut range = KeyRange::prefix(&prefix);
        if let Some(after) = self.bytes("after").filter(|after| after.starts_with(&prefix)) {
            range.from = Bound::Excluded(after);
        }
        Some(range)
    }
}

/// Returns the first keys in a range with value previews, and the revision that was read. Reads this node's local
/// state.
pub(super) async fn page(kv: &dyn Kv, range: &KeyRange) -> Result<(Revision, Json)> {
    let KeyRange { from, to } = range.clone();
    let read = kv.page(ReadAt::Stale, ScanSpec { from, to, reverse: false, limit: KEYS_MAX, values: true }).await?;
    let entry = |(key, value): &(Bytes, Bytes)| json!({ "key": text::line(key), "value": preview(value), "bytes": value.len() });
    let keys: Vec<Json> = read.value.entries.iter().map(entry).collect();
    Ok((read.revision, json!({ "keys": keys, "more": read.value.more, "revision": read.revision.0 })))
}

/// Returns a key's entry with its value and revisions. Reads this node's local state.
pub(super) async fn value(kv: &dyn Kv, query: &Query) -> Result<Json> {
    let missing = || Error::Protocol("missing query parameter \"key\"".to_owned());
    let key = query.bytes("key").ok_or_else(missing)?;
    let name = text::line(&key);
    let Some((record, ttl)) = read(kv, key).await?.filter(|(record, _)| is_client_key(&record.key)) else {
        return Ok(json!({ "key": name, "value": null }));
    };
    let mut entry = describe(&record, ttl);
    let found = record.value;
    if entry["type"] == "string" {
        entry["value"] = text::line(beginning(&found.value, VALUE_BYTES_MAX)).into();
        entry["is_complete"] = (found.value.len() <= VALUE_BYTES_MAX).into();
    }
    entry["created"] = found.created.0.into();
    entry["modified"] = found.modified.0.into();
    entry["version"] = found.version.into();
    Ok(entry)
}

/// Reads a key and its TTL. Returns `None` if the key has just been deleted.
pub(super) async fn read(kv: &dyn Kv, key: Bytes) -> Result<Option<(Record, Option<Duration>)>> {
    let range = ReadRequest::Range(Box::new(RangeQuery::new(KeyRange::key(&key))));
    let mut page: RangePage = kv.lookup(ReadAt::Stale, range).await?.value.try_into()?;
    let mut ttls: Vec<Option<Option<Duration>>> =
        kv.lookup(ReadAt::Stale, ReadRequest::TimesToLive(vec![key])).await?.value.try_into()?;
    Ok(page.records.pop().zip(ttls.pop().flatten()))
}

/// Returns a key's entry in a folder.
pub(super) fn describe(Record { key, value, lease }: &Record, ttl: Option<Duration>) -> Json {
    let string = || json!({ "type": "string", "value": preview(&value.value), "bytes": value.value.len() });
    #[cfg(not(feature = "redis"))]
    let mut entry = string();
    #[cfg(feature = "redis")]
    let mut entry = match Row::of(key, &value.value) {
        Row::Head(collection) => json!({ "type": collection.type_name(), "length": collection.length() }),
        _ => string(),
    };
    entry["key"] = text::line(key).into();
    entry["ttl_seconds"] = ttl.map(|ttl| ttl.as_secs_f64()).into();
    // JavaScript numbers cannot hold every 64-bit ID.
    entry["lease"] = lease.map(|lease| lease.to_string()).into();
    entry
}

/// Returns a value preview for the key list.
fn preview(value: &[u8]) -> String {
    text::line(beginning(value, PREVIEW_BYTES_MAX))
}

/// Truncates a value without splitting a character.
fn beginning(value: &[u8], bytes_max: usize) -> &[u8] {
    let end = value.len().min(bytes_max);
    let is_boundary = |at: &usize| value.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (end.saturating_sub(3)..=end).rev().find(is_boundary).unwrap_or(end);
    &value[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded() {
        let query = Query::new("prefix=a%2Fb+%C3%A4%5Cxff&after=%&x");
        assert_eq!(query.bytes("prefix").unwrap(), &b"a/b \xc3\xa4\xff"[..]);
        assert_eq!((query.bytes("after").unwrap(), query.bytes("x").unwrap()), ("%".into(), "".into()));
        assert_eq!(query.bytes("key"), None);
        assert!(Query::new("").range().is_none());
    }

    #[test]
    fn range_begins_after_the_last_key_of_the_former_page() {
        let range = Query::new("prefix=a&after=ab").range().unwrap();
        assert!(range.contains(b"abc") && !range.contains(b"ab") && !range.contains(b"b"));
        let range = Query::new("prefix=b&after=a").range().unwrap();
        assert!(range.contains(b"b") && !range.contains(b"ab"));
    }

    #[test]
    fn beginning_of_a_value_ends_between_characters() {
        assert_eq!((beginning("aä".as_bytes(), 2), beginning("aä".as_bytes(), 3)), (&b"a"[..], "aä".as_bytes()));
        assert_eq!(beginning(&[0x80; 9], 5), [0x80; 5]);
    }
}
