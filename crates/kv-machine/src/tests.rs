//! Tests for the whole state machine.

mod backup;
mod comparison;
mod headers;
mod hidden;
mod history;
mod limits;
mod long_reads;
mod mass_expiry;
mod model;
mod order;
mod outages;
mod owners;
mod procedures;
mod rebuild;
mod size;
mod space;
mod support;
mod updates;
mod users;

use std::{ops::Bound, sync::Arc, thread};

use coracle_storage::{Health, KvOp, Rebuildable, Timed};

use self::support::{Recording, install, key, put, read_all, scan_all, txn};
use super::*;
use crate::{
    command::{
        Command, CommandReply, Query, QueryReply, decode_answer, decode_reply, encode_command, encode_query,
        encode_reply,
    },
    map_store::MapStore,
};
use coracle_core::{Entry, LogTime, Membership, NodeId, Term};
use coracle_kv::{
    Committed, Error, IdempotencyKey, Op, Revision, ScanPage, ScanSpec, SessionId, SessionLimits, Txn, Value, Versioned,
};
use coracle_storage::Page;

fn machine() -> LevelMachine {
    LevelMachine::open(Arc::new(MapStore::new()), LevelOptions::default()).unwrap()
}

fn apply(machine: &mut LevelMachine, entries: Vec<Entry>) -> Vec<coracle_kv::Result<CommandReply>> {
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries)], &mut replies).unwrap();
    replies.iter().map(|reply| decode_reply(reply)).collect()
}

fn commit(machine: &mut LevelMachine, ops: Vec<Op>) -> coracle_kv::Result<Committed> {
    match apply(machine, vec![Entry::command(encode_command(&txn(ops)))]).remove(0)? {
        CommandReply::Committed(committed) => Ok(committed),
        other => panic!("expected Committed, got {other:?}"),
    }
}

fn query(machine: &mut LevelMachine, query: Query) -> coracle_kv::Result<QueryReply> {
    decode_answer(&machine.query(&encode_query(&query)).unwrap())
}

fn get(machine: &mut LevelMachine, at: Option<Revision>, key: &'static str) -> coracle_kv::Result<Option<Value>> {
    match query(machine, Query::GetMany { at, keys: vec![support::key(key)] })? {
        QueryReply::Values(mut read) => Ok(read.value.remove(0)),
        other => panic!("expected Values, got {other:?}"),
    }
}

fn pin(machine: &mut LevelMachine) -> Revision {
    match query(machine, Query::Hold) {
        Ok(QueryReply::Held(revision)) => revision,
        other => panic!("expected Held, got {other:?}"),
    }
}

#[test]
fn values_carry_their_revisions() {
    let mut machine = machine();
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    commit(&mut machine, vec![put("b", "1")]).unwrap();
    commit(&mut machine, vec![put("a", "2"), put("a", "3")]).unwrap();
    let value = get(&mut machine, None, "a").unwrap().unwrap();
    assert_eq!((value.created, value.modified, value.version), (Revision(1), Revision(3), 3));
    commit(&mut machine, vec![Op::Delete { key: key("a") }]).unwrap();
    assert_eq!(get(&mut machine, None, "a"), Ok(None));
    commit(&mut machine, vec![put("a", "4")]).unwrap();
    let value = get(&mut machine, None, "a").unwrap().unwrap();
    assert_eq!((value.created, value.modified, value.version), (Revision(5), Revision(5), 1));
}

/// The format applies to the entries after its membership entry. Snapshots and restarts keep it.
#[test]
fn c26_cluster_format_follows_the_log() {
    let kv: Arc<dyn KvStore> = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
    let membership = |format| {
        let membership = Membership::of_voters([NodeId(1)]).with_format(format);
        Entry { kind: EntryKind::Membership, data: membership.encode() }
    };
    let mut formats = Vec::new();
    for format in [1, 3, 9] {
        apply(&mut machine, vec![membership(format), Entry::noop()]);
        formats.push((machine.format(), kv.get(b"f").unwrap().is_some()));
    }
    assert_eq!(formats, [(1, false), (3, true), (9, true)]);
    let mut other = self::machine();
    other.apply(&[EntryBatch::new(Index(1), Term(1), vec![Entry::noop(); 6])], &mut Vec::new()).unwrap();
    assert_ne!(other.state_hash(), machine.state_hash(), "the hash includes the format");
    let snapshot = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
    install(&mut other, Index(6), &snapshot).unwrap();
    assert_eq!((other.format(), other.state_hash()), (9, machine.state_hash()));
    drop(machine);
    assert_eq!(format::load(&*kv).unwrap().1, 9);
}

