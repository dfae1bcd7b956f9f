//! Tests of the choice of nodes, and of retries after failures.

use std::{
    net::TcpListener,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::{Mode, Node, follower, leader, put, unused_address};
use bytes::Bytes;
use coracle_client::{Client, ClientOptions, ConnectError, pb};
use coracle_level::{
    Error, HandleOptions, Level, ReadAt, Revision,
    handle::Sessions,
    machine::wire::{Op, Txn},
    store::{IdempotencyKey, KvExt, SessionId},
};
use coracle_wait::until_async;

fn options() -> ClientOptions {
    let mut options = ClientOptions::default();
    options.attempt = Duration::from_millis(500);
    options
}

fn short_deadline() -> ClientOptions {
    let mut options = options().with_deadline(Duration::from_millis(600));
    options.status = Duration::from_millis(200);
    options
}

fn txn() -> Txn {
    Txn { ops: vec![put("k", "v")] }
}

fn once() -> Option<IdempotencyKey> {
    Some(IdempotencyKey { session: SessionId(3), sequence: 1, floor: 0 })
}

async fn get(client: &Client, at: ReadAt) -> Result<Option<Bytes>, Error> {
    let read = client.get_many(at, vec![Bytes::from_static(b"k")]).await?;
    Ok(read.value.into_iter().next().flatten().map(|value| value.value))
}

#[tokio::test]
async fn stopped_node_is_skipped() {
    let node = Node::start();
    let client = Client::connect_lazy([unused_address(), node.address()], options()).unwrap();
    assert_eq!(client.commit(txn(), None).await.unwrap().revision, Revision(7));
    assert_eq!(get(&client, ReadAt::Linearizable).await.unwrap(), Some(Bytes::from_static(b"v")));
    assert_eq!(get(&client, ReadAt::Stale).await.unwrap(), Some(Bytes::from_static(b"v")));
}

#[tokio::test]
async fn bounded_read_moves_on_from_a_node_that_cannot_guarantee_the_bound() {
    let (first, second) = (Node::start(), Node::start());
    first.set_status(leader(3, 1));
    let bounded = ReadAt::Bounded(Duration::from_millis(500));
    first.set(Mode::Fail(Error::NotLeader { leader: None }));
    let client = Client::connect([first.address(), second.address()], options()).await.unwrap();
    assert_eq!(get(&client, bounded).await.unwrap(), None);
    assert_eq!(get(&client, bounded).await.unwrap(), None);
    assert_eq!(second.reads(), 2, "further reads stay at the node that answered");
    second.set(Mode::Fail(Error::NotLeader { leader: None }));
    let client = Client::connect_lazy([first.address(), second.address()], short_deadline()).unwrap();
    assert!(matches!(get(&client, bounded).await, Err(Error::Unavailable(_))));
    assert!(first.reads() > 0);
}

#[tokio::test]
async fn requests_are_sent_to_the_leader_of_the_newest_term() {
    let (old, new) = (Node::start(), Node::start());
    old.set_status(leader(3, 1));
    new.set_status(leader(4, 1));
    // Either node may answer first.
    for _ in 0..30 {
        let client = Client::connect([old.address(), new.address()], options()).await.unwrap();
        client.commit(txn(), None).await.unwrap();
    }
    assert_eq!((old.commits(), new.commits()), (0, 30));
}

#[tokio::test]
async fn leader_is_discovered_only_in_the_same_cluster() {
    let (given, same_cluster, foreign) = (Node::start(), Node::start(), Node::start());
    same_cluster.set_status(leader(4, 1));
    foreign.set_status(leader(4, 2));
    given.set_status(follower(4, 1, &foreign.address()));
    let client = Client::connect([given.address()], options()).await.unwrap();
    client.commit(txn(), None).await.unwrap();
    assert_eq!((given.commits(), foreign.commits()), (1, 0));
    given.set_status(follower(4, 1, &same_cluster.address()));
    let client = Client::connect([given.address()], options()).await.unwrap();
    client.commit(txn(), None).await.unwrap();
    assert_eq!((given.commits(), same_cluster.commits()), (1, 1));
    assert_eq!(client.endpoints(), [given.address()]);
}

#[tokio::test]
async fn c22_nodes_of_a_minority_cluster_get_no_requests() {
    let (foreign, first, second) = (Node::start(), Node::start(), Node::start());
    foreign.set_status(leader(9, 2));
    first.set_status(leader(4, 1));
    second.set_status(follower(4, 1, &first.address()));
    for _ in 0..30 {
        let given = [foreign.address(), first.address(), second.address()];
        let client = Client::connect_lazy(given, options()).unwrap();
        client.commit(txn(), once()).await.unwrap();
    }
    assert_eq!((foreign.commits(), first.commits(), second.commits()), (0, 30, 0));
}

#[tokio::test]
async fn c22_endpoints_of_different_clusters_are_rejected_without_a_majority() {
    let (one, other) = (Node::start(), Node::start());
    one.set_status(leader(4, 0xa));
    other.set_status(leader(4, 0xb));
    let given = [one.address(), other.address()];
    let error = Client::connect(&given, options()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Mixed { .. }), "{error:?}");
    for part in [format!("{} to 000000000000000a", given[0]), format!("{} to 000000000000000b", given[1])] {
        assert!(error.to_string().contains(&part), "{error}");
    }
    let client = Client::connect_lazy(&given, options()).unwrap();
    assert_eq!(client.commit(txn(), once()).await.unwrap_err(), Error::Protocol(error.to_string()));
    assert_eq!((one.commits(), other.commits()), (0, 0));
}

