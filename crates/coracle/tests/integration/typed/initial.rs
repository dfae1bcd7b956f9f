//! Releases of an application that change its initial state.

use std::io::Read;

use coracle::{
    BuildError, Detail, MemoryNetwork, NodeEvent, Observation, Recovery, StoreOptions,
    prelude::*,
    testing::{TestCluster, replay_fixture},
    typed::{CustomSnapshot, Index, SnapshotError},
};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Tickets {
    limit: u32,
    sold: u32,
    terms: String,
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
}

fn tickets(limit: u32) -> Typed<Tickets> {
    Typed::new(Tickets { limit, is_local: true, ..Tickets::default() })
}

fn durable(limit: u32) -> Typed<Tickets> {
    tickets(limit).durable_initial_state()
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
    cluster.reconfigure(move |_, builder| in_format(format, builder, durable(5)));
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
}

#[tokio::test(start_paused = true)]
async fn c20_restarts_new_members_and_fixtures_keep_the_initial_state() {
    for (format, bytes) in [(19, 0), (15, 0), (9, 0), (19, 1 << 20)] {
        let cluster = TestCluster::start_with(3, move |_, builder| {
            let first = Tickets { limit: 10, terms: "x".repeat(bytes), ..Tickets::default() };
            in_format(format, builder, Typed::new(first).durable_initial_state())
        })
        .await;
        sell_eight(&cluster.node(0)).await;
        let folder = tempfile::tempdir().unwrap();
        let fixture = folder.path().join("fixture");
        cluster.save_fixture(&fixture).await;
        if bytes == 0 {
            assert_eq!(replay_fixture(&fixture, || durable(if format == 19 { 5 } else { 10 })).sold, 8);
        }
        check_next_release(&cluster, format).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_nodes_with_different_initial_states_agree_on_one() {
    let cluster = TestCluster::start_with(3, |index, builder| builder.state_machine(durable(index as u32 + 1))).await;
    let (_, limit) = sales(&cluster.node(1)).await;
    sell_eight(&cluster.node(2)).await;
    for node in cluster.nodes() {
        assert_eq!(sales(&node).await, (limit, limit));
    }
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c20_existing_group_adopts_a_durable_initial_state() {
    for (before, after) in [(15, 15), (15, 19), (19, 19)] {
        let cluster = TestCluster::start_with(3, move |_, builder| in_format(before, builder, tickets(10))).await;
        sell_eight(&cluster.node(0)).await;
        cluster.reconfigure(move |_, builder| in_format(after, builder, durable(10)));
        for index in 0..3 {
            cluster.restart(index).await;
        }
        check_next_release(&cluster, after).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c31_rebuild_starts_from_the_durable_initial_state() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(durable(10))).await;
    sell_eight(&cluster.node(0)).await;
    let first = cluster.node(0).typed::<Tickets>().unwrap().subscribe(Index(1)).next().await.unwrap().unwrap().index;
    cluster.converge().await;
    cluster.reconfigure(|_, builder| builder.state_machine(durable(5)));
    let rebuilt = cluster.restart(1).await.typed::<Tickets>().unwrap();
    cluster.reconfigure(move |_, builder| builder.state_machine(durable(5).skip_entry(first)));
    cluster.restart(0).await;
    cluster.wait_until("node 1 has rebuilt its state", async || rebuilt.query(()).await == Ok((7, 10))).await;
}

fn alone(storage: &str, machine: Typed<Tickets>) -> Builder {
    Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage).state_machine(machine)
}

#[tokio::test(start_paused = true)]
async fn c20_changed_initial_state_causes_a_warning_and_is_not_adopted() {
    let folder = tempfile::tempdir().unwrap();
    let storage = format!("file:{}", folder.path().display());
    let node = alone(&storage, tickets(10)).build().await.unwrap();
    sell_eight(&node).await;
    assert_eq!(node.typed::<Tickets>().unwrap().propose(()).await, Ok(true), "an unserialized field was reset");
    node.shutdown().await;

    let builder = alone(&storage, tickets(5));
    let mut events = builder.observe(Detail::Changes);
    let node = builder.build().await.unwrap();
    let warning = async {
        loop {
            if let Observation::Warning(NodeEvent::InitialStateChanged { reason }) = events.next().await.unwrap() {
                break reason;
            }
        }
    };
    let reason = tokio::time::timeout(std::time::Duration::from_secs(60), warning).await.unwrap();
    assert!(reason.contains("limit") && reason.contains("durable_initial_state"), "{reason}");
    node.shutdown().await;

    assert!(matches!(alone(&storage, durable(5)).build().await, Err(BuildError::Stopped(_))));
    alone(&storage, durable(10)).build().await.unwrap().shutdown().await;
    let node = alone(&storage, durable(5)).build().await.unwrap();
    assert_eq!(sales(&node).await, (9, 10));
    node.shutdown().await;
}

#[tokio::test]
async fn c20_recovery_keeps_the_initial_state() {
    let engines = ["file"].into_iter().chain(cfg!(feature = "sled").then_some("sled"));
    for (engine, format) in engines.flat_map(|engine| [(engine, 15), (engine, 19)]) {
        let folder = tempfile::tempdir().unwrap();
        let storage = format!("{engine}:{}", folder.path().display());
        let node = alone(&storage, durable(10)).options(|it| it.replica.format_max = format).build().await.unwrap();
        sell_eight(&node).await;
        node.shutdown().await;
        let mut recovery = Recovery::open(&storage.parse().unwrap(), &StoreOptions::default()).unwrap();
        recovery.recover_with(1, durable(5)).unwrap();
        drop(recovery);
        let node = alone(&storage, durable(5)).build().await.unwrap();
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
                in_format(format, builder, Typed::with_custom_snapshots(first).durable_initial_state())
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
        let node = alone("memory:", durable(10)).options(|it| it.replica.format_max = format).build().await.unwrap();
        if is_used {
            sell_eight(&node).await;
        }
        let mut backup = Vec::new();
        node.backup().await.unwrap().write_to(&mut backup).await.unwrap();
        node.shutdown().await;

        let folder = tempfile::tempdir().unwrap();
        let storage = format!("file:{}", folder.path().display());
        Recovery::open(&storage.parse().unwrap(), &StoreOptions::default()).unwrap().restore(1, &backup[..]).unwrap();
        let node = alone(&storage, durable(5)).wait_for_replay().build().await.unwrap();
        if !is_used {
            sell_eight(&node).await;
        }
        assert_eq!(sales(&node).await, (8, 10), "format {format}");
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_member_that_missed_the_first_command_does_not_replay_onto_another_value() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(durable(10))).await;
    cluster.crash(2).await;
    sell_eight(&cluster.node(0)).await;
    cluster.reconfigure(|_, builder| builder.state_machine(durable(5)));
    assert_eq!(sales(&cluster.restart(2).await).await, (8, 10));
}
