//! Damage to the files of a node with `file:` storage. The node repairs it from its peers, or stops with exit code 65
//! and names the file. It never serves a wrong value, and loses no acknowledged entry while a node has an undamaged
//! copy.
//!
//! `CORACLE_DAMAGE=50` truncates the newest segment at 50 places instead of 8, and repeats the other tests
//! proportionally.
#![allow(clippy::print_stderr, reason = "the outcomes are useful in addition to the result")]

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use coracle_tests::{
    cli::coracle,
    cluster::Cluster,
    files,
    ledger::{self, Acknowledged, Ledger},
    node::NotReady,
    rng::SeededRng,
    scope::{require, runs_long_tests},
    state,
    wait::TIMEOUT,
};

const CUTS: usize = 8;
/// Number of truncations for which a bit is flipped in each kind of file.
const CUTS_PER_FLIP: usize = 8;
/// Number of truncations for which all nodes are killed once.
const CUTS_PER_KILL: usize = 4;
/// Timeout for a snapshot. It waits for the disk, which other tests use at the same time.
const SNAPSHOT_TIMEOUT: &str = "60s";
const PAUSE: Duration = Duration::from_millis(20);
const COMPACTING: [&str; 4] = ["--log-entries-max", "600", "--log-entries-kept", "200"];
/// Only the newest entries are damaged, since older ones may be compacted.
const NEWEST: usize = 100;

fn cuts() -> usize {
    env::var("CORACLE_DAMAGE").map_or(CUTS, |cuts| cuts.parse().expect("CORACLE_DAMAGE is a number"))
}

fn start_on_files(query: &str) -> Cluster {
    Cluster::configured(3, &COMPACTING, |nodes| {
        for node in nodes {
            node.store_in_files(node.data.clone(), query);
        }
    })
}

/// Reaction of a node to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The node has all data, and reported no damage.
    Unharmed,
    /// The node has all data, and reported damage.
    Repaired,
    /// The node did not start. It named the file, with exit code 65.
    Refused,
    /// The node started and then stopped in the same way.
    Stopped,
}

/// Checks the exit code and the message of a node that has stopped because of damage in `file`.
fn check_exit(code: Option<i32>, log: &str, file: &Path) -> Outcome {
    assert_eq!(code, Some(65), "{}: {log}", file.display());
    assert!(log.contains(&file.display().to_string()), "{} is not named: {log}", file.display());
    if log.contains("node stopped: ") { Outcome::Stopped } else { Outcome::Refused }
}

/// Starts a node with a damaged file, and waits until it has all data or has stopped. Everything that it serves in the
/// meantime has to be correct.
async fn start_damaged(cluster: &mut Cluster, node: usize, file: &Path, goal: &Acknowledged) -> Outcome {
    let client = cluster.client_at(node);
    // Damage that was repaired earlier is reported again at each start.
    let reports = |cluster: &Cluster| cluster.nodes[node].log_since_start().matches("damaged").count();
    let before = reports(cluster);
    let stopped = |cluster: &Cluster, code| check_exit(code, &cluster.nodes[node].log_since_start(), file);
    cluster.nodes[node].start();
    match cluster.nodes[node].wait_until_ready() {
        Err(NotReady::Exited(status)) => return stopped(cluster, status.code()),
        other => other.unwrap(),
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = cluster.nodes[node].exit_status() {
            return stopped(cluster, status.code());
        }
        let result = match state::read_node(&client).await {
            Ok(state) => goal.check(&state),
            Err(error) => Err(error.to_string()),
        };
        let Err(reason) = result else { break };
        assert!(Instant::now() < deadline, "{}: {reason}: {}", file.display(), cluster.nodes[node].log_tail());
        tokio::time::sleep(PAUSE).await;
    }
    if reports(cluster) > before { Outcome::Repaired } else { Outcome::Unharmed }
}

/// Kills a node or shuts it down.
fn stop(cluster: &mut Cluster, node: usize, is_kill: bool) {
    if is_kill {
        cluster.nodes[node].kill();
    } else {
        cluster.nodes[node].signal("TERM");
    }
    cluster.nodes[node].wait();
}