#[test]
fn c26_format_that_no_release_writes_is_refused_everywhere() {
    for number in (2..coracle_core::FORMAT_MAX).filter(|number| coracle_core::ClusterFormat::of(*number).is_none()) {
        let is_refusal = |error: coracle_storage::StorageError| {
            !error.is_damage() && error.to_string().contains(&format!("unsupported cluster format {number}"))
        };
        let switch = [EntryBatch::new(Index(1), Term(1), vec![limits::membership(number)])];
        assert!(machine().apply(&switch, &mut Vec::new()).is_err_and(is_refusal));

        let row = vec![format::row(number).unwrap()];
        let kv = Arc::new(MapStore::new());
        kv.replace_begin().and_then(|()| kv.replace_add(row.clone())).and_then(|()| kv.replace_end(Index(1))).unwrap();
        assert!(LevelMachine::open(kv, LevelOptions::default()).is_err_and(is_refusal));

        let mut writer = snapshot::Writer::default();
        let mut out = bytes::BytesMut::new();
        writer.write_header(snapshot::VERSION, 1, &mut out);
        writer.write_rows(&row, &mut out);
        writer.write_end(&mut out);
        assert!(install(&mut machine(), Index(1), &out).is_err_and(is_refusal));
    }
}

#[test]
fn c23_h66_each_transaction_has_a_revision_of_its_own() {
    let mut machine = machine();
    let entries = ["a", "b", "a"].map(|key| Entry::command(encode_command(&txn(vec![put(key, "1")]))));
    let revisions: Vec<_> = apply(&mut machine, entries.into())
        .into_iter()
        .map(|reply| match reply {
            Ok(CommandReply::Committed(committed)) => committed.revision.0,
            other => panic!("expected Committed, got {other:?}"),
        })
        .collect();
    assert_eq!(revisions, [1, 2, 3]);
    assert_eq!(get(&mut machine, None, "a").unwrap().unwrap().modified, Revision(3));
    assert_eq!(get(&mut machine, None, "b").unwrap().unwrap().modified, Revision(2));
}

#[test]
fn failed_transaction_changes_nothing() {
    let mut machine = machine();
    commit(&mut machine, vec![put("text", "x"), put("max", "9223372036854775807")]).unwrap();
    let before = machine.state_hash();
    for bad in ["text", "max"] {
        let ops = vec![put("new", "1"), Op::Increment { key: key("n"), by: 1 }, Op::Increment { key: key(bad), by: 1 }];
        assert_eq!(commit(&mut machine, ops), Err(Error::NotAnInteger { key: bad.to_owned() }));
    }
    assert_eq!(machine.state_hash(), before);
    let ops = vec![Op::Increment { key: key("n"), by: 2 }, Op::Increment { key: key("n"), by: -5 }];
    assert_eq!(commit(&mut machine, ops).unwrap().integers, [2, -3]);
}

#[test]
fn c20_invalid_command_returns_an_error_and_changes_nothing() {
    let mut machine = machine();
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    let before = machine.state_hash();
    let huge = txn(vec![Op::Put { key: vec![0; Limits::CEILING.key_bytes_max + 1].into(), value: Bytes::new() }]);
    let entries = vec![
        Entry::command(Bytes::new()),
        Entry::command(vec![9; 40]),
        Entry::command(encode_command(&huge)),
        Entry::noop(),
    ];
    let replies = apply(&mut machine, entries);
    assert!(matches!(&replies[..2], [Err(Error::Protocol(_)), Err(Error::Protocol(_))]));
    assert!(matches!(&replies[2], Err(Error::LimitExceeded { limit, .. }) if limit == "key_bytes_max"));
    assert_eq!(replies.len(), 3, "a no-op has no reply");
    assert_eq!((machine.state_hash(), machine.applied().applied), (before, Index(5)));
    assert!(matches!(decode_answer(&machine.query(b"?").unwrap()), Err(Error::Protocol(_))));
}

#[test]
fn entries_after_a_gap_are_rejected() {
    let mut machine = machine();
    let gap = machine.apply(&[EntryBatch::new(Index(2), Term(1), vec![Entry::noop()])], &mut Vec::new());
    assert!(matches!(gap, Err(StorageError::Invalid(_))));
}

