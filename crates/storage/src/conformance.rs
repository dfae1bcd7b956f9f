//! Conformance suite for storage adapters. Every store must pass it: call [`all`] and [`largest_rows`] from a test.
//!
//! Implement [`Subject`] for the store under test, so that the suite can close and reopen it. Each check gets a fresh
//! subject from the factory. A failing check panics with the call, the actual result and the expected result. Checks
//! that need help from the test, such as corrupting a file, run only if the matching hook is implemented; [`all`]
//! returns the names of any missing hooks.
//!
//! | Part | Checks |
//! |---|---|
//! | [`store`] | Identity and engine; using the log, data and snapshots after the store is dropped or closed |
//! | [`log_store`] | Atomic writes for one group and for a hundred; truncation, compaction and repair; read limits, including during writes; rejection of invalid batches |
//! | [`kv_store`] | Batches are atomic with their applied index, even after a crash; forward and reverse scans, also over generated keys with long runs of 0xff; empty, large and oversized values; replacing all data |
//! | [`snapshot_store`] | Reads and transfers resume after a restart; wrong sizes and checksums are rejected; old snapshots are deleted |
//! | [`groups`] | Cluster IDs of many groups, set concurrently; deleting a group, if the store [supports it](crate::DeleteGroups) |
//! | [`largest_rows`] | The longest keys and values that a state machine writes, and the order of long keys; not part of [`all`] |
//! | [`recovery`] | Corruption, torn writes, failed syncs, a full disk and opening twice; requires the optional [`Subject`] hooks |
//!
//! The rules are stated in the documentation for [`Store`], [`LogStore`](crate::LogStore),
//! [`KvStore`](crate::KvStore) and [`SnapshotStore`](crate::SnapshotStore). The suite never cuts the power, so it
//! cannot check that a store syncs. `coracle::testing::check_store` runs the suite and then a real cluster.
//!
//! # Example
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use coracle_core::{GroupId, Index};
//! use coracle_storage::{
//!     Store,
//!     conformance::{self, Subject},
//! };
//! # use std::path::PathBuf;
//! # fn open(path: &PathBuf) -> Arc<dyn Store> { panic!("{path:?}") }
//! # fn new_directory() -> PathBuf { panic!("a new directory") }
//! # fn flip_a_bit_of(path: &PathBuf, group: GroupId, index: Index) -> bool { panic!("{path:?} {group} {index}") }
//!
//! struct Mine {
//!     directory: PathBuf,
//!     store: Arc<dyn Store>,
//! }
//!
//! impl Subject for Mine {
//!     fn store(&self) -> Arc<dyn Store> {
//!         self.store.clone()
//!     }
//!
//!     fn reopen(self) -> Mine {
//!         let Mine { directory, store } = self;
//!         drop(store);
//!         Mine { store: open(&directory), directory }
//!     }
//!
//!     fn damage_entry(&mut self, group: GroupId, index: Index) -> bool {
//!         flip_a_bit_of(&self.directory, group, index)
//!     }
//! }
//!
//! fn new_store() -> Mine {
//!     let directory = new_directory();
//!     Mine { store: open(&directory), directory }
//! }
//!
//! // In a test. The expected value lists the hooks that `Mine` does not implement.

mod groups;
mod identity;
mod kv;
mod log;
mod recovery;
mod snapshot;

