//! The limits on a call's work, on an entry, on the tables' size and on the disk.

use bytes::Bytes;
use coracle::{
    client::{Client, ClientOptions},
    prelude::*,
    testing::TestCluster,
    typed::{
        RemoteHandle,
        tables::{ROW_BYTES_MAX, WORK_BYTES_MAX},
    },
};
use coracle_service::{Port, Server};
use coracle_wait::until_async;
use futures_util::future::join_all;

#[derive(Default, Tables)]
struct Blobs {
    blobs: Table<u8, Bytes>,
}

#[coracle::machine(name = "blobs")]
impl Blobs {
    /// Returns whether the key is new.
    pub fn put(&mut self, key: u8, len: usize) -> bool {
        self.blobs.insert(key, &Bytes::from(vec![key; len])).is_none()
    }

    /// Writes a row, and then reads the first one this often.
    pub fn put_and_read(&mut self, times: usize) -> usize {
        self.blobs.insert(99, &Bytes::new());
        self.read(times)
    }

    /// Writes a row, and another one from a destructor.
    pub fn put_guarded(&mut self, len: usize) {
        struct Guard<'a>(&'a mut Blobs);
        impl Drop for Guard<'_> {
            fn drop(&mut self) {
                self.0.put(1, 1);
            }
        }
        Guard(self).0.put(0, len);
    }

    pub fn delete(&mut self, key: u8) {
        self.blobs.remove(key);
    }

    pub fn read(&self, times: usize) -> usize {
        (0..times).filter_map(|_| self.blobs.range(..).next()).count()
    }

    pub fn count(&self) -> u64 {
        self.blobs.len()
    }
}

fn is_limit<T>(result: Result<T, TypedError>, part: &str) -> bool {
    matches!(result, Err(TypedError::Limit(why)) if why.contains(part))
}

#[tokio::test(start_paused = true)]
async fn c45_work_counts_only_yielded_rows_and_its_limit_undoes_the_command() {
    const LEN: usize = 100_000;
    let cluster = TestCluster::of(1, Blobs::default).await;
    let blobs = BlobsClient::new(cluster.handle());
    for key in 0..4 {
        blobs.put(key, LEN).await.unwrap();
    }
    // A range and its row cost 256 each, and the row has a key and a length.
    let times = WORK_BYTES_MAX / (2 * 256 + 1 + 5 + LEN);
    assert_eq!(blobs.read(times).await, Ok(times));
    assert!(is_limit(blobs.read(times + 1).await, "too much work"));
    assert!(is_limit(blobs.put_and_read(times + 1).await, "too much work"));
    assert!(is_limit(blobs.put(9, ROW_BYTES_MAX - 4).await, r#"row too large for the table "blobs""#));
    assert_eq!(blobs.count().await, Ok(4));
    assert_eq!(blobs.put(9, ROW_BYTES_MAX - 5).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn c45_destructor_may_use_a_table_after_a_limit() {
    let cluster = TestCluster::of(1, Blobs::default).await;
    let blobs = BlobsClient::new(cluster.handle());
    assert!(is_limit(blobs.put_guarded(ROW_BYTES_MAX).await, "row too large"));
    assert_eq!(blobs.count().await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn c45_commands_beyond_an_entrys_writes_are_proposed_again_and_run_once() {
    let cluster = TestCluster::of(1, Blobs::default).await;
    cluster.set_state_checks(false);
    let node = cluster.node(0);
    let blobs = BlobsClient::new(node.typed().unwrap());
    // Runs grow once their replies have turned out to be small.
    for _ in 0..8 {
        blobs.delete(0).await.unwrap();
    }
    cluster.converge().await;
    let before = node.group().raft_status().last_index;
    assert_eq!(join_all((0..12).map(|key| blobs.put(key, 6 << 20))).await, vec![Ok(true); 12]);
    cluster.converge().await;
    let entries = node.group().raft_status().last_index.0 - before.0;
    assert!(entries >= 12 + 5, "no command was deferred: {entries} entries");
}

#[tokio::test(start_paused = true)]
async fn c30_quota_refuses_only_commands_that_grow_the_tables() {
    let cluster = TestCluster::of(3, Blobs::default).await;
    let blobs = BlobsClient::new(cluster.handle());
    blobs.put(1, 97).await.unwrap();
    cluster.node(cluster.follower().await).set_quota(Some(50)).await.unwrap();
    assert_eq!(blobs.put(2, 7).await, Err(TypedError::QuotaExceeded { quota: 50, size: 110 }));
    assert_eq!(blobs.put(1, 77).await, Ok(false));
    cluster.converge().await;
    let size = cluster.node(0).data_size().unwrap();
    assert_eq!((size.bytes, size.quota, size.is_full), (80, Some(50), true));
    cluster.node(0).set_quota(None).await.unwrap();
    assert_eq!(blobs.put(2, 7).await, Ok(true));
}

#[tokio::test(flavor = "multi_thread")]
async fn c30_cluster_at_its_disk_reserve_accepts_deletes() {
    let folder = tempfile::tempdir().unwrap();
    let start = async |reserve| {
        let builder = Node::builder().address("/memory/1").storage(format!("file:{}", folder.path().display()));
        builder.disk_reserve(reserve).state_machine(Typed::new(Blobs::default())).build().await.unwrap()
    };
    let node = start(1).await;
    for key in 0..2 {
        BlobsClient::new(node.typed().unwrap()).put(key, 10).await.unwrap();
    }
    until_async("a measurement", async || node.disk_usage().is_some()).await;
    let free = node.disk_usage().unwrap().free_bytes;
    node.shutdown().await;

    // Less than half of the reserve is used.
    let node = start(free + free / 2).await;
    let blobs = BlobsClient::new(node.typed().unwrap());
    let mut len = 10;
    until_async("a refusal", async || {
        len += 1;
        blobs.put(1, len).await == Err(TypedError::LowSpace)
    })
    .await;
    assert_eq!(blobs.put(2, 1).await, Err(TypedError::LowSpace));
    blobs.delete(1).await.unwrap();
    assert_eq!(blobs.count().await, Ok(1));

    let server = Server::builder().grpc("127.0.0.1:0").typed::<Blobs>().serve(&node).await.unwrap();
    let address = server.address(Port::Grpc).unwrap().to_string();
    let client = Client::connect([&address], ClientOptions::default()).await.unwrap();
    let remote = BlobsClient::new(RemoteHandle::new(client, Blobs::NAME));
    assert_eq!(remote.put(2, 1).await, Err(TypedError::LowSpace));
    remote.delete(0).await.unwrap();
    assert_eq!(remote.count().await, Ok(0));
    server.shutdown().await;
    node.shutdown().await;
}