#[tokio::test]
async fn commit_without_a_session_is_retried_after_a_not_leader_error() {
    let (first, second) = (Node::start(), Node::start());
    first.set(Mode::Fail(Error::NotLeader { leader: None }));
    let client = Client::connect_lazy([first.address(), second.address()], options()).unwrap();
    client.commit(txn(), None).await.unwrap();
    assert_eq!((first.commits(), second.commits()), (1, 1));
}

#[tokio::test]
async fn c21_write_is_unknown_at_the_handles_deadline_only_if_it_was_sent() {
    let mut node = Node::start();
    let options = ClientOptions::default().with_deadline(Duration::from_secs(60));
    let client = Client::connect([node.address()], options).await.unwrap();
    let sessions = Sessions::new(Arc::new(client));
    let db = |deadline| Level::with_sessions(&sessions, HandleOptions { deadline, ..HandleOptions::default() });
    db(Duration::from_secs(60)).put("k", "v").await.unwrap();
    let db = db(Duration::from_millis(300));
    node.set(Mode::Hang);
    let sent = db.put("k", "v").await;
    assert!(matches!(sent, Err(Error::Unknown(_))), "{sent:?}");

    node.kill();
    let is_refused = async || db.get("k").await.is_err_and(|error| error.to_string().contains("refused"));
    until_async("connections are refused", is_refused).await;
    let unsent = db.put("k", "v").await;
    assert!(matches!(unsent, Err(Error::Unavailable(_))), "{unsent:?}");

    // The connection never becomes usable, like one to a host that drops all packets.
    let _listener = TcpListener::bind(node.address).unwrap();
    let unsent = db.put("k", "v").await;
    assert!(matches!(unsent, Err(Error::Unavailable(_))), "{unsent:?}");
}

#[tokio::test]
async fn c21_commit_without_a_session_is_unknown_after_the_connection_broke() {
    let (mut first, second) = (Node::start(), Node::start());
    first.set(Mode::Hang);
    first.set_status(leader(4, 1));
    let client = Client::connect([first.address(), second.address()], options()).await.unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), None).await });
    until_async("the commit has arrived", async || first.commits() == 1).await;
    first.kill();
    let error = commit.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error:?}");
    assert_eq!(second.commits(), 0);
}

#[tokio::test]
async fn c22_commit_with_a_session_is_repeated_after_the_connection_broke() {
    let (mut first, second) = (Node::start(), Node::start());
    first.set(Mode::Hang);
    first.set_status(leader(4, 1));
    let client = Client::connect([first.address(), second.address()], options()).await.unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), once()).await });
    until_async("the commit has arrived", async || first.commits() == 1).await;
    first.kill();
    assert_eq!(commit.await.unwrap().unwrap().revision, Revision(7));
    assert_eq!(second.commits(), 1);
}