/// Restores the data of a node that has not started since `intact` was copied.
fn restore(cluster: &Cluster, node: usize, intact: &Path) {
    cluster.wipe(node);
    fs::rename(intact, &cluster.nodes[node].data).unwrap();
}

/// Replaces a node with a new, empty one.
fn replace(cluster: &mut Cluster, node: usize, old: &str) {
    cluster.cli(&["leave", old]).expect(0);
    cluster.wipe(node);
    let addresses = cluster.addresses(&cluster.others(node));
    let new = &mut cluster.nodes[node];
    let (peers, extra) = (std::mem::take(&mut new.peers), new.extra.clone());
    new.extra.extend(["--join".to_owned(), addresses]);
    new.start();
    new.expect_ready();
    (new.peers, new.extra) = (peers, extra);
}

/// Returns the kind of a file: its name with each number replaced by a star.
fn kind(file: &Path, data: &Path) -> String {
    let name = file.strip_prefix(data).unwrap().display().to_string();
    let parts = name.split_inclusive(['/', '.']).map(|part| {
        let stem = part.trim_end_matches(['/', '.']);
        let is_number = stem.len() >= 8 && stem.chars().all(|letter| letter.is_ascii_hexdigit());
        if is_number { part.replace(stem, "*") } else { part.to_owned() }
    });
    parts.collect()
}

/// Returns the files of a node by kind.
fn kinds(data: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for file in files::list(data) {
        kinds.entry(kind(&file, data)).or_default().push(file);
    }
    kinds
}

/// Stops a node, flips a bit in one of its files of this kind, and starts it again. Returns `None` if there is no such
/// file any more.
async fn flip(cluster: &mut Cluster, node: usize, kind: &str, ledger: &Ledger, rng: &mut SeededRng) -> Option<Outcome> {
    ledger.wait_for_progress();
    let (old, data) = (cluster.id(node), cluster.nodes[node].data.clone());
    stop(cluster, node, rng.below(2) == 0);
    let found = kinds(&data).remove(kind);
    let mut outcome = None;
    if let Some(files) = found {
        let intact = cluster.folder().join("intact");
        files::copy_folder(&data, &intact);
        let file = &files[rng.below(files.len())];
        let at = files::flip_bit(file, rng);
        let reaction = start_damaged(cluster, node, file, &ledger.acknowledged()).await;
        eprintln!("byte {at} of {}: {reaction:?}", file.strip_prefix(&data).unwrap().display());
        match reaction {
            Outcome::Refused => restore(cluster, node, &intact),
            _ => fs::remove_dir_all(&intact).unwrap(),
        }
        outcome = Some(reaction);
    }
    match outcome {
        Some(Outcome::Stopped) => replace(cluster, node, &old),
        Some(Outcome::Refused) | None => {
            cluster.nodes[node].start();
            cluster.nodes[node].expect_ready();
        }
        _ => {}
    }
    ledger.acknowledged().wait_for_node(&cluster.client_at(node)).await;
    outcome
}

fn take_snapshot(cluster: &Cluster, node: usize) {
    let start = Instant::now();
    cluster.cli(&["--timeout", SNAPSHOT_TIMEOUT, "snapshot", &cluster.id(node)]).expect(0);
    eprintln!("a snapshot was taken in {:?}", start.elapsed());
}

