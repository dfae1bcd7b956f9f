//! State machines whose calls take long.

use std::{
    io::{self, Read},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    External, ExternalError, ExternalState, MemoryNetwork, core::Index, prelude::*, storage::StatePosition,
    testing::TestCluster,
};
use coracle_wait::until;
use parking_lot::{Condvar, Mutex};

/// Blocks the threads that pass it while it is closed.
#[derive(Default)]
struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
    waiting: AtomicUsize,
}

impl Gate {
    fn pass(&self) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.opened.wait_while(&mut self.is_closed.lock(), |is_closed| *is_closed);
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }

    fn set_closed(&self, is_closed: bool) {
        *self.is_closed.lock() = is_closed;
        self.opened.notify_all();
    }

    async fn wait_for(&self, threads: usize) {
        until("the calls have begun", || self.waiting.load(Ordering::Relaxed) >= threads).await;
    }
}

/// A state machine whose queries and snapshots wait at a gate.
#[derive(Default)]
pub(crate) struct Slow(Arc<Gate>);

impl Machine for Slow {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }

    fn save(&self) -> Bytes {
        self.0.pass();
        Bytes::new()
    }

    fn load(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

/// Blocks a call on the leader for two election timeouts' worth of heartbeats, and checks that the term is unchanged.
async fn leader_keeps_its_term(call: impl AsyncFnOnce(Node)) {
    let gate = Arc::new(Gate::default());
    let shared = gate.clone();
    let cluster = TestCluster::start_with(3, move |_, builder| {
        let builder = builder.heartbeat_interval(Duration::from_millis(20));
        builder.state_machine(InMemory::new(Slow(shared.clone())))
    });
    let cluster = cluster.await;
    let leader = cluster.node(cluster.leader().await);
    let (term, sent) = (leader.status().term, || leader.peers()[0].messages_sent);
    gate.set_closed(true);
    let watch = async {
        gate.wait_for(1).await;
        let before = sent();
        // A read round needs the leader's event loop, and keeps the group from hibernating.
        while sent() < before + 100 {
            let _ = tokio::time::timeout(Duration::from_millis(20), leader.read_barrier()).await;
        }
        gate.set_closed(false);
    };
    tokio::join!(call(leader.clone()), watch);
    assert_eq!(leader.status().term, term);
}

#[tokio::test]
async fn slow_save_does_not_cost_the_leader_its_term() {
    leader_keeps_its_term(async |leader| assert!(leader.snapshot().await.is_ok())).await;
}

#[tokio::test]
async fn slow_query_does_not_cost_the_leader_its_term() {
    leader_keeps_its_term(async |leader| assert!(leader.query("", Consistency::Stale).await.is_ok())).await;
}

#[tokio::test]
async fn slow_groups_do_not_starve_the_others() {
    let network = MemoryNetwork::new();
    let groups = Groups::builder().address("/memory/1").network(&network).storage("memory:").open().await.unwrap();
    let gate = Arc::new(Gate::default());
    gate.set_closed(true);
    let mut queries = tokio::task::JoinSet::new();
    for group in 1..=8 {
        let node = groups.group(group).state_machine(InMemory::new(Slow(Arc::default()))).start().await.unwrap();
        node.wait_for_leader(crate::common::DEADLINE).await.unwrap();
        node.propose("x").await.unwrap();
        let slow = groups.group(100 + group).state_machine(InMemory::new(Slow(gate.clone()))).start().await.unwrap();
        queries.spawn(async move { slow.query("", Consistency::Stale).await.unwrap() });
        gate.wait_for(group as usize).await;
        node.propose("x").await.unwrap();
    }
    groups.group(200).start().await.unwrap().db().put("a", "b").await.unwrap();
    gate.set_closed(false);
    queries.join_all().await;
}

/// Size of a [`Streamed`] state's snapshot, which spans several pieces.
const SNAPSHOT_BYTES: u64 = 3 << 20;

/// Counts commands. Its snapshot repeats the count, and waits at a gate.
struct Streamed {
    count: Arc<AtomicU64>,
    gate: Arc<Gate>,
}

struct Gated(io::Take<io::Repeat>, Arc<Gate>);

impl Read for Gated {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.1.pass();
        self.0.read(out)
    }
}

impl ExternalState for Streamed {
    async fn apply(&mut self, commands: &[(Index, Bytes)], _: &StatePosition) -> Result<Vec<Bytes>, ExternalError> {
        self.count.fetch_add(commands.len() as u64, Ordering::Relaxed);
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn query(&mut self, _: &[u8]) -> Result<Bytes, ExternalError> {
        Ok(self.count.load(Ordering::Relaxed).to_string().into())
    }

    async fn save_stream(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        let count = self.count.load(Ordering::Relaxed).try_into()?;
        Ok(Box::new(Gated(io::repeat(count).take(SNAPSHOT_BYTES), self.gate.clone())))
    }

    async fn load_stream(&mut self, state: &mut dyn Read, _: &StatePosition) -> Result<(), ExternalError> {
        let mut count = [0];
        state.read_exact(&mut count)?;
        assert_eq!(io::copy(state, &mut io::sink())?, SNAPSHOT_BYTES - 1);
        self.count.store(count[0].into(), Ordering::Relaxed);
        Ok(())
    }
}

#[tokio::test]
async fn external_state_applies_commands_while_its_snapshot_streams() {
    let gate = Arc::new(Gate::default());
    let shared = gate.clone();
    let cluster = TestCluster::start_with(1, move |_, builder| {
        let state = Streamed { count: Arc::default(), gate: shared.clone() };
        let builder = builder.options(|options| options.replica.log_entries_kept = 0);
        builder.state_machine(External::new(state, StatePosition::default()))
    });
    let cluster = cluster.await;
    let node = cluster.node(0);
    node.propose("x").await.unwrap();
    gate.set_closed(true);
    let write = async {
        gate.wait_for(1).await;
        node.propose("x").await.unwrap();
        gate.set_closed(false);
    };
    tokio::join!(node.snapshot(), write).0.unwrap();
    let joined = cluster.node(cluster.add_node().await);
    assert_eq!(joined.query("", Consistency::Linearizable).await.unwrap().data, "2");
    assert_eq!(joined.measurements().snapshots_installed, 1);
}
