//! The user table of a state that was given up (C35). The node must never admit a client that it has refused before.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | extent | `U` | version byte, index that the state had reached (u64), cluster format (u32) |
//! | user | `U`, then a user's row key | that row's value |
//!
//! The rows are local, and entries never see them.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::Index;
use coracle_kv::UserTable;
use coracle_storage::{KvStore, Page, Result};

use super::{
    UserFeed, command,
    layout::{self, RowScan, VERSION},
    users,
};

pub(super) const KEPT: u8 = b'U';

/// Returns the rows for the published table, which stays in force until the state has reached `required`.
pub(super) fn rows(feed: &UserFeed, required: Index) -> Page {
    let table = feed.table();
    let users = table
        .iter()
        .map(|(name, user)| (Bytes::from([&[KEPT], &users::user_key(name)[..]].concat()), users::encode_user(user)));
    let extent = (Bytes::from_static(&[KEPT]), command::encode(VERSION, &(required.0, feed.format()), 16));
    [extent].into_iter().chain(users).collect()
}

/// Returns the index up to which the kept table is in force, with its cluster format, if there is such a table.
pub(super) fn extent(kv: &dyn KvStore) -> Result<Option<(Index, u32)>> {
    let Some(value) = kv.get(&[KEPT])? else { return Ok(None) };
    let (required, format) =
        command::decode(VERSION, "kept users", &value).map_err(|error| layout::damaged(&[KEPT], &error.to_string()))?;
    Ok(Some((Index(required), format)))
}

/// Returns the stored rows if the kept table stays in force after a snapshot at `index` has replaced the state.
pub(super) fn rows_beyond(kv: &dyn KvStore, index: Index) -> Result<Page> {
    match extent(kv)? {
        Some((required, _)) if index < required => RowScan::new(kv, layout::all(KEPT)).collect(),
        _ => Ok(Page::new()),
    }
}

pub(super) fn load(kv: &dyn KvStore) -> Result<UserTable> {
    let mut table = UserTable::new();
    for row in RowScan::new(kv, layout::all(KEPT)).skip(1) {
        let (row, value) = row?;
        let (name, user) = users::parse_user(&row[1..], &value)?;
        table.insert(name, Arc::new(user));
    }
    Ok(table)
}
