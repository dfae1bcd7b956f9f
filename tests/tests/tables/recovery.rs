//! Snapshots, comparisons, backups, quorum loss, and the move from memory.

use std::{collections::BTreeSet, fs, io::Cursor, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    MemoryNetwork, Recovery, StoreOptions, convert_backup,
    core::GroupId,
    internal::{PendingRestore, StoredData, restore_node},
    level::machine::{Verdict, read_backup},
    prelude::*,
    storage::{KvOp, KvStore, ScanRange, SnapshotSource},
    testing::TestCluster,
};
use coracle_wait::{TIMEOUT, until, until_async};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::transactions::{Seat, Theater, TheaterClient, seats};

struct Site {
    engine: &'static str,
    folder: TempDir,
    network: MemoryNetwork,
}

impl Site {
    fn new(engine: &'static str) -> Site {
        Site { engine, folder: tempfile::tempdir().unwrap(), network: MemoryNetwork::new() }
    }

    fn url(&self, number: usize) -> String {
        format!("{}:{}", self.engine, self.folder.path().join(number.to_string()).display())
    }

    fn node(&self, number: usize) -> Builder {
        let builder = Node::builder().network(&self.network).address(format!("/memory/{number}"));
        builder.storage(self.url(number)).state_machine(Typed::new(Theater::with_seats(100)))
    }

    fn recovery(&self, number: usize) -> Recovery {
        Recovery::open(&self.url(number).parse().unwrap(), &StoreOptions::default()).unwrap()
    }
}

fn theater(node: &Node) -> TheaterClient<TypedHandle<Theater>> {
    TheaterClient::new(node.typed().unwrap().with_timeout(TIMEOUT))
}

async fn backup_of(node: &Node) -> Vec<u8> {
    let mut backup = Vec::new();
    node.backup().await.unwrap().write_to(&mut backup).await.unwrap();
    backup
}

