//! Derives keyspace events from a log entry.
//!
//! Once `notify-keyspace-events` is set, a procedure's entry carries the events that its commands have recorded. For
//! all other entries, the events are derived from the changes. Those show a command's result but not its name, so any
//! write to a string is `set`. A procedure adds hints for the collections that are packed or unsettled.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use coracle_level::{
    Change,
    procedure::{ELEMENTS, GUARDS, is_client_key},
};

use super::rows::{self, Notification};
use crate::data::{
    Head, Kind,
    keys::{self, SWEPT},
};

/// Returns the events of all classes for the changes in one log entry.
pub(super) fn events(changes: &[Change]) -> Vec<Notification> {
    let mut events = Vec::new();
    let mut recorded = None::<Vec<Notification>>;
    for change in changes {
        match change {
            Change::Put { key, value } if key.starts_with(rows::EVENTS) && !key.starts_with(rows::HINTS) => {
                recorded.get_or_insert_default().extend(rows::decode_events(&value.value));
            }
            _ if !is_client_key(change.key()) => {}
            Change::Put { key, value } if value.version == 1 => events.push(event(b'n', "new", key)),
            Change::Expired { key } => events.push(event(b'x', "expired", key)),
            _ => {}
        }
    }
    events.extend(recorded.unwrap_or_else(|| derived(changes)));
    events
}

fn event(class: u8, name: &'static str, key: &Bytes) -> Notification {
    Notification { class, name: Bytes::from_static(name.as_bytes()), key: key.clone() }
}

fn derived(changes: &[Change]) -> Vec<Notification> {
    // The sweeper only removes elements from collections that were already deleted.
    if changes.iter().any(|change| matches!(change, Change::Put { key, .. } if key == SWEPT)) {
        return Vec::new();
    }
    let of_collections = changed_collections(changes).into_iter();
    let of_collections =
        of_collections.map(|((kind, key), is_written)| event(kind.letter(), kind.change_event(is_written), &key));
    let of_keys = changes.iter().filter(|change| is_client_key(change.key())).filter_map(|change| match change {
        Change::Put { key, value } if Kind::of(&value.value).is_none() => Some(event(b'$', "set", key)),
        Change::Deleted { key } => Some(event(b'g', "del", key)),
        _ => None,
    });
    of_collections.chain(of_keys).collect()
}

/// Returns the collections with changed elements, and whether any of these was written rather than removed.
fn changed_collections(changes: &[Change]) -> BTreeMap<(Kind, Bytes), bool> {
    let mut collections = BTreeMap::new();
    if changes.iter().all(|change| is_client_key(change.key())) {
        return collections;
    }
    let mut heads = HashMap::new();
    let mut deleted = HashSet::new();
    for change in changes.iter().filter(|change| is_client_key(change.key())) {
        match change {
            Change::Put { key, value } => heads.extend(Head::decode(&value.value).map(|head| (key, head))),
            Change::Deleted { key } => drop(deleted.insert(key)),
            _ => {}
        }
    }
    for change in changes {
        if let Change::Put { key, value } = change
            && key.starts_with(rows::HINTS)
        {
            for Notification { class, name, key } in rows::decode_events(&value.value) {
                let Some(kind) = Kind::from_letter(class) else { continue };
                *collections.entry((kind, key)).or_insert(false) |= name == kind.change_event(true);
            }
        }
        let row = change.key();
        let is_written = matches!(change, Change::Put { .. });
        let found = if let Some((key, version)) = versioned_owner(row) {
            // Every command changes the head along with the elements. Garbage collection does not.
            match heads.get(&key) {
                Some(head) => (head.version == version).then_some(head.kind),
                // The lowest byte of a version is its kind's letter.
                None => Kind::from_letter(version as u8).filter(|_| deleted.contains(&key)),
            }
            .map(|kind| (kind, key, is_written))
        } else if let Some(key) = row.strip_prefix(GUARDS).filter(|_| !is_written) {
            // A large new collection's elements were staged in earlier entries.
            let key = row.slice_ref(key);
            heads.get(&key).map(|head| (head.kind, key, true))
        } else {
            // A list's positions and a sorted set's size are not elements. A conversion removes them.
            let is_summary = |kind, key: &Bytes| {
                matches!(kind, Kind::List | Kind::SortedSet) && *row == keys::first_layout_prefix(kind, key)
            };
            let owner = keys::first_layout_owner(row).filter(|(kind, key)| !is_summary(*kind, key));
            owner.map(|(kind, key)| (kind, key, is_written))
        };
        if let Some((kind, key, is_written)) = found {
            *collections.entry((kind, key)).or_insert(false) |= is_written;
        }
    }
    collections
}