#[test]
fn c07_large_entry_batches_are_written_in_parts_with_their_index() {
    let store = Arc::new(Recording::new(MapStore::new()));
    let options = LevelOptions { write_bytes_max: 150, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(store.clone(), options).unwrap();
    let entries = (0..5).map(|_| Entry::command(encode_command(&txn(vec![put("n", "0123456789")])))).collect();
    apply(&mut machine, entries);
    let boundaries = store.boundaries();
    assert!(boundaries.len() >= 3, "{} batches", boundaries.len());
    for map in boundaries.into_iter().skip(1) {
        let applied = map.applied.unwrap();
        let mut recovered = LevelMachine::open(Arc::new(MapStore::from(map)), LevelOptions::default()).unwrap();
        assert_eq!(get(&mut recovered, None, "n").unwrap().unwrap().modified.0, applied.0);
        assert_eq!(recovered.applied(), Applied { applied, flushed: applied });
    }
}

#[test]
fn pinned_revision_stays_readable_until_it_is_released() {
    let mut machine = machine();
    commit(&mut machine, vec![put("a", "old")]).unwrap();
    let pinned = pin(&mut machine);
    commit(&mut machine, vec![put("a", "new"), put("b", "new")]).unwrap();
    assert_eq!(get(&mut machine, Some(pinned), "a").unwrap().unwrap().value, "old");
    assert_eq!(get(&mut machine, Some(pinned), "b"), Ok(None));
    assert_eq!(get(&mut machine, Some(Revision(2)), "b"), Err(Error::SnapshotGone(Revision(2))));
    query(&mut machine, Query::Release(pinned)).unwrap();
    assert_eq!(get(&mut machine, Some(pinned), "a"), Err(Error::SnapshotGone(pinned)));
}

#[test]
fn history_without_pins_is_deleted() {
    let store = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    for _ in 0..300 {
        let pinned = pin(&mut machine);
        commit(&mut machine, vec![put("a", "1"), put("b", "2")]).unwrap();
        query(&mut machine, Query::Release(pinned)).unwrap();
    }
    for _ in 0..10 {
        commit(&mut machine, vec![]).unwrap();
    }
    assert_eq!(machine.past.sweep.rows(), 0);
    let rows = store.read().rows.keys().filter(|row| row.starts_with(b"h")).count();
    assert_eq!(rows, 0);
}

#[test]
fn idle_machine_deletes_history_after_the_last_pin() {
    let store = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let puts = |value: &'static str| {
        (0..600).map(|key| Op::Put { key: format!("{key}").into(), value: value.into() }).collect()
    };
    commit(&mut machine, puts("1")).unwrap();
    let pinned = pin(&mut machine);
    commit(&mut machine, puts("2")).unwrap();
    let history = || store.read().rows.keys().filter(|row| row.starts_with(b"h")).count();
    machine.maintain().unwrap();
    assert_eq!(history(), 600);
    query(&mut machine, Query::Release(pinned)).unwrap();
    machine.maintain().unwrap();
    assert_eq!(history(), 0);
}

#[test]
fn history_is_deleted_after_a_restart() {
    let store = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    pin(&mut machine);
    commit(&mut machine, vec![put("a", "2")]).unwrap();
    assert!(store.read().rows.keys().any(|row| row.starts_with(b"h")));
    LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    assert!(!store.read().rows.keys().any(|row| row.starts_with(b"h")));
    assert_eq!(store.read().applied, Some(Index(2)));
}

#[test]
fn page_with_limit_zero_reports_whether_entries_exist() {
    let mut machine = machine();
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 0, values: true };
    for (ops, more) in [(vec![], false), (vec![put("a", "1")], true)] {
        commit(&mut machine, ops).unwrap();
        match query(&mut machine, Query::Page { at: None, scan: scan.clone() }) {
            Ok(QueryReply::Page(read)) => assert_eq!(read.value, ScanPage { entries: vec![], more }),
            other => panic!("expected Page, got {other:?}"),
        }
    }
}

#[test]
fn size_of_a_page_without_values_counts_keys_only() {
    let limits = Limits { page_bytes_max: 3, ..Limits::default() };
    let options = LevelOptions { limits, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(Arc::new(MapStore::new()), options).unwrap();
    commit(&mut machine, vec![put("a", "1234"), put("b", "1234"), put("c", "1234")]).unwrap();
    for (values, len) in [(false, 3), (true, 1)] {
        let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 9, values };
        match query(&mut machine, Query::Page { at: None, scan }) {
            Ok(QueryReply::Page(read)) => {
                assert_eq!((read.value.entries.len(), read.value.more), (len, len < 3));
                assert_eq!(read.value.entries[0].1.is_empty(), !values);
            }
            other => panic!("expected Page, got {other:?}"),
        }
    }
}

