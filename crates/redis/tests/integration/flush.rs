//! Commands that empty database 0, which other APIs share.

use std::{future::pending, ops::Bound, sync::Arc, time::Duration};

use async_trait::async_trait;
use coracle::testing::TestCluster;
use coracle_level::{
    Condition, KeyRange, LeaseId, Level, MemoryKv, Outcome, Result, Step, Transaction, WriteBatch,
    history::{HistoryCommand, Operand, Relation, Retention},
    store::{self, Answer, Call, ChangeStream, Kv, KvExt, WatchSpec, WriteRequest},
};
use coracle_redis::{Member, Server, Topology};
use tokio::{net::TcpListener, sync::watch};

use crate::{
    common::{Client, start},
    lists::expect,
};

/// Checks that every way to empty database 0 is refused with this cause, and that other databases can be emptied.
async fn expect_refusals(client: &mut Client, cause: &str) {
    expect(client, "SET kept 1 -> +OK\nSELECT 1 -> +OK\nSET other 1 -> +OK\nSELECT 0 -> +OK").await;
    for request in ["FLUSHDB", "FLUSHALL ASYNC", "SWAPDB 0 1", "SWAPDB 2 0"] {
        let mut replies = vec![client.ask(request).await];
        replies.push(client.ask(&format!("EVAL \"return redis.pcall(unpack(ARGV))\" 0 {request}")).await);
        expect(client, &format!("MULTI -> +OK\n{request} -> +QUEUED")).await;
        replies.push(client.ask("EXEC").await);
        for reply in replies {
            assert!(reply.contains("-ERR database 0 is shared") && reply.contains(cause), "{request}: {reply}");
        }
    }
    let script = "SELECT 1 -> +OK\nEXISTS other -> :1\nSWAPDB 1 2 -> +OK\nSELECT 2 -> +OK\nFLUSHDB -> +OK";
    expect(client, &format!("{script}\nDBSIZE -> :0\nSELECT 0 -> +OK\nEXISTS kept -> :1")).await;
}

async fn acquire_lock(db: &Level) -> coracle_level::Lease {
    let lease = db.grant(Duration::from_secs(3600)).await.unwrap();
    let then = vec![Step::Put { key: "lock".into(), value: "".into(), expiry: (&lease).into() }];
    db.kv().update(WriteRequest::Transaction(Transaction { then, ..Transaction::default() }), None).await.unwrap();
    lease
}

/// A store without a replica in this process, in which a lock is acquired just before each transaction that begins with
/// such a step.
struct Remote(Arc<dyn Kv>, fn(&Step) -> bool);

fn is_clear(step: &Step) -> bool {
    matches!(step, Step::Clear { .. })
}

#[async_trait::async_trait]
impl store::Kv for Remote {
    async fn call(&self, call: Call) -> Result<Answer> {
        if let Call::Update { update: WriteRequest::Transaction(transaction), .. } = &call
            && transaction.then.first().is_some_and(self.1)
        {
            acquire_lock(&Level::new(self.0.clone())).await;
        }
        self.0.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.0.watch(spec)
    }
}

#[tokio::test]
async fn flush_is_refused_only_while_a_key_has_a_lease() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    let address = start(kv).await;
    let mut client = Client::connect(address).await;
    let lease = acquire_lock(&db).await;
    expect_refusals(&mut client, "locks").await;
    expect(&mut client, "EXISTS lock -> :1").await;

    lease.revoke().await.unwrap();
    let _without_keys = db.grant(Duration::from_secs(3600)).await.unwrap();
    let mut subscriber = Client::connect(address).await;
    subscriber.ask("SUBSCRIBE news").await;
    expect(&mut client, "SWAPDB 0 1 -> +OK\nSET a 1 -> +OK\nFLUSHALL -> +OK\nDBSIZE -> :0").await;
}

#[tokio::test]
async fn lock_that_is_acquired_during_a_flush_survives() {
    let mut client = Client::connect(start(Arc::new(Remote(Arc::new(MemoryKv::new()), is_clear))).await).await;
    assert!(client.ask("FLUSHDB").await.contains("locks"));
    expect(&mut client, "EXISTS lock -> :1").await;
    expect_refusals(&mut client, "locks").await;
}

/// Writes more keys than an entry may check one by one.
async fn fill(kv: &Arc<dyn Kv>, prefix: &str) {
    for part in 0..11 {
        let mut batch = WriteBatch::new();
        (0..9200).for_each(|number| _ = batch.put(format!("{prefix}{part}-{number}"), ""));
        Level::new(kv.clone()).write(batch).await.unwrap();
    }
}

#[tokio::test]
async fn lock_that_is_acquired_during_a_large_flush_survives() {
    let cluster = TestCluster::start(1).await;
    // The store in memory has a format in which the entry cannot check that many keys.
    for kv in [cluster.node(0).kv(), Arc::new(MemoryKv::new())] {
        fill(&kv, "a").await;
        let mut client = Client::connect(start(Arc::new(Remote(kv, is_clear))).await).await;
        let reply = client.ask_long("FLUSHDB", []).await;
        assert!(reply.contains("locks"), "{reply}");
        expect(&mut client, "EXISTS lock a0-0 -> :2").await;
    }
}

