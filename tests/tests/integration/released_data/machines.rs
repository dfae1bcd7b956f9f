//! Generated state machines of version 0.2.0, in memory and in tables, with runs, timers, wall time and random numbers.
//!
//! Each archive holds a node's `data` after a stop, a copy from before that as `killed`, a `backup`, a plaintext
//! `archive`, and what the state looked like at the backup and at the end.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use coracle::{
    MemoryNetwork, Recovery, StoreOptions,
    level::machine::Verdict,
    prelude::*,
    typed::{State, TypedMachine},
};
use coracle_archive::{Archive, Directory, Until};
use coracle_tests::{
    files::copy_folder,
    release::V0_2_0,
    scope::{require, runs_long_tests},
};
use coracle_wait::{TIMEOUT, until_async};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::{pack_on_request, unpack};

const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
const QUOTA_BYTES: u64 = 1 << 20;

/// A command's context.
#[derive(Debug, Serialize, Deserialize)]
struct Stamp {
    index: u64,
    log_millis: u64,
    unix_millis: u64,
    random: (u64, u64),
    caller: Option<String>,
}

impl Stamp {
    fn of(context: &mut ApplyContext) -> Stamp {
        Stamp {
            index: context.index().0,
            log_millis: context.time().as_millis(),
            unix_millis: context.now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64,
            random: (context.random_u64(), context.random_below(1000)),
            caller: context.caller().map(|caller| caller.name().to_owned()),
        }
    }
}

/// Even numbers get a timer that fires at once.
fn delay(number: u32) -> Duration {
    CENTURY * (number % 2)
}

trait Subject: TypedMachine + State + Default {
    async fn change(node: &Node, number: u32) -> Result<(), TypedError>;

    /// Returns the number of pending timers, and the whole state.
    async fn show(node: &Node) -> (usize, String);
}

#[derive(Default, Serialize, Deserialize)]
struct Raffle {
    stamps: BTreeMap<u32, Stamp>,
    timers: Timers<u32>,
    fired: Vec<(u32, u64)>,
}

#[coracle::machine(name = "raffle")]
impl Raffle {
    pub fn enter(&mut self, context: &mut ApplyContext, number: u32) {
        self.stamps.insert(number, Stamp::of(context));
        self.timers.set(context, number, delay(number));
    }

    pub fn all(&self) -> (usize, String) {
        (self.timers.len(), format!("{:?}", (&self.stamps, &self.fired, self.timers.deadline(&1))))
    }

    #[timer(timers)]
    fn fire(&mut self, context: &mut ApplyContext, number: u32) {
        self.fired.push((number, context.random_u64()));
    }
}

impl Subject for Raffle {
    async fn change(node: &Node, number: u32) -> Result<(), TypedError> {
        RaffleClient::new(node.typed().unwrap().with_timeout(TIMEOUT)).enter(number).await
    }

    async fn show(node: &Node) -> (usize, String) {
        RaffleClient::new(node.typed().unwrap().with_timeout(TIMEOUT)).all().await.unwrap()
    }
}

#[derive(Default, Tables)]
struct Depot {
    stamps: Table<u32, Stamp>,
    /// Holds values that are large enough for the value log, and is cleared now and then.
    parcels: Table<(String, i64, Bytes), Bytes>,
    timers: Timers<u32>,
    fired: Single<Vec<(u32, u64)>>,
}

#[coracle::machine(name = "depot")]
impl Depot {
    /// Fails for some numbers, after all its writes.
    pub fn store(&mut self, context: &mut ApplyContext, number: u32) -> Result<(), ()> {
        self.stamps.insert(number, &Stamp::of(context));
        if number.is_multiple_of(16) {
            self.parcels.clear();
        }
        let key = (format!("bin\0{}", number % 3), -i64::from(number), Bytes::from_static(&[0, 0xff]));
        self.parcels.insert(key, &Bytes::from(vec![b'a' + number as u8 % 26; 1500]));
        self.timers.set(context, number, delay(number));
        if number % 10 == 4 { Err(()) } else { Ok(()) }
    }

    pub fn all(&self) -> (usize, String) {
        let rows = (Vec::from_iter(self.stamps.range(..)), Vec::from_iter(self.parcels.range(..)));
        let lengths = (self.stamps.len(), self.parcels.len());
        (self.timers.len(), format!("{:?}", (rows, lengths, self.fired.get(), self.timers.deadline(&1))))
    }

    #[timer(timers)]
    fn fire(&mut self, context: &mut ApplyContext, number: u32) {
        let mut fired = self.fired.get().unwrap_or_default();
        fired.push((number, context.random_u64()));
        self.fired.set(&fired);
    }
}

