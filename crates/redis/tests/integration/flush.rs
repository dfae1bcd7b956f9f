//! Commands that empty database 0, which other APIs share.

use std::{future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use coracle_level::{
    Level, MemoryKv, Result, Step, Transaction,
    history::{HistoryCommand, Retention},
    store::{self, Answer, Call, ChangeStream, Kv, WatchSpec, WriteRequest},
};
use coracle_redis::{Member, Server, Topology};
use tokio::net::TcpListener;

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

/// A store without a replica in this process, in which a lock is acquired just before each range deletion.
struct Remote(Arc<dyn Kv>);

impl store::Backend for Remote {
    async fn call(&self, call: Call) -> Result<Answer> {
        if let Call::Update { update: WriteRequest::Transaction(transaction), .. } = &call
            && matches!(transaction.then.first(), Some(Step::Clear { .. }))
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
    let mut client = Client::connect(start(Arc::new(Remote(Arc::new(MemoryKv::new())))).await).await;
    assert!(client.ask("FLUSHDB").await.contains("locks"));
    expect(&mut client, "EXISTS lock -> :1").await;
    expect_refusals(&mut client, "locks").await;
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
