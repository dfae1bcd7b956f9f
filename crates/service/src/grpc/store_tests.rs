//! Tests for transactions, leases and watches, with a client on a real socket.

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    client::{
        Client, ClientOptions,
        pb::{self, key_value_store_client::KeyValueStoreClient},
    },
    level::{
        Change, Changes, Condition, Error, Expiry, HandleOptions, Key, KeyRange, Level, MemoryKv, Outcome, Prefix,
        ReadAt, Revision, Step, StepResult, Transaction, Versioned,
        store::{
            self, Answer, Call, ChangeStream, IdempotencyKey, Kv, KvExt, ReadRequest, ReadResponse, ScanSpec,
            WatchSpec, WriteRequest, WriteResponse,
        },
    },
};
use futures_util::{Stream, StreamExt, stream};
use tonic::transport::Endpoint;

use super::{
    ApiLimits,
    tests::{Served, start_with, start_with_budget},
};

const LONG: Duration = Duration::from_secs(20);

async fn connect(servers: &[&Served]) -> Client {
    let addresses: Vec<_> = servers.iter().map(|served| &served.address).collect();
    Client::connect(addresses, ClientOptions::default()).await.unwrap()
}

fn watch_after(after: Option<u64>) -> WatchSpec {
    WatchSpec { range: KeyRange::all(), after: after.map(Revision), values: true }
}

/// Returns a stream's next item, with a timeout.
async fn next<S: Stream + Unpin>(stream: &mut S) -> S::Item {
    tokio::time::timeout(LONG, stream.next()).await.expect("an item comes in time").expect("the stream goes on")
}

/// Returns the next changes, skipping progress reports.
async fn next_changes(watch: &mut (impl Stream<Item = Result<Changes, Error>> + Unpin)) -> Changes {
    loop {
        let changes = next(watch).await.unwrap();
        if !changes.changes.is_empty() {
            return changes;
        }
    }
}

fn put_if_absent(key: &'static str) -> WriteRequest {
    let then = vec![Step::put(key, "v"), Step::increment("n", 1)];
    WriteRequest::Transaction(Transaction {
        conditions: vec![Condition::absent(key)],
        then,
        otherwise: vec![Step::get(key)],
    })
}

#[tokio::test]
async fn c22_repeated_update_returns_the_first_result() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let client = connect(&[&served]).await;
    let session = client.open_session().await.unwrap();
    let once = |sequence| Some(IdempotencyKey { session, sequence, floor: 0 });
    let first = client.update(put_if_absent("k"), once(1)).await.unwrap();
    let WriteResponse::Transaction(Outcome { held: true, results, .. }) = &first else { panic!("{first:?}") };
    assert_eq!(results[..], [StepResult::Done, StepResult::Integer(1)]);
    assert_eq!(client.update(put_if_absent("k"), once(1)).await, Ok(first));
    let second = client.update(put_if_absent("k"), once(2)).await.unwrap();
    let WriteResponse::Transaction(Outcome { held: false, results, .. }) = &second else { panic!("{second:?}") };
    assert!(matches!(&results[..], [StepResult::Value(Some(value))] if value.value == "v"), "{results:?}");
}

#[tokio::test]
async fn one_of_many_concurrent_conditional_writes_succeeds() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let level = Level::new(Arc::new(connect(&[&served]).await));
    let writes: Vec<_> = (0..50)
        .map(|writer| {
            let level = level.clone();
            tokio::spawn(async move { level.put_if_absent("code", writer.to_string()).await.unwrap() })
        })
        .collect();
    let mut revisions = Vec::new();
    for write in writes {
        revisions.extend(write.await.unwrap());
    }
    assert_eq!(revisions.len(), 1);
    assert_eq!(level.get_with(ReadAt::Linearizable, "code").await.unwrap().value.unwrap().modified, revisions[0]);
}