impl Subject for Depot {
    async fn change(node: &Node, number: u32) -> Result<(), TypedError> {
        DepotClient::new(node.typed().unwrap().with_timeout(TIMEOUT)).store(number).await.map(drop)
    }

    async fn show(node: &Node) -> (usize, String) {
        assert_eq!(node.data_size().unwrap().quota, Some(QUOTA_BYTES));
        DepotClient::new(node.typed().unwrap().with_timeout(TIMEOUT)).all().await.unwrap()
    }
}

fn archive(folder: &Path) -> Archive {
    Archive::plaintext(Directory::new(folder.join("archive")))
}

fn storage(engine: &str, data: &Path) -> String {
    format!("{engine}:{}", data.display())
}

fn builder<M: Subject>(engine: &str, data: &Path) -> Builder {
    let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage(engine, data));
    builder.state_machine(Typed::new(M::default())).key_value_store(true)
}

/// Sends 20 commands at once, so that they share entries. Returns the state after their timers have fired.
async fn change<M: Subject>(node: &Node, round: u32) -> String {
    try_join_all((20 * round..20 * round + 20).map(|number| M::change(node, number))).await.unwrap();
    until_async("the timers fire", async || M::show(node).await.0 == 10 * (round as usize + 1)).await;
    M::show(node).await.1
}

async fn write<M: Subject>(engine: &str, folder: &Path) {
    fs::create_dir(folder.join("archive")).unwrap();
    let node = builder::<M>(engine, &folder.join("data")).archive(archive(folder)).build().await.unwrap();
    node.db().put("beside", "1").await.unwrap();
    node.set_quota(Some(QUOTA_BYTES)).await.unwrap();
    fs::write(folder.join("state-at-backup"), change::<M>(&node, 0).await).unwrap();
    node.snapshot().await.unwrap();
    node.backup().await.unwrap().save(&folder.join("backup")).await.unwrap();
    fs::write(folder.join("state-at-end"), change::<M>(&node, 1).await).unwrap();
    let revision = node.db().put("beside", "2").await.unwrap();
    let index = node.read_barrier().await.unwrap();
    let is_archived = || {
        let replayed = archive(folder).replay(Until::Latest).state_machine(Typed::new(M::default()));
        replayed
            .is_ok_and(|it| it.point().index >= index && it.store_point().is_some_and(|it| it.index.0 >= revision.0))
    };
    until_async("the archive is complete", async || tokio::task::block_in_place(is_archived)).await;
    copy_folder(&folder.join("data"), &folder.join("killed"));
    node.shutdown().await;
}

async fn check<M: Subject>(engine: &str, folder: &Path) {
    let restore = |name: &str, backup: &mut dyn Read| {
        let url = storage(engine, &folder.join(name)).parse().unwrap();
        Recovery::open(&url, &StoreOptions::default()).unwrap().restore(1, backup).unwrap();
    };
    restore("restored", &mut fs::File::open(folder.join("backup")).unwrap());
    let replay = || archive(folder).replay(Until::Latest).state_machine(Typed::new(M::default())).unwrap();
    restore("replayed", &mut tokio::task::block_in_place(replay));
    for name in ["data", "killed", "restored", "replayed"] {
        let (expected, beside) = if name == "restored" { ("state-at-backup", "1") } else { ("state-at-end", "2") };
        let node = builder::<M>(engine, &folder.join(name)).build().await.unwrap();
        node.read_barrier().await.unwrap();
        assert_eq!(M::show(&node).await.1, fs::read_to_string(folder.join(expected)).unwrap(), "{name}");
        assert_eq!(node.db().get("beside").await.unwrap().unwrap(), beside, "{name}");
        M::change(&node, 99).await.unwrap();
        assert_eq!(node.verify().await.unwrap().verdict, Verdict::Agreed, "{name}");
        node.shutdown().await;
    }
}

async fn check_fresh<M: Subject>(engine: &str, name: &str) {
    let folder = tempfile::tempdir().unwrap();
    write::<M>(engine, folder.path()).await;
    pack_on_request(V0_2_0, name, folder.path());
    check::<M>(engine, folder.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_generated_machine_of_0_2_0_opens_whole_and_replays_with_its_context() {
    check::<Raffle>("file", unpack(V0_2_0, "machine").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_tables_of_0_2_0_open_whole() {
    check::<Depot>("file", unpack(V0_2_0, "tables-file").path()).await;
    check::<Depot>("sled", unpack(V0_2_0, "tables-sled").path()).await;
}

/// Shows whether a failure of the other tests is about compatibility.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_machines_of_0_2_0_open_whole() {
    require!(runs_long_tests());
    check_fresh::<Raffle>("file", "machine").await;
    check_fresh::<Depot>("file", "tables-file").await;
    check_fresh::<Depot>("sled", "tables-sled").await;
}
