//! Conditional updates, lookups, watches and sessions on nodes in one process.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    MemoryNetwork, Node,
    core::Index,
    level::store::KvExt,
    level::{
        Error, KeyRange, Level, Outcome, Prefix, ReadAt, Step, Transaction,
        store::{Answer, Call, ReadRequest, ReadResponse, ScanSpec, WatchSpec, WriteRequest, WriteResponse},
    },
    storage::{InMemory, Machine},
};

use crate::common::{DEADLINE, build_all};

/// Starts nodes. Updates work at once, although the cluster may not have the format yet that they need.
async fn start(count: u64) -> Vec<Node> {
    start_in(&MemoryNetwork::new(), count).await
}

async fn start_in(network: &MemoryNetwork, count: u64) -> Vec<Node> {
    let builder = |at: u64| {
        let peers = (1..=count).map(|peer| format!("/memory/{peer}"));
        Node::builder().address(format!("/memory/{at}")).peers(peers).network(network).storage("memory:")
    };
    build_all((1..=count).map(builder).collect()).await
}

/// Returns the next changes of a watch that are no progress report.
async fn next(watch: &mut coracle::level::Watch) -> coracle::level::Changes {
    let Ok(changes) = tokio::time::timeout(DEADLINE, watch.next()).await else { panic!("a change is missing") };
    changes.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_executes_and_watches_updates() {
    let nodes = start(3).await;
    for (at, node) in nodes.iter().enumerate() {
        let mut watches = Vec::new();
        for node in &nodes {
            watches.push(node.db().watch(Prefix("code/")).await.unwrap());
        }
        let (db, key) = (node.db(), format!("code/{at}"));
        let revision = db.put_if_absent(&key, "1").await.unwrap().expect("the key is new");
        assert_eq!(db.put_if_absent(&key, "2").await.unwrap(), None);
        for watch in &mut watches {
            let changes = next(watch).await;
            assert_eq!((changes.revision, changes.changes[0].key()), (revision, &Bytes::from(key.clone())));
        }
        db.put_with(&key, "3", Duration::from_millis(50)).await.unwrap();
        for watch in &mut watches {
            let _put = next(watch).await;
            let expired = next(watch).await;
            assert!(matches!(expired.changes[..], [coracle::level::Change::Expired { .. }]), "{expired:?}");
        }
        assert_eq!(db.count(Prefix("code/")).await.unwrap(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lookups_wait_for_the_format_of_a_new_cluster() {
    let nodes = start(3).await;
    for node in &nodes {
        // There is a leader once a read has succeeded.
        assert_eq!(node.db().get("key").await.unwrap(), None);
        let lookup = ReadRequest::TimesToLive(vec![Bytes::from("key")]);
        let found = node.kv().lookup(ReadAt::Stale, lookup).await.unwrap();
        assert_eq!(found.value, ReadResponse::TimesToLive(vec![None]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_answers_updates_and_lookups() {
    let nodes = start(1).await;
    let kv = nodes[0].kv();
    let mut pipeline = kv.pipeline().unwrap();
    let then = vec![Step::put("a", "1"), Step::put("b", "2"), Step::put("c", "3")];
    let update = WriteRequest::Transaction(Transaction { then, ..Transaction::default() });
    let mut answers = Vec::new();
    let KeyRange { from, to } = KeyRange::all();
    let scan = ScanSpec { from, to, reverse: false, limit: 2, values: true };
    let calls = [
        Call::Update { update: update.clone(), once: None },
        Call::Update { update, once: None },
        Call::Lookup { at: ReadAt::Linearizable, lookup: ReadRequest::Count(KeyRange::all()) },
        Call::Lookup { at: ReadAt::Linearizable, lookup: ReadRequest::Open { scan, hold: Duration::from_secs(60) } },
    ];
    for (number, call) in (0..).zip(calls) {
        pipeline.push(number, call);
        pipeline.submit();
        let polled = poll_fn(|cx| pipeline.poll_answers(cx, &mut answers));
        tokio::time::timeout(DEADLINE, polled).await.unwrap();
    }
    let answers: Vec<_> = answers.into_iter().map(|(number, answer)| (number, answer.unwrap())).collect();
    for answer in &answers[..2] {
        assert!(
            matches!(&answer.1, Answer::Updated(WriteResponse::Transaction(Outcome { held: true, .. }))),
            "{answer:?}"
        );
    }
    assert!(
        matches!(&answers[2], (2, Answer::Found(read)) if read.value == coracle::level::store::ReadResponse::Count(3))
    );
    let Answer::Found(opened) = &answers[3].1 else { panic!("{:?}", answers[3]) };
    // The scan has more keys, so its revision stays readable.
    kv.contains_many(ReadAt::Revision(opened.revision), Vec::new()).await.unwrap();
    kv.release(opened.revision).await.unwrap();
    assert!(kv.contains_many(ReadAt::Revision(opened.revision), Vec::new()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn handles_of_a_node_share_their_sessions() {
    const HANDLES: u64 = 200;
    let nodes = start(1).await;
    let first = nodes[0].db().put("k", "v").await.unwrap();
    for _ in 1..HANDLES {
        nodes[0].db().put("k", "v").await.unwrap();
    }
    let last = nodes[0].db().put("k", "v").await.unwrap();
    let mut log = nodes[0].subscribe(Index(first.0));
    let mut commands = 0;
    while log.next().await.unwrap().unwrap().index.0 < last.0 {
        commands += 1;
    }
    // With a session for each handle, there would be twice as many.
    assert!(commands < HANDLES + HANDLES / 2, "{commands} commands");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ends_on_a_node_that_has_lost_the_cluster() {
    let network = MemoryNetwork::new();
    let nodes = start_in(&network, 3).await;
    let spec = WatchSpec { range: KeyRange::all(), after: None, values: true };
    let mut watch = nodes[0].kv().watch(spec);
    poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap().unwrap();
    network.isolate(1);
    let end = async {
        loop {
            if let Err(error) = poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap() {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(DEADLINE, end).await.unwrap();
    assert!(matches!(&error, Error::Unavailable(why) if why.contains("leader")), "{error:?}");
}

/// State machine that counts its commands.
struct Count(Arc<AtomicU64>);

impl Machine for Count {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        self.0.fetch_add(1, Ordering::SeqCst);
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn save(&self) -> Bytes {
        Bytes::new()
    }

    fn load(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_value_store_does_not_touch_a_custom_state_machine() {
    let count = Arc::new(AtomicU64::new(0));
    let machine = InMemory::new(Count(count.clone()));
    let node = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
    let node = node.state_machine(machine).build().await.unwrap();
    node.propose("x").await.unwrap();
    let db: Level = node.db();
    let spec = WatchSpec { range: KeyRange::all(), after: None, values: true };
    let mut watch = node.kv().watch(spec);
    let errors = [
        db.put("k", "v").await.unwrap_err(),
        db.get("k").await.unwrap_err(),
        db.put_if_absent("k", "v").await.unwrap_err(),
        db.count(..).await.unwrap_err(),
        db.prefix("").collect_all().await.unwrap_err(),
        db.snapshot().await.unwrap_err(),
        poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap().unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(&error, Error::Unsupported(why) if why.contains("Node::propose")), "{error:?}");
    }
    assert_eq!(count.load(Ordering::SeqCst), 1);
}
