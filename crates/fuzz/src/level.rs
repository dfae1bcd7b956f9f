//! Key-value store: commands, queries, responses and snapshots.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, Index, LogTime, Membership, NodeId, Term};
use coracle_level::{
    Condition, Error, Expiry, KeyRange, LeaseId, Outcome, Revision, Step, StepResult, Transaction, Value, Versioned,
    handle::{Committed, LeaseStatus},
    machine::{
        LevelMachine, LevelOptions,
        wire::{
            Command, CommandReply, Op, Query, QueryReply, Txn, decode_answer, decode_command, decode_found,
            decode_lookup, decode_query, decode_reply, decode_update, decode_updated, encode_answer, encode_command,
            encode_found, encode_lookup, encode_query, encode_reply, encode_update, encode_updated,
        },
    },
    store::{
        IdempotencyKey, ReadRequest, ReadResponse, ScanPage, ScanSpec, SessionId, SessionLimits, WriteRequest,
        WriteResponse,
    },
};
use coracle_storage::{MachineRoles, StateMachine, Store};
use coracle_storage_memory::MemoryStore;

use crate::source::Source;

/// Checks commands, queries and responses. The first byte selects the type. Commands and queries have a single
/// encoding.
pub(crate) fn messages(data: &[u8]) {
    let mut source = Source::new(data);
    match source.below(9) {
        0 => command(source.rest()),
        1 => query(source.rest()),
        2 => {
            let reply = decode_reply(source.rest());
            assert_eq!(decode_reply(&encode_reply(&reply)), reply);
        }
        3 => {
            let answer = decode_answer(source.rest());
            assert_eq!(decode_answer(&encode_answer(&answer)), answer);
        }
        4 => update(source.rest()),
        5 => lookup(source.rest()),
        6 => {
            let reply = decode_updated(source.rest());
            assert_eq!(decode_updated(&encode_updated(&reply)), reply);
        }
        7 => {
            let answer = decode_found(source.rest());
            assert_eq!(decode_found(&encode_found(&answer)), answer);
        }
        _ => {
            // Commands about users and comparisons, and commands and queries of users.
            let mut machine = machine(usize::MAX);
            let message = source.rest();
            let command = || Entry::command(message.to_vec());
            apply_all(&mut machine, &[switch(3), command(), switch(8), command(), switch(9), command()]);
            coracle_level::machine::wire::growth(message);
            assert!(machine.query(message).is_ok(), "an invalid query gets a response");
        }
    }
}

/// Checks an update. A duration has several encodings, so only the decoded values are compared.
fn update(data: &[u8]) {
    let Ok((update, once)) = decode_update(data) else { return };
    assert_eq!(decode_update(&encode_update(&update, once)), Ok((update, once)));
    let mut machine = machine(usize::MAX);
    apply_all(&mut machine, &some_entries());
    apply(&mut machine, &Entry::command(data.to_vec()));
}

fn lookup(data: &[u8]) {
    let Ok((at, lookup)) = decode_lookup(data) else { return };
    assert_eq!(decode_lookup(&encode_lookup(at, &lookup)), Ok((at, lookup)));
    let mut machine = machine(usize::MAX);
    apply_all(&mut machine, &some_entries());
    assert!(machine.query(data).is_ok(), "an invalid lookup gets a response");
}

fn command(data: &[u8]) {
    if let Ok(command) = decode_command(data) {
        assert_eq!(encode_command(&command), data);
    }
}

fn query(data: &[u8]) {
    if let Ok(query) = decode_query(data) {
        assert_eq!(encode_query(&query), data);
        let mut machine = machine(usize::MAX);
        assert!(machine.query(data).is_ok(), "an invalid query gets a response");
    }
}

pub(crate) fn messages_seeds() -> Vec<Vec<u8>> {
    let commands = some_commands().into_iter().map(|command| of(0, &encode_command(&command)));
    let queries = some_queries().into_iter().map(|query| of(1, &encode_query(&query)));
    let refused = Error::LimitExceeded { limit: "key_bytes_max".to_owned(), max: 4, got: 5 };
    let replies = [
        Ok(CommandReply::Committed(Committed { revision: Revision(6), integers: vec![-1, 0] })),
        Ok(CommandReply::SessionOpened(SessionId(3))),
        Err(refused.clone()),
        Err(Error::SessionExpired(SessionId(3))),
    ];
    let value = Value { value: key(), created: Revision(1), modified: Revision(2), version: 3 };
    let page = ScanPage { entries: vec![(key(), Bytes::new())], more: true };
    let answers = [
        Ok(QueryReply::Values(Versioned { value: vec![None, Some(value)], revision: Revision(4) })),
        Ok(QueryReply::Contained(Versioned { value: vec![true, false], revision: Revision(4) })),
        Ok(QueryReply::Page(Versioned { value: page, revision: Revision(4) })),
        Ok(QueryReply::Held(Revision(4))),
        Err(refused),
    ];
    let replies = replies.iter().map(|reply| of(2, &encode_reply(reply)));
    let answers = answers.iter().map(|answer| of(3, &encode_answer(answer)));
    commands.chain(queries).chain(replies).chain(answers).chain(update_seeds()).collect()
}