#[tokio::test]
async fn lookups_and_their_errors_arrive_unchanged() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let client = connect(&[&served]).await;
    let level = Level::new(Arc::new(client.clone()));
    let lease = level.grant(Duration::from_secs(60)).await.unwrap();
    level.put_with("a", "1", &lease).await.unwrap();
    level.put_with("b", "2", Duration::from_secs(60)).await.unwrap();
    level.put("c", "3").await.unwrap();
    assert_eq!(level.count(..).await.unwrap(), 3);
    let keys = ["b", "c", "d"].map(Bytes::from).to_vec();
    let found = client.lookup(ReadAt::Linearizable, ReadRequest::TimesToLive(keys)).await.unwrap().value;
    assert!(
        matches!(&found, ReadResponse::TimesToLive(times) if matches!(times[..], [Some(Some(_)), Some(None), None]))
    );
    assert_eq!(lease.status().await.unwrap().unwrap().keys, ["a"]);
    let id = lease.id();
    assert_eq!(lease.revoke().await.unwrap(), 1);
    assert_eq!(level.put_with("a", "1", Expiry::Lease(id)).await, Err(Error::LeaseExpired(id)));
}

#[tokio::test]
async fn opened_scan_stays_at_its_revision() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let client = connect(&[&served]).await;
    let level = Level::new(Arc::new(client.clone()));
    for key in ["a", "b", "c"] {
        level.put(key, "old").await.unwrap();
    }
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 2, values: true };
    let open = ReadRequest::Open { scan: scan.clone(), hold: Duration::from_secs(60) };
    let Versioned { value: ReadResponse::Opened(first), revision } =
        client.lookup(ReadAt::Linearizable, open).await.unwrap()
    else {
        panic!("expected a page")
    };
    assert!(first.more && first.entries.len() == 2);
    level.put("c", "new").await.unwrap();
    let rest = ScanSpec { from: Bound::Excluded(first.entries[1].0.clone()), ..scan };
    let rest = client.page(ReadAt::Revision(revision), rest).await.unwrap().value;
    assert_eq!(rest.entries, [(Bytes::from("c"), Bytes::from("old"))]);
    client.release(revision).await.unwrap();
    assert_eq!(
        client.get_many(ReadAt::Revision(revision), vec![Bytes::from("c")]).await,
        Err(Error::SnapshotGone(revision))
    );
}

#[tokio::test]
async fn watch_reports_all_changes_to_its_keys_in_order() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let client = connect(&[&served]).await;
    let level = Level::new(Arc::new(client.clone()));
    let before = level.put("user/0", "x").await.unwrap();
    let mut watch = client.watch(WatchSpec { range: Prefix("user/").into(), after: Some(before), values: true });
    assert_eq!(next(&mut watch).await, Ok(Changes { revision: before, changes: Vec::new() }));
    level.put("other", "x").await.unwrap();
    let written = level.put("user/1", "y").await.unwrap();
    let changes = next_changes(&mut watch).await;
    assert!(
        changes.revision == written
            && matches!(&changes.changes[..], [Change::Put { value, .. }] if value.value == "y")
    );
    // One entry with more changes than fit into a message.
    let mut batch = level.batch();
    for number in 0..5000 {
        batch.put(format!("user/{number:04}"), "z");
    }
    let written = level.write(batch).await.unwrap().revision;
    let changes = next_changes(&mut watch).await;
    assert_eq!((changes.revision, changes.changes.len()), (written, 5000));
    assert_eq!(level.clear(Key("user/0001")).await.unwrap(), 1);
    assert_eq!(next_changes(&mut watch).await.changes, [Change::Deleted { key: Bytes::from("user/0001") }]);
}

#[tokio::test]
async fn watch_continues_at_another_node_without_gaps_or_duplicates() {
    for stopped in 0..2 {
        let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
        let local = Level::new(kv.clone());
        let mut servers =
            [start_with(kv.clone(), ApiLimits::default()).await, start_with(kv, ApiLimits::default()).await];
        let client = connect(&[&servers[0], &servers[1]]).await;
        let mut watch = Level::new(Arc::new(client)).watch(..).await.unwrap();
        let mut written = Vec::new();
        for number in 0..20 {
            written.push(local.put("k", number.to_string()).await.unwrap());
            if number == 10 {
                servers[stopped].stop();
            }
        }
        for revision in written {
            assert_eq!(next(&mut watch).await.unwrap().revision, revision);
        }
    }
}

