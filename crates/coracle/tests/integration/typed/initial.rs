//! Releases of an application that change its initial state.

use std::{collections::HashMap, io::Read, time::Duration};

use bytes::Bytes;
use coracle::{
    BuildError, MemoryNetwork, ProblemKind, Recovery, StoreOptions,
    core::EntryBatch,
    prelude::*,
    storage::{self, Applied, MachineKind, MachineRoles, SnapshotReader, SnapshotSource, StateMachine},
    testing::{TestCluster, replay_fixture},
    typed::{CustomSnapshot, Index, SnapshotError},
};
use coracle_typed::{internal::Encoding, wire::Command};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Tickets {
    limit: u32,
    sold: u32,
    terms: String,
    prices: HashMap<u8, u8>,
    rows: Vec<u8>,
    #[serde(skip)]
    is_local: bool,
}

impl TypedMachine for Tickets {
    type Command = ();
    type Reply = bool;
    type Query = ();
    type Answer = (u32, u32);

    fn apply(&mut self, (): (), _: &mut ApplyContext) -> bool {
        self.sold = self.limit.min(self.sold + 1);
        self.is_local
    }

    fn query(&self, (): ()) -> (u32, u32) {
        (self.sold, self.limit)
    }
}

impl CustomSnapshot for Tickets {
    fn save(&self, _: u32, out: &mut Vec<u8>) -> Result<(), SnapshotError> {
        out.extend([u8::try_from(self.limit)?, u8::try_from(self.sold)?]);
        Ok(())
    }

    fn load(&mut self, _: u32, snapshot: &mut dyn Read) -> Result<(), SnapshotError> {
        let mut bytes = [0; 2];
        snapshot.read_exact(&mut bytes)?;
        [self.limit, self.sold] = bytes.map(u32::from);
        Ok(())
    }

    fn spare(&self) -> Tickets {
        Tickets::default()
    }
}

fn tickets(limit: u32) -> Typed<Tickets> {
    Typed::new(Tickets { limit, is_local: true, ..Tickets::default() })
}

/// Runs a state machine without its node's background task, so that a test can write the log of version 0.1.4.
struct Unattended(Box<dyn StateMachine>);