#[tokio::test]
async fn c21_commit_without_any_response_is_unknown() {
    let node = Node::start();
    node.set(Mode::Hang);
    let client = Client::connect_lazy([node.address()], short_deadline()).unwrap();
    let error = client.commit(txn(), once()).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error:?}");
}

#[tokio::test]
async fn c21_commit_stays_unknown_after_an_error_from_another_node() {
    for error in [
        Error::Protocol("the server does not support the call".to_owned()),
        Error::LimitExceeded { limit: "value_bytes_max".to_owned(), max: 1, got: 2 },
    ] {
        let (mut first, second) = (Node::start(), Node::start());
        first.set(Mode::Hang);
        first.set_status(leader(4, 1));
        second.set(Mode::Fail(error));
        let client = Client::connect([first.address(), second.address()], options()).await.unwrap();
        let commit = tokio::spawn(async move { client.commit(txn(), once()).await });
        until_async("the commit has arrived", async || first.commits() == 1).await;
        first.kill();
        let error = commit.await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Unknown(_)), "{error:?}");
    }
}

#[tokio::test]
async fn extreme_durations_are_accepted() {
    let node = Node::start();
    let mut options = ClientOptions::default().with_deadline(Duration::MAX);
    (options.attempt, options.status) = (Duration::MAX, Duration::MAX);
    let client = Client::connect_lazy([node.address()], options).unwrap();
    client.commit(txn(), None).await.unwrap();
    client.commit(txn(), once()).await.unwrap();
    assert_eq!(client.snapshot(Duration::MAX).await.unwrap(), Revision(7));
    assert_eq!(get(&client, ReadAt::Revision(Revision(7))).await.unwrap(), Some(Bytes::from_static(b"v")));
}

#[tokio::test]
async fn c21_unknown_outcome_from_a_node_is_returned_unchanged() {
    let node = Node::start();
    let error = Error::Unknown("the leader stepped down".to_owned());
    node.set(Mode::Fail(error.clone()));
    let client = Client::connect_lazy([node.address()], short_deadline()).unwrap();
    assert_eq!(client.commit(txn(), None).await, Err(error));
    assert_eq!(node.commits(), 1);
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let node = Node::start();
    let error = Error::NotAnInteger { key: "k".to_owned() };
    node.set(Mode::Fail(error.clone()));
    let client = Client::connect_lazy([node.address()], options()).unwrap();
    assert_eq!(client.commit(txn(), once()).await, Err(error));
    assert_eq!(node.commits(), 1);
}

#[tokio::test]
async fn busy_node_is_retried() {
    let node = Node::start();
    node.set(Mode::Fail(Error::Busy { retry_after: Duration::from_millis(20) }));
    let client = Client::connect_lazy([node.address()], options()).unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), None).await });
    until_async("the client retried", async || node.commits() > 1).await;
    node.set(Mode::Serve);
    commit.await.unwrap().unwrap();
}

#[tokio::test]
async fn c18_node_without_space_is_retried_until_the_deadline() {
    let node = Node::start();
    let no_space = "no space in /data: 4096 bytes are needed";
    node.set(Mode::Fail(Error::NoSpace(no_space.to_owned())));
    let client = Client::connect_lazy([node.address()], options()).unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), None).await });
    until_async("the client retried", async || node.commits() > 1).await;
    node.set(Mode::Serve);
    commit.await.unwrap().unwrap();

    node.set(Mode::Fail(Error::NoSpace(no_space.to_owned())));
    let options = options().with_deadline(Duration::from_millis(200));
    let client = Client::connect_lazy([node.address()], options).unwrap();
    // On a busy machine, an attempt may still be in progress at the deadline.
    until_async(
        "the client reports the lack of space",
        async || matches!(client.commit(txn(), None).await, Err(Error::NoSpace(text)) if text.contains(no_space)),
    )
    .await;
}

