//! The decoders of typed state machines with tables: stored rows, the initial state and log entries.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use coracle::prelude::{ApplyContext, Single, StateMachine, Table, Tables, Timers, Typed, TypedMachine};
use coracle_core::{Entry, EntryBatch, EntryKind, FORMAT_MAX, GroupId, Index, LogTime, Membership, NodeId, Term};
use coracle_level::machine::{LevelMachine, LevelOptions, read_backup};
use coracle_storage::{KvOp, MachineRoles, Result, RowEngine, Store, TableMachine};
use coracle_storage_memory::MemoryStore;
use coracle_typed::{
    internal::{Encoding, RowPaths},
    wire::{Command, Query, without_growth},
};
use serde::{Deserialize, Serialize};

use crate::source::Source;

#[derive(Serialize, Deserialize)]
struct Note {
    tags: BTreeMap<u8, String>,
    parent: Option<u8>,
}

#[derive(Default, Tables)]
struct Notes {
    notes: Table<(String, u8), Note>,
    last: Single<u8>,
    expiry: Timers<u8>,
}

impl TypedMachine for Notes {
    type Command = u8;
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, id: u8, context: &mut ApplyContext) {
        let parent = self.last.set(&id);
        self.notes.insert(("note", id), &Note { tags: [(id, "tag".to_owned())].into(), parent });
        self.expiry.set(context, id, Duration::from_secs(id.into()));
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        while self.expiry.pop_due(context).is_some() {
            self.notes.clear();
        }
    }

    fn query(&self, (): ()) -> usize {
        self.notes.range(..).count()
    }
}

/// The first byte selects whether the rest is stored rows, or a log entry.
pub(crate) fn tables(data: &[u8]) {
    let mut source = Source::new(data);
    let mut rows = BTreeMap::new();
    let mut entries = Vec::new();
    if source.below(2) == 0 {
        while !source.is_empty() {
            rows.insert(source.bytes(), source.bytes());
        }
    } else {
        entries.push(Entry::command(source.rest().to_vec()));
    }
    let mut paths = RowPaths::default();
    rows.iter().for_each(|(key, value)| drop(paths.next(key, value)));
    let Ok(mut machine) = open(rows) else { return };
    entries.extend([Entry::command(command(1)), Entry::time(LogTime::from_millis(9000))]);
    if let Err(error) = apply(&mut machine, entries) {
        return assert!(!error.to_string().contains("panicked"), "{error}");
    }
    let _ = (machine.query(&Query::Ask(b"\xc0").encode()), machine.state_hash(), machine.snapshot());
}

fn open(rows: BTreeMap<Bytes, Bytes>) -> Result<Typed<Notes>> {
    let mut engine = LevelMachine::open(MemoryStore::new().kv(GroupId(1))?, LevelOptions::default())?;
    let rows = rows.into_iter().filter(|(key, _)| !key.is_empty());
    engine.write_rows(rows.map(|(key, value)| KvOp::Put(key, value)).collect(), Index(1))?;
    let mut machine = Typed::new(Notes::default());
    machine.attach(Box::new(engine)).map(|()| machine)
}

fn apply(machine: &mut Typed<Notes>, entries: Vec<Entry>) -> Result<()> {
    let members = Membership::of_voters([NodeId(1)]).with_format(FORMAT_MAX);
    let entries = [Entry { kind: EntryKind::Membership, data: members.encode() }].into_iter().chain(entries);
    machine.apply(&[EntryBatch::new(machine.applied().applied.next(), Term(1), entries)], &mut Vec::new())
}

fn command(id: u8) -> Bytes {
    Command::Apply { once: None, version: 1, encoding: Encoding::Lossless, payload: &[id] }.encode()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut machine = open(BTreeMap::new()).expect("an empty state opens");
    let initial = Command::Initialize(Index(1), b"\0\0\0\x04last\0\0\0\0\0\0\0\0\0\0\0\x01\x07").encode();
    let commands = [initial, command(20), Command::Quota(Some(1 << 20)).encode(), without_growth(&command(30))];
    apply(&mut machine, commands.iter().cloned().map(Entry::command).collect()).expect("the entries are valid");

    let mut source = machine.snapshot().expect("the rows are in memory");
    let snapshot: Vec<u8> = std::iter::from_fn(|| source.read(usize::MAX).ok()?).flatten().collect();
    let mut rows = vec![0];
    read_backup(&mut &snapshot[..], |row| {
        for field in [&row.key, &row.value] {
            rows.push(field.len() as u8);
            rows.extend_from_slice(field);
        }
        Ok(())
    })
    .expect("the snapshot is intact");
    commands.iter().map(|command| [&[1], &command[..]].concat()).chain([rows]).collect()
}