use std::{
    fmt::{Debug, Display},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use coracle_core::{Base, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, Membership, NodeId, Term};

use crate::{Durability, LogBatch, Result, StorageError, Store};

/// A store under test.
///
/// Methods with a default implementation are hooks for optional checks. [`all`] returns the names of those left
/// unimplemented.
pub trait Subject: Sized {
    /// Returns the store.
    fn store(&self) -> Arc<dyn Store>;

    /// Closes and reopens the store. Never called if the store is [`Durability::Volatile`].
    fn reopen(self) -> Self;

    /// Tries to open the same storage a second time while it is still open. Returns `None` if that is impossible, as
    /// with an in-memory store.
    fn open_again(&self) -> Option<Result<Arc<dyn Store>>> {
        None
    }

    /// Corrupts one entry's stored data, as a failing device would. The entry's index and term must remain readable.
    /// Returns whether anything was changed. The suite calls `reopen` before using the store again, so this method may
    /// close it.
    fn damage_entry(&mut self, group: GroupId, index: Index) -> bool {
        let _ = (group, index);
        false
    }

    /// Turns the last log write into a torn write, as if power had been cut midway: only some of its blocks reached the
    /// disk, and it was never acknowledged. Returns whether anything was changed. The suite calls `reopen` before using
    /// the store again, so this method may close it.
    fn tear_last_write(&mut self) -> bool {
        false
    }

    /// Makes every log sync fail until the store is reopened. Returns whether this is supported.
    fn fail_syncs(&mut self) -> bool {
        false
    }

    /// Makes log writes run out of space until [`Subject::make_room`] is called. Returns whether this is supported.
    /// Implement it if the store can return [`StorageError::Full`]; stores that cannot reserve space never do, nor do
    /// remote stores, which wait instead.
    fn fill_up(&mut self) -> bool {
        false
    }

    /// Frees the space that [`Subject::fill_up`] took.
    fn make_room(&mut self) {}
}

/// Runs all checks except [`largest_rows`]. Returns the names of the unimplemented [`Subject`] hooks, whose checks were
/// skipped.
///
/// # Panics
/// Panics if a check fails.
pub fn all<S: Subject>(factory: impl Fn() -> S) -> Vec<&'static str> {
    store(&factory);
    log_store(&factory);
    kv_store(&factory);
    snapshot_store(&factory);
    groups(&factory);
    recovery(&factory)
}

/// Checks how a store records cluster IDs and, if it supports that, deletes groups.
///
/// # Panics
/// Panics if a check fails.
pub fn groups<S: Subject>(factory: impl Fn() -> S) {
    groups::check(&factory);
}

/// Checks how the store handles corruption, a torn write, a failed sync, a full disk, and being opened twice. Returns
/// the names of the unimplemented [`Subject`] hooks, whose checks were skipped.
///
/// # Panics
/// Panics if a check fails.
pub fn recovery<S: Subject>(factory: impl Fn() -> S) -> Vec<&'static str> {
    recovery::check(&factory)
}

/// Checks the identity and engine, and how a store behaves after it is dropped or closed.
///
/// # Panics
/// Panics if a check fails.
pub fn store<S: Subject>(factory: impl Fn() -> S) {
    identity::check(&factory);
}

/// Checks a store's logs.
///
/// # Panics
/// Panics if a check fails.
pub fn log_store<S: Subject>(factory: impl Fn() -> S) {
    log::check(&factory);
}

/// Checks a store's key-value data.
///
/// # Panics
/// Panics if a check fails.
pub fn kv_store<S: Subject>(factory: impl Fn() -> S) {
    kv::check(&factory);
}

/// Checks that a store accepts keys of [`KV_KEY_BYTES_MAX`](crate::KV_KEY_BYTES_MAX) and values of
/// [`KV_VALUE_BYTES_MAX`](crate::KV_VALUE_BYTES_MAX), and keeps long keys in order. [`all`] lets a store reject them,
/// but one client request can then stop its node.
///
/// # Panics
/// Panics if a check fails.
pub fn largest_rows<S: Subject>(factory: impl Fn() -> S) {
    kv::largest::check(&factory);
}

/// Checks a store's snapshots.
///
/// # Panics
/// Panics if a check fails.
pub fn snapshot_store<S: Subject>(factory: impl Fn() -> S) {
    snapshot::check(&factory);
}

/// Returns a parent directory for the stores under test. It is memory-backed if there is enough room, because the suite
/// never cuts the power and would otherwise spend most of its time in disk syncs.
pub fn temp_dir() -> PathBuf {
    let memory = Path::new("/dev/shm");
    if has_space(memory) { memory.to_owned() } else { std::env::temp_dir() }
}

/// Returns whether a folder has space for the tests of several stores. In a container, the file system in memory is
/// often small.
#[cfg(target_os = "linux")]
fn has_space(folder: &Path) -> bool {
    const BYTES_MIN: u64 = 2 << 30;
    rustix::fs::statvfs(folder).is_ok_and(|found| found.f_bavail.saturating_mul(found.f_frsize) >= BYTES_MIN)
}

#[cfg(not(target_os = "linux"))]
fn has_space(_: &Path) -> bool {
    false
}

/// Closes and reopens the store if its data survives that.
fn reopened<S: Subject>(subject: S) -> S {
    if subject.store().durability() == Durability::Volatile { subject } else { subject.reopen() }
}

