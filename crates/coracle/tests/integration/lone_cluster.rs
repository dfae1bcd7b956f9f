//! Clusters that began with one member, whose node may have been meant for another cluster (C2, C36).
#![cfg(feature = "file-redb")]

use std::{fs, path::Path};

use coracle::{
    BackupReader, BootstrapControl, BuildError, Builder, FoundingRefusal, MemoryNetwork, Node, ProblemKind, Recovery,
    RequestError, StartError, StorageUrl, StoreOptions,
    internal::{DirectorySwap, open_node},
    restore,
};
use coracle_core::{RejectReason, Withdrawal};
use coracle_wait::until;
use tempfile::TempDir;
use tokio::{sync::watch, time::timeout};

use crate::common::{DEADLINE, build_all, get};

/// Numbered machines on a network of their own.
struct Site {
    folder: TempDir,
    network: MemoryNetwork,
}

fn address(number: usize) -> String {
    format!("/memory/{number}")
}

fn list(count: usize) -> Vec<String> {
    (1..=count).map(address).collect()
}

impl Site {
    fn new() -> Site {
        Site { folder: tempfile::tempdir().unwrap(), network: MemoryNetwork::new() }
    }

    fn directory(&self, number: usize) -> std::path::PathBuf {
        self.folder.path().join(number.to_string())
    }

    fn url(&self, number: usize) -> StorageUrl {
        format!("file:{}", self.directory(number).display()).parse().unwrap()
    }

    fn node(&self, number: usize) -> Builder {
        Node::builder().network(&self.network).address(address(number)).storage_url(self.url(number))
    }

    /// Leaves a machine with the data of a single-node cluster.
    async fn run_trial(&self, number: usize) {
        let node = start(self.node(number)).await;
        node.db().put("trial", "1").await.unwrap();
        node.shutdown().await;
    }

    async fn join(&self, number: usize) -> Node {
        let node = start(self.node(number).join([address(1)])).await;
        node.wait_until_voter(node.id(), DEADLINE).await.unwrap();
        node
    }
}

async fn start(builder: Builder) -> Node {
    timeout(DEADLINE, builder.build()).await.expect("the node starts in time").unwrap()
}

async fn refusal(builder: Builder) -> FoundingRefusal {
    match builder.build().await {
        Err(BuildError::Start(StartError::Refused(refusal))) => refusal,
        other => panic!("expected a refusal: {other:?}"),
    }
}

async fn expect_only_reads(node: &Node) {
    assert_eq!(get(&node.db(), "trial").await.as_deref(), Some("1"));
    assert_eq!(node.propose("").await, Err(RequestError::Rejected(RejectReason::PeersMissing)));
    let diagnosis = node.diagnose().await;
    assert!(diagnosis.has(ProblemKind::PeersMissing) && diagnosis.critical().is_none(), "{diagnosis:?}");
}