#[tokio::test]
async fn key_that_gets_a_lease_during_a_flush_in_steps_survives() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    fill(&kv, "z").await;
    let remote = Remote(kv, |step| matches!(step, Step::Delete(_)));
    let mut client = Client::connect(start(Arc::new(remote)).await).await;
    expect(&mut client, "SET lock free -> +OK").await;
    let reply = client.ask_long("FLUSHDB", []).await;
    assert!(reply.contains("locks"), "{reply}");
    expect(&mut client, "EXISTS lock z0-0 -> :2").await;
}

#[tokio::test]
async fn large_database_is_flushed_in_steps_while_an_older_format_is_held() {
    let cluster = TestCluster::start_with(1, |_, builder| builder.hold_format(19)).await;
    let kv = cluster.node(0).kv();
    fill(&kv, "a").await;
    let mut client = Client::connect(start(kv).await).await;
    assert_eq!(client.ask_long("FLUSHDB", []).await, "+OK");
    expect(&mut client, "DBSIZE -> :0").await;
}

#[tokio::test]
async fn lease_condition_sees_exactly_the_visible_keys_in_a_range_of_any_size() {
    let cluster = TestCluster::start(1).await;
    let kv = cluster.node(0).kv();
    fill(&kv, "a").await;
    let _lease = acquire_lock(&cluster.node(0).db()).await;
    let run = async |conditions, then| {
        let transaction = Transaction { conditions, then, otherwise: Vec::new() };
        Outcome::try_from(kv.update(WriteRequest::Transaction(transaction), None).await.unwrap()).unwrap().held
    };
    let is_unleased = async |range| {
        run(vec![Condition::Compare(range, Relation::Equal, Operand::Lease(LeaseId(0)))], Vec::new()).await
    };
    let bounds = ["a", "lock", "m"].into_iter().flat_map(|key| [Bound::Included(key), Bound::Excluded(key)]);
    let bounds: Vec<_> = bounds.chain([Bound::Unbounded]).collect();
    for (from, to) in bounds.iter().flat_map(|from| bounds.iter().map(move |to| (*from, *to))) {
        let range = KeyRange::new::<&str>((from, to));
        assert_eq!(is_unleased(range.clone()).await, !range.contains(b"lock"), "{range:?}");
    }
    // A large clear only hides the lock.
    run(Vec::new(), vec![Step::clear(KeyRange::all())]).await;
    assert!(is_unleased(KeyRange::all()).await);
}

/// A node whose member surveys count themselves, and wait until the flag is set.
struct SlowSurvey(watch::Sender<(usize, bool)>);

#[async_trait]
impl Topology for SlowSurvey {
    fn leader(&self) -> Option<u64> {
        Some(1)
    }

    async fn leader_changed(&self, _: Option<u64>) {
        pending().await
    }

    async fn members(&self) -> Vec<Member> {
        self.0.send_modify(|(count, _)| *count += 1);
        self.0.subscribe().wait_for(|(_, may_end)| *may_end).await.unwrap();
        Pair(Some(false)).members().await
    }
}

#[tokio::test]
async fn slow_member_survey_for_a_flush_does_not_delay_other_procedures() {
    let cluster = TestCluster::start(1).await;
    let survey = watch::Sender::new((0, false));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut flusher = Client::connect(listener.local_addr().unwrap()).await;
    let mut other = Client::connect(listener.local_addr().unwrap()).await;
    let server = Server::new(cluster.node(0).kv()).topology(Arc::new(SlowSurvey(survey.clone())));
    tokio::spawn(server.serve(listener, pending()));
    expect(&mut flusher, "SET old 1 -> +OK\nMULTI -> +OK\nFLUSHDB -> +QUEUED").await;
    flusher.send("EXEC\r\n").await;
    survey.subscribe().wait_for(|(count, _)| *count > 0).await.unwrap();
    expect(&mut other, "APPEND old 2 -> :2\nAPPEND old 3 -> :3").await;
    survey.send_modify(|(_, may_end)| *may_end = true);
    assert_eq!(flusher.reply().await, "[+OK]");
    expect(&mut other, "DBSIZE -> :0").await;
}

/// This node, which serves no etcd clients, and another one with this answer.
struct Pair(Option<bool>);

#[async_trait]
impl Topology for Pair {
    fn leader(&self) -> Option<u64> {
        Some(1)
    }

    async fn leader_changed(&self, _: Option<u64>) {
        pending().await
    }

    async fn members(&self) -> Vec<Member> {
        let member = |(id, serves_etcd)| {
            let mut member = Member::default();
            (member.id, member.is_self, member.serves_etcd) = (id, id == 1, serves_etcd);
            (member.is_voter, member.is_reachable, member.has_leader) = (true, true, true);
            member
        };
        [(1, Some(false)), (2, self.0)].map(member).into()
    }
}

#[tokio::test]
async fn flush_is_refused_if_any_member_may_serve_etcd() {
    for (serves_etcd, has_history, is_refused) in
        [(Some(true), false, true), (Some(false), true, false), (None, true, true), (None, false, false)]
    {
        let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
        if has_history {
            Level::new(kv.clone()).change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = Client::connect(listener.local_addr().unwrap()).await;
        tokio::spawn(Server::new(kv).topology(Arc::new(Pair(serves_etcd))).serve(listener, pending()));
        match is_refused {
            true => expect_refusals(&mut client, "etcd").await,
            false => expect(&mut client, "SET a 1 -> +OK\nFLUSHDB -> +OK\nDBSIZE -> :0").await,
        }
    }
}