/// Fails if a result of the store differs from the expected one.
#[track_caller]
fn check_eq<T: Debug + PartialEq>(what: impl Display, found: T, expected: T) {
    assert!(found == expected, "{what} is {}, expected {}", brief(&found), brief(&expected));
}

/// Formats a value for a failure message, without the middle of a long one.
fn brief(value: &impl Debug) -> String {
    const KEPT: usize = 300;
    let text: Vec<char> = format!("{value:?}").chars().collect();
    match text.len().checked_sub(2 * KEPT) {
        None => String::from_iter(text),
        Some(cut) => format!(
            "{} [{cut} more characters] {}",
            String::from_iter(&text[..KEPT]),
            String::from_iter(&text[KEPT + cut..])
        ),
    }
}

/// Fails if a list from the store differs from the expected one. The message has only the first difference, since lists
/// can be long.
#[track_caller]
fn check_list<T: PartialEq>(call: impl Display, found: &[T], expected: &[T], describe: impl Fn(&T) -> String) {
    let same = found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
    let item = |list: &[T]| list.get(same).map_or("nothing".to_owned(), &describe);
    let found_item = item(found);
    let expected_item = item(expected);
    let is_equal = found.len() == same && expected.len() == same;
    assert!(is_equal, "{call} returned {found_item} at position {}, expected {expected_item}", same + 1);
}

/// Fails if a value from the store differs from the expected one. The message shortens large values.
#[track_caller]
fn check_value(call: impl Display, found: Option<&[u8]>, expected: Option<&[u8]>) {
    assert!(found == expected, "{call} returned {}, expected {}", describe(found), describe(expected));
}

/// Fails unless the store rejects an invalid request.
#[track_caller]
fn check_invalid<T: Debug>(call: impl Display, result: Result<T>) {
    let is_invalid = matches!(result, Err(StorageError::Invalid(_)));
    assert!(is_invalid, "{call} returned {}, expected StorageError::Invalid", brief(&result));
}

/// Describes a value in a failure message. Large values are shortened.
fn describe(value: Option<&[u8]>) -> String {
    match value {
        None => "no value".to_owned(),
        Some(bytes) if bytes.len() <= 40 => format!("\"{}\"", bytes.escape_ascii()),
        Some(bytes) => format!("{} bytes with CRC-32 {:08x}", bytes.len(), crc32fast::hash(bytes)),
    }
}

const GROUP: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);

fn membership(nodes: u64) -> Membership {
    Membership::of_voters((1..=nodes).map(NodeId))
}

/// Returns `count` commands. The data of each depends on its index and term.
fn run(first: u64, term: u64, count: u64) -> EntryBatch {
    let entries: Vec<Entry> =
        (first..first + count).map(|index| Entry::command(format!("{index}@{term}").repeat(4))).collect();
    EntryBatch::new(Index(first), Term(term), entries)
}

fn membership_entry(index: u64, term: u64, nodes: u64) -> EntryBatch {
    let entry = Entry { kind: EntryKind::Membership, data: membership(nodes).encode() };
    EntryBatch::new(Index(index), Term(term), [entry])
}

fn large(index: u64, term: u64, bytes: usize) -> EntryBatch {
    EntryBatch::new(Index(index), Term(term), [Entry::command(pattern(bytes))])
}

/// Returns bytes whose period is not a power of two, so that misplaced blocks are detected.
fn pattern(bytes: usize) -> Bytes {
    // Copies are much faster than single bytes if the compiler does not optimize.
    let period: Vec<u8> = (0..251).collect();
    let mut pattern = period.repeat(bytes.div_ceil(period.len()));
    pattern.truncate(bytes);
    pattern.into()
}

fn batch(entries: Vec<EntryBatch>) -> LogBatch {
    LogBatch::append(GROUP, entries)
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(NodeId(vote)), commit_index: Index(commit), is_repairing: false }
}

fn base(index: u64, term: u64) -> Base {
    Base { index: Index(index), term: Term(term), membership_index: Index(1), membership: Some(membership(3)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_with_a_large_value_has_a_short_message() {
        let failure = std::panic::catch_unwind(|| check_eq("the key", pattern(1 << 20), Bytes::from("end")));
        let text = failure.unwrap_err().downcast::<String>().unwrap();
        assert!(text.len() < 1000 && text.ends_with("expected b\"end\""), "{} bytes", text.len());
    }
}