async fn survives_snapshots_restores_and_quorum_loss(site: Site) {
    let short_log = |builder: Builder| {
        builder.options(|options| (options.replica.log_entries_max, options.replica.log_entries_kept) = (12, 2))
    };
    let first = short_log(site.node(1)).build().await.unwrap();
    for _ in 0..30 {
        theater(&first).sell().await.unwrap();
    }
    until("a compaction", || first.group().raft_status().base_index.0 > 10).await;
    let second = site.node(2).join(["/memory/1"]).build().await.unwrap();
    second.wait_until_voter(second.id(), TIMEOUT).await.unwrap();
    assert_eq!(theater(&second).sell().await, Ok(Some(Seat(30))));
    assert_eq!(first.verify().await.unwrap().verdict, Verdict::Agreed);
    let backup = backup_of(&second).await;
    assert_eq!(theater(&second).sell().await, Ok(Some(Seat(31))));
    first.shutdown().await;
    second.shutdown().await;

    site.recovery(3).restore(1, &backup[..]).unwrap();
    site.recovery(2).recover_with(1, Typed::new(Theater::default())).unwrap();
    for (number, next) in [(3, 31), (2, 32), (2, 33)] {
        let node = site.node(number).build().await.unwrap();
        assert_eq!(theater(&node).sell().await, Ok(Some(Seat(next))));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_in_files_survive_snapshots_restores_and_quorum_loss() {
    survives_snapshots_restores_and_quorum_loss(Site::new("file")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_in_sled_survive_snapshots_restores_and_quorum_loss() {
    survives_snapshots_restores_and_quorum_loss(Site::new("sled")).await;
}

#[tokio::test(start_paused = true)]
async fn c29_replica_with_another_row_is_suspended() {
    #[derive(Tables)]
    struct Biased<const BIAS: u8> {
        value: Single<u8>,
    }
    impl<const BIAS: u8> TypedMachine for Biased<BIAS> {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, (): (), _: &mut ApplyContext) {
            self.value.set(&BIAS);
        }

        fn query(&self, (): ()) {}
    }
    let network = MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2", "/memory/3"];
    let build = |at: usize| {
        let builder = Node::builder().network(&network).address(peers[at]).peers(peers).storage("memory:");
        match at {
            2 => builder.state_machine(Typed::new(Biased::<1> { value: Single::default() })).build(),
            _ => builder.state_machine(Typed::new(Biased::<0> { value: Single::default() })).build(),
        }
    };
    let nodes = try_join_all((0..3).map(build)).await.unwrap();
    nodes[0].typed::<Biased<0>>().unwrap().propose(()).await.unwrap();
    nodes[0].verify().await.unwrap();
    until("the suspension", || nodes[2].suspension().is_some_and(|why| why.contains("diverged"))).await;
    assert!(nodes[0].suspension().is_none());
}

/// Returns three nodes, and a follower's position and rows.
async fn trio() -> (Vec<Node>, usize, Arc<dyn KvStore>) {
    let network = MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2", "/memory/3"];
    let stores = peers.map(|_| coracle::open_store(&"memory:".parse().unwrap()).unwrap());
    let build = |at: usize| {
        let builder = Node::builder().network(&network).address(peers[at]).peers(peers).store(stores[at].clone());
        builder.verify_interval(None).state_machine(Typed::new(Theater::with_seats(100))).build()
    };
    let nodes = try_join_all((0..3).map(build)).await.unwrap();
    let follower = nodes.iter().rposition(|node| !node.is_leader()).unwrap();
    assert_eq!(theater(&nodes[follower]).available().await, Ok(100));
    (nodes, follower, stores[follower].kv(GroupId(1)).unwrap())
}

/// Replaces the stored bytes of a seat in the middle of its table, and returns its key.
fn change_row(kv: &dyn KvStore, change: impl FnOnce(Bytes) -> Option<Bytes>) -> Bytes {
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
    let (key, row) = rows.into_iter().filter(|(key, _)| key.starts_with(b"dt")).nth(50).unwrap();
    let operation = change(row).map_or_else(|| KvOp::Delete(key.clone()), |row| KvOp::Put(key.clone(), row));
    kv.write(vec![operation], kv.applied().unwrap().unwrap()).unwrap();
    key
}

const GARBAGE: Bytes = Bytes::from_static(&[0xff]);

#[tokio::test(start_paused = true)]
async fn c31_replica_rebuilds_a_damaged_row_that_only_a_comparison_reads() {
    let (nodes, _, kv) = trio().await;
    change_row(&*kv, |_| Some(GARBAGE));
    assert_eq!(nodes[0].verify().await.unwrap().verdict, Verdict::Incomplete);
    until_async("agreement", async || nodes[0].verify().await.is_ok_and(|it| it.verdict == Verdict::Agreed)).await;
}

#[tokio::test(start_paused = true)]
async fn c31_backup_that_reads_a_damaged_row_keeps_failing_and_starts_a_rebuild() {
    let (nodes, follower, kv) = trio().await;
    let key = change_row(&*kv, |_| Some(GARBAGE));
    let mut backup = nodes[follower].backup().await.unwrap();
    let error = std::iter::from_fn(|| backup.read(usize::MAX).transpose()).find_map(Result::err).unwrap();
    assert!(error.is_damage(), "{error}");
    backup.read(usize::MAX).unwrap_err();
    until("the rebuild", || kv.get(&key).unwrap().is_some_and(|row| row != GARBAGE)).await;
}

#[tokio::test(start_paused = true)]
async fn c29_backup_fails_once_its_replica_is_contradicted() {
    let (nodes, follower, kv) = trio().await;
    change_row(&*kv, |_| None);
    let backup = nodes[follower].backup().await.unwrap();
    nodes[(follower + 1) % 3].verify().await.unwrap();
    until("the suspension", || nodes[follower].suspension().is_some()).await;
    let error = backup.write_to(Vec::new()).await.unwrap_err();
    assert!(error.to_string().contains("diverged"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_nodes_tables_are_read_without_a_snapshot() {
    let site = Site::new("file");
    let node = site.node(1).build().await.unwrap();
    theater(&node).sell().await.unwrap();
    node.shutdown().await;
    let data = StoredData::open(&site.url(1).parse().unwrap(), "theater").unwrap();
    let (_, mut source) = data.snapshot().unwrap().unwrap();
    let bytes = Vec::from_iter(std::iter::from_fn(|| source.read(usize::MAX).unwrap())).concat();
    let mut seats = 0;
    read_backup(&mut &bytes[..], |row| {
        seats += u32::from(row.key.starts_with(b"t"));
        Ok(())
    })
    .unwrap();
    assert_eq!(seats, 99);
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_in_files_have_page_checksums() {
    let site = Site::new("file");
    let node = site.node(1).build().await.unwrap();
    theater(&node).sell().await.unwrap();
    let state = site.folder.path().join("1/state.redb");
    until("checksums", || fs::read(&state).unwrap()[40..].starts_with(b"coracle page checksums")).await;
    node.shutdown().await;
}

#[derive(Default, Serialize, Deserialize)]
struct SmallTheater {
    free: BTreeSet<Seat>,
    held: Timers<Seat>,
}

#[coracle::machine(name = "theater")]
impl SmallTheater {
    pub fn add(&mut self, context: &mut ApplyContext, free: Vec<Seat>, held: Seat) {
        self.free.extend(free);
        self.held.set(context, held, Duration::from_secs(60));
    }
}

#[tokio::test(start_paused = true)]
async fn state_moves_from_memory_to_tables_with_its_timers_and_keys() {
    let in_memory =
        |_, builder: Builder| builder.state_machine(Typed::new(SmallTheater::default())).key_value_store(true);
    let cluster = TestCluster::start_with(1, in_memory).await;
    SmallTheaterClient::new(cluster.handle()).add(seats(1..4), Seat(9)).await.unwrap();
    cluster.node(0).db().increment("visits", 1).await.unwrap();
    let backup = backup_of(&cluster.node(0)).await;
    let convert = |old: SmallTheater| {
        let mut new = Theater { held: old.held, ..Theater::default() };
        old.free.iter().for_each(|seat| _ = new.free.insert(seat, &()));
        new
    };
    let site = Site::new("file");
    let mut unconverted = PendingRestore::begin(&site.url(1).parse().unwrap()).unwrap();
    unconverted.require_typed("theater", true);
    let refusal = restore_node(&unconverted, "", &mut &backup[..], None).unwrap_err().to_string();
    assert!(refusal.contains("with tables"), "{refusal}");
    let cut = Cursor::new(backup[..100].to_vec());
    assert!(convert_backup(cut, Typed::new(SmallTheater::default()), convert).is_err());
    let converted = convert_backup(Cursor::new(backup), Typed::new(SmallTheater::default()), convert).unwrap();

    let store = coracle::open_store(&"memory:".parse().unwrap()).unwrap();
    Recovery::from_store(store.clone()).unwrap().restore(1, converted).unwrap();
    let builder =
        Node::builder().network(&MemoryNetwork::new()).address("/memory/1").store(store).key_value_store(true);
    let node = builder.state_machine(Typed::new(Theater::with_seats(100))).build().await.unwrap();
    assert_eq!((theater(&node).available().await, theater(&node).holds().await), (Ok(3), Ok((1, 0))));
    assert_eq!(node.db().increment("visits", 1).await, Ok(2));
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!((theater(&node).available().await, theater(&node).holds().await), (Ok(4), Ok((0, 1))));
}
