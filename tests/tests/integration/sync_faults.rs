//! Syncs fail under a running node with `file:` storage. The node stops with exit code 74, names the file, and does not
//! sync it again. No acknowledged write is lost.
//!
//! With `CORACLE_SYNC_FAULTS=30`, each of the first 30 syncs fails in a run of its own, instead of only a few of them.
#![allow(clippy::print_stderr, reason = "the failed syncs are useful in addition to the result")]

use std::{collections::BTreeMap, env, path::Path};

use coracle_tests::{
    cluster::Cluster,
    inject::{FailingSyncs, can_attach},
    ledger::Ledger,
    scope::require,
};

const DEFAULT_FAULTS: [usize; 3] = [1, 8, 30];
const DEFAULT_STATE_FAULTS: [usize; 1] = [1];
/// Low limits, so that there are many compactions, and with them syncs of the state.
const COMPACTING: [&str; 4] = ["--log-entries-max", "60", "--log-entries-kept", "20"];

/// Returns the numbers of the syncs that are to fail, each in a run of its own.
fn faults(default: &[usize]) -> Vec<usize> {
    match env::var("CORACLE_SYNC_FAULTS") {
        Ok(last) => (1..=last.parse().expect("CORACLE_SYNC_FAULTS is a number")).collect(),
        Err(_) => default.to_vec(),
    }
}

fn on_files(extra: &[&str]) -> Cluster {
    Cluster::configured(3, extra, |nodes| {
        for node in nodes {
            node.store_in_files(node.data.clone(), "");
        }
    })
}

/// Makes the nth sync of a node under load fail. Returns the affected files, relative to the node's directory.
async fn fail(cluster: &mut Cluster, ledger: &Ledger, node: usize, nth: usize, only: Option<&Path>) -> Vec<String> {
    let output = cluster.folder().join("trace");
    let (pid, data) = (cluster.nodes[node].pid(), cluster.nodes[node].data.clone());
    let syncs = FailingSyncs::attach(pid, nth, only, &output).unwrap();
    let status = cluster.nodes[node].wait();
    let trace = syncs.trace().unwrap();
    let failed = trace.failed_syncs();
    assert!(!failed.is_empty(), "the node ended with {status} before a sync failed");
    assert_eq!(status.code(), Some(74), "{failed:?}");
    let log = cluster.nodes[node].log_since_start();
    let is_named = |path: &str| log.contains(&format!("sync {path}: "));
    assert!(failed.iter().any(|(path, _)| is_named(path)), "the log names none of {failed:?}: {log}");
    let mut affected = Vec::new();
    for (path, again) in failed {
        let file =
            Path::new(path).strip_prefix(&data).expect("the file is not in the node's directory").display().to_string();
        assert!(again.is_empty(), "{path} was synced again: {again:?}");
        affected.push(file);
    }

    let before = ledger.acknowledged();
    ledger.wait_for_progress();
    before.check_cluster(cluster).await;
    cluster.nodes[node].start();
    cluster.nodes[node].expect_ready();
    ledger.acknowledged().wait_for_node(&cluster.client_at(node)).await;
    affected
}

async fn syncs_fail(is_leader: bool) {
    let mut cluster = on_files(&COMPACTING);
    let ledger = Ledger::start(&cluster);
    let mut affected: BTreeMap<String, usize> = BTreeMap::new();
    for nth in faults(&DEFAULT_FAULTS) {
        ledger.wait_for_progress();
        let leader = cluster.leader();
        let node = if is_leader { leader } else { cluster.others(leader)[nth % 2] };
        for file in fail(&mut cluster, &ledger, node, nth, None).await {
            *affected.entry(file).or_default() += 1;
        }
    }
    eprintln!("failed syncs by file: {affected:?}");
    assert!(affected.keys().any(|file| file.ends_with(".segment")), "{affected:?}");
    let written = ledger.stop().await;
    written.check_cluster(&cluster).await;
    for node in 0..3 {
        written.wait_for_node(&cluster.client_at(node)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p06_leader_stops_after_a_failed_sync_without_loss() {
    require!(can_attach());
    syncs_fail(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p06_follower_stops_after_a_failed_sync_without_loss() {
    require!(can_attach());
    syncs_fail(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p06_node_stops_after_a_failed_sync_of_its_state_without_loss() {
    require!(can_attach());
    let mut cluster = on_files(&COMPACTING);
    let ledger = Ledger::start(&cluster);
    for nth in faults(&DEFAULT_STATE_FAULTS) {
        ledger.wait_for_progress();
        let leader = cluster.leader();
        let node = if nth % 2 == 0 { leader } else { cluster.others(leader)[0] };
        let database = cluster.nodes[node].data.join("state.redb");
        let affected = fail(&mut cluster, &ledger, node, nth, Some(&database)).await;
        assert_eq!(affected, ["state.redb"]);
    }
    let written = ledger.stop().await;
    for node in 0..3 {
        written.wait_for_node(&cluster.client_at(node)).await;
    }
}