/// If all disks are full, there is no leader. One node reports the lack of space, the other one nothing or only the
/// missing leader.
#[tokio::test]
async fn c18_lack_of_space_is_reported_even_if_another_node_failed_last() {
    let no_space = "no space in /data: 4096 bytes are needed";
    let no_leader = || Mode::Fail(Error::NotLeader { leader: None });
    for other in [no_leader(), Mode::Fail(Error::Unavailable("no majority".to_owned())), Mode::Hang] {
        let (full, second) = (Node::start(), Node::start());
        full.set(Mode::Fail(Error::NoSpace(no_space.to_owned())));
        second.set(other);
        let mut options = options().with_deadline(Duration::from_millis(800));
        options.attempt = Duration::from_millis(150);
        let client = Client::connect_lazy([full.address(), second.address()], options).unwrap();
        let error = get(&client, ReadAt::Linearizable).await.unwrap_err();
        assert!(matches!(&error, Error::NoSpace(text) if text.contains(no_space)), "{error}");
        // A commit without a response from the silent node has an unknown outcome.
        let error = client.commit(txn(), once()).await.unwrap_err();
        assert!(matches!(&error, Error::NoSpace(text) | Error::Unknown(text) if text.contains(no_space)), "{error}");
    }
}

#[tokio::test]
async fn read_moves_on_from_a_silent_node() {
    let (first, second) = (Node::start(), Node::start());
    first.set(Mode::Hang);
    let client = Client::connect_lazy([first.address(), second.address()], options()).unwrap();
    assert_eq!(get(&client, ReadAt::Linearizable).await.unwrap(), None);
    assert_eq!((first.reads(), second.reads()), (1, 1));
}

#[tokio::test]
async fn hung_node_does_not_delay_requests_to_the_other_nodes() {
    // The system accepts the connections, and nothing reads them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (hung, node) = (listener.local_addr().unwrap().to_string(), Node::start());
    let member = |client_address| pb::Member { client_address, ..Default::default() };
    let members = vec![member(hung.clone()), member(node.address())];
    node.set_status(pb::StatusResponse { members, ..follower(3, 1, &hung) });
    let mut patient = options().with_deadline(Duration::from_secs(300));
    (patient.attempt, patient.status) = (Duration::from_secs(300), Duration::from_secs(300));
    for _ in 0..4 {
        // The client reads from a random node first.
        let client = Client::connect_lazy([hung.clone(), node.address()], patient.clone()).unwrap();
        let requests = async {
            client.commit(txn(), None).await.unwrap();
            get(&client, ReadAt::Stale).await.unwrap()
        };
        let read = tokio::time::timeout(Duration::from_secs(20), requests).await;
        assert_eq!(read.expect("the other node responds"), Some(Bytes::from_static(b"v")));
    }
}

#[tokio::test]
async fn commit_moves_on_from_a_hung_leader_to_its_successor() {
    let (old, new) = (Node::start(), Node::start());
    old.set_status(leader(4, 1));
    old.set(Mode::Hang);
    let mut patient = options().with_deadline(Duration::from_secs(300));
    patient.attempt = Duration::from_secs(300);
    let client = Client::connect([old.address(), new.address()], patient).await.unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), once()).await });
    until_async("the commit has arrived", async || old.commits() == 1).await;
    new.set_status(leader(5, 1));
    let committed = tokio::time::timeout(Duration::from_secs(20), commit).await;
    committed.expect("the commit reaches the new leader").unwrap().unwrap();
    assert_eq!(new.commits(), 1);
}

#[tokio::test]
async fn snapshot_is_read_from_its_node_and_lost_with_it() {
    let (mut first, second) = (Node::start(), Node::start());
    first.set_status(leader(4, 1));
    let client = Client::connect([first.address(), second.address()], options()).await.unwrap();
    let revision = client.snapshot(Duration::from_secs(60)).await.unwrap();
    // After a change of leadership, the snapshot stays on its node.
    second.set_status(leader(5, 1));
    first.set_status(follower(5, 1, &second.address()));
    assert_eq!(get(&client, ReadAt::Revision(revision)).await.unwrap(), None);
    assert_eq!((first.reads(), second.reads()), (1, 0));
    first.kill();
    assert_eq!(get(&client, ReadAt::Revision(revision)).await, Err(Error::SnapshotGone(revision)));
    assert_eq!(second.reads(), 0);
    client.release(revision).await.unwrap();
}

