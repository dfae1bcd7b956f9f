//! Measures for how long writes are interrupted when the leader is killed, and when it shuts down.

use std::{
    env,
    time::{Duration, Instant},
};

use coracle_tests::{
    cluster::Cluster,
    load::{Load, median},
    node::{ELECTION_TIMEOUT_MAX, HEARTBEAT},
};

/// Number of leader losses, unless `CORACLE_KILLS` sets another one.
const LOSSES: usize = 5;

fn losses() -> usize {
    env::var("CORACLE_KILLS").map_or(LOSSES, |text| text.parse().expect("CORACLE_KILLS is a number"))
}

/// Longest time without an acknowledged write for each loss of the leader, and the usual time of a write.
struct Measured {
    gaps: Vec<Duration>,
    write: Duration,
}

/// Stops the leader repeatedly while a client writes, and restarts it each time.
async fn lose_leaders(signal: &str) -> Measured {
    let mut cluster = Cluster::start(&[]);
    let load = Load::start(cluster.level(), "sum");
    let (mut gaps, mut writes) = (Vec::new(), Vec::new());
    for _ in 0..losses() {
        let leader = cluster.leader();
        let start = Instant::now();
        load.wait_for_progress();
        writes.push(load.median_gap(start));
        let lost = Instant::now();
        cluster.nodes[leader].signal(signal);
        cluster.nodes[leader].wait();
        load.wait_for_progress();
        gaps.push(load.longest_gap(lost));
        cluster.nodes[leader].start();
        cluster.nodes[leader].expect_ready();
    }
    let count = load.stop().await;
    assert_eq!(cluster.cli(&["get", "sum"]).expect(0).stdout, count.to_string());
    Measured { gaps, write: median(writes) }
}

/// Returns the measurements as a table, and the median.
fn table(event: &str, measured: &Measured, limit: Duration) -> (String, Duration) {
    let mut gaps = measured.gaps.clone();
    gaps.sort_unstable();
    let (least, middle, most) = (gaps[0], median(gaps.clone()), gaps[gaps.len() - 1]);
    let head = "| The leader | Losses | Minimum | Median | Maximum | Limit of the median | Usual write |";
    let (losses, write) = (gaps.len(), measured.write);
    let row = format!("| {event} | {losses} | {least:.1?} | {middle:.1?} | {most:.1?} | {limit:.1?} | {write:.1?} |");
    (format!("{head}\n|---|---|---|---|---|---|---|\n{row}"), middle)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_within_two_election_timeouts_after_the_leader_is_killed() {
    let measured = lose_leaders("KILL").await;
    let limit = 2 * ELECTION_TIMEOUT_MAX;
    let (table, middle) = table("is killed", &measured, limit);
    println!("{table}");
    assert!(middle < limit, "{table}");
}

/// Maximum duration of a transfer of leadership, as a multiple of a write's. It takes about twelve writes: a chain of
/// messages, syncs and connections, each of which waits for a processor on a busy machine.
const TRANSFER_WRITES: u32 = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_within_a_heartbeat_and_a_few_writes_after_the_leader_shuts_down() {
    let measured = lose_leaders("TERM").await;
    let limit = HEARTBEAT + TRANSFER_WRITES * measured.write;
    let (table, middle) = table("shuts down", &measured, limit);
    println!("{table}");
    assert!(middle < limit, "{table}");
}