#[tokio::test]
async fn watch_finds_the_node_that_still_has_the_changes() {
    let [old, new] = [(); 2].map(|()| Arc::new(MemoryKv::new()));
    // This is more than a node keeps, so the changes after revision 1 are compacted.
    let large = Level::new(old.clone());
    for _ in 0..20 {
        large.put("k", vec![0; 1 << 20]).await.unwrap();
    }
    Level::new(new.clone()).put("k", "v").await.unwrap();
    let servers = [start_with(old, ApiLimits::default()).await, start_with(new, ApiLimits::default()).await];
    let client = connect(&[&servers[0], &servers[1]]).await;
    for _ in 0..5 {
        assert_eq!(next(&mut client.watch(watch_after(Some(1)))).await.unwrap().revision, Revision(1));
    }
    let client = connect(&[&servers[0]]).await;
    let error = next(&mut client.watch(watch_after(Some(1)))).await.unwrap_err();
    assert!(matches!(error, Error::Compacted { after: Revision(1), .. }), "{error:?}");
}

#[tokio::test]
async fn c34_watches_of_one_client_leave_room_for_those_of_another() {
    let served = start_with_budget(Arc::new(MemoryKv::new()), ApiLimits::default(), 8 << 20).await;
    let connect = async || KeyValueStoreClient::connect(format!("http://{}", served.address)).await.unwrap();
    let mut greedy = connect().await;
    let mut watches = Vec::new();
    while let Ok(watch) = greedy.watch(pb::WatchRequest::default()).await {
        watches.push(watch);
        assert!(watches.len() < 1000, "{:?}", served.budget);
    }
    assert!(watches.len() > 10);
    connect().await.watch(pb::WatchRequest::default()).await.unwrap();
    drop(watches);
    let accepted = async { while greedy.watch(pb::WatchRequest::default()).await.is_err() {} };
    tokio::time::timeout(LONG, accepted).await.unwrap();
}

#[tokio::test]
async fn client_that_does_not_read_its_watches_leaves_room_for_requests() {
    const WATCHES: usize = 40;
    const WRITES: usize = 3;
    const VALUE_BYTES: usize = 256 << 10;
    let served = start_with_budget(Arc::new(MemoryKv::new()), ApiLimits::default(), 16 << 20).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", served.address)).unwrap();
    let channel = endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap();
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        watches.push(
            KeyValueStoreClient::new(channel.clone()).watch(pb::WatchRequest::default()).await.unwrap().into_inner(),
        );
    }
    let level = Level::with_options(Arc::new(connect(&[&served]).await), HandleOptions::default());
    for _ in 0..WRITES {
        level.put("k", vec![0; VALUE_BYTES]).await.unwrap();
    }
    // The watches receive 30 MiB together. Only a few have room at a time, so the last ones wait for all others.
    let read = |mut watch: tonic::Streaming<pb::WatchResponse>| async move {
        let mut versions = Vec::new();
        while versions.len() < WRITES {
            let response = next(&mut watch).await.unwrap();
            for change in response.entries.into_iter().flat_map(|entry| entry.changes) {
                let Some(pb::change::Change::Put(value)) = change.change else { panic!("expected a put") };
                versions.push(value.version);
            }
        }
        versions
    };
    let versions = futures_util::future::join_all(watches.into_iter().map(read)).await;
    assert!(versions.iter().all(|versions| versions.iter().copied().eq(1..=WRITES as u64)), "{versions:?}");
}

/// A store that accepts every watch, and only then finds its changes compacted.
struct CompactedLater(MemoryKv);

#[tonic::async_trait]
impl store::Kv for CompactedLater {
    async fn call(&self, call: Call) -> Result<Answer, Error> {
        Kv::call(&self.0, call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let after = spec.after.unwrap_or_default();
        let accepted = Changes { revision: after, changes: Vec::new() };
        let compacted = async move {
            tokio::task::yield_now().await;
            Err(Error::Compacted { after, oldest: Revision(after.0 + 1) })
        };
        Box::pin(stream::iter([Ok(accepted)]).chain(stream::once(compacted)))
    }
}

#[tokio::test]
async fn watch_ends_if_every_node_accepts_it_and_then_reports_a_compaction() {
    let first = start_with(Arc::new(CompactedLater(MemoryKv::new())), ApiLimits::default()).await;
    let second = start_with(Arc::new(CompactedLater(MemoryKv::new())), ApiLimits::default()).await;
    let db = Level::new(Arc::new(connect(&[&first, &second]).await));
    let mut watch = db.watch_after(KeyRange::all(), Revision(0)).await.unwrap();
    assert_eq!(next(&mut watch).await, Err(Error::Compacted { after: Revision(0), oldest: Revision(1) }));
}
