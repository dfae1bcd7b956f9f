//! Random commands on replicas with different releases, batch sizes, restarts and read faults, against a `BTreeMap`.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Debug,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use coracle::{
    core::{Entry, EntryBatch, EntryKind, FORMAT_MAX, GroupId, Index, Membership, NodeId, Rng, Term},
    level::{
        machine::{LevelMachine, LevelOptions},
        store::{IdempotencyKey, SessionId, SessionLimits},
    },
    open_store,
    prelude::*,
    storage::{
        KvStore, ScanRange, SnapshotSource, Store,
        faulty::{Fault, Faults, FaultyStore, Op},
    },
    typed::tables::KEY_BYTES_MAX,
};
use coracle_tests::{
    redis::Redis,
    scope::{has_redis, quick_or_full, require},
};
use coracle_typed::{
    internal::Encoding,
    wire::{Command, Response},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

type Key = (String, u8);

trait Row: Serialize + DeserializeOwned + Send + 'static {
    fn new(number: u8) -> Self;
    fn number(&self) -> u8;
}

#[derive(Serialize, Deserialize)]
struct Old {
    tags: HashSet<u8>,
}

#[derive(Serialize, Deserialize)]
struct New {
    note: Option<String>,
    tags: HashSet<u8>,
}

impl Row for Old {
    fn new(number: u8) -> Old {
        Old { tags: (0..number).collect() }
    }

    fn number(&self) -> u8 {
        self.tags.len() as u8
    }
}

impl Row for New {
    fn new(number: u8) -> New {
        New { note: None, tags: (0..number).collect() }
    }

    fn number(&self) -> u8 {
        self.tags.len() as u8
    }
}

#[derive(Tables)]
struct Shelf<R: Row> {
    left: Table<Key, R>,
    right: Table<Key, R>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Step {
    Get(Key),
    Insert(Key, u8),
    Remove(Key),
    Clear,
    Len,
    /// Reads a range from the given ends.
    Range(Key, Key, Vec<bool>),
    Prefix(String),
    ExceedLimit,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Script {
    /// Each step, and whether it is for the right table.
    steps: Vec<(bool, Step)>,
    fails: bool,
    /// Whether the application tries to continue after each unwinding.
    catches: bool,
}

type Seen = Result<Vec<String>, Vec<String>>;

fn show(value: impl Debug) -> String {
    format!("{value:?}")
}

fn pull<T: Debug>(mut range: impl DoubleEndedIterator<Item = T>, ends: &[bool]) -> String {
    show(Vec::from_iter(ends.iter().map(|is_back| if *is_back { range.next_back() } else { range.next() })))
}

fn run_step<R: Row>(table: &mut Table<Key, R>, step: &Step) -> String {
    let number = |row: Option<R>| show(row.map(|row| row.number()));
    let numbered = |(key, row): (Key, R)| (key, row.number());
    match step {
        Step::Get(key) => number(table.get(key)),
        Step::Insert(key, row) => number(table.insert(key, &R::new(*row))),
        Step::Remove(key) => number(table.remove(key)),
        Step::Clear => {
            table.clear();
            String::new()
        }
        Step::Len => show(table.len()),
        Step::Range(from, to, ends) => pull(table.range(from..to).map(numbered), ends),
        Step::Prefix(text) => show(Vec::from_iter(table.range(Prefix(text)).map(numbered))),
        Step::ExceedLimit => number(table.insert(("k".repeat(KEY_BYTES_MAX), 0), &R::new(0))),
    }
}

impl<R: Row> TypedMachine for Shelf<R> {
    type Command = Script;
    type Reply = Seen;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, script: Script, _: &mut ApplyContext) -> Seen {
        let run = |(is_right, step): &(bool, Step)| {
            let table = if *is_right { &mut self.right } else { &mut self.left };
            match script.catches {
                true => catch_unwind(AssertUnwindSafe(|| run_step(table, step))).unwrap_or_default(),
                false => run_step(table, step),
            }
        };
        let seen = script.steps.iter().map(run).collect();
        if script.fails { Err(seen) } else { Ok(seen) }
    }

    fn query(&self, (): ()) {}
}

#[derive(Clone, Default)]
struct Model([BTreeMap<Key, u8>; 2]);

impl Model {
    /// Returns `None` if the script exceeds a limit.
    fn run(&mut self, script: &Script) -> Option<Seen> {
        let mut changed = self.clone();
        let seen = script.steps.iter().map(|(is_right, step)| {
            let table = &mut changed.0[usize::from(*is_right)];
            Some(match step {
                Step::Get(key) => show(table.get(key)),
                Step::Insert(key, row) => show(table.insert(key.clone(), *row)),
                Step::Remove(key) => show(table.remove(key)),
                Step::Clear => {
                    table.clear();
                    String::new()
                }
                Step::Len => show(table.len()),
                Step::Range(from, to, ends) => pull(table.iter().filter(|(key, _)| (from..to).contains(key)), ends),
                Step::Prefix(text) => show(Vec::from_iter(table.iter().filter(|(key, _)| key.0 == *text))),
                Step::ExceedLimit => return None,
            })
        });
        let seen = seen.collect::<Option<_>>()?;
        if script.fails {
            return Some(Err(seen));
        }
        *self = changed;
        Some(Ok(seen))
    }

