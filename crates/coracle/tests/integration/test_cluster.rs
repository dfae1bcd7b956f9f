//! `TestCluster`, and plain builders under a paused clock.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    CompactionPolicy, External, ExternalError, ExternalState, MemoryNetwork, RequestError,
    core::{Index, RejectReason, Rng},
    level::Error,
    prelude::*,
    storage::StatePosition,
    testing::TestCluster,
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};

const SECOND: Duration = Duration::from_secs(1);

/// Adds its step for each command.
struct Count {
    total: u8,
    step: u8,
}

impl Machine for Count {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        self.total += self.step;
        self.save()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }
    fn save(&self) -> Bytes {
        vec![self.total].into()
    }
    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.total = state[0];
        Ok(())
    }
}

fn counting(step: u8) -> impl Fn(usize, Builder) -> Builder {
    move |_, builder| builder.state_machine(InMemory::new(Count { total: 0, step }))
}

async fn totals(cluster: &TestCluster) -> Vec<u8> {
    cluster.converge().await;
    let mut totals = Vec::new();
    for node in cluster.nodes() {
        totals.push(node.query("", Consistency::Stale).await.unwrap().data[0]);
    }
    totals
}

#[tokio::test(start_paused = true)]
async fn ttl_expires_despite_a_failover() {
    let cluster = TestCluster::start(3).await;
    let db = cluster.node(cluster.follower().await).db();
    db.put_with("session", "ada", Duration::from_secs(60)).await.unwrap();

    cluster.crash(cluster.leader().await).await;
    sleep(Duration::from_secs(59)).await;
    assert!(db.get("session").await.unwrap().is_some());

    sleep(Duration::from_secs(10)).await;
    assert!(db.get("session").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_keeps_the_cluster_available() {
    let cluster = TestCluster::start(3).await;
    cluster.reconfigure(|_, builder| builder.heartbeat_interval(Duration::from_millis(50)));
    for index in 0..3 {
        cluster.stop(index).await;
        cluster.nodes()[0].db().increment("restarts", 1).await.unwrap();
        cluster.restart(index).await;
        cluster.converge().await;
    }
    assert_eq!(cluster.node(2).db().get("restarts").await.unwrap().unwrap(), "3");
}

async fn crash_everything() {
    let cluster = TestCluster::start(3).await;
    let old = cluster.node(0);
    old.db().put("a", "b").await.unwrap();
    for index in 0..3 {
        cluster.crash(index).await;
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    assert_eq!(cluster.node(0).db().get("a").await.unwrap().unwrap(), "b");
    assert!(matches!(old.db().get("a").await, Err(Error::Closed)));
    assert_eq!(old.propose("").await, Err(RequestError::Rejected(RejectReason::Stopped)));
}

#[tokio::test(start_paused = true)]
async fn acknowledged_write_survives_a_crash_of_all_nodes() {
    crash_everything().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_run_in_parallel_on_the_real_clock() {
    let (first, second) = (tokio::spawn(crash_everything()), tokio::spawn(crash_everything()));
    tokio::try_join!(first, second).unwrap();
}

#[tokio::test(start_paused = true)]
async fn crash_loses_unflushed_state_and_stop_keeps_it() {
    let cluster = TestCluster::start(3).await;
    let written = cluster.node(0).db().put("a", "b").await.unwrap();
    cluster.converge().await;
    cluster.isolate(0);
    cluster.isolate(1);
    cluster.crash(0).await;
    cluster.stop(1).await;
    assert!(cluster.restart(0).await.group().applied_index().0 < written.0);
    assert!(cluster.restart(1).await.group().applied_index().0 >= written.0);
}

#[tokio::test(start_paused = true)]
async fn crash_loses_a_log_write_in_flight_and_heal_completes_it() {
    let cluster = TestCluster::start_with(1, counting(1)).await;
    let node = cluster.node(0);
    cluster.stall_disk(0);
    assert!(timeout(SECOND / 10, node.propose("kept")).await.is_err());
    cluster.heal();
    cluster.wait_until("the write", async || totals(&cluster).await == [1]).await;

    cluster.stall_disk(0);
    let (lost, ()) = tokio::join!(node.propose("lost"), async {
        sleep(SECOND / 10).await;
        cluster.crash(0).await;
    });
    assert_eq!(lost, Err(RequestError::Unknown));
    cluster.restart(0).await;
    assert_eq!(totals(&cluster).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn stop_transfers_leadership_and_crash_needs_an_election_timeout() {
    let cluster = TestCluster::start(5).await;
    let start = Instant::now();
    cluster.stop(cluster.leader().await).await;
    let leader = cluster.leader().await;
    assert!(start.elapsed() < SECOND / 4);
    let term = cluster.node(leader).status().term;
    cluster.crash(leader).await;
    assert!(cluster.nodes().iter().all(|node| node.status().term == term));
}

#[tokio::test(start_paused = true)]
async fn minority_catches_up_after_a_partition_heals() {
    let cluster = TestCluster::start_with(5, counting(1)).await;
    let minority = [cluster.leader().await, cluster.follower().await];
    cluster.partition(&minority);
    let leader = cluster.leader().await;
    assert!(!minority.contains(&leader));
    cluster.node(leader).propose("").await.unwrap();
    cluster.restart(minority[0]).await;
    sleep(5 * SECOND).await;
    let expected: Vec<u8> = (0..5).map(|index| u8::from(!minority.contains(&index))).collect();
    assert_eq!(totals(&cluster).await, expected);
    cluster.heal();
    assert_eq!(totals(&cluster).await, [1; 5]);
}

#[tokio::test(start_paused = true)]
async fn delay_applies_in_both_directions_until_healed() {
    let cluster = TestCluster::start_with(3, counting(1)).await;
    let leader = cluster.leader().await;
    let commit_millis = async || {
        let start = Instant::now();
        cluster.node(leader).propose("").await.unwrap();
        start.elapsed().as_millis()
    };
    cluster.delay(leader, Duration::from_millis(40));
    assert!((80..90).contains(&commit_millis().await));
    cluster.delay(leader, Duration::MAX);
    sleep(SECOND / 5).await;
    cluster.heal();
    assert_eq!(commit_millis().await, 0);
}

#[tokio::test(start_paused = true)]
async fn added_node_installs_a_snapshot_and_votes() {
    let cluster = TestCluster::start_with(3, |index, builder| {
        counting(1)(index, builder)
            .options(|options| options.replica.compaction = Some(CompactionPolicy::new(|log| Some(log.applied_index))))
    })
    .await;
    let leader = cluster.node(cluster.leader().await);
    let term = leader.status().term;
    leader.propose("").await.unwrap();
    leader.snapshot().await.unwrap();
    let added = cluster.node(cluster.add_node().await);
    assert_eq!((added.status().role.as_str(), added.status().term), ("follower", term));
    assert_eq!(added.measurements().snapshots_installed, 1);
    cluster.restart(3).await;
    assert_eq!(totals(&cluster).await, [1; 4]);
}

#[tokio::test(start_paused = true)]
async fn restart_uses_the_latest_configuration() {
    let cluster = TestCluster::start_with(3, counting(1)).await;
    cluster.node(0).propose("").await.unwrap();
    cluster.reconfigure(|_, builder| builder);
    assert!(cluster.try_restart(1).await.is_err(), "the data belongs to another state machine");
    cluster.reconfigure(counting(2));
    cluster.restart(1).await;
    assert_eq!(totals(&cluster).await, [1, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn increments_survive_random_faults_and_frequent_compaction() {
    let cluster = TestCluster::start_with(3, |_, builder| {
        builder.options(|options| (options.replica.log_entries_max, options.replica.log_entries_kept) = (8, 2))
    })
    .await;
    let mut rng = Rng::new(1);
    for round in 1..=30 {
        let (victim, fault) = (rng.below(3) as usize, rng.below(4));
        match fault {
            0 => cluster.isolate(victim),
            1 => cluster.delay(victim, SECOND / 3),
            2 => cluster.stall_disk(victim),
            _ => cluster.stop(victim).await,
        }
        let db = cluster.node((victim + 1) % 3).db();
        let (count, ()) = tokio::join!(db.increment("count", 1), async {
            sleep(Duration::from_millis(rng.below(1500))).await;
            if fault < 3 {
                cluster.crash(victim).await;
            }
        });
        assert_eq!(count.unwrap(), round);
        cluster.heal();
        cluster.restart(victim).await;
        cluster.converge().await;
    }
    for node in cluster.nodes() {
        assert_eq!(node.db().get("count").await.unwrap().unwrap(), "30");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "timed out after 5 s waiting for a leader\nnode 0: down\nnode 1: ")]
async fn wait_without_a_quorum_describes_the_nodes() {
    let cluster = TestCluster::start(2).await;
    cluster.set_timeout(5 * SECOND);
    cluster.crash(0).await;
    cluster.leader().await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "no node 3: the test cluster has nodes 0 to 2")]
async fn unknown_index_is_named() {
    TestCluster::start(3).await.isolate(3);
}

/// Takes a minute to apply commands and fails the first attempt. Counts the calls that only store the position.
struct Remote {
    has_failed: bool,
    flushes: Arc<AtomicUsize>,
}

impl ExternalState for Remote {
    async fn apply(&mut self, commands: &[(Index, Bytes)], _: &StatePosition) -> Result<Vec<Bytes>, ExternalError> {
        if commands.is_empty() {
            self.flushes.fetch_add(1, Ordering::Relaxed);
        } else if std::mem::replace(&mut self.has_failed, true) {
            sleep(60 * SECOND).await;
        } else {
            return Err("connection refused".into());
        }
        Ok(vec![Bytes::new(); commands.len()])
    }
    async fn query(&mut self, _: &[u8]) -> Result<Bytes, ExternalError> {
        Ok(Bytes::new())
    }
    async fn save(&mut self) -> Result<Bytes, ExternalError> {
        Ok(Bytes::new())
    }
    async fn load(&mut self, _: &[u8], _: &StatePosition) -> Result<(), ExternalError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn external_state_follows_the_paused_clock_and_is_not_flushed_by_a_crash() {
    let flushes = Arc::new(AtomicUsize::new(0));
    let counted = flushes.clone();
    let cluster = TestCluster::start_with(1, move |_, builder| {
        let remote = Remote { has_failed: false, flushes: counted.clone() };
        builder.state_machine(External::new(remote, StatePosition::default()).retry_pause(30 * SECOND..=30 * SECOND))
    })
    .await;
    cluster.crash(0).await;
    assert_eq!(flushes.load(Ordering::Relaxed), 0);
    cluster.restart(0).await;
    cluster.converge().await;
    cluster.stop(0).await;
    assert_eq!(flushes.load(Ordering::Relaxed), 1);

    let node = cluster.restart(0).await;
    cluster.converge().await;
    let start = Instant::now();
    node.propose("").await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 90);
}

/// Returns a builder that either picks its runtime, or is given the test's.
fn plain_builder(is_shared: bool) -> Builder {
    let builder = Node::builder().storage("memory:");
    if is_shared { builder.runtime(Handle::current()) } else { builder }
}

#[tokio::test(start_paused = true)]
async fn plain_builders_elect_and_expire_under_a_paused_clock() {
    for is_shared in [false, true] {
        let (network, peers) = (MemoryNetwork::new(), ["/memory/1", "/memory/2", "/memory/3"]);
        let start = |at: usize| plain_builder(is_shared).address(peers[at]).peers(peers).network(&network).build();
        let nodes: [Node; 3] = tokio::try_join!(start(0), start(1), start(2)).unwrap().into();
        let id = nodes[0].wait_for_leader(60 * SECOND).await.unwrap();
        let leader = nodes.iter().position(|node| node.id() == id).unwrap();
        let db = nodes[(leader + 1) % 3].db();
        db.put_with("a", "b", 60 * SECOND).await.unwrap();
        network.isolate(leader as u64 + 1);
        sleep(120 * SECOND).await;
        assert!(db.get("a").await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn lone_node_lets_the_paused_clock_advance() {
    for is_shared in [false, true] {
        let node = plain_builder(is_shared).address("/memory/1").network(&MemoryNetwork::new()).build().await.unwrap();
        sleep(3 * SECOND).await;
        node.db().put("a", "b").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn node_restarts_from_the_same_memory_store() {
    let (network, store) = (MemoryNetwork::new(), coracle::open_store(&"memory:".parse().unwrap()).unwrap());
    let start = || Node::builder().address("/memory/1").network(&network).store(store.clone()).build();
    let node = start().await.unwrap();
    node.db().put("a", "b").await.unwrap();
    node.shutdown().await;
    assert_eq!(start().await.unwrap().db().get("a").await.unwrap().unwrap(), "b");
}

#[cfg(feature = "file-redb")]
#[tokio::test(start_paused = true)]
async fn paused_clock_waits_for_file_storage() {
    let (network, dir) = (MemoryNetwork::new(), tempfile::tempdir().unwrap());
    let url = format!("file:{}", dir.path().display());
    let node = Node::builder().address("/memory/1").network(&network).storage(url).build().await.unwrap();
    node.db().put("a", "b").await.unwrap();
    let start = Instant::now();
    node.db().put("a", "c").await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    assert!(start.elapsed() < SECOND / 10);
}

#[tokio::test(start_paused = true)]
async fn a_ping_takes_one_round_trip() {
    let cluster = TestCluster::start(3).await;
    cluster.delay(1, Duration::from_millis(150));
    let ping = cluster.node(0).group().ping(cluster.node(1).id()).await.unwrap();
    assert!((300..310).contains(&ping.round_trip.as_millis()) && ping.clock_skew_us.is_some(), "{ping:?}");
}
