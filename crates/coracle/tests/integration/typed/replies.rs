//! The replies that sessions keep for retries: their size and their expiry, also in the key-value store (C22).

use coracle::{
    level::store::KvExt,
    level::{
        Error, Step, Transaction,
        store::{Call, IdempotencyKey, WriteRequest},
    },
};
use coracle_node::internal::propose_unchecked;
use coracle_typed::{
    internal::Encoding,
    wire::{self, Response},
};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const LARGE: usize = 500_000;

async fn backup_bytes(node: &Node) -> usize {
    let mut bytes = Vec::new();
    node.backup().await.unwrap().write_to(&mut bytes).await.unwrap();
    bytes.len()
}

#[tokio::test(start_paused = true)]
async fn callers_fetch_the_replies_that_a_batch_has_no_room_for() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let counters = [0, 1, 2].map(|index| handle::<1>(&cluster, index));
    for counter in &counters {
        counter.propose(Command::Pad(LARGE)).await.unwrap();
    }
    // While no disk completes a write, all commands gather for one batch.
    (0..3).for_each(|index| cluster.stall_disk(index));
    let commands = counters.iter().flat_map(|counter| (0..30).map(|_| counter.propose(Command::Pad(LARGE))));
    let (replies, ()) = tokio::join!(futures_util::future::try_join_all(commands), async {
        sleep(Duration::from_millis(50)).await;
        cluster.heal();
    });
    let mut replies = replies.unwrap();
    replies.sort_unstable_by_key(|(count, _)| *count);
    assert!(replies.iter().map(|(count, padding)| (*count, padding.len())).eq((4..94).map(|count| (count, LARGE))));
}

fn quiet(_: usize, builder: Builder) -> Builder {
    builder
        .verify_interval(None)
        .heartbeat_interval(Duration::from_secs(1))
        .election_timeout(Duration::from_secs(5)..=Duration::from_secs(10))
}

fn read_large() -> Transaction {
    Transaction { conditions: Vec::new(), then: vec![Step::Get("large".into())], otherwise: Vec::new() }
}