#[test]
fn number_of_pinned_revisions_is_limited() {
    let options = LevelOptions { holds_max: 1, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(Arc::new(MapStore::new()), options).unwrap();
    pin(&mut machine);
    pin(&mut machine);
    commit(&mut machine, vec![]).unwrap();
    let refused = query(&mut machine, Query::Hold);
    assert_eq!(refused, Err(Error::LimitExceeded { limit: "holds_max".to_owned(), max: 1, got: 2 }));
}

#[test]
fn size_of_a_read_is_limited() {
    let limits = Limits { answer_bytes_max: 5, batch_ops_max: 3, ..Limits::default() };
    let options = LevelOptions { limits, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(Arc::new(MapStore::new()), options).unwrap();
    commit(&mut machine, vec![put("a", "123456"), put("b", "1")]).unwrap();
    assert_eq!(get(&mut machine, None, "a").unwrap().unwrap().value, "123456", "a single value is always returned");
    let both = Query::GetMany { at: None, keys: vec![key("a"), key("b")] };
    let refused = query(&mut machine, both);
    assert_eq!(refused, Err(Error::LimitExceeded { limit: "answer_bytes_max".to_owned(), max: 5, got: 7 }));
    let many = Query::ContainsMany { at: None, keys: vec![key("a"); 4] };
    assert!(matches!(query(&mut machine, many), Err(Error::LimitExceeded { limit, .. }) if limit == "batch_ops_max"));
}

#[test]
fn c22_session_survives_a_snapshot_and_a_restart() {
    let store = Arc::new(MapStore::new());
    let mut first = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let open = Command::OpenSession { limits: SessionLimits::default() };
    assert_eq!(
        apply(&mut first, vec![Entry::command(encode_command(&open))]),
        [Ok(CommandReply::SessionOpened(SessionId(1)))]
    );
    let once = Some(IdempotencyKey { session: SessionId(1), sequence: 1, floor: 0 });
    let write = Command::Txn { txn: Txn { ops: vec![Op::Increment { key: key("n"), by: 1 }] }, once };
    let reply = apply(&mut first, vec![Entry::command(encode_command(&write))]);
    let bytes = read_all(&mut *first.snapshot().unwrap(), 1);
    drop(first);

    let mut restarted = LevelMachine::open(store, LevelOptions::default()).unwrap();
    let mut installed = machine();
    install(&mut installed, Index(2), &bytes).unwrap();
    assert_eq!(installed.state_hash(), restarted.state_hash());
    for machine in [&mut restarted, &mut installed] {
        assert_eq!(apply(machine, vec![Entry::command(encode_command(&write))]), reply);
        assert_eq!(get(machine, None, "n").unwrap().unwrap().value, "1");
    }
    assert_eq!(installed.state_hash(), restarted.state_hash());
}

#[test]
fn c22_repeated_write_returns_its_first_error() {
    let mut machine = machine();
    let open = Command::OpenSession { limits: SessionLimits::default() };
    apply(&mut machine, vec![Entry::command(encode_command(&open))]);
    commit(&mut machine, vec![put("n", "x")]).unwrap();
    let once = Some(IdempotencyKey { session: SessionId(1), sequence: 1, floor: 0 });
    let write = Command::Txn { txn: Txn { ops: vec![Op::Increment { key: key("n"), by: 1 }] }, once };
    let first = apply(&mut machine, vec![Entry::command(encode_command(&write))]);
    commit(&mut machine, vec![put("n", "1")]).unwrap();
    assert_eq!(apply(&mut machine, vec![Entry::command(encode_command(&write))]), first);
    assert!(matches!(&first[0], Err(Error::NotAnInteger { .. })));
}

#[test]
fn c08_interrupted_installation_leaves_an_empty_state() {
    let store = Arc::new(MapStore::new());
    store.write(vec![KvOp::Put(layout::data_key(b"a"), Bytes::new())], Index(3)).unwrap();
    store.replace_begin().unwrap();
    store.replace_add(vec![(layout::data_key(b"b"), Bytes::new())]).unwrap();
    let mut machine = LevelMachine::open(store, LevelOptions::default()).unwrap();
    assert_eq!(machine.applied(), Applied::default());
    assert_eq!(scan_all(&mut machine, None), []);
}

#[test]
fn c07_state_in_a_volatile_store_begins_empty() {
    let store = Arc::new(Recording::volatile(MapStore::new()));
    for _ in 0..2 {
        let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
        assert_eq!(machine.applied(), Applied::default());
        let counted = commit(&mut machine, vec![Op::Increment { key: key("n"), by: 1 }]).unwrap();
        assert_eq!(counted.integers, [1]);
    }
}

#[test]
fn volatile_store_has_no_rows_of_sessions() {
    let store = Arc::new(Recording::volatile(MapStore::new()));
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let open = Command::OpenSession { limits: SessionLimits::default() };
    apply(&mut machine, vec![Entry::command(encode_command(&open))]);
    let write = |sequence, floor| {
        let once = Some(IdempotencyKey { session: SessionId(1), sequence, floor });
        let ops = vec![Op::Increment { key: key("n"), by: 1 }];
        vec![Entry::command(encode_command(&Command::Txn { txn: Txn { ops }, once }))]
    };
    let replies = [(1, 0), (2, 1), (3, 1)].map(|(sequence, floor)| apply(&mut machine, write(sequence, floor)));
    let index = machine.applied;
    let hash = machine.state_hash();
    let bytes = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
    for _ in 0..2 {
        let rows = store.boundaries().pop().unwrap().rows;
        let rows = rows.keys().filter(|row| !row.starts_with(b"d")).count();
        assert_eq!((rows, machine.state_hash()), (0, hash));
        assert_eq!(apply(&mut machine, write(2, 1)), replies[1], "a repeated write changes nothing");
        assert_eq!(get(&mut machine, None, "n").unwrap().unwrap().value, "3");
        install(&mut machine, index, &bytes).unwrap();
    }
}

#[test]
fn opening_an_older_layout_fails() {
    let store = Arc::new(MapStore::new());
    let old = Bytes::from_static(b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01v");
    store.write(vec![KvOp::Put(layout::data_key(b"a"), old)], Index(1)).unwrap();
    let error = LevelMachine::open(store, LevelOptions::default()).map(drop).unwrap_err();
    assert!(error.to_string().contains("unsupported version 1, expected 2"), "{error}");
}

#[test]
fn damaged_snapshots_are_rejected() {
    let mut source = machine();
    commit(&mut source, vec![put("a", "1"), put("b", "2")]).unwrap();
    let open = Command::OpenSession { limits: SessionLimits::default() };
    apply(&mut source, vec![Entry::command(encode_command(&open))]);
    let bytes = read_all(&mut *source.snapshot().unwrap(), 1 << 20);
    install(&mut machine(), Index(2), &bytes).unwrap();
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(install(&mut machine(), Index(2), &flipped).is_err(), "byte {at} was flipped");
        assert!(install(&mut machine(), Index(2), &bytes[..at]).is_err(), "cut at {at}");
    }
    assert!(install(&mut machine(), Index(2), &[&bytes[..], b"x"].concat()).is_err());
    assert!(install(&mut machine(), Index(3), &bytes).is_err(), "another revision");
}

#[test]
fn installed_snapshot_ends_pins_and_other_snapshots() {
    let mut other = machine();
    commit(&mut other, vec![put("a", "other")]).unwrap();
    commit(&mut other, vec![]).unwrap();
    let bytes = read_all(&mut *other.snapshot().unwrap(), 100);

    let mut machine = machine();
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    let pinned = pin(&mut machine);
    let mut reader = machine.snapshot().unwrap();
    install(&mut machine, Index(2), &bytes).unwrap();
    assert_eq!(get(&mut machine, Some(pinned), "a"), Err(Error::SnapshotGone(pinned)));
    assert!(matches!(reader.read(100), Err(StorageError::Stopped(_))));
    assert_eq!(get(&mut machine, None, "a").unwrap().unwrap().value, "other");
    assert_eq!(machine.state_hash(), other.state_hash());
}

#[test]
fn snapshot_shows_its_revision_during_concurrent_writes() {
    let mut machine =
        LevelMachine::open(Arc::new(Recording::without_updates(MapStore::new())), LevelOptions::default()).unwrap();
    let number = |at: usize, value: usize| Op::Put { key: format!("{at:03}").into(), value: value.to_string().into() };
    commit(&mut machine, (0..200).map(|at| number(at, 0)).collect()).unwrap();
    for round in 1..6 {
        let expected = (scan_all(&mut machine, None), machine.state_hash());
        let index = machine.applied;
        let mut source = machine.snapshot().unwrap();
        let reader = thread::spawn(move || read_all(&mut *source, 64));
        let mut step = 0;
        while !reader.is_finished() {
            step += 1;
            let at = step * 37 % 200;
            commit(&mut machine, vec![number(at, step), Op::Delete { key: format!("{:03}", (at + 1) % 200).into() }])
                .unwrap();
        }
        let mut copy = LevelMachine::open(Arc::new(MapStore::new()), LevelOptions::default()).unwrap();
        install(&mut copy, index, &reader.join().unwrap()).unwrap();
        assert_eq!((scan_all(&mut copy, None), copy.state_hash()), expected, "round {round}");
    }
}