async fn withdrawal(node: &Node) -> Withdrawal {
    until("the node withdraws", || node.withdrawal().is_some()).await;
    assert_eq!(node.read_barrier().await, Err(RequestError::Rejected(RejectReason::Withdrawn)));
    node.withdrawal().unwrap()
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_writes_wait_for_a_majority_of_the_list_even_across_a_restart() {
    let site = Site::new();
    site.run_trial(1).await;
    let first = start(site.node(1).peers(list(5))).await;
    expect_only_reads(&first).await;
    let second = site.join(2).await;
    let unlisted = site.join(9).await;
    first.shutdown().await;
    let first = start(site.node(1).peers(list(5))).await;
    expect_only_reads(&first).await;
    let third = site.join(3).await;
    first.db().put("key", "value").await.unwrap();

    // The cluster needs no majority of its list again, however small it becomes.
    for node in [unlisted, third, second] {
        first.leave(node.id()).await.unwrap();
        node.shutdown().await;
    }
    first.shutdown().await;
    let stranger = start(Node::builder().network(&site.network).address(address(2)).storage("memory:")).await;
    let first = start(site.node(1).peers(list(5))).await;
    first.db().put("key", "again").await.unwrap();
    for node in [first, stranger] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_join_option_and_discovery_hold_writes_too() {
    let site = Site::new();
    site.run_trial(1).await;
    let discover = |expected| site.node(1).discover(watch::channel(Vec::new()).1, expected);
    for builder in [site.node(1).join([address(2)]), discover(3), discover(0)] {
        let node = start(builder).await;
        expect_only_reads(&node).await;
        node.shutdown().await;
    }
    let node = start(site.node(1).peers(list(1))).await;
    node.db().put("key", "value").await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_new_machines_can_take_the_places_of_the_listed_ones() {
    for has_joined in [false, true] {
        let site = Site::new();
        site.run_trial(1).await;
        let first = if has_joined { site.node(1).join([2, 3, 4].map(address)) } else { site.node(1).peers(list(3)) };
        let first = start(first).await;
        let others = [site.join(8).await, site.join(9).await];
        first.db().put("key", "value").await.unwrap();
        for node in others.into_iter().chain([first]) {
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_second_restore_or_copy_does_not_start_beside_the_first() {
    let site = Site::new();
    let source = start(site.node(9)).await;
    source.db().put("trial", "1").await.unwrap();
    for number in [1, 2] {
        let mut backup = BackupReader::new(source.kv().backup().await.unwrap());
        restore(&site.url(number), &StoreOptions::default(), "coracle", &mut backup).unwrap();
    }
    copy_directory(&site.directory(1), &site.directory(3));
    let first = start(site.node(1).peers(list(3))).await;
    let cluster = first.status().cluster.unwrap();
    assert_eq!(
        refusal(site.node(2).peers(list(3))).await,
        FoundingRefusal::OtherCluster { address: address(1), cluster }
    );
    assert_eq!(
        refusal(site.node(3).peers(list(3))).await,
        FoundingRefusal::Copied { address: address(1), id: first.id() }
    );
    expect_only_reads(&first).await;
    for node in [source, first] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c36_only_member_withdraws_when_a_listed_peer_turns_up_with_another_cluster() {
    let site = Site::new();
    site.run_trial(1).await;
    let first = start(site.node(1).peers(list(3))).await;
    let other = start(site.node(2)).await;
    assert_eq!(withdrawal(&first).await, Withdrawal::PeerInOtherCluster { cluster: other.status().cluster.unwrap() });
    other.db().put("key", "value").await.unwrap();
    for node in [first, other] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c36_only_member_withdraws_when_a_listed_peer_turns_up_with_a_copy() {
    let site = Site::new();
    // The copy cannot find its original, because the membership has an address that neither uses.
    site.run_trial(9).await;
    for number in [1, 2] {
        copy_directory(&site.directory(9), &site.directory(number));
    }
    let first = start(site.node(1).peers(list(3))).await;
    let copy = start(site.node(2)).await;
    assert_eq!(withdrawal(&first).await, Withdrawal::PeerIsCopy);
    for node in [first, copy] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_recovered_node_runs_beside_the_survivors_of_its_former_cluster() {
    for is_in_place in [true, false] {
        let site = Site::new();
        let mut nodes = build_all((1..=3).map(|number| site.node(number).peers(list(3))).collect()).await;
        nodes[0].db().put("trial", "1").await.unwrap();
        // The other two nodes may have committed the write before this one has stored it.
        nodes[0].read_barrier().await.unwrap();
        let survivor = nodes.remove(1);
        for node in nodes {
            node.shutdown().await;
        }
        if is_in_place {
            Recovery::open(&site.url(1), &StoreOptions::default()).unwrap().recover(1).unwrap();
        } else {
            DirectorySwap::new(site.directory(1)).run(open_node(&site.url(1)).unwrap(), None).unwrap();
        }
        let first = start(site.node(1).peers(list(3))).await;
        until("the survivor keeps connecting", || first.last_diagnosis().has(ProblemKind::OtherCluster)).await;
        expect_only_reads(&first).await;
        let third =
            start(Node::builder().network(&site.network).address(address(3)).storage("memory:").join(list(1))).await;
        first.db().put("key", "value").await.unwrap();
        for node in [first, survivor, third] {
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_recovered_node_does_not_start_while_its_former_cluster_has_a_quorum() {
    for is_in_place in [true, false] {
        let site = Site::new();
        let first = start(site.node(1)).await;
        let [second, third] = [site.join(2).await, site.join(3).await];
        first.db().put("trial", "1").await.unwrap();
        let former = first.status().cluster.unwrap();
        first.shutdown().await;
        if is_in_place {
            Recovery::open(&site.url(1), &StoreOptions::default()).unwrap().recover(1).unwrap();
        } else {
            DirectorySwap::new(site.directory(1)).run(open_node(&site.url(1)).unwrap(), None).unwrap();
        }
        let refused = refusal(site.node(1)).await;
        assert!(
            matches!(refused, FoundingRefusal::FormerClusterRuns { cluster, .. } if cluster == former),
            "{refused}"
        );

        third.shutdown().await;
        let first = start(site.node(1)).await;
        assert_eq!(get(&first.db(), "trial").await.as_deref(), Some("1"));
        for node in [first, second] {
            node.shutdown().await;
        }
    }
}

/// Returns the two members that are left after the first node's directory was deleted.
async fn cluster_without_its_first_node(site: &Site) -> [Node; 2] {
    let first = start(site.node(1)).await;
    let others = [site.join(2).await, site.join(3).await];
    first.db().put("key", "value").await.unwrap();
    first.shutdown().await;
    fs::remove_dir_all(site.directory(1)).unwrap();
    others
}

#[tokio::test(flavor = "multi_thread")]
async fn c36_wiped_first_node_withdraws_even_after_a_restart() {
    let site = Site::new();
    let others = cluster_without_its_first_node(&site).await;
    let cluster = others[0].status().cluster.unwrap();
    for _ in 0..2 {
        let wiped = start(site.node(1)).await;
        assert_eq!(withdrawal(&wiped).await, Withdrawal::AddressInOtherCluster { cluster });
        wiped.shutdown().await;
    }
    assert_eq!(get(&others[0].db(), "key").await.as_deref(), Some("value"));
    for node in others {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_node_that_an_operator_has_bootstrapped_keeps_serving() {
    let site = Site::new();
    let others = cluster_without_its_first_node(&site).await;
    let control = BootstrapControl::default();
    control.require_consent();
    let consent = until("the node waits for consent", || control.bootstrap_alone());
    let (node, ()) = tokio::join!(start(site.node(1).bootstrap_control(control.clone())), consent);
    until("the other cluster keeps connecting", || node.last_diagnosis().has(ProblemKind::OtherCluster)).await;
    node.db().put("key", "new").await.unwrap();
    for node in others.into_iter().chain([node]) {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_node_without_consent_bootstraps_nothing_however_it_is_alone() {
    let site = Site::new();
    let discovered = site.node(1).cluster("coracle").discover(watch::channel(Vec::new()).1, 1);
    for builder in [site.node(1), site.node(1).peers(list(1)), discovered] {
        let control = BootstrapControl::default();
        control.require_consent();
        let built =
            builder.bootstrap_control(control).bootstrap_timeout(std::time::Duration::from_secs(3)).build().await;
        assert!(matches!(built, Err(BuildError::Start(StartError::BootstrapTimeout { .. }))), "{built:?}");
    }
}
