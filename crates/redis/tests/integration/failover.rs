//! Writes while the cluster has no leader, or loses replies.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use coracle_level::{
    Error, MemoryKv, Result,
    procedure::LocalReplica,
    store::{self, Answer, Call, ChangeStream, Kv, KvExt, SessionId, WatchSpec, WriteRequest},
};
use tokio::{sync::Notify, time::timeout};

use crate::common::{Client, DEADLINE, start, wait_for_clients};

/// Fault of the next write.
enum Fault {
    LostReply,
    Rejected(Error),
}

#[derive(Default)]
struct Cluster {
    kv: MemoryKv,
    faults: Mutex<VecDeque<Fault>>,
    /// Whether entries that write the key `jobs` find no leader.
    rejects_pops: AtomicBool,
    has_rejected: Notify,
    sessions: AtomicUsize,
    /// Whether procedures run optimistically, as on a store in another process.
    is_remote: bool,
}

impl Cluster {
    async fn start() -> (Arc<Cluster>, SocketAddr) {
        Cluster::start_with(false).await
    }

    async fn start_with(is_remote: bool) -> (Arc<Cluster>, SocketAddr) {
        let cluster = Arc::new(Cluster { is_remote, ..Cluster::default() });
        (cluster.clone(), start(cluster).await)
    }

    fn inject(&self, faults: impl IntoIterator<Item = Fault>) {
        self.faults.lock().unwrap().extend(faults);
    }

    async fn write<T>(&self, write: impl Future<Output = Result<T>>) -> Result<T> {
        let fault = self.faults.lock().unwrap().pop_front();
        match fault {
            None => write.await,
            Some(Fault::LostReply) => write.await.and(Err(Error::Unknown("the leader changed".to_owned()))),
            Some(Fault::Rejected(error)) => Err(error),
        }
    }
}