async fn flips(query: &str) {
    let mut rng = SeededRng::from_env();
    let mut cluster = start_on_files(query);
    let ledger = Ledger::start(&cluster);
    let mut outcomes: BTreeMap<(String, Outcome), usize> = BTreeMap::new();
    for _ in 0..cuts().div_ceil(CUTS_PER_FLIP) {
        let node = rng.below(3);
        take_snapshot(&cluster, node);
        for kind in kinds(&cluster.nodes[node].data).into_keys() {
            if kind.starts_with("snapshots/") {
                // The starts since the first snapshot may have deleted it.
                take_snapshot(&cluster, node);
            }
            if let Some(outcome) = flip(&mut cluster, node, &kind, &ledger, &mut rng).await {
                *outcomes.entry((kind, outcome)).or_default() += 1;
            }
        }
    }
    eprintln!("flipped bits in files on file:{query}:");
    for ((kind, outcome), count) in &outcomes {
        eprintln!("  {kind} {outcome:?} {count}");
    }
    for kind in ["identity", "log/*.segment", "log/mark", "snapshots/1/*.snapshot", "snapshots/1/*.meta"] {
        assert!(outcomes.keys().any(|(found, _)| found == kind), "the nodes had no {kind}: {outcomes:?}");
    }
    let is_expected = |(kind, outcome): &(String, Outcome)| {
        !kind.starts_with("snapshots/") || matches!(outcome, Outcome::Unharmed | Outcome::Repaired)
    };
    assert!(outcomes.keys().all(is_expected), "damaged snapshots have to be replaced: {outcomes:?}");
    check_all(&cluster, &ledger.stop().await).await;
}