    /// Returns the total size of the keys and rows.
    fn bytes(&self) -> u64 {
        let key_len = |text: &str| text.len() + text.matches('\0').count() + 3;
        let row_len = |number: u8| usize::from(number) + if number < 16 { 7 } else { 9 };
        self.0.iter().flatten().map(|((text, _), number)| (key_len(text) + row_len(*number)) as u64).sum()
    }
}

fn random_script(rng: &mut Rng) -> Script {
    let text = |rng: &mut Rng| ["", "a", "a\0", "ab"][rng.below(4) as usize].to_owned();
    let key = |rng: &mut Rng| (text(rng), rng.below(12) as u8 * 23);
    let step = |rng: &mut Rng| match rng.below(200) {
        0 => Step::Clear,
        1..4 => Step::ExceedLimit,
        4..20 => Step::Len,
        20..40 => Step::Get(key(rng)),
        40..55 => Step::Range(key(rng), key(rng), (0..rng.below(30)).map(|_| rng.below(2) == 0).collect()),
        55..60 => Step::Prefix(text(rng)),
        60..110 => Step::Remove(key(rng)),
        _ => Step::Insert(key(rng), rng.below(20) as u8),
    };
    let steps = (0..rng.below(10)).map(|_| (rng.below(2) == 0, step(rng))).collect();
    Script { steps, fails: rng.below(5) == 0, catches: rng.below(2) == 0 }
}

/// A log with retries, and after each entry the expected reply and size.
fn random_log(rng: &mut Rng, len: usize) -> Vec<(Entry, Option<Seen>, u64)> {
    let members = Membership::of_voters([NodeId(1)]).with_format(FORMAT_MAX).encode();
    let open = Entry::command(Command::Open(SessionLimits::default()).encode());
    let mut log = vec![(Entry { kind: EntryKind::Membership, data: members }, None, 0), (open, None, 0)];
    let mut model = Model::default();
    for sequence in 1..len as u64 {
        let script = random_script(rng);
        let payload = &Encoding::Lossless.encode_checked(&script).unwrap();
        let once = Some(IdempotencyKey { session: SessionId(2), sequence, floor: sequence - 1 });
        let entry = Entry::command(Command::Apply { once, version: 1, encoding: Encoding::Lossless, payload }.encode());
        let expected = (entry, model.run(&script), model.bytes());
        log.extend(std::iter::repeat_n(expected, if rng.below(8) == 0 { 2 } else { 1 }));
    }
    log
}

fn open<R: Row>(kv: &Arc<dyn KvStore>) -> Box<dyn StateMachine> {
    let mut machine: Box<dyn StateMachine> =
        Box::new(Typed::new(Shelf::<R> { left: Table::default(), right: Table::default() }));
    let engine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
    machine.tables().unwrap().attach(Box::new(engine)).unwrap();
    machine
}

/// Applies up to `count` entries, and checks their replies. Returns false if a fault has failed them.
fn advance(machine: &mut dyn StateMachine, log: &[(Entry, Option<Seen>, u64)], count: usize) -> bool {
    let applied = machine.applied().applied;
    let next = &log[applied.0 as usize..log.len().min(applied.0 as usize + count)];
    let mut replies = Vec::new();
    let batch = EntryBatch::new(applied.next(), Term(1), next.iter().map(|(entry, ..)| entry.clone()));
    if let Err(error) = machine.apply(&[batch], &mut replies) {
        assert!(error.to_string().contains("read key-value data"), "{error}");
        return false;
    }
    let scripts = next.len() - 2_usize.saturating_sub(applied.0 as usize).min(next.len());
    for (reply, (_, expected, _)) in replies.iter().rev().zip(next.iter().rev()).take(scripts) {
        match Response::decode(reply).unwrap() {
            Response::Done(seen) => assert_eq!(&Encoding::Lossless.decode::<Seen>(seen).ok(), expected),
            other => assert!(matches!(other, Response::Limit(_)) && expected.is_none(), "{other:?}"),
        }
    }
    assert_eq!(machine.roles().unwrap().size_hint(), next.last().map(|(.., bytes)| *bytes));
    true
}

fn read_all(mut source: Box<dyn SnapshotSource>) -> Bytes {
    Vec::from_iter(std::iter::from_fn(|| source.read(512).unwrap())).concat().into()
}

/// Runs one replica to the end of the log, and returns its hash.
fn run_replica<R: Row>(store: &FaultyStore, group: u64, log: &[(Entry, Option<Seen>, u64)], rng: &mut Rng) -> u64 {
    let kv = store.kv(GroupId(group)).unwrap();
    let mut machine = open::<R>(&kv);
    // A snapshot that is read only after later writes, with the hash at its index.
    let mut begun: Option<(Index, Box<dyn SnapshotSource>, Option<u64>)> = None;
    let mut restarts = 0;
    while (machine.applied().applied.0 as usize) < log.len() {
        // A store in memory starts again from the first entry.
        let may_restart = kv.is_durable() || restarts < 3;
        if may_restart && rng.below(6) == 0 {
            store.faults().nth(Op::KvRead, 1 + rng.below(30), Fault::Error);
        }
        let is_applied = advance(&mut *machine, log, 1 + rng.below(12) as usize);
        store.faults().mend();
        match rng.below(12) {
            choice if !is_applied || (may_restart && choice == 0) => {
                begun = None;
                restarts += 1;
                machine = open::<R>(&kv);
            }
            1 => _ = machine.flush().unwrap(),
            2 => _ = machine.maintain().unwrap(),
            3..6 if begun.is_none() => {
                begun = Some((machine.applied().applied, machine.snapshot().unwrap(), machine.state_hash()));
            }
            3 | 4 => {
                let (index, source, hash) = begun.take().unwrap();
                machine.install(index, &mut &read_all(source)[..]).unwrap();
                assert_eq!(machine.state_hash(), hash);
            }
            _ => {}
        }
    }
    drop(begun);
    (0..3).for_each(|_| _ = machine.maintain().unwrap());
    let stored = |kind: &[u8]| {
        let range = ScanRange { from: std::ops::Bound::Included(Bytes::copy_from_slice(kind)), ..ScanRange::all() };
        kv.scan(&range, 10_000, usize::MAX).unwrap().iter().take_while(|(key, _)| key.starts_with(kind)).count()
    };
    assert!(stored(b"dt") <= 2 * 4 * 12 && stored(b"dx") + stored(b"h") == 0, "cleared or replaced rows remain");
    machine.state_hash().unwrap()
}

fn check(url: &str) {
    let store = FaultyStore::new(open_store(&url.parse().unwrap()).unwrap(), Faults::new(0));
    for seed in 0..quick_or_full(1, 6) {
        println!("seed {seed}");
        let rng = &mut Rng::new(seed);
        let log = random_log(rng, 300);
        assert_eq!(
            run_replica::<Old>(&store, 2 * seed + 1, &log, rng),
            run_replica::<New>(&store, 2 * seed + 2, &log, rng)
        );
    }
    assert!(store.faults().injected() > 0);
}

#[test]
fn c45_tables_in_memory_storage_match_the_model() {
    check("memory:");
}

#[test]
fn c45_tables_in_files_match_the_model() {
    check(&format!("file:{}", tempfile::tempdir().unwrap().path().display()));
}

#[test]
fn c45_tables_in_sled_match_the_model() {
    check(&format!("sled:{}", tempfile::tempdir().unwrap().path().display()));
}

#[test]
fn c45_tables_in_redis_match_the_model() {
    require!(has_redis());
    check(&Redis::start().url("tables"));
}