impl StateMachine for Unattended {
    fn applied(&self) -> Applied {
        self.0.applied()
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> storage::Result<()> {
        self.0.apply(entries, replies)
    }

    fn query(&mut self, query: &[u8]) -> storage::Result<Bytes> {
        self.0.query(query)
    }

    fn flush(&mut self) -> storage::Result<Index> {
        self.0.flush()
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> storage::Result<Box<dyn SnapshotSource>> {
        self.0.snapshot()
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> storage::Result<()> {
        self.0.install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl MachineRoles for Unattended {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn kind(&mut self) -> MachineKind {
        MachineKind::Typed
    }
}

/// Starts a cluster that has sold 8 of 10 tickets without storing its initial state, as 0.1.4 does by default.
async fn released_cluster(nodes: usize, format: u32) -> TestCluster {
    let cluster = TestCluster::start_with(nodes, move |_, builder| {
        builder.state_machine(Unattended(Box::new(tickets(10)))).hold_format(format)
    });
    let cluster = cluster.await;
    let encoding = Encoding::Lossless;
    if format >= 19 {
        let initial = encoding.encode_checked(&Tickets { limit: 10, ..Tickets::default() }).unwrap();
        cluster.node(0).propose(Command::Declare(&initial).encode()).await.unwrap();
    }
    let payload = &encoding.encode_checked(&()).unwrap();
    for _ in 0..8 {
        cluster.node(0).propose(Command::Apply { once: None, version: 1, encoding, payload }.encode()).await.unwrap();
    }
    cluster.converge().await;
    cluster
}

fn lacks_initial_state(node: &Node) -> bool {
    node.last_diagnosis().problems.iter().any(|problem| problem.kind == ProblemKind::InitialState)
}

fn in_format(format: u32, builder: Builder, machine: Typed<Tickets>) -> Builder {
    builder.state_machine(machine).options(|options| options.replica.format_max = format)
}

async fn sell_eight(node: &Node) {
    for _ in 0..8 {
        node.typed::<Tickets>().unwrap().propose(()).await.unwrap();
    }
}

async fn sales(node: &Node) -> (u32, u32) {
    node.typed::<Tickets>().unwrap().query(()).await.unwrap()
}

/// Crashes all nodes, and restarts them and a new member with a lower limit.
async fn check_next_release(cluster: &TestCluster, format: u32) {
    cluster.reconfigure(move |_, builder| in_format(format, builder, tickets(5)));
    for index in 0..3 {
        cluster.crash(index).await;
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    cluster.add_node().await;
    cluster.converge().await;
    for node in cluster.nodes() {
        assert_eq!(sales(&node).await, (8, 10), "format {format}");
    }
    cluster.node(0).typed::<Tickets>().unwrap().subscribe(Index(1)).next().await.unwrap().unwrap();
    cluster.node(0).subscribe(Index(1)).next().await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn c20_restarts_new_members_and_fixtures_keep_the_initial_state() {
    for (format, bytes) in [(19, 0), (15, 0), (19, 1 << 20)] {
        let cluster = TestCluster::start_with(3, move |_, builder| {
            let first = Tickets { limit: 10, terms: "x".repeat(bytes), ..Tickets::default() };
            in_format(format, builder, Typed::new(first))
        })
        .await;
        sell_eight(&cluster.node(0)).await;
        let folder = tempfile::tempdir().unwrap();
        let fixture = folder.path().join("fixture");
        cluster.save_fixture(&fixture).await;
        if bytes == 0 {
            assert_eq!(replay_fixture(&fixture, || tickets(if format == 19 { 5 } else { 10 })).sold, 8);
        }
        check_next_release(&cluster, format).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_nodes_with_different_initial_states_agree_on_one() {
    let cluster = TestCluster::start_with(3, |index, builder| builder.state_machine(tickets(index as u32 + 1))).await;
    let (_, limit) = sales(&cluster.node(1)).await;
    sell_eight(&cluster.node(2)).await;
    for node in cluster.nodes() {
        assert_eq!(sales(&node).await, (limit, limit));
    }
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c20_existing_group_stores_its_initial_state_before_each_node_starts() {
    for (before, after) in [(15, 15), (15, 19), (19, 19)] {
        let cluster = released_cluster(3, before).await;
        // One node starts from a snapshot, and the others replay the whole log.
        cluster.node(1).snapshot().await.unwrap();
        cluster.reconfigure(move |_, builder| in_format(after, builder, tickets(10)));
        for index in 0..3 {
            let node = cluster.restart(index).await;
            assert!(node.status().base_index == Index(1) && !lacks_initial_state(&node), "node {index}");
        }
        check_next_release(&cluster, after).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_existing_group_stores_its_initial_state_without_a_quorum() {
    let cluster = released_cluster(3, 19).await;
    for index in 0..3 {
        cluster.stop(index).await;
    }
    cluster.reconfigure(|_, builder| builder.state_machine(tickets(10)));
    assert_eq!(cluster.restart(0).await.status().base_index, Index(1));
    cluster.restart(1).await;
    cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
    assert_eq!(sales(&cluster.restart(0).await).await, (8, 10));
}

#[tokio::test(start_paused = true)]
async fn c20_refused_snapshot_leaves_the_node_in_service_and_is_retried_at_the_next_start() {
    #[derive(Serialize)]
    struct Unsaved(Tickets);
    impl TypedMachine for Unsaved {
        type Command = ();
        type Reply = bool;
        type Query = ();
        type Answer = (u32, u32);

        fn apply(&mut self, (): (), context: &mut ApplyContext) -> bool {
            self.0.apply((), context)
        }

        fn query(&self, (): ()) -> (u32, u32) {
            self.0.query(())
        }
    }
    impl<'de> Deserialize<'de> for Unsaved {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Unsaved, D::Error> {
            Err(serde::de::Error::custom("no way back"))
        }
    }
    let cluster = released_cluster(1, 15).await;
    cluster.set_state_checks(false);
    let unsaved = || Typed::new(Unsaved(Tickets { limit: 10, ..Tickets::default() }));
    cluster.reconfigure(move |_, builder| builder.state_machine(unsaved()));
    let node = cluster.restart(0).await;
    assert!(lacks_initial_state(&node) && node.diagnose().await.critical().is_none());
    node.typed::<Unsaved>().unwrap().propose(()).await.unwrap();

    cluster.reconfigure(|_, builder| builder.state_machine(tickets(10)));
    assert!(!lacks_initial_state(&cluster.restart(0).await));
    cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
    assert_eq!(sales(&cluster.restart(0).await).await, (9, 10));
}

#[tokio::test(start_paused = true)]
async fn c20_stored_initial_state_resets_local_fields_only_if_it_differs() {
    let release = |rows: [u8; 2]| {
        move |_, builder: Builder| {
            let prices = (0..50).map(|seat| (seat, seat)).collect();
            let first = Tickets { limit: 10, prices, rows: rows.into(), is_local: true, ..Tickets::default() };
            builder.state_machine(Typed::new(first))
        }
    };
    let cluster = TestCluster::start_with(1, release([1, 2])).await;
    cluster.set_state_checks(false);
    assert_eq!(cluster.node(0).typed::<Tickets>().unwrap().propose(()).await, Ok(true));
    for (rows, is_kept) in [([1, 2], true), ([2, 1], false)] {
        cluster.reconfigure(release(rows));
        assert_eq!(cluster.restart(0).await.typed::<Tickets>().unwrap().propose(()).await, Ok(is_kept));
    }
}

#[tokio::test(start_paused = true)]
async fn c31_rebuild_starts_from_the_stored_initial_state() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(tickets(10))).await;
    sell_eight(&cluster.node(0)).await;
    let first = cluster.node(0).typed::<Tickets>().unwrap().subscribe(Index(1)).next().await.unwrap().unwrap().index;
    cluster.converge().await;
    cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
    let rebuilt = cluster.restart(1).await.typed::<Tickets>().unwrap();
    cluster.reconfigure(move |_, builder| builder.state_machine(tickets(5).skip_entry(first)));
    cluster.restart(0).await;
    cluster.wait_until("node 1 has rebuilt its state", async || rebuilt.query(()).await == Ok((7, 10))).await;
}

fn alone(storage: &str, machine: Typed<Tickets>) -> Builder {
    Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage).state_machine(machine)
}

#[tokio::test(start_paused = true)]
async fn c20_changed_initial_state_is_not_adopted_unless_it_is_accepted() {
    for (limit, accepted, expected) in [(10, Index::ZERO, (8, 10)), (20, Index::MAX, (8, 20))] {
        let cluster = released_cluster(1, 19).await;
        cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
        let error = cluster.try_restart(0).await.unwrap_err();
        let is_described = error.to_string().contains("state.limit is 10 versus 5");
        assert!(matches!(error, BuildError::Stopped(_)) && is_described, "{error}");

        cluster.reconfigure(move |_, it| it.state_machine(tickets(limit).accept_undecodable_up_to(accepted)));
        cluster.restart(0).await;
        cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
        assert_eq!(sales(&cluster.restart(0).await).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn c28_unnamed_machine_refuses_another_application_but_not_a_renamed_type() {
    /// Defines a machine with the tickets' commands, which counts them in its only field.
    macro_rules! counting {
        ($name:ident, $field:ident) => {
            #[derive(Default, Serialize, Deserialize)]
            struct $name {
                #[serde(default)]
                $field: u32,
            }
            impl TypedMachine for $name {
                type Command = ();
                type Reply = ();
                type Query = ();
                type Answer = u32;

                fn apply(&mut self, (): (), _: &mut ApplyContext) {
                    self.$field += 1;
                }

                fn query(&self, (): ()) -> u32 {
                    self.$field
                }
            }
        };
    }
    counting!(Shop, sold);
    counting!(Renamed, sold);
    counting!(Gate, visitors);
    let cluster = TestCluster::start_with(1, |_, builder| builder.state_machine(Typed::new(Shop::default()))).await;
    cluster.node(0).typed::<Shop>().unwrap().propose(()).await.unwrap();
    cluster.node(0).snapshot().await.unwrap();
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Gate::default())));
    let error = cluster.try_restart(0).await.unwrap_err().to_string();
    assert!(error.contains("start the state machine that owns"), "{error}");
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Renamed::default())));
    assert_eq!(cluster.restart(0).await.typed::<Renamed>().unwrap().query(()).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn groups_without_a_quorum_share_one_wait_for_a_leader() {
    let network = MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2"];
    let open = |at: usize| coracle::Groups::builder().address(peers[at]).network(&network).storage("memory:").open();
    let processes = [open(0).await.unwrap(), open(1).await.unwrap()];
    let start = |at: usize, group| processes[at].group(group).peers(peers).state_machine(tickets(10)).start();
    for group in 1..=10 {
        let (first, second) = tokio::try_join!(start(0, group), start(1, group)).unwrap();
        sell_eight(&first).await;
        tokio::join!(first.shutdown(), second.shutdown());
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let began = tokio::time::Instant::now();
    for group in 1..=10 {
        let tickets = start(0, group).await.unwrap().typed::<Tickets>().unwrap();
        assert!(tickets.with_consistency(Consistency::Stale).query(()).await.unwrap().0 >= 7);
    }
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[tokio::test]
async fn c20_recovery_keeps_the_initial_state() {
    let engines = ["file"].into_iter().chain(cfg!(feature = "sled").then_some("sled"));
    for (engine, format) in engines.flat_map(|engine| [(engine, 15), (engine, 19)]) {
        let folder = tempfile::tempdir().unwrap();
        let storage = format!("{engine}:{}", folder.path().display());
        let node = alone(&storage, tickets(10)).options(|it| it.replica.format_max = format).build().await.unwrap();
        sell_eight(&node).await;
        node.shutdown().await;
        let mut recovery = Recovery::open(&storage.parse().unwrap(), &StoreOptions::default()).unwrap();
        recovery.recover_with(1, tickets(5)).unwrap();
        drop(recovery);
        let node = alone(&storage, tickets(5)).build().await.unwrap();
        assert_eq!(sales(&node).await, (8, 10), "{engine}, format {format}");
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_custom_snapshots_keep_the_initial_state_and_local_fields() {
    for format in [15, 19] {
        let release = |limit| {
            move |_, builder| {
                let first = Tickets { limit, is_local: true, ..Tickets::default() };
                in_format(format, builder, Typed::with_custom_snapshots(first))
            }
        };
        let cluster = TestCluster::start_with(1, release(10)).await;
        sell_eight(&cluster.node(0)).await;
        cluster.reconfigure(release(5));
        cluster.crash(0).await;
        cluster.restart(0).await;
        cluster.add_node().await;
        assert_eq!(cluster.node(1).typed::<Tickets>().unwrap().propose(()).await, Ok(true));
        for node in cluster.nodes() {
            assert_eq!(sales(&node).await, (9, 10), "format {format}");
        }
    }
}

#[tokio::test]
async fn c20_restored_backup_keeps_the_initial_state() {
    for (format, is_used) in [(15, true), (15, false), (19, true), (19, false)] {
        let node = alone("memory:", tickets(10)).options(|it| it.replica.format_max = format).build().await.unwrap();
        if is_used {
            sell_eight(&node).await;
        }
        let mut backup = Vec::new();
        node.backup().await.unwrap().write_to(&mut backup).await.unwrap();
        node.shutdown().await;

        let folder = tempfile::tempdir().unwrap();
        let storage = format!("file:{}", folder.path().display());
        Recovery::open(&storage.parse().unwrap(), &StoreOptions::default()).unwrap().restore(1, &backup[..]).unwrap();
        let node = alone(&storage, tickets(5)).build().await.unwrap();
        if !is_used {
            sell_eight(&node).await;
        }
        assert_eq!(sales(&node).await, (8, 10), "format {format}");
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_member_that_missed_the_first_command_does_not_replay_onto_another_value() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(tickets(10))).await;
    cluster.crash(2).await;
    sell_eight(&cluster.node(0)).await;
    cluster.reconfigure(|_, builder| builder.state_machine(tickets(5)));
    assert_eq!(sales(&cluster.restart(2).await).await, (8, 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn c20_founder_stores_an_oversized_initial_state_before_it_starts() {
    let network = MemoryNetwork::new();
    let stores = [(); 3].map(|()| coracle::open_store(&"memory:".parse().unwrap()).unwrap());
    let peers = ["/memory/1", "/memory/2", "/memory/3"];
    let start = |at: usize, limit| {
        let large = Tickets { limit, terms: "x".repeat(1_100_000), ..Tickets::default() };
        let builder = Node::builder().network(&network).address(peers[at]).store(stores[at].clone()).peers(peers);
        // The start waits for a leader for three such timeouts.
        let builder = builder.options(|it| it.replica.raft.election_timeout_max = Duration::from_secs(5));
        builder.state_machine(Typed::new(large)).build()
    };
    let stop_at_once = async { start(2, 10).await.unwrap().shutdown().await };
    let (first, _second, _) = tokio::join!(start(0, 10), start(1, 10), stop_at_once);
    sell_eight(&first.unwrap()).await;
    assert_eq!(sales(&start(2, 5).await.unwrap()).await, (8, 10));
}