async fn check_all(cluster: &Cluster, written: &Acknowledged) {
    written.check_cluster(cluster).await;
    for node in 0..3 {
        written.wait_for_node(&cluster.client_at(node)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p07_flipped_bit_in_any_file_is_repaired_or_reported() {
    flips("").await;
}

/// The node rebuilds its state from a snapshot and the log. If the snapshot is damaged, it gets the leader's (C7).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p07_flipped_bit_in_any_file_with_the_state_in_memory_is_repaired_or_reported() {
    require!(runs_long_tests());
    flips("?state=memory").await;
}

/// A node without peers cannot repair the snapshot. Each start fails, and names the file and the next steps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p07_damaged_snapshot_of_a_single_node_is_reported() {
    let mut rng = SeededRng::from_env();
    let mut cluster = Cluster::configured(1, &["--log-entries-kept", "0"], |nodes| {
        let data = nodes[0].data.clone();
        nodes[0].store_in_files(data, "?state=memory");
    });
    for key in ["a", "b"] {
        cluster.cli(&["put", key, "value"]).expect(0);
    }
    cluster.cli(&["snapshot"]).expect(0);
    // A killed node may still have the log before the snapshot, and needs no snapshot then.
    stop(&mut cluster, 0, false);
    let data = cluster.nodes[0].data.clone();
    let snapshots = kinds(&data).remove("snapshots/1/*.snapshot").unwrap();
    assert_eq!(snapshots.len(), 1, "{snapshots:?}");
    files::flip_bit(&snapshots[0], &mut rng);
    for _ in 0..2 {
        let output = coracle(cluster.nodes[0].arguments());
        assert_eq!(check_exit(output.code, &output.stderr, &snapshots[0]), Outcome::Refused);
        assert!(output.stderr.contains("\n  coracle doctor "), "the next steps are missing: {}", output.stderr);
    }
}

fn newest_segment(data: &Path) -> PathBuf {
    files::list(&data.join("log")).into_iter().rfind(|file| file.extension().is_some_and(|it| it == "segment")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p07_truncated_segment_is_reported() {
    let mut rng = SeededRng::from_env();
    let mut cluster = start_on_files("");
    let ledger = Ledger::start(&cluster);
    ledger.wait_for_progress();
    let node = rng.below(3);
    stop(&mut cluster, node, true);
    let newest = newest_segment(&cluster.nodes[node].data);
    let intact = fs::read(&newest).unwrap();
    for cut in 0..cuts() {
        // The segment ends within its used part, within the zeros after that, or at the end of a sector.
        let end = if cut % 3 == 0 { intact.len() } else { files::used_len(&intact) };
        let at = rng.below(end) / if cut % 5 == 0 { 512 } else { 1 } * if cut % 5 == 0 { 512 } else { 1 };
        fs::write(&newest, &intact[..at]).unwrap();
        let output = coracle(cluster.nodes[node].arguments());
        assert_eq!(check_exit(output.code, &output.stderr, &newest), Outcome::Refused, "truncated to {at} bytes");
    }
    fs::write(&newest, &intact).unwrap();
    cluster.nodes[node].start();
    cluster.nodes[node].expect_ready();
    check_all(&cluster, &ledger.stop().await).await;
}

/// The end of the newest segment is overwritten with zeros, as if durable writes had never happened.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c18_lost_writes_at_the_end_of_the_log_are_repaired_or_reported() {
    let mut rng = SeededRng::from_env();
    let mut cluster = start_on_files("");
    let ledger = Ledger::start(&cluster);
    let node = rng.below(3);
    let mut outcomes: BTreeMap<Outcome, usize> = BTreeMap::new();
    for _ in 0..cuts().div_ceil(CUTS_PER_KILL) {
        ledger.wait_for_progress();
        // The node shuts down properly: after a kill, a write in flight without an acknowledgement may be missing,
        // which is not damage.
        stop(&mut cluster, node, false);
        let data = cluster.nodes[node].data.clone();
        let intact = cluster.folder().join("intact");
        files::copy_folder(&data, &intact);
        let newest = newest_segment(&data);
        let mut bytes = fs::read(&newest).unwrap();
        let used = files::used_len(&bytes);
        let lost = rng.below(used.min(20_000)) + 1;
        bytes[used - lost..].fill(0);
        fs::write(&newest, bytes).unwrap();
        let outcome = start_damaged(&mut cluster, node, &newest, &ledger.acknowledged()).await;
        eprintln!("the last {lost} bytes are zeros: {outcome:?}");
        *outcomes.entry(outcome).or_default() += 1;
        match outcome {
            Outcome::Refused => {
                restore(&cluster, node, &intact);
                cluster.nodes[node].start();
                cluster.nodes[node].expect_ready();
            }
            Outcome::Repaired => fs::remove_dir_all(&intact).unwrap(),
            Outcome::Unharmed | Outcome::Stopped => {
                panic!("wrong outcome after the loss of {lost} bytes at the end: {outcome:?}")
            }
        }
    }
    eprintln!("outcomes of zeros at the end: {outcomes:?}");
    check_all(&cluster, &ledger.stop().await).await;
}

/// Damages the newest copy of a text in a node's log. Returns whether there was one.
fn damage_entry(data: &Path, text: &str, rng: &mut SeededRng) -> bool {
    let segments = files::list(&data.join("log"));
    for file in segments.into_iter().rev().filter(|file| file.extension().is_some_and(|it| it == "segment")) {
        let mut bytes = fs::read(&file).unwrap();
        let used = &bytes[..files::used_len(&bytes)];
        if let Some(at) = used.windows(text.len()).rposition(|window| window == text.as_bytes()) {
            bytes[at + rng.below(text.len())] ^= 1 << rng.below(8);
            fs::write(&file, bytes).unwrap();
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c19_different_damage_on_two_nodes_is_repaired_after_a_crash_of_all() {
    let mut rng = SeededRng::from_env();
    let mut cluster = start_on_files("");
    let ledger = Ledger::start(&cluster);
    let (mut damaged, mut reports) = (0, 0);
    for round in 0..cuts().div_ceil(CUTS_PER_KILL) {
        ledger.wait_for_progress();
        cluster.kill_all();
        let before = ledger.acknowledged();
        let intact = round % 3;
        for (writer, node) in cluster.others(intact).into_iter().enumerate() {
            // Each of the two nodes loses entries of a different writer.
            let count = before.count(writer);
            for _ in 0..=rng.below(3) {
                let text = ledger::value(writer, count - 1 - rng.below(count.min(NEWEST)));
                let data = cluster.nodes[node].data.clone();
                damaged += usize::from(damage_entry(&data, &text, &mut rng));
            }
        }
        cluster.restart_all();
        for node in 0..3 {
            before.wait_for_node(&cluster.client_at(node)).await;
        }
        before.check_cluster(&cluster).await;
        let has_report =
            |node: &usize| cluster.nodes[*node].log_since_start().contains("found damaged sectors in a log block");
        reports += cluster.others(intact).iter().filter(|node| has_report(node)).count();
    }
    eprintln!("{damaged} entries were damaged, {reports} nodes reported damage");
    assert!(reports > 0, "no damage was noticed");
    check_all(&cluster, &ledger.stop().await).await;
}