fn update_seeds() -> Vec<Vec<u8>> {
    let once = Some(IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 });
    let updates = some_updates().into_iter().map(|update| of(4, &encode_update(&update, once)));
    let all = KeyRange::all();
    let scan = scan();
    let hold = Duration::from_secs(1);
    let lookups = [
        ReadRequest::Count(all),
        ReadRequest::TimesToLive(vec![key()]),
        ReadRequest::Lease(LeaseId(2)),
        ReadRequest::Open { scan, hold },
    ];
    let lookups = lookups.iter().map(|lookup| of(5, &encode_lookup(None, lookup)));
    let results = vec![StepResult::Done, StepResult::Value(None), StepResult::Removed(1), StepResult::Integer(-1)];
    let replies = [
        Ok(WriteResponse::Transaction(Outcome { revision: Revision(4), held: true, results })),
        Ok(WriteResponse::KeptAlive(vec![true, false])),
        Err(Error::LeaseExpired(LeaseId(2))),
    ];
    let replies = replies.iter().map(|reply| of(6, &encode_updated(reply)));
    let status = LeaseStatus { ttl: hold, remaining: hold, keys: vec![key()] };
    let found = [
        ReadResponse::Count(1),
        ReadResponse::TimesToLive(vec![None, Some(None), Some(Some(hold))]),
        ReadResponse::Lease(Some(status)),
        ReadResponse::Opened(ScanPage { entries: vec![(key(), key())], more: false }),
    ];
    let found = found.map(|value| of(7, &encode_found(&Ok(Versioned { value, revision: Revision(4) }))));
    updates.chain(lookups).chain(replies).chain(found).collect()
}

fn of(which: u8, message: &[u8]) -> Vec<u8> {
    [&[which], message].concat()
}

fn key() -> Bytes {
    Bytes::from_static(b"k\0\xff")
}

fn some_commands() -> Vec<Command> {
    let ops = vec![
        Op::Put { key: key(), value: Bytes::from_static(b"7") },
        Op::Increment { key: key(), by: -3 },
        Op::Increment { key: Bytes::new(), by: i64::MAX },
        Op::Delete { key: Bytes::from_static(b"gone") },
    ];
    let once = IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 };
    vec![
        Command::OpenSession { limits: SessionLimits::default() },
        Command::Txn { txn: Txn { ops: ops.clone() }, once: None },
        Command::Txn { txn: Txn { ops }, once: Some(once) },
        Command::CloseSession { session: SessionId(1) },
    ]
}

/// Returns an update of each kind. The lease and the pin are those of [`some_entries`].
fn some_updates() -> Vec<WriteRequest> {
    let put = |name: &'static [u8], expiry| Step::Put { key: Bytes::from_static(name), value: key(), expiry };
    let ttl = Duration::from_secs(1);
    let range = KeyRange::prefix("a");
    let transaction = Transaction {
        conditions: vec![Condition::Absent(key()), Condition::Unchanged(range.clone(), Revision(3))],
        then: vec![
            put(b"a", Expiry::After(ttl)),
            put(b"b", Expiry::Lease(LeaseId(2))),
            put(b"c", Expiry::Never),
            Step::Get(key()),
        ],
        otherwise: vec![Step::Clear { range, limit: Some(1), reverse: true }, Step::Increment(key(), 1)],
    };
    vec![
        WriteRequest::Grant(ttl),
        WriteRequest::Transaction(transaction),
        WriteRequest::Pin { hold: ttl, revision: None },
        WriteRequest::KeepAlive(vec![LeaseId(2)]),
        WriteRequest::Unpin(Revision(4)),
        WriteRequest::Revoke(LeaseId(2)),
    ]
}

/// Returns the beginning of a log: the switch to format 3, and a state with a lease, expiring keys, a pin, history and
/// a deletion.
fn some_entries() -> Vec<Entry> {
    let updates = some_updates().into_iter().take(3);
    let delete = Command::Txn { txn: Txn { ops: vec![Op::Delete { key: Bytes::from_static(b"c") }] }, once: None };
    let entries = updates.map(|update| Entry::command(encode_update(&update, None)));
    let end = [Entry::command(encode_command(&delete)), Entry::time(LogTime::from_millis(500))];
    std::iter::once(switch(3)).chain(entries).chain(end).collect()
}

/// Returns the entry that switches the cluster to this format.
fn switch(format: u32) -> Entry {
    let membership = Membership::of_voters([NodeId(1)]).with_format(format);
    Entry { kind: EntryKind::Membership, data: membership.encode() }
}

fn scan() -> ScanSpec {
    ScanSpec {
        from: Bound::Included(key()),
        to: Bound::Excluded(Bytes::from_static(b"z")),
        reverse: true,
        limit: 7,
        values: true,
    }
}

fn some_queries() -> Vec<Query> {
    vec![
        Query::GetMany { at: None, keys: vec![key(), Bytes::new()] },
        Query::ContainsMany { at: Some(Revision(2)), keys: vec![key()] },
        Query::Page { at: None, scan: scan() },
        Query::Hold,
        Query::Release(Revision(2)),
    ]
}

