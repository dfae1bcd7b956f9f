//! Random nodes are killed (SIGKILL) and return, while clients read and write. Histories stay linearizable, no
//! acknowledged write is lost, and no pause is long.
//!
//! Nodes on disk return with their data, so any number of them is killed. Nodes in memory return as new ones, so a
//! majority always keeps running. `CORACLE_RESILIENCE_SECONDS` sets the duration for each cluster, and lowers the limit
//! of a pause. `cargo xtask soak` sets it.

use std::{
    env,
    io::{self, Write},
    time::{Duration, Instant},
};

use coracle_tests::{
    cluster::Cluster,
    load::Load,
    recorder::Recorder,
    rng::SeededRng,
    scope::{quick_or_full, require, runs_long_tests},
    state,
};

/// Duration in seconds, unless `CORACLE_RESILIENCE_SECONDS` sets another one. The four clusters together get a minute
/// of kills.
const SECONDS: u64 = 15;
const QUICK_SECONDS: u64 = 3;
/// Maximum time without an acknowledged write while a majority runs.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Maximum time beside other tests. They can keep the processors from the nodes and the client for seconds, so only a
/// cluster that does not recover by itself exceeds this.
const PAUSE_MAX_BESIDE_OTHERS: Duration = Duration::from_secs(30);
/// Key of the counter whose increments show pauses and losses.
const SUM: &str = "sum";
/// The logs are compacted every few seconds, so that a node without its data needs a snapshot.
const LOG_LIMITS: [&str; 4] = ["--log-entries-max", "2000", "--log-entries-kept", "1000"];

/// Cluster whose nodes are killed.
struct Killer {
    cluster: Cluster,
    load: Load,
    rng: SeededRng,
    /// Beginning and end of each time without a majority.
    outages: Vec<(Instant, Instant)>,
}

impl Killer {
    /// Returns one to `most` random nodes. The leader is among them in at least half of the cases.
    fn draw(&mut self, most: usize) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        for end in (1..nodes.len()).rev() {
            nodes.swap(end, self.rng.below(end + 1));
        }
        if self.rng.below(2) == 0 {
            let leader = self.cluster.leader();
            nodes.retain(|node| *node != leader);
            nodes.insert(0, leader);
        }
        nodes.truncate(1 + self.rng.below(most));
        nodes
    }

    fn kill(&mut self, nodes: &[usize]) {
        // All signals are sent before the first wait, so that the nodes stop at the same time.
        for node in nodes {
            self.cluster.nodes[*node].kill();
        }
        for node in nodes {
            self.cluster.nodes[*node].wait();
        }
    }

    /// Kills any number of nodes, and restarts them with their data.
    fn kill_and_restart(&mut self) {
        let size = self.cluster.nodes.len();
        let killed = self.draw(size);
        let begin = Instant::now();
        self.kill(&killed);
        let has_majority = 2 * killed.len() < size;
        if has_majority {
            self.load.wait_for_progress();
        }
        for node in &killed {
            self.cluster.nodes[*node].start();
        }
        for node in &killed {
            self.cluster.nodes[*node].expect_ready();
        }
        if !has_majority {
            self.outages.push((begin, Instant::now()));
        }
    }

    /// Kills a minority of the nodes, which lose their data with that. They leave the cluster, and new nodes at the
    /// same addresses join it.
    fn kill_and_replace(&mut self) {
        let size = self.cluster.nodes.len();
        let killed = self.draw((size - 1) / 2);
        let ids: Vec<String> = killed.iter().map(|node| self.cluster.id(*node)).collect();
        self.kill(&killed);
        self.load.wait_for_progress();
        for id in ids {
            self.cluster.cli(&["leave", &id]).expect(0);
        }
        let all: Vec<usize> = (0..size).collect();
        let running: Vec<usize> = all.iter().copied().filter(|node| !killed.contains(node)).collect();
        let members = self.cluster.addresses(&running);
        for node in killed {
            let node = &mut self.cluster.nodes[node];
            node.peers.clear();
            node.extra = LOG_LIMITS.map(str::to_owned).to_vec();
            node.extra.extend(["--join".to_owned(), members.clone()]);
            node.start();
            node.expect_ready();
        }
        // Until then, the loss of another node could be the loss of a majority.
        self.cluster.wait_for_voters(&all);
    }
}

async fn survives_kills(size: usize, is_in_memory: bool) {
    let (seconds, pause_max) = match env::var("CORACLE_RESILIENCE_SECONDS") {
        Ok(text) => (text.parse().expect("CORACLE_RESILIENCE_SECONDS is a number"), PAUSE_MAX),
        Err(_) => (quick_or_full(QUICK_SECONDS, SECONDS), PAUSE_MAX_BESIDE_OTHERS),
    };
    let mut rng = SeededRng::from_env();
    let cluster = Cluster::configured(size, &LOG_LIMITS, |nodes| {
        for node in nodes.iter_mut().filter(|_| is_in_memory) {
            node.storage = Some("memory:".to_owned());
        }
    });
    let recorder = Recorder::start(&cluster, &mut rng);
    let load = Load::start(cluster.level(), SUM);
    let mut killer = Killer { cluster, load, rng, outages: Vec::new() };
    let (begin, mut rounds) = (Instant::now(), 0);
    while begin.elapsed() < Duration::from_secs(seconds) {
        // The number of writes varies, so that the kills happen in different situations.
        for _ in 0..=killer.rng.below(10) {
            killer.load.wait_for_progress();
        }
        if is_in_memory {
            killer.kill_and_replace()
        } else {
            killer.kill_and_restart()
        }
        rounds += 1;
    }
    let Killer { cluster, load, outages, .. } = killer;
    load.wait_for_progress();
    let pause = load.longest_gap_outside(&outages);
    let writes = load.stop().await;
    let operations = recorder.finish(&cluster).await;
    let expected: state::State = cluster.level().prefix("").collect_all().await.unwrap().into_iter().collect();
    assert_eq!(expected[SUM.as_bytes()], writes.to_string());
    let nodes: Vec<_> = (0..size).map(|node| cluster.client_at(node)).collect();
    state::wait_for_all(&nodes, &expected).await;
    let storage = if is_in_memory { "in memory" } else { "on disk" };
    let result = format!(
        "{size} nodes {storage}: {rounds} rounds of kills, {writes} increments, {operations} other operations, longest pause {pause:.1?}"
    );
    // The test harness captures the output of `eprintln`, and hides it when the test passes.
    let _ = writeln!(io::stderr(), "{result}");
    assert!(pause <= pause_max, "{result}, expected at most {pause_max:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_on_disk_survive_random_kills() {
    survives_kills(3, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_on_disk_survive_random_kills() {
    require!(runs_long_tests());
    survives_kills(5, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_in_memory_survive_random_kills() {
    survives_kills(3, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_in_memory_survive_random_kills() {
    require!(runs_long_tests());
    survives_kills(5, true).await;
}
