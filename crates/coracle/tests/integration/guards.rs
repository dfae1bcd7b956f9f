//! Embedded nodes refuse to start on data that would lose or fork acknowledged writes (C2, C23, C36).
#![cfg(feature = "file-redb")]

use std::{
    fmt::Debug,
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use coracle::{
    BuildError, Builder, Groups, GroupsBuilder, MemoryNetwork, Recovery, StopReason, StorageUrl, StoreOptions,
    core::{GroupId, HardState, Index},
    open_store,
    prelude::*,
    storage::{LogBatch, Store},
};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::common::{DEADLINE, build_all, leader};

/// Adds up its commands.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Till(u64);

impl TypedMachine for Till {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, price: u64, _: &mut ApplyContext) {
        self.0 += price;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

fn till() -> Typed<Till> {
    Typed::new(Till::default())
}

async fn sell(node: &Node, price: u64) {
    node.typed::<Till>().unwrap().with_timeout(DEADLINE).propose(price).await.unwrap();
}

async fn total(node: &Node) -> u64 {
    node.typed::<Till>().unwrap().with_timeout(DEADLINE).query(()).await.unwrap()
}

fn address(number: usize) -> String {
    format!("/memory/{}", number + 1)
}

/// Numbered machines on a network of their own.
struct Site {
    folder: TempDir,
    network: MemoryNetwork,
    /// The stores, if they have no directories.
    in_memory: Option<Vec<Arc<dyn Store>>>,
}

impl Site {
    fn on_disk() -> Site {
        Site { folder: tempfile::tempdir().unwrap(), network: MemoryNetwork::new(), in_memory: None }
    }

    fn in_memory() -> Site {
        Site { in_memory: Some((0..10).map(|_| open_store(&StorageUrl::Memory).unwrap()).collect()), ..Site::on_disk() }
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.folder.path().join(name.to_string())
    }

    fn url(&self, name: impl ToString) -> StorageUrl {
        format!("file:{}", self.path(name).display()).parse().unwrap()
    }

    fn store(&self, number: usize) -> Arc<dyn Store> {
        self.in_memory.as_ref().map_or_else(|| open_store(&self.url(number)).unwrap(), |stores| stores[number].clone())
    }

    fn node(&self, number: usize) -> Builder {
        let builder = Node::builder().network(&self.network).address(address(number)).state_machine(till());
        match &self.in_memory {
            Some(stores) => builder.store(stores[number].clone()),
            None => builder.storage_url(self.url(number)),
        }
    }

    fn member(&self, number: usize) -> Builder {
        self.node(number).peers((0..3).map(address))
    }

    fn process(&self, number: usize) -> GroupsBuilder {
        Groups::builder().network(&self.network).address(address(number))
    }

    fn restore(&self, name: impl ToString, backup: &[u8]) {
        Recovery::open(&self.url(name), &StoreOptions::default()).unwrap().restore(1, backup).unwrap();
    }

    async fn backup_of_one_sale(&self) -> Vec<u8> {
        let node = self.node(9).build().await.unwrap();
        sell(&node, 1).await;
        let mut bytes = Vec::new();
        node.backup().await.unwrap().write_to(&mut bytes).await.unwrap();
        node.shutdown().await;
        bytes
    }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl Debug + ToString>, reason: &str) {
    let text = result.map(drop).expect_err(reason).to_string();
    assert!(text.contains(reason), "{text}");
}

/// Cuts a group's log after `last`, as if an older copy of the disk had been restored.
fn revert(store: &dyn Store, group: u64, last: Index) {
    let group = GroupId(group);
    let hard_state = Some(HardState { commit_index: last, ..store.log().recover(group, 0).unwrap().hard_state });
    let batch = LogBatch { truncate_from: Some(last.next()), hard_state, ..LogBatch::append(group, Vec::new()) };
    store.log().write(&[batch]).unwrap();
}

/// Commits a sale of 100 that every node stores. Returns a follower, and the end of its log before the sale.
async fn sell_everywhere(nodes: &[Node]) -> (usize, Index) {
    sell(&nodes[0], 1).await;
    sleep(Duration::from_secs(5)).await;
    let follower = (leader(nodes).await + 1) % nodes.len();
    let (_, last) = nodes[follower].log_end();
    sell(&nodes[0], 100).await;
    sleep(Duration::from_secs(2)).await;
    (follower, last)
}

async fn expect_loss(started: Result<Node, BuildError>) {
    let reason = match started {
        Ok(node) => timeout(DEADLINE, node.stopped()).await.expect("the node notices its loss").to_string(),
        Err(error) => error.to_string(),
    };
    assert!(reason.contains("lost acknowledged entries"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn c36_node_that_has_lost_writes_restarts_only_after_a_recovery_that_accepts_the_loss() {
    for site in [Site::on_disk(), Site::in_memory()] {
        let nodes = build_all((0..3).map(|number| site.member(number)).collect()).await;
        let (reverted, last) = sell_everywhere(&nodes).await;
        nodes[reverted].shutdown().await;
        revert(&*site.store(reverted), 1, last);
        expect_loss(site.member(reverted).build().await).await;
        for node in &nodes {
            node.shutdown().await;
        }

        let lost = "has lost writes";
        assert_refused(site.member(reverted).build().await, lost);
        assert_refused(site.member(reverted).store(site.store(reverted)).prepare().await, lost);
        assert_refused(site.process(reverted).store(site.store(reverted)).open().await, lost);
        // Older servers look for this file.
        assert_eq!(site.path(reverted).join("lost-writes").exists(), site.in_memory.is_none());

        let mut recovery = Recovery::from_store(site.store(reverted)).unwrap();
        assert_refused(recovery.recover_with(1, till()), lost);
        recovery.accept_data_loss().recover_with(1, till()).unwrap();
        let node = site.node(reverted).build().await.unwrap();
        assert_eq!(total(&node).await, 1);
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c36_lost_writes_in_one_group_stop_all_groups_of_the_store() {
    let site = Site::in_memory();
    let open = |number| site.process(number).store(site.store(number)).open();
    let start = |process: &Groups, group| {
        process.group(group).peers((0..3).map(address)).hibernate_after(None).state_machine(till()).start()
    };
    let processes: [Groups; 3] = tokio::try_join!(open(0), open(1), open(2)).unwrap().into();
    let start_all = async |group| -> [Node; 3] {
        let [a, b, c] = processes.each_ref().map(|process| start(process, group));
        tokio::try_join!(a, b, c).unwrap().into()
    };
    let nodes = start_all(7).await;
    let _others = start_all(8).await;
    let (reverted, last) = sell_everywhere(&nodes).await;
    processes[reverted].shutdown().await;
    revert(&*site.store(reverted), 7, last);

    let process = open(reverted).await.unwrap();
    let sibling = start(&process, 8).await.unwrap();
    expect_loss(start(&process, 7).await).await;
    let reason = timeout(DEADLINE, sibling.stopped()).await.expect("the other group stops");
    assert!(matches!(reason, StopReason::Damaged(_)), "{reason}");
    assert_refused(start(&process, 8).await, "has lost writes");
    process.shutdown().await;

    let mut recovery = Recovery::from_store(site.store(reverted)).unwrap().accept_data_loss();
    recovery.recover_with(7, till()).unwrap();
    assert_refused(open(reverted).await, "has lost writes");
    recovery.recover_with(8, till()).unwrap();
    open(reverted).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn c23_no_way_to_open_a_store_takes_the_place_of_an_interrupted_recovery() {
    let site = Site::on_disk();
    let backup = site.backup_of_one_sale().await;
    let early = site.store(2);
    // A renamed directory, a mount point, and a directory that the application has opened already.
    for name in ["0.old", "0.new", "1/recovery.new", "2.old", "2.new"] {
        site.restore(name, &backup);
    }
    let interrupted = "incomplete recovery";
    for number in [0, 1] {
        let url = site.url(number);
        assert_refused(site.node(number).build().await, interrupted);
        assert_refused(site.process(number).storage_url(url.clone()).open().await, interrupted);
        assert_refused(open_store(&url), interrupted);
        assert_refused(Recovery::open(&url, &StoreOptions::default()), interrupted);
        assert_refused(coracle::restore(&url, &StoreOptions::default(), "coracle", &mut &backup[..]), interrupted);
    }
    fs::create_dir_all(site.path("3/recovery.old.part")).unwrap();
    assert_refused(site.node(3).build().await, interrupted);
    assert!(!site.path(0).exists(), "the recovery could not move its data into place");
    assert_refused(site.node(2).store(early.clone()).build().await, interrupted);
    assert_refused(Recovery::from_store(early.clone()), interrupted);
    assert_refused(site.process(2).store(early).open().await, interrupted);
}

/// The end of a truncated backup. The panic keeps the restore from cleaning up, after `before` has run.
struct Crash<F>(F);

impl<F: FnMut()> io::Read for Crash<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0();
        panic!("interruption of the test");
    }
}

fn interrupt(mut recovery: Recovery, group: u64, backup: &[u8], before: impl FnMut()) {
    let half = io::Read::chain(&backup[..backup.len() / 2], Crash(before));
    catch_unwind(AssertUnwindSafe(|| recovery.restore(group, half))).unwrap_err();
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

#[tokio::test]
async fn c23_open_store_with_an_interrupted_restore_does_not_start() {
    for site in [Site::on_disk(), Site::in_memory()] {
        let backup = site.backup_of_one_sale().await;
        // A killed process also leaves the files that unwinding deletes.
        let number = usize::from(site.in_memory.is_none());
        interrupt(Recovery::from_store(site.store(0)).unwrap(), 1, &backup, || {
            if site.in_memory.is_none() {
                copy_directory(&site.path(0), &site.path(1));
            }
        });
        for _ in 0..2 {
            assert_refused(site.node(number).store(site.store(number)).build().await, "incomplete restore");
        }
        Recovery::from_store(site.store(number)).unwrap().restore(1, &backup[..]).unwrap();
        let node = site.node(number).store(site.store(number)).build().await.unwrap();
        assert_eq!(total(&node).await, 1);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn c23_interrupted_restore_into_a_used_store_does_not_start_an_empty_group() {
    for site in [Site::on_disk(), Site::in_memory()] {
        let backup = site.backup_of_one_sale().await;
        let process = site.process(0).store(site.store(0)).open().await.unwrap();
        let start = |group| process.group(group).state_machine(till()).start();
        interrupt(process.recovery().unwrap(), 2, &backup, || {});
        process.recovery().unwrap().restore(2, &backup[..9]).unwrap_err();
        assert_refused(start(2).await, "incomplete restore");
        process.recovery().unwrap().restore(2, &backup[..]).unwrap();
        assert_eq!(total(&start(2).await.unwrap()).await, 1);
        // A restore that reports its failure changes nothing.
        process.recovery().unwrap().restore(3, &backup[..9]).unwrap_err();
        assert_eq!(total(&start(3).await.unwrap()).await, 0);
        process.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c02_typed_backup_is_restored_once_and_the_other_nodes_join() {
    let site = Site::on_disk();
    let backup = site.backup_of_one_sale().await;
    (0..2).for_each(|number| site.restore(number, &backup));
    let first = site.member(0).build().await.unwrap();
    assert_refused(first.typed::<Till>().unwrap().propose(200).await, "unavailable");
    assert_eq!(total(&first).await, 1);
    site.member(1).build().await.unwrap_err();

    first.shutdown().await;
    fs::remove_dir_all(site.path(1)).unwrap();
    let mut nodes = vec![site.member(0).build().await.unwrap()];
    for number in [1, 2] {
        nodes.push(site.node(number).join([address(0)]).build().await.unwrap());
    }
    sell(&nodes[0], 10).await;
    for node in &nodes {
        assert_eq!(total(node).await, 11);
    }
}

#[tokio::test(start_paused = true)]
async fn c02_typed_node_that_ran_alone_does_not_start_beside_the_cluster_that_it_lists() {
    let site = Site::in_memory();
    let _cluster = build_all((0..2).map(|number| site.node(number).peers((0..2).map(address))).collect()).await;
    let alone = site.node(2).build().await.unwrap();
    sell(&alone, 1).await;
    alone.shutdown().await;
    assert_refused(site.member(2).build().await, "cluster");
    assert_refused(site.node(2).join([address(0)]).build().await, "cluster");
    let process = site.process(2).store(site.store(2)).open().await.unwrap();
    assert_refused(process.group(1).state_machine(till()).peers((0..3).map(address)).start().await, "cluster");
}

#[tokio::test]
async fn c30_typed_commands_respect_the_disk_reserve_and_queries_do_not() {
    let site = Site::on_disk();
    site.restore(0, &site.backup_of_one_sale().await);
    let node = site.node(0).disk_reserve(1 << 60).build().await.unwrap();
    let till = node.typed::<Till>().unwrap().with_timeout(Duration::from_millis(500));
    coracle_wait::until_async("a command is refused", async || {
        till.propose(0).await.is_err_and(|error| error.is_retryable() && error.to_string().contains("low disk space"))
    })
    .await;
    assert_eq!(total(&node).await, 1);
    assert!(node.diagnose().await.has(coracle::ProblemKind::DiskReserve));
    node.shutdown().await;
}