#[tokio::test]
async fn snapshot_survives_a_short_interruption() {
    let mut node = Node::start();
    let client = Client::connect([node.address()], options()).await.unwrap();
    let revision = client.snapshot(Duration::from_secs(60)).await.unwrap();
    node.kill();
    let read = get(&client, ReadAt::Revision(revision));
    let restart = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        node.restart();
    };
    assert_eq!(tokio::join!(read, restart).0, Ok(None));
}

#[tokio::test]
async fn request_to_one_node_waits_for_it_although_another_one_leads() {
    let (leading, slow) = (Node::start(), Node::start());
    leading.set_status(leader(4, 1));
    slow.set_status(pb::StatusResponse { node_id: 2, ..follower(4, 1, &leading.address()) });
    // This is longer than the time after which other requests move on.
    *slow.state.snapshot_time.lock().unwrap() = Duration::from_millis(800);
    let client = Client::connect([leading.address(), slow.address()], ClientOptions::default()).await.unwrap();
    client.take_snapshot(Some(2)).await.unwrap();
    assert_eq!(slow.operations(), 1);
}

#[test]
fn client_outlives_the_runtime_of_its_first_request() {
    let node = Node::start();
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let client = first.block_on(Client::connect([node.address()], ClientOptions::default())).unwrap();
    second.block_on(client.commit(txn(), None)).unwrap();
    drop(second);
    first.block_on(client.commit(txn(), None)).unwrap();
}

#[tokio::test]
async fn snapshot_is_released_on_its_node() {
    let node = Node::start();
    let client = Client::connect([node.address()], options()).await.unwrap();
    let revision = client.snapshot(Duration::from_secs(60)).await.unwrap();
    assert_eq!(*node.state.pinned.lock().unwrap(), [7]);
    client.release(revision).await.unwrap();
    assert!(node.state.pinned.lock().unwrap().is_empty());
}

#[tokio::test]
async fn unreachable_cluster_gives_an_error_at_the_deadline() {
    let client = Client::connect_lazy([unused_address()], short_deadline()).unwrap();
    let began = Instant::now();
    let error = client.commit(txn(), None).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable(why) if why.contains("gave up after 600 ms")), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(5), "deadline missed: {:?}", began.elapsed());
    let error = Client::connect([unused_address()], short_deadline()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn statuses_include_stopped_nodes_in_the_order_of_the_endpoints() {
    let node = Node::start();
    node.set_status(leader(4, 1));
    let endpoints = [unused_address(), node.address()];
    let client = Client::connect_lazy(&endpoints, options()).unwrap();
    let views = client.statuses().await;
    assert_eq!(views.iter().map(|view| view.endpoint.clone()).collect::<Vec<_>>(), endpoints);
    assert!(matches!(views[0].status, Err(Error::Unavailable(_))));
    assert_eq!(views[1].status.as_ref().unwrap().term, 4);
}

#[tokio::test]
async fn request_over_the_limit_is_not_sent() {
    let node = Node::start();
    let mut options = options();
    options.message_bytes_max = 100;
    let client = Client::connect_lazy([node.address()], options).unwrap();
    let ops = (0..20).map(|_| put("some key", "some value")).collect();
    let error = client.commit(Txn { ops }, None).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded { max: 100, .. }), "{error:?}");
    // The request for these increments is short enough, but the response with their sums may not be.
    let ops = vec![Op::Increment { key: Bytes::new(), by: 1 }; 11];
    let error = client.commit(Txn { ops }, None).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded { max: 100, got: 143, .. }), "{error:?}");
    assert_eq!(node.commits(), 0);
}

#[tokio::test]
async fn invalid_endpoints_are_rejected() {
    let none: [&str; 0] = [];
    assert_eq!(Client::connect_lazy(none, options()).unwrap_err(), ConnectError::NoEndpoints);
    let error = Client::connect_lazy(["localhost"], options()).unwrap_err();
    assert!(error.to_string().contains("missing port"), "{error}");
}