/// Returns the key and version of the collection that owns an element row.
fn versioned_owner(row: &Bytes) -> Option<(Bytes, u64)> {
    let (key, rest) = keys::split_len(row.strip_prefix(ELEMENTS)?)?;
    let (version, suffix) = rest.split_first_chunk()?;
    suffix.starts_with(b"e").then(|| (row.slice_ref(key), u64::from_be_bytes(*version)))
}

#[cfg(test)]
mod tests {
    use coracle_level::{Revision, Value, procedure::elements_prefix};

    use super::*;

    /// A version that ends in the hash type letter.
    const VERSION: u64 = 0x100 + b'h' as u64;

    fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Change {
        let value = Value { value: value.into(), created: Revision(1), modified: Revision(2), version: 2 };
        Change::Put { key: key.into(), value }
    }

    fn deleted(key: impl Into<Bytes>) -> Change {
        Change::Deleted { key: key.into() }
    }

    fn head(kind: Kind, version: u64) -> Bytes {
        Head { version, len: 1, ..crate::data::new_head(kind, false) }.encode()
    }

    fn row(suffix: &str) -> Vec<u8> {
        [&elements_prefix(b"h", VERSION)[..], suffix.as_bytes()].concat()
    }

    fn first_layout_row(kind: Kind, suffix: &str) -> Vec<u8> {
        [&keys::first_layout_prefix(kind, b"c")[..], suffix.as_bytes()].concat()
    }

    fn names(changes: &[Change]) -> String {
        let name = |Notification { name, key, .. }| format!("{} {}", name.escape_ascii(), key.escape_ascii());
        events(changes).into_iter().map(name).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn events_are_derived_from_the_first_layout() {
        assert_eq!(names(&[put("a", "1"), deleted("b"), deleted(SWEPT)]), "set a, del b");
        assert_eq!(names(&[Change::Expired { key: "a".into() }]), "expired a");
        // A new hash removes an earlier hash's leftover rows.
        let field = |name| first_layout_row(Kind::Hash, name);
        assert_eq!(names(&[put("c", Kind::Hash.marker()), deleted(field("old")), put(field("a"), "1")]), "hset c");
        assert_eq!(names(&[deleted(field("a")), deleted("c")]), "hdel c, del c");
        let positions = first_layout_row(Kind::List, "");
        let element = first_layout_row(Kind::List, "position");
        assert_eq!(names(&[put(element.clone(), "x"), put(positions.clone(), "")]), "lpush c");
        assert_eq!(names(&[deleted(element), put(positions, "")]), "lpop c");
    }

    #[test]
    fn events_are_derived_from_the_versioned_layout() {
        let saved = || put("h", head(Kind::Hash, VERSION));
        assert_eq!(names(&[put(row("ef"), "1"), saved()]), "hset h");
        assert_eq!(names(&[deleted(row("ef")), put(row("if"), ""), saved()]), "hdel h");
        assert_eq!(names(&[deleted(row("ef")), deleted("h")]), "hdel h, del h");
        assert_eq!(names(&[saved(), deleted("!redis!gh")]), "hset h");
    }

    #[test]
    fn maintenance_has_no_events() {
        let converted = vec![deleted(first_layout_row(Kind::List, "")), put("c", head(Kind::List, 1))];
        for changes in [
            converted,
            vec![put(SWEPT, ""), deleted(first_layout_row(Kind::Hash, "f"))],
            vec![deleted(row("ef"))],
            vec![deleted(row("ef")), put("h", head(Kind::Hash, 1))],
            vec![put(row("ef"), "1"), put("!redis!gh", "")],
            vec![put("!redis!m1", "1:am")],
        ] {
            assert_eq!(names(&changes), "", "{changes:?}");
        }
    }

    #[test]
    fn recorded_events_replace_derived_ones() {
        assert_eq!(names(&[put("a", "1"), put("!redis!e0", "$6:incrby1:a")]), "incrby a");
        assert_eq!(names(&[put("a", "1"), put("!redis!e0", "")]), "");
    }
}