#[async_trait::async_trait]
impl store::Kv for Cluster {
    async fn call(&self, call: Call) -> Result<Answer> {
        match &call {
            Call::Update { update: WriteRequest::Effects(effects), .. }
                if self.rejects_pops.load(Ordering::Relaxed) && effects.writes.iter().any(|(key, _)| key == "jobs") =>
            {
                self.has_rejected.notify_one();
                return Err(Error::NotLeader { leader: None });
            }
            Call::Commit { .. } | Call::Update { .. } => return self.write(Kv::call(&self.kv, call)).await,
            Call::OpenSession => _ = self.sessions.fetch_add(1, Ordering::Relaxed),
            _ => {}
        }
        Kv::call(&self.kv, call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        Kv::watch(&self.kv, spec)
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Kv::replica(&self.kv).filter(|_| !self.is_remote)
    }
}

fn no_space() -> Fault {
    Fault::Rejected(Error::NoSpace("no space".to_owned()))
}

#[tokio::test]
async fn c22_every_kind_of_write_returns_its_original_reply_after_an_election() {
    for is_remote in [false, true] {
        lose_each_reply(is_remote).await;
    }
}

async fn lose_each_reply(is_remote: bool) {
    let (cluster, address) = Cluster::start_with(is_remote).await;
    let mut client = Client::connect(address).await;
    // The first procedure on a remote store finds out its format.
    assert_eq!(client.ask("LLEN jobs").await, ":0");
    let long = "x".repeat(1000);
    let (set_long, long) = (format!("SET long {long}"), format!("\"{long}\""));
    for (requests, expected) in [
        ("INCR n", &[":1"][..]),
        ("RPUSH jobs a b c d e", &[":5"]),
        ("LPOP jobs", &["\"a\""]),
        ("BLPOP jobs 0", &["[\"jobs\", \"b\"]"]),
        ("BLMOVE jobs running LEFT LEFT 0", &["\"c\""]),
        ("APPEND log x", &[":1"]),
        (&set_long, &["+OK"]),
        ("GETDEL long", &[&long]),
        ("MULTI\r\nINCR n\r\nEXEC", &["+OK", "+QUEUED", "[:2]"]),
        ("MULTI\r\nAPPEND log y\r\nEXEC", &["+OK", "+QUEUED", "[:2]"]),
        ("EVAL \"return redis.call('INCR', 'n')\" 0", &[":3"]),
        ("RPUSH jobs f", &[":3"]),
        ("FLUSHALL", &["+OK"]),
    ] {
        cluster.inject([Fault::LostReply, Fault::Rejected(Error::NotLeader { leader: None })]);
        client.send(format!("{requests}\r\n")).await;
        for expected in expected {
            assert_eq!(client.reply().await, *expected, "{requests}");
        }
        assert!(cluster.faults.lock().unwrap().is_empty(), "{requests}");
    }
}

#[tokio::test]
async fn large_command_that_cannot_stage_its_rows_says_that_it_had_no_effect() {
    let (cluster, address) = Cluster::start().await;
    let mut client = Client::connect(address).await;
    // The port retries for ten seconds, and then returns the last error.
    cluster.inject((0..10_000).map(|_| Fault::Rejected(Error::Unknown("the leader changed".to_owned()))));
    let reply = client.ask_long("RPUSH jobs", vec!["x".repeat(1 << 20); 3]).await;
    assert!(reply.starts_with("-CLUSTERDOWN ") && reply.ends_with("had no effect"), "{reply}");
    assert_eq!(Client::connect(address).await.ask("LLEN jobs").await, ":0");
}

#[tokio::test]
async fn connections_share_their_sessions() {
    let (cluster, address) = Cluster::start().await;
    for count in 1..=20 {
        assert_eq!(Client::connect(address).await.ask("INCR n").await, format!(":{count}"));
    }
    assert_eq!(cluster.sessions.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn pipeline_ends_at_a_write_that_fails_with_a_retryable_error() {
    let (cluster, address) = Cluster::start().await;
    let mut client = Client::connect(address).await;
    cluster.inject([no_space()]);
    let rest = "APPEND log x\r\nBLPOP jobs 0\r\nMULTI\r\nINCR n\r\nEXEC\r\nFLUSHALL\r\n";
    client.send(format!("{}{rest}", "INCR n\r\n".repeat(300))).await;
    assert_eq!(client.reply().await, "-MISCONF no space");
    let rejected = "-CLUSTERDOWN unavailable: an earlier write in the pipeline failed";
    for expected in [rejected; 301].into_iter().chain(["+OK", "+QUEUED", rejected, rejected, "closed"]) {
        assert_eq!(client.reply().await, expected);
    }
    assert_eq!(Client::connect(address).await.ask("DBSIZE").await, ":0");
}

#[tokio::test]
async fn reads_behind_a_failed_write_fail_too() {
    let (cluster, address) = Cluster::start().await;
    let mut client = Client::connect(address).await;
    cluster.inject([Fault::LostReply, Fault::Rejected(Error::Closed)]);
    client.send("INCR n\r\nGET n\r\nLLEN jobs\r\n").await;
    for expected in ["-UNKNOWN", "-CLUSTERDOWN", "-CLUSTERDOWN", "closed"] {
        let reply = client.reply().await;
        assert!(reply.starts_with(expected), "{reply}");
    }
}

#[tokio::test]
async fn read_after_an_unknown_outcome_waits_for_the_fence() {
    for (consistency, expected) in [("LINEARIZABLE", "-CLUSTERDOWN"), ("LEASE", "-CLUSTERDOWN"), ("STALE", "\"1\"")] {
        let (cluster, address) = Cluster::start().await;
        let mut client = Client::connect(address).await;
        assert_eq!(client.ask(&format!("CLIENT CONSISTENCY {consistency}")).await, "+OK");
        // The last fault fails the fence.
        cluster.inject([Fault::LostReply, Fault::Rejected(Error::Closed), Fault::Rejected(Error::Closed)]);
        assert!(client.ask("INCR n").await.starts_with("-UNKNOWN"));
        assert!(client.ask("GET n").await.starts_with(expected), "{consistency}");
        assert_eq!(client.ask("GET n").await, "\"1\"");
    }
}

#[tokio::test]
async fn client_that_waits_for_each_reply_continues_after_a_failed_write() {
    let (cluster, address) = Cluster::start().await;
    let mut client = Client::connect(address).await;
    cluster.inject([no_space()]);
    assert_eq!(client.ask("INCR n").await, "-MISCONF no space");
    assert_eq!(client.ask("INCR n").await, ":1");

    cluster.kv.close_session(SessionId(1)).await.unwrap();
    assert!(client.ask("INCR n").await.starts_with("-UNKNOWN"));
    assert_eq!(client.ask("INCR n").await, ":2");
}

#[tokio::test]
async fn blocking_pop_takes_nothing_for_a_client_that_left_during_an_election() {
    for command in ["BLPOP jobs 0", "BLMOVE jobs running LEFT LEFT 0"] {
        let (cluster, address) = Cluster::start().await;
        let (mut worker, mut other) = (Client::connect(address).await, Client::connect(address).await);
        assert_eq!(other.ask("RPUSH jobs x").await, ":1");
        cluster.rejects_pops.store(true, Ordering::Relaxed);
        worker.send(format!("{command}\r\n")).await;
        timeout(DEADLINE, cluster.has_rejected.notified()).await.unwrap();
        drop(worker);
        wait_for_clients(&mut other, "connected_clients", 1).await;
        // The executor works in order, so it has finished with the pop by the time it commits this.
        assert_eq!(other.ask("APPEND log x").await, ":1");
        cluster.rejects_pops.store(false, Ordering::Relaxed);
        assert_eq!(other.ask("LPOP jobs").await, "\"x\"", "{command}");
    }
}