pub(crate) fn rows_seeds() -> Vec<Vec<u8>> {
    let rows: [&[u8]; 18] = [
        b"\x00ha\0\xffb\0\0\0\0\0\0\0\0\x01\x02",
        b"\x01s\0\0\0\0\0\0\0\x01",
        b"\x02r\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02",
        b"\x03\x02\x01\xac\x02\x03v",
        b"\x04\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x03",
        b"\x05\x02\0\0\0\0\0\0\0\x01reply",
        b"\x03\x01\0\0\0",
        b"\x00h\0\0",
        b"\x03\x03\x01\x03\x02\0\xac\x02v",
        b"\x03\x03\x01\x03\x02\x01\x05v",
        b"\x06\x02\0\0\0\0\0\0\x03\xe8\0\0\0\0\0\0\0\x02",
        b"\x07\x02\0\0\0\0\0\0\0\xc8",
        b"\x08\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03k",
        b"\x0b\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x09\x05reply",
        b"\x06\x02\0\0\0\0\0\0\x03\xe8\0\0\0\0\0\0\0\x02\0\0\0\x03",
        b"\x0d\x02\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x01",
        &[[14, 2].as_slice(), &[0; 35]].concat(),
        b"\x0f\x06\0\0\0\0\x01\0\0\0\x01",
    ];
    rows.map(Into::into).into()
}

fn machine(write_bytes_max: usize) -> LevelMachine {
    let Ok(kv) = MemoryStore::new().kv(coracle_core::GroupId(1)) else { panic!("a store in memory cannot be opened") };
    let options = LevelOptions { write_bytes_max, ..LevelOptions::default() };
    let Ok(machine) = LevelMachine::open(kv, options) else { panic!("an empty state cannot be opened") };
    machine
}

/// Installs a snapshot from a peer. It is either rejected, or results in a usable state.
pub(crate) fn snapshot(data: &[u8]) {
    install(data);
    let corrected = coracle_kv_machine::fuzzing::with_checksums(data);
    install(&corrected);
    salvage(data);
    salvage(&corrected);
}

/// Saves the intact frames, which may contain any rows.
fn salvage(data: &[u8]) {
    let index = Index(data.get(5..13).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes));
    let kv = MemoryStore::new().kv(coracle_core::GroupId(1)).expect("a store");
    if let Ok(state) = coracle_level::machine::internal::PartialState::from_snapshot(kv, index, &mut &data[..]) {
        let _ = state.export(1, &mut |_| Ok(()));
    }
}

fn install(data: &[u8]) {
    let index = data.get(5..13).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
    let index = Index(index);
    if index > Index::MAX {
        // The core rejects such a snapshot.
        return;
    }
    let mut first = machine(usize::MAX);
    if first.install(index, &mut &data[..]).is_err() {
        return;
    }
    let bytes = taken(&mut first);
    let mut second = machine(1);
    assert!(second.install(index, &mut &bytes[..]).is_ok(), "the snapshot of an installed state can be installed");
    assert_eq!(taken(&mut second), bytes);
    let commands = some_commands().into_iter().map(|command| Entry::command(encode_command(&command)));
    let updates = some_updates().into_iter().map(|update| Entry::command(encode_update(&update, None)));
    let times = [LogTime::from_millis(1000), LogTime::from_millis(u64::MAX)].map(Entry::time);
    for entry in commands.chain(updates).chain(times) {
        let one = apply(&mut first, &entry);
        let other = apply(&mut second, &entry);
        assert_eq!(one, other, "replicas differ after {entry:?}");
    }
    assert_eq!(first.state_hash(), second.state_hash());
}

fn apply(machine: &mut LevelMachine, entry: &Entry) -> Vec<Bytes> {
    let index = machine.applied().applied.next();
    let run = EntryBatch::new(index, Term(1), [entry.clone()]);
    let mut replies = Vec::new();
    let Ok(()) = machine.apply(&[run], &mut replies) else { panic!("{entry:?} stops the replica") };
    replies
}

fn apply_all(machine: &mut LevelMachine, entries: &[Entry]) {
    entries.iter().for_each(|entry| drop(apply(machine, entry)));
}

/// Returns all bytes of a snapshot.
fn taken(machine: &mut LevelMachine) -> Vec<u8> {
    let Ok(mut source) = machine.snapshot() else { panic!("the state cannot be read") };
    let mut bytes = Vec::new();
    loop {
        match source.read(64) {
            Ok(Some(piece)) => bytes.extend_from_slice(&piece),
            Ok(None) => return bytes,
            Err(error) => panic!("the state cannot be read: {error}"),
        }
    }
}

pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let mut first = machine(usize::MAX);
    let mut seeds = vec![taken(&mut first)];
    for command in &some_commands()[..3] {
        apply(&mut first, &Entry::command(encode_command(command)));
    }
    seeds.push(taken(&mut first));
    let mut second = machine(usize::MAX);
    apply_all(&mut second, &some_entries());
    seeds.push(taken(&mut second));
    seeds
}
