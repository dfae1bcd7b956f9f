//! A typed state machine in memory, on disks that fill up (C30).

use std::{collections::BTreeMap, fs, time::Duration};

use coracle::{MemoryNetwork, prelude::*, storage::files::disk_space};
use coracle_tests::{scope::skip, small_disk::SmallDisk};
use coracle_wait::{TIMEOUT, until_async};
use futures_util::future::try_join_all;

const DISK_BYTES: u64 = 128 << 20;
/// The default for such a disk.
const RESERVE_BYTES: u64 = 32 << 20;
const TEXT_BYTES: usize = 512 << 10;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Shelves(BTreeMap<usize, String>);

impl TypedMachine for Shelves {
    type Command = (usize, String);
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, (shelf, text): (usize, String), _: &mut ApplyContext) {
        self.0.insert(shelf, text);
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

struct Site {
    nodes: Vec<Node>,
    disks: Vec<SmallDisk>,
}

impl Site {
    async fn start() -> Result<Site, String> {
        let disks = (0..3).map(|_| SmallDisk::new(DISK_BYTES)).collect::<Result<Vec<_>, _>>()?;
        let network = MemoryNetwork::new();
        let peers = ["/memory/1", "/memory/2", "/memory/3"];
        let starting = disks.iter().zip(peers).map(|(disk, address)| {
            let builder = Node::builder().network(&network).address(address).peers(peers);
            let builder = builder.storage(format!("file:{}", disk.folder().join("data").display()));
            builder.state_machine(Typed::new(Shelves::default())).build()
        });
        Ok(Site { nodes: try_join_all(starting).await.unwrap(), disks })
    }

    fn shelves(&self, timeout: Duration) -> TypedHandle<Shelves> {
        self.nodes[0].typed::<Shelves>().unwrap().with_timeout(timeout)
    }

    async fn put(&self, shelf: usize, timeout: Duration) -> Result<(), TypedError> {
        self.shelves(timeout).propose((shelf, "x".repeat(TEXT_BYTES))).await
    }

    /// Fills each disk with another program's file, until `free_bytes` are left.
    fn add_ballast(&self, free_bytes: u64) {
        for disk in &self.disks {
            let excess = disk_space(disk.folder()).unwrap().free_bytes.saturating_sub(free_bytes);
            fs::write(disk.folder().join("ballast"), vec![0; excess as usize]).unwrap();
        }
    }

    async fn stop(self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c30_growing_state_is_refused_while_its_snapshot_still_fits() {
    let site = match Site::start().await {
        Ok(site) => site,
        Err(missing) => return skip("mounts", &missing),
    };
    site.add_ballast(RESERVE_BYTES + (24 << 20));
    let mut count = 0;
    until_async("a command is refused", async || {
        let result = site.put(count, Duration::from_secs(3)).await;
        count += usize::from(result.is_ok());
        result.is_err_and(|error| error.is_retryable() && error.to_string().contains("low disk space"))
    })
    .await;
    // An earlier attempt's outcome may have been unknown.
    assert!((count..=count + 1).contains(&site.shelves(TIMEOUT).query(()).await.unwrap()) && count >= 10, "{count}");
    for (node, disk) in site.nodes.iter().zip(&site.disks) {
        node.snapshot().await.unwrap();
        assert!(disk_space(disk.folder()).unwrap().free_bytes > RESERVE_BYTES / 2);
    }
    site.disks.iter().for_each(SmallDisk::free);
    site.put(count, TIMEOUT).await.unwrap();
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c30_cluster_whose_logs_fill_the_disks_recovers_by_itself() {
    let site = match Site::start().await {
        Ok(site) => site,
        Err(missing) => return skip("mounts", &missing),
    };
    let overwrite = async |times| {
        for round in 0..times {
            site.put(round % 4, TIMEOUT).await.unwrap();
        }
    };
    overwrite(56).await;
    site.add_ballast(RESERVE_BYTES - (1 << 20));
    // This is more than all the free space.
    overwrite(72).await;
    assert_eq!(site.shelves(TIMEOUT).query(()).await, Ok(4));
    site.stop().await;
}
