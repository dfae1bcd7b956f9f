//! Lists keys as folders. A subfolder costs one seek, however many keys it contains.

use std::ops::Bound;

use bytes::Bytes;
use coracle::level::{
    KeyRange, ReadAt, Result,
    auth::{User, UserRole},
    procedure::{RESERVED, SPACES, is_client_key},
    store::{Kv, KvExt, ScanSpec},
};
use serde_json::{Value as Json, json};

use super::{
    feed::Feed,
    keys::{self, KEYS_MAX, Query},
};
use crate::{auth::Caller, text};

/// A page ends early once it has read this many value bytes.
const READ_BYTES_MAX: usize = 4 << 20;

/// Returns a page of keys and subfolders under `prefix` that the caller may read, starting at the key `from`. `next` is
/// where the following page starts. Reads this node's state, and not at a single revision.
pub(super) async fn list(feed: &Feed, caller: &Caller, query: &Query) -> Result<Json> {
    // The semaphore is never closed.
    let _reading = feed.reading.acquire().await;
    let kv = caller.kv();
    let prefix = query.bytes("prefix").unwrap_or_default();
    let mut cursor = query.bytes("from").unwrap_or_default();
    let mut entries = Vec::new();
    let mut read_bytes = 0;
    for readable in readable_prefixes(&*caller.user()?, &prefix)? {
        while let Some(key) = first_key(&*kv, &readable, &cursor).await? {
            if !is_client_key(&key) {
                cursor = if key < SPACES { Bytes::from_static(SPACES) } else { end_of(RESERVED) };
            } else if entries.len() >= KEYS_MAX as usize || read_bytes >= READ_BYTES_MAX {
                return Ok(json!({ "entries": entries, "next": text::line(&key) }));
            } else if let Some(folder) = subfolder(&key, prefix.len()) {
                entries.push(json!({ "key": text::line(folder), "type": "folder" }));
                cursor = end_of(folder);
            } else {
                cursor = [&key[..], &[0]].concat().into();
                if let Some((record, ttl)) = keys::read(&*kv, key).await? {
                    read_bytes += record.value.value.len();
                    entries.push(keys::describe(&record, ttl));
                }
            }
        }
    }
    Ok(json!({ "entries": entries, "next": null }))
}

/// Returns the sub-prefixes that a user may read, in order, so that the user can navigate to them from the root.
fn readable_prefixes(user: &User, prefix: &Bytes) -> Result<Vec<Bytes>> {
    let Err(denied) = user.check_range(&KeyRange::prefix(prefix)) else { return Ok(vec![prefix.clone()]) };
    let within = |role: &UserRole| match role {
        UserRole::Read(granted) | UserRole::Write(granted) if granted.starts_with(prefix) => Some(granted.clone()),
        _ => None,
    };
    let mut prefixes: Vec<Bytes> = user.roles.iter().filter_map(within).collect();
    prefixes.sort_unstable();
    if prefixes.is_empty() { Err(denied) } else { Ok(prefixes) }
}

async fn first_key(kv: &dyn Kv, prefix: &Bytes, cursor: &Bytes) -> Result<Option<Bytes>> {
    let start = cursor.max(prefix);
    if !start.starts_with(prefix) {
        return Ok(None);
    }
    let from = Bound::Included(start.clone());
    let to = KeyRange::prefix(prefix).to;
    let page = kv.page(ReadAt::Stale, ScanSpec { from, to, reverse: false, limit: 1, values: false }).await?;
    Ok(page.value.entries.into_iter().next().map(|(key, _)| key))
}

/// Returns a key up to its first separator after the prefix: `/`, `:`, or the `!` that closes a sublevel's name.
fn subfolder(key: &[u8], prefix_len: usize) -> Option<&[u8]> {
    let is_separator = |at: &usize| match key[*at] {
        b'/' | b':' => true,
        b'!' => key[0] == b'!' && key[at - 1] != b'!',
        _ => false,
    };
    // A leading slash belongs to the first folder's name.
    (prefix_len.max(1)..key.len()).find(is_separator).map(|at| &key[..=at])
}

/// Returns the lowest key after a folder's keys.
fn end_of(folder: &[u8]) -> Bytes {
    let Bound::Excluded(end) = KeyRange::prefix(folder).to else { unreachable!("a folder ends with a separator") };
    end
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use coracle::{
        core::NodeId,
        level::{Level, MemoryKv},
    };
    use proptest::{collection::btree_set, prelude::*};

    use super::*;
    use crate::auth::AccessControl;

    /// Stores keys, then opens every folder and page. Returns the keys that they list, and the number of pages.
    async fn browse(keys: &BTreeSet<String>, value: &[u8]) -> (Vec<String>, usize) {
        let kv = Arc::new(MemoryKv::new());
        let db = Level::new(kv.clone());
        for key in keys {
            db.put(text::bytes(key), value).await.unwrap();
        }
        let feed = Feed::new(NodeId(1));
        let caller = AccessControl::new(kv, None).unwrap().anyone();
        let mut open = vec![(String::new(), String::new())];
        let mut found = Vec::new();
        let mut pages = 0;
        while let Some((prefix, from)) = open.pop() {
            let page = list(&feed, &caller, &Query::new(&format!("prefix={prefix}&from={from}"))).await.unwrap();
            pages += 1;
            open.extend(page["next"].as_str().map(|next| (prefix, next.to_owned())));
            for entry in page["entries"].as_array().unwrap() {
                let key = entry["key"].as_str().unwrap().to_owned();
                if entry["type"] == "folder" { open.push((key, String::new())) } else { found.push(key) }
            }
        }
        found.sort_unstable();
        (found, pages)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn every_key_is_in_exactly_one_folder(keys in btree_set(r"([a0;/:!]|\\xff|\\x00){1,5}", 0..200)) {
            let (found, _) = tokio::runtime::Runtime::new().unwrap().block_on(browse(&keys, b"v"));
            prop_assert_eq!(found, Vec::from_iter(keys));
        }
    }

    #[tokio::test]
    async fn pages_are_limited_by_entries_and_bytes() {
        let longest_keys = |count| (0..count).map(|number: u32| format!("{number:04096}")).collect();
        for (count, value_bytes, expected) in [(50, 1, 1), (51, 1, 2), (5, 1 << 20, 2)] {
            let (found, pages) = browse(&longest_keys(count), &vec![b'v'; value_bytes]).await;
            assert_eq!((found.len(), pages), (count as usize, expected));
        }
    }

    #[test]
    fn folders_end_at_separators() {
        for (key, prefix, folder) in [
            ("/registry/pods/a", "", Some("/registry/")),
            ("user:1:name", "user:", Some("user:1:")),
            ("!a!!b!key", "!a!", Some("!a!!b!")),
            ("hello!world", "", None),
            ("a/", "a/", None),
            ("", "", None),
        ] {
            assert_eq!(subfolder(key.as_bytes(), prefix.len()), folder.map(str::as_bytes), "{key}");
        }
    }
}
