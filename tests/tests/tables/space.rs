//! Tables on disks that have no room for a second copy (C35).

use std::fs;

use bytes::Bytes;
use coracle::{MemoryNetwork, Recovery, level::machine::Verdict, prelude::*, storage::files::disk_space};
use coracle_tests::{scope::skip, small_disk::SmallDisk};
use coracle_wait::{TIMEOUT, until, until_async};
use futures_util::future::try_join_all;

const DISK_BYTES: u64 = 256 << 20;
const RESERVE_BYTES: u64 = 16 << 20;
const ROWS: u32 = 48;
const ROW_BYTES: usize = 1 << 20;
/// Above the reserve, and far less than the rows.
const FREE_BYTES: u64 = RESERVE_BYTES + (8 << 20);
const PEERS: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];

#[derive(Default, Tables)]
struct Shelves {
    rows: Table<u32, Bytes>,
}

#[coracle::machine(name = "shelves")]
impl Shelves {
    pub fn put(&mut self, key: u32, len: usize) {
        self.rows.insert(key, &Bytes::from(vec![1; len]));
    }

    pub fn count(&self) -> u64 {
        self.rows.len()
    }
}

fn shelves(node: &Node) -> ShelvesClient<TypedHandle<Shelves>> {
    ShelvesClient::new(node.typed().unwrap().with_timeout(TIMEOUT))
}

async fn fill(node: &Node) {
    for key in 0..ROWS {
        shelves(node).put(key, ROW_BYTES).await.unwrap();
    }
}

fn builder(network: &MemoryNetwork, at: usize, disk: &SmallDisk) -> Builder {
    let builder = Node::builder().network(network).address(PEERS[at]).disk_reserve(RESERVE_BYTES);
    let builder = builder.storage(format!("file:{}", disk.folder().join("data").display()));
    let builder = builder.options(|it| (it.replica.log_entries_max, it.replica.log_entries_kept) = (20, 2));
    builder.state_machine(Typed::new(Shelves::default()))
}

/// Fills the disk with another program's file.
fn add_ballast(disk: &SmallDisk) {
    let excess = disk_space(disk.folder()).unwrap().free_bytes - FREE_BYTES;
    fs::write(disk.folder().join("ballast"), vec![0; excess as usize]).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_tables_need_no_disk_space() {
    let disk = match SmallDisk::new(DISK_BYTES) {
        Ok(disk) => disk,
        Err(missing) => return skip("mounts", &missing),
    };
    let node = builder(&MemoryNetwork::new(), 0, &disk).build().await.unwrap();
    fill(&node).await;
    node.defragment().await.unwrap();
    add_ballast(&disk);
    for backup in try_join_all([node.backup(), node.backup()]).await.unwrap() {
        let mut bytes = Vec::new();
        backup.write_to(&mut bytes).await.unwrap();
        let store = coracle::open_store(&"memory:".parse().unwrap()).unwrap();
        Recovery::from_store(store.clone()).unwrap().restore(1, &bytes[..]).unwrap();
        let restored = Node::builder().network(&MemoryNetwork::new()).address(PEERS[0]).store(store);
        let restored = restored.state_machine(Typed::new(Shelves::default())).build().await.unwrap();
        assert_eq!(shelves(&restored).count().await, Ok(ROWS.into()));
        restored.shutdown().await;
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c35_follower_gives_up_its_tables_for_a_snapshot() {
    let disks = match PEERS.iter().map(|_| SmallDisk::new(DISK_BYTES)).collect::<Result<Vec<_>, _>>() {
        Ok(disks) => disks,
        Err(missing) => return skip("mounts", &missing),
    };
    let network = MemoryNetwork::new();
    let start = |at: usize| builder(&network, at, &disks[at]).peers(PEERS).key_value_store(true).build();
    let mut nodes = try_join_all((0..3).map(start)).await.unwrap();
    fill(&nodes[0]).await;
    let follower = nodes.pop().unwrap();
    assert_eq!(shelves(&follower).count().await, Ok(ROWS.into()));
    follower.defragment().await.unwrap();
    until("an estimate", || follower.repair_room().is_some()).await;
    follower.shutdown().await;
    let last = follower.group().raft_status().last_index;
    drop(follower);
    add_ballast(&disks[2]);
    until_async("the logs are compacted", async || {
        shelves(&nodes[0]).put(ROWS, 1).await.unwrap();
        nodes.iter().all(|node| node.group().raft_status().base_index > last.next())
    })
    .await;

    nodes.push(start(2).await.unwrap());
    until_async("the follower has caught up", async || shelves(&nodes[2]).count().await == Ok(u64::from(ROWS) + 1))
        .await;
    until_async("the replicas agree", async || nodes[0].verify().await.is_ok_and(|it| it.verdict == Verdict::Agreed))
        .await;
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c35_new_member_reports_the_space_that_it_lacks_for_the_tables() {
    let disks = match (0..2).map(|_| SmallDisk::new(DISK_BYTES)).collect::<Result<Vec<_>, _>>() {
        Ok(disks) => disks,
        Err(missing) => return skip("mounts", &missing),
    };
    let network = MemoryNetwork::new();
    let first = builder(&network, 0, &disks[0]).build().await.unwrap();
    fill(&first).await;
    first.defragment().await.unwrap();
    add_ballast(&disks[1]);
    let second = builder(&network, 1, &disks[1]).join([PEERS[0]]).build().await.unwrap();
    until("the shortage is reported", || second.snapshot_shortage().is_some()).await;
    fs::remove_file(disks[1].folder().join("ballast")).unwrap();
    until_async("it has caught up", async || shelves(&second).count().await == Ok(ROWS.into())).await;
    first.shutdown().await;
    second.shutdown().await;
}
