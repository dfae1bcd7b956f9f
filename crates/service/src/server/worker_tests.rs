//! Remote workers during deploys, outages and restores, and with large responses.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use coracle::{
    testing::TestCluster,
    typed::{ApplyContext, RemoteHandle, Typed, TypedError, TypedMachine},
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::typed_tests::{ADD, Command, Counter, connect, counter, grpc, patient, serve_all, typed};
use crate::{Port, Server};

/// Replies with the command's and the state's version. Its releases differ only in a bug fix.
#[derive(Default, Serialize, Deserialize)]
struct Release<const VERSION: u32> {
    commands: u64,
    migrations: u64,
}

impl<const VERSION: u32> TypedMachine for Release<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = ();
    type Reply = (u32, u32);
    type Query = ();
    type Answer = (u64, u64);

    fn apply(&mut self, (): (), context: &mut ApplyContext) -> (u32, u32) {
        self.commands += 1;
        (context.version(), context.state_version())
    }

    fn query(&self, (): ()) -> (u64, u64) {
        (self.commands, self.migrations)
    }

    fn migrate(&mut self, _: u32) {
        self.migrations += 1;
    }
}

fn release<const VERSION: u32>(_: usize, builder: coracle::Builder) -> coracle::Builder {
    builder.state_machine(Typed::new(Release::<VERSION>::default())).state_machine_name("counter")
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_old_worker_keeps_its_version_while_a_bug_fix_is_deployed() {
    let cluster = TestCluster::start_with(3, release::<1>).await;
    cluster.node(0).typed::<Release<1>>().unwrap().propose(()).await.unwrap();
    cluster.reconfigure(|index, builder| release::<2>(index, builder).leader_priority(1));
    cluster.restart(1).await;
    cluster.restart(2).await;
    cluster.wait_until("a new node to lead", async || cluster.leader().await != 0).await;
    let builder = |index| if index == 0 { grpc().typed::<Release<1>>() } else { grpc().typed::<Release<2>>() };
    let mut servers = serve_all(&cluster, builder).await;
    assert_eq!(counter::<Release<1>>(&servers, patient()).propose(()).await, Ok((1, 1)), "the old node serves it");

    // No node accepts the command while the last old one restarts.
    servers.remove(0).shutdown().await;
    let worker = counter::<Release<1>>(&servers, patient());
    let (reply, _) = tokio::join!(worker.propose(()), cluster.restart(0));
    assert_eq!(reply, Ok((1, 2)));
    assert_eq!(counter::<Release<2>>(&servers, patient()).propose(()).await, Ok((2, 2)));
    assert_eq!(worker.propose(()).await, Ok((1, 2)));
    assert_eq!(worker.query(()).await, Ok((5, 1)));
    let versionless = counter::<super::typed_tests::Other<0>>(&servers, patient()).propose(().into()).await;
    assert!(matches!(versionless, Err(TypedError::Refused(_))), "{versionless:?}");
}

/// Stops a server, and serves `cluster`'s first node at its address.
async fn replace(server: Server, cluster: &TestCluster) -> Server {
    let address = server.address(Port::Grpc).unwrap().to_string();
    server.shutdown().await;
    Server::builder().grpc(&address).typed::<Counter>().serve(&cluster.node(0)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn c22_worker_gets_a_final_error_from_a_cluster_that_has_replaced_its_own() {
    let old = TestCluster::start_with(1, typed).await;
    let new = TestCluster::start_with(1, typed).await;
    let mut servers = serve_all(&old, |_| grpc().typed::<Counter>()).await;
    let worker = counter::<Counter>(&servers, patient());
    worker.propose(ADD).await.unwrap();
    let _server = replace(servers.remove(0), &new).await;
    for error in [worker.query(()).await.unwrap_err(), worker.propose(ADD).await.unwrap_err()] {
        assert!(matches!(error, TypedError::ClusterChanged(_)), "{error:?}");
    }
    assert_eq!(new.node(0).typed::<Counter>().unwrap().query(()).await, Ok(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn c22_cluster_has_changed_only_once_none_of_its_nodes_responds() {
    let old = TestCluster::start_with(2, typed).await;
    let new = TestCluster::start_with(1, typed).await;
    let mut servers = serve_all(&old, |_| grpc().typed::<Counter>()).await;
    let mut options = patient();
    options.status = options.deadline;
    let worker = counter::<Counter>(&servers, options);
    worker.propose(ADD).await.unwrap();
    let _server = replace(servers.remove(0), &new).await;
    assert_eq!(worker.query(()).await, Ok(1));

    let worker = worker.with_timeout(Duration::from_secs(1));
    old.stop(0).await;
    old.wait_until("the loss of the quorum", async || worker.query(()).await.is_err()).await;
    let outage = worker.query(()).await;
    assert!(matches!(outage, Err(TypedError::Unavailable(_))), "{outage:?}");

    servers.remove(0).shutdown().await;
    new.wait_until("a final error", async || matches!(worker.query(()).await, Err(TypedError::ClusterChanged(_))))
        .await;
    let outcome = worker.propose(ADD).await;
    assert!(matches!(outcome, Err(TypedError::ClusterChanged(_))), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c21_command_that_may_have_committed_stays_unknown_when_the_cluster_changes() {
    let old = TestCluster::start_with(1, typed).await;
    let new = TestCluster::start_with(1, typed).await;
    let mut servers = serve_all(&old, |_| grpc().typed::<Counter>()).await;
    let worker = counter::<Counter>(&servers, patient());
    worker.propose(ADD).await.unwrap();
    let before = old.node(0).read_barrier().await.unwrap();
    old.stall_disk(0);
    let (outcome, _server) = tokio::join!(worker.propose(ADD), async {
        old.wait_until("the command to be appended", async || old.node(0).group().raft_status().last_index > before)
            .await;
        replace(servers.remove(0), &new).await
    });
    old.heal();
    assert!(matches!(outcome, Err(TypedError::Unknown(_))), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c21_command_that_never_had_a_connection_is_unavailable() {
    let cluster = TestCluster::start_with(1, typed).await;
    let mut servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let worker = counter::<Counter>(&servers, patient());
    worker.propose(ADD).await.unwrap();
    servers.remove(0).shutdown().await;
    let worker = worker.with_timeout(Duration::from_millis(500));
    assert!(worker.query(()).await.is_err());
    for timeout in [1, 30, 500] {
        let outcome = worker.with_timeout(Duration::from_millis(timeout)).propose(ADD).await;
        assert!(matches!(outcome, Err(TypedError::Unavailable(_))), "{outcome:?}");
    }
}

static QUERIES: AtomicU32 = AtomicU32::new(0);

/// Answers each query with this many bytes, and counts it.
#[derive(Default, Serialize, Deserialize)]
struct Printer;

impl TypedMachine for Printer {
    type Command = ();
    type Reply = ();
    type Query = usize;
    type Answer = String;

    fn apply(&mut self, (): (), _: &mut ApplyContext) {}

    fn query(&self, len: usize) -> String {
        QUERIES.fetch_add(1, Ordering::Relaxed);
        "x".repeat(len)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c34_large_query_runs_once_while_memory_is_free() {
    let printer =
        |_, builder: coracle::Builder| builder.state_machine(Typed::new(Printer)).state_machine_name("printer");
    let cluster = TestCluster::start_with(1, printer).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Printer>()).await;
    let mut options = patient();
    options.attempt = options.deadline;
    let worker = RemoteHandle::<Printer>::new(connect(&servers, options), "printer");
    for len in [10_000, 30_000, 4_000_000] {
        assert_eq!(worker.query(len).await.unwrap().len(), len);
        assert_eq!(QUERIES.swap(0, Ordering::Relaxed), 1, "{len} bytes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c22_callers_queue_for_replies_that_exceed_their_session() {
    let cluster = TestCluster::start_with(1, typed).await;
    cluster.set_state_checks(false);
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let worker = counter::<Counter>(&servers, patient());
    let mut callers = JoinSet::new();
    for _ in 0..128 {
        let worker = worker.clone();
        callers.spawn(async move {
            for _ in 0..3 {
                assert_eq!(worker.propose(Command::Echo(500_000)).await.map(|reply| reply.len()), Ok(500_000));
            }
        });
    }
    callers.join_all().await;
    let entries = cluster.node(0).group().raft_status().last_index.0;
    assert!(entries < 4 * 128 * 3, "the callers have retried instead of waiting: {entries} entries");
}

#[test]
fn c39_old_workers_command_may_have_a_field_that_the_nodes_have_removed() {
    #[derive(Serialize, Deserialize)]
    struct Sale {
        price: u8,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct Till;
    impl TypedMachine for Till {
        const VERSION: u32 = 2;
        type Command = Sale;
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, _: Sale, _: &mut ApplyContext) {}

        fn query(&self, (): ()) {}
    }
    let check = |version| coracle::internal::CheckedCommand::new::<Till>(b"\x82\xa5price\x01\xa4note\xa1x", version);
    assert_eq!(check(1).map(|(sale, _)| sale.price).ok(), Some(1));
    assert!(check(2).is_err_and(|error| error.to_string().contains("unknown field \"note\"")));
}