/// Sends a command with a large reply as a client with its own session would, and returns whether it was answered.
async fn send(node: &Node, session: Index, sequence: u64) -> bool {
    let once = Some(IdempotencyKey { session: coracle::level::store::SessionId(session.0), sequence, floor: 0 });
    let payload = Encoding::Lossless.encode_checked(&Command::Pad(LARGE)).unwrap();
    let command = wire::Command::Apply { once, version: 1, encoding: Encoding::Lossless, payload: &payload };
    let reply = node.propose(command.encode()).await.unwrap().data;
    match Response::decode(&reply) {
        Some(Response::Done(_)) => true,
        Some(Response::SessionExpired) => false,
        other => panic!("unexpected {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn c22_idle_reply_expires_within_an_hour_and_its_command_never_runs_again() {
    let cluster = TestCluster::start_with(3, |index, builder| counter::<1>(index, quiet(index, builder))).await;
    handle::<1>(&cluster, 0).propose(Command::Increment).await.unwrap();
    let open = wire::Command::Open(Default::default()).encode();
    let session = cluster.node(0).propose(open).await.unwrap().index;
    assert!(send(&cluster.node(0), session, 1).await);
    sleep(HOUR / 4).await;
    assert!(send(&cluster.node(0), session, 1).await, "a recent reply is kept");
    for index in 0..3 {
        cluster.node(index).read_barrier().await.unwrap();
        cluster.node(index).snapshot().await.unwrap();
        cluster.restart(index).await;
    }
    cluster.converge().await;
    assert!(backup_bytes(&cluster.node(0)).await > LARGE);

    sleep(HOUR).await;
    let last_index = cluster.node(0).group().raft_status().last_index;
    sleep(HOUR).await;
    assert_eq!(cluster.node(0).group().raft_status().last_index, last_index, "the cluster is idle again");
    for node in cluster.nodes() {
        assert!(backup_bytes(&node).await < LARGE);
    }
    assert!(!send(&cluster.node(1), session, 1).await);
    assert!(send(&cluster.node(1), session, 2).await, "an idle client keeps its session");
    assert_eq!(handle::<1>(&cluster, 0).query(()).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn c26_replies_expire_only_once_the_format_allows_it() {
    let held = |index, builder| counter::<1>(index, quiet(index, builder)).hold_format(19);
    let cluster = TestCluster::start_with(1, held).await;
    handle::<1>(&cluster, 0).propose(Command::Pad(LARGE)).await.unwrap();
    let last_index = cluster.node(0).read_barrier().await.unwrap();
    sleep(HOUR).await;
    assert_eq!(cluster.node(0).group().raft_status().last_index, last_index);
    let early = coracle::level::machine::internal::ReplyExpiry(last_index).encode();
    let reply = propose_unchecked(cluster.node(0).group(), early).await.unwrap().data;
    assert_eq!(Response::decode(&reply), Some(Response::Undecodable));
    assert!(backup_bytes(&cluster.node(0)).await > LARGE);

    cluster.reconfigure(|index, builder| counter::<1>(index, quiet(index, builder)));
    cluster.restart(0).await;
    sleep(HOUR).await;
    assert!(backup_bytes(&cluster.node(0)).await < LARGE);
}

#[tokio::test(start_paused = true)]
async fn c22_idle_key_value_replies_expire_too() {
    for (format, is_expired) in [(19, false), (coracle::core::FORMAT_MAX, true)] {
        let cluster = TestCluster::start_with(1, move |index, builder| quiet(index, builder).hold_format(format)).await;
        let db = cluster.node(0).db();
        db.put("large", vec![7; LARGE]).await.unwrap();
        let kv = cluster.node(0).kv();
        let once = Some(IdempotencyKey { session: kv.open_session().await.unwrap(), sequence: 1, floor: 0 });
        let read = Call::Update { update: WriteRequest::Transaction(read_large()), once };
        kv.call(read.clone()).await.unwrap();
        db.del("large").await.unwrap();
        sleep(HOUR).await;
        assert_eq!(backup_bytes(&cluster.node(0)).await < LARGE, is_expired);
        assert_eq!(matches!(kv.call(read).await, Err(Error::SessionExpired(_))), is_expired);
        db.put("small", "").await.unwrap();
    }
}

/// Runs 256 callers whose eight replies of 100 KB each do not fit in one session.
async fn call_concurrently<F: Future<Output = ()> + Send + 'static>(cluster: &TestCluster, call: impl Fn() -> F) {
    cluster.set_state_checks(false);
    (0..3).for_each(|index| cluster.delay(index, Duration::from_millis(1)));
    let mut callers = JoinSet::new();
    for _ in 0..256 {
        let calls = [(); 8].map(|()| call());
        callers.spawn(async move {
            for call in calls {
                call.await;
            }
        });
    }
    callers.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn c22_large_replies_slow_their_callers_down() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let counter = handle::<1>(&cluster, cluster.follower().await);
    let call = || {
        let counter = counter.clone();
        async move { assert_eq!(counter.propose(Command::Pad(100_000)).await.unwrap().1.len(), 100_000) }
    };
    call_concurrently(&cluster, call).await;
    assert_eq!(counter.query(()).await, Ok(256 * 8));
}

#[tokio::test(start_paused = true)]
async fn c22_large_key_value_replies_slow_their_callers_down() {
    let cluster = TestCluster::start(3).await;
    let db = cluster.node(cluster.leader().await).db();
    db.put("large", vec![7; 100_000]).await.unwrap();
    let call = || {
        let db = db.clone();
        let mut transaction = read_large();
        transaction.then.push(Step::Increment("count".into(), 1));
        async move { assert!(db.transact(transaction).await.unwrap().succeeded()) }
    };
    call_concurrently(&cluster, call).await;
    assert_eq!(db.get("count").await.unwrap().unwrap(), "2048");
}
