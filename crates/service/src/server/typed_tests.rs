//! Remote handles to a typed state machine.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    Consistency, Node,
    client::{
        Client, ClientOptions, Credentials,
        pb::{self, typed_machine_client::TypedMachineClient},
        status::to_error,
    },
    level::{
        Error,
        auth::{UserChange, UserCommand, UserRole},
    },
    testing::TestCluster,
    typed::{ApplyContext, Protocol, RemoteHandle, Typed, TypedError, TypedMachine},
};
use futures_util::stream;
use prost::Message;
use serde::{Deserialize, Serialize};
use tonic::{Request, transport::Channel};

use crate::{Builder, Port, Server, TypedAccess, auth::secret::hash_token};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Counter(u64);

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Add {
        amount: u64,
    },
    /// Replies with this many bytes.
    Echo(usize),
    Fragile(#[serde(deserialize_with = "panic")] ()),
}

fn panic<'de, D: serde::Deserializer<'de>>(_: D) -> Result<(), D::Error> {
    panic!("the application's decoder is faulty")
}

impl TypedMachine for Counter {
    type Command = Command;
    type Reply = String;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, command: Command, _: &mut ApplyContext) -> String {
        self.0 += if let Command::Add { amount } = command { amount } else { 0 };
        if let Command::Echo(len) = command { "x".repeat(len) } else { self.0.to_string() }
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// A client's idea of the counter: it sends any JSON value, and claims this version.
pub(super) struct Other<const VERSION: u32>;

impl<const VERSION: u32> Protocol for Other<VERSION> {
    type Command = serde_json::Value;
    type Reply = String;
    type Query = serde_json::Value;
    type Answer = u64;

    fn required_version(_: &serde_json::Value) -> u32 {
        VERSION
    }
}

pub(super) const ADD: Command = Command::Add { amount: 1 };

pub(super) fn typed(_: usize, builder: coracle::Builder) -> coracle::Builder {
    builder.state_machine(Typed::new(Counter::default())).state_machine_name("counter")
}

pub(super) fn combined(index: usize, builder: coracle::Builder) -> coracle::Builder {
    typed(index, builder).key_value_store(true)
}

pub(super) fn grpc() -> Builder {
    Server::builder().grpc("127.0.0.1:0")
}

pub(super) async fn serve_all(cluster: &TestCluster, builder: impl Fn(usize) -> Builder) -> Vec<Server> {
    let mut servers = Vec::new();
    for (index, node) in cluster.nodes().iter().enumerate() {
        servers.push(builder(index).serve(node).await.unwrap());
    }
    servers
}

pub(super) fn connect(servers: &[Server], options: ClientOptions) -> Client {
    let endpoints = servers.iter().map(|server| server.address(Port::Grpc).unwrap().to_string());
    Client::connect_lazy(endpoints, options).unwrap()
}

pub(super) fn patient() -> ClientOptions {
    ClientOptions::default().with_deadline(Duration::from_secs(60))
}

pub(super) fn counter<M: Protocol>(servers: &[Server], options: ClientOptions) -> RemoteHandle<M> {
    RemoteHandle::new(connect(servers, options), "counter")
}

/// Adds a user whose token is its name.
pub(super) async fn add_user(node: &Node, name: &str, role: UserRole) {
    let change = UserChange { roles: Some(vec![role]), token: Some(hash_token(name)), ..UserChange::default() };
    let users = node.kv().users().unwrap();
    // A user command has no session, and a new store's leadership may still move.
    while let Err(error) = users.administer(UserCommand::Set { name: name.to_owned(), change: change.clone() }).await {
        assert!(error.has_unknown_outcome(), "{error}");
    }
}

pub(super) fn as_user(name: &str) -> ClientOptions {
    patient().with_credentials(Credentials::Token(name.to_owned()))
}

/// A client that chooses its own sessions.
struct Raw(TypedMachineClient<Channel>, &'static str);

impl Raw {
    async fn connect(server: &Server, user: &'static str) -> Raw {
        let address = format!("http://{}", server.address(Port::Grpc).unwrap());
        Raw(TypedMachineClient::connect(address).await.unwrap(), user)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {}", self.1).parse().unwrap());
        request
    }

    async fn open(&mut self) -> u64 {
        let request = self.request(pb::TypedSessionRequest { state_machine: "counter".to_owned() });
        self.0.open_session(request).await.unwrap().into_inner().session
    }

    async fn send(&mut self, session: u64, command: &'static [u8]) -> Result<(), Option<Error>> {
        let request = self.request(pb::TypedProposeRequest {
            state_machine: "counter".to_owned(),
            idempotency_key: Some(pb::IdempotencyKey { session, sequence: 1, floor: 0 }),
            version: 1,
            command: Bytes::from_static(command),
        });
        self.0.propose(request).await.map(drop).map_err(|status| to_error(&status))
    }
}

const ENCODED_ADD: &[u8] = b"\x81\xa3Add\x81\xa6amount\x01";

#[tokio::test(flavor = "multi_thread")]
async fn c39_commands_take_effect_once_although_the_leader_crashes() {
    let cluster = TestCluster::start_with(3, typed).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let handle = counter::<Counter>(&servers, patient());
    let work = |_| {
        let handle = handle.clone();
        tokio::spawn(async move {
            for _ in 0..25 {
                handle.propose(ADD).await.unwrap();
            }
        })
    };
    let workers = [(); 8].map(work);
    let stale = handle.with_consistency(Consistency::Stale);
    cluster.wait_until("some commands", async || stale.query(()).await.unwrap() >= 20).await;
    cluster.crash(cluster.leader().await).await;
    for worker in workers {
        worker.await.unwrap();
    }
    assert_eq!(handle.query(()).await, Ok(200));
    handle.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_request_that_would_change_its_meaning_appends_nothing() {
    let cluster = TestCluster::start_with(1, typed).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let same = counter::<Other<1>>(&servers, patient());
    let add = serde_json::json!({ "Add": { "amount": 1 } });
    assert_eq!(same.propose(add.clone()).await.unwrap(), "1");
    let mut raw = Raw::connect(&servers[0], "").await;
    let session = raw.open().await;
    let mut commands = cluster.node(0).subscribe(cluster.node(0).read_barrier().await.unwrap().next());

    for (command, reason) in [
        (serde_json::json!({ "Add": { "amount": 1, "note": "new" } }), "unknown field \"note\""),
        (serde_json::json!({ "Add": { "count": 1 } }), "amount"),
        (serde_json::json!("Reset"), "Reset"),
        (serde_json::json!({ "Fragile": null }), "panicked"),
    ] {
        let refused = same.propose(command).await;
        assert!(matches!(&refused, Err(TypedError::Refused(why)) if why.contains(reason)), "{refused:?}");
    }
    assert!(matches!(raw.send(session, b"\xc1T\x01\0\0\0\x01\0\0\0\x01").await, Err(Some(Error::Unsupported(_)))));
    assert!(matches!(same.query(7.into()).await, Err(TypedError::Refused(_))));
    let misnamed = RemoteHandle::<Counter>::new(connect(&servers, patient()), "seats").propose(ADD).await;
    assert!(matches!(&misnamed, Err(TypedError::Refused(why)) if why.contains("seats")), "{misnamed:?}");

    // A wider integer than this release would write.
    raw.send(session, b"\x81\xa3Add\x81\xa6amount\xcd\x00\x01").await.unwrap();
    assert!(commands.next().await.unwrap().unwrap().data.ends_with(ENCODED_ADD));
    let newer = counter::<Other<2>>(&servers, patient()).propose(add).await;
    assert!(matches!(&newer, Err(TypedError::Refused(why)) if why.contains("version 2")), "{newer:?}");
    assert_eq!(same.query(serde_json::Value::Null).await, Ok(2));
}

/// A state machine whose command `true` does not finish until the test releases it.
#[derive(Default, Serialize, Deserialize)]
struct Held;

static IS_HELD: AtomicBool = AtomicBool::new(false);
static RELEASED: OnceLock<()> = OnceLock::new();

/// Releases the command when it is dropped.
struct Hold;

impl Drop for Hold {
    fn drop(&mut self) {
        RELEASED.get_or_init(|| ());
    }
}

impl TypedMachine for Held {
    type Command = bool;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, holds: bool, _: &mut ApplyContext) {
        if holds {
            IS_HELD.store(true, Ordering::SeqCst);
            RELEASED.wait();
        }
    }

    fn query(&self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn c21_handle_finds_the_node_that_accepts_and_never_reports_a_refusal_after_an_unknown_outcome() {
    let held = |_, builder: coracle::Builder| builder.state_machine(Typed::new(Held)).state_machine_name("counter");
    let cluster = TestCluster::start_with(3, held).await;
    let accepting = cluster.follower().await;
    let builder = |index| if index == accepting { grpc().typed::<Held>() } else { grpc() };
    let mut servers = serve_all(&cluster, builder).await;
    let handle = counter::<Held>(&servers, patient());
    handle.propose(false).await.unwrap();

    let handle = handle.with_timeout(Duration::from_secs(10));
    // The command stays held to the end, because a dropped server can still deliver a reply while it shuts down.
    let _hold = Hold;
    let (outcome, ()) = tokio::join!(handle.propose(true), async {
        cluster.wait_until("the command to be committed", async || IS_HELD.load(Ordering::SeqCst)).await;
        drop(servers.remove(accepting));
    });
    assert!(matches!(outcome, Err(TypedError::Unknown(_))), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_of_other_nodes_do_not_end_a_request_that_an_unavailable_node_would_accept() {
    let hasty = |index, builder| typed(index, builder).options(|it| it.replica.leader_wait = Duration::from_millis(20));
    let cluster = TestCluster::start_with(3, hasty).await;
    let accepting = cluster.follower().await;
    let builder = |index| if index == accepting { grpc().typed::<Counter>() } else { grpc() };
    let mut servers = serve_all(&cluster, builder).await;
    let handle = counter::<Counter>(&servers, patient());
    handle.propose(ADD).await.unwrap();
    let node = cluster.node(accepting);
    cluster.isolate(accepting);
    cluster.wait_until("the node to miss its leader", async || node.status().leader.is_none()).await;
    let answer = handle.with_timeout(Duration::from_secs(5)).query(()).await;
    assert!(matches!(answer, Err(TypedError::Unavailable(_))), "{answer:?}");
    cluster.heal();
    assert_eq!(handle.query(()).await, Ok(1));

    servers.remove(accepting).shutdown().await;
    let answer = handle.query(()).await;
    assert!(matches!(answer, Err(TypedError::Refused(_))), "a node that is down is not awaited: {answer:?}");
}

/// A state machine whose only command needs its release's version.
#[derive(Default, Serialize, Deserialize)]
struct Release<const VERSION: u32>;

impl<const VERSION: u32> TypedMachine for Release<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): (), _: &mut ApplyContext) {}

    fn query(&self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn new_command_gets_a_definite_error_while_the_leader_runs_the_old_release() {
    let cluster = TestCluster::start_with(3, |index, builder| {
        let builder = builder.state_machine_name("counter");
        match index {
            0 => builder.state_machine(Typed::new(Release::<1>)).leader_priority(1),
            _ => builder.state_machine(Typed::new(Release::<2>)),
        }
    })
    .await;
    cluster.wait_until("the old node to lead", async || cluster.leader().await == 0).await;
    let builder = |index| if index == 0 { grpc().typed::<Release<1>>() } else { grpc().typed::<Release<2>>() };
    let servers = serve_all(&cluster, builder).await;
    let outcome = counter::<Release<2>>(&servers, patient()).propose(()).await;
    assert!(matches!(outcome, Err(TypedError::UnsupportedVersion { version: 2, .. })), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c34_large_reply_is_fetched_and_an_oversized_one_reports_its_effect() {
    let cluster = TestCluster::start_with(1, typed).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let mut options = patient();
    options.message_bytes_max = 3 << 20;
    let handle = counter::<Counter>(&servers, options.clone());
    assert_eq!(handle.propose(Command::Echo(2 << 20)).await.unwrap().len(), 2 << 20);
    assert!(matches!(handle.propose(Command::Echo(3 << 20)).await, Err(TypedError::Reply(_))));
    let large = counter::<Other<1>>(&servers, options).propose("x".repeat(3 << 20).into()).await;
    assert!(matches!(large, Err(TypedError::TooLarge { .. })), "{large:?}");
}

/// Answers each query with this many bytes.
#[derive(Default, Serialize, Deserialize)]
struct Padding;

impl TypedMachine for Padding {
    type Command = ();
    type Reply = ();
    type Query = usize;
    type Answer = String;

    fn apply(&mut self, (): (), _: &mut ApplyContext) {}

    fn query(&self, len: usize) -> String {
        "x".repeat(len)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c34_slow_reader_gets_more_answers_than_fit_in_the_budget() {
    const QUERIES: u64 = 200;
    let padding =
        |_, builder: coracle::Builder| builder.state_machine(Typed::new(Padding)).state_machine_name("padding");
    let cluster = TestCluster::start_with(1, padding).await;
    let servers = serve_all(&cluster, |_| grpc().client_memory(32 << 20).typed::<Padding>()).await;
    let one_mebibyte = Bytes::from_static(b"\xce\x00\x10\x00\x00");
    let query = pb::TypedQueryRequest { state_machine: "padding".to_owned(), at: None, query: one_mebibyte };
    let calls =
        (0..QUERIES).map(|id| pb::TypedCall { id, request: Some(pb::typed_call::Request::Query(query.clone())) });
    let requests = stream::iter([pb::TypedPipelineRequest { calls: calls.collect() }]);
    let mut replies = Raw::connect(&servers[0], "").await.0.pipeline(requests).await.unwrap().into_inner();
    let mut received = replies.message().await.unwrap().unwrap().replies;

    // An overdrawn budget would close the slow reader's connection. So does a pause of two seconds.
    let other = RemoteHandle::<Padding>::new(connect(&servers, patient()), "padding");
    assert_eq!(other.query(1).await.unwrap(), "x");
    while let Some(message) = replies.message().await.unwrap() {
        received.extend(message.replies);
    }
    received.retain(|reply| reply.encoded_len() > 1 << 20);
    assert_eq!(received.len() as u64, QUERIES);
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_open_stream_loses_its_access_with_its_user() {
    let cluster = TestCluster::start_with(1, combined).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let [anonymous, ada] = [patient(), as_user("ada")].map(|options| counter::<Counter>(&servers, options));
    anonymous.propose(ADD).await.unwrap();
    ada.propose(ADD).await.unwrap();
    add_user(&cluster.node(0), "ada", UserRole::Admin).await;
    assert!(matches!(anonymous.propose(ADD).await, Err(TypedError::Denied(_))));
    assert_eq!(ada.propose(ADD).await.unwrap(), "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_users_send_only_what_the_application_allows_and_use_only_their_own_sessions() {
    let cluster = TestCluster::start_with(1, combined).await;
    add_user(&cluster.node(0), "root", UserRole::Admin).await;
    add_user(&cluster.node(0), "ada", UserRole::Backup).await;
    add_user(&cluster.node(0), "bob", UserRole::Backup).await;
    let small = |_: &str, command: &Command| matches!(command, Command::Add { amount: 1 });
    let builder =
        |_| grpc().typed_with(TypedAccess::<Counter>::default().commands(small).queries(|user, ()| user == "ada"));
    let servers = serve_all(&cluster, builder).await;
    let handle = |options| counter::<Counter>(&servers, options);
    let is_denied = |error: Option<TypedError>| matches!(error, Some(TypedError::Denied(_)));
    assert!(is_denied(handle(patient()).propose(ADD).await.err()));
    assert!(is_denied(handle(as_user("ada")).propose(Command::Add { amount: 2 }).await.err()));
    assert!(is_denied(handle(as_user("bob")).query(()).await.err()));
    handle(as_user("root")).propose(Command::Add { amount: 10 }).await.unwrap();
    assert_eq!(handle(as_user("ada")).query(()).await, Ok(10));

    let session = Raw::connect(&servers[0], "ada").await.open().await;
    drop(servers);
    cluster.node(0).snapshot().await.unwrap();
    cluster.restart(0).await;
    cluster.converge().await;
    let servers = serve_all(&cluster, builder).await;
    let stolen = Raw::connect(&servers[0], "bob").await.send(session, ENCODED_ADD).await;
    assert!(matches!(stolen, Err(Some(Error::SessionExpired(_)))), "{stolen:?}");
    for user in ["ada", "ada", "root"] {
        Raw::connect(&servers[0], user).await.send(session, ENCODED_ADD).await.unwrap();
    }
    assert_eq!(cluster.node(0).typed::<Counter>().unwrap().query(()).await, Ok(11));
}

#[tokio::test(flavor = "multi_thread")]
async fn server_refuses_another_or_an_unnamed_state_machine() {
    let named = TestCluster::start_with(1, typed).await;
    assert!(matches!(grpc().typed::<Other<1>>().serve(&named.node(0)).await, Err(crate::Error::Typed(_))));
    let unnamed = TestCluster::start_with(1, |_, builder| builder.state_machine(Typed::new(Counter(0)))).await;
    assert!(matches!(grpc().typed::<Counter>().serve(&unnamed.node(0)).await, Err(crate::Error::UnnamedMachine)));
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_user_who_may_send_no_command_opens_no_session() {
    let cluster = TestCluster::start_with(1, combined).await;
    add_user(&cluster.node(0), "ada", UserRole::Admin).await;
    add_user(&cluster.node(0), "bob", UserRole::Backup).await;
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let mut raw = Raw::connect(&servers[0], "bob").await;
    let request = raw.request(pb::TypedSessionRequest { state_machine: "counter".to_owned() });
    assert!(matches!(to_error(&raw.0.open_session(request).await.unwrap_err()), Some(Error::PermissionDenied(_))));
}

/// Panics with its state in the message.
#[derive(Serialize, Deserialize)]
struct Indiscreet(String);

impl TypedMachine for Indiscreet {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): (), _: &mut ApplyContext) {
        panic!("cannot change {}", self.0)
    }

    fn query(&self, (): ()) {
        panic!("cannot read {}", self.0)
    }
}

#[tokio::test]
async fn panic_messages_do_not_reach_remote_clients() {
    let machine = Typed::new(Indiscreet("hunter2".to_owned()));
    let builder = Node::builder().address("/ip4/127.0.0.1/tcp/0").storage("memory:");
    let node = builder.state_machine(machine).state_machine_name("counter").build().await.unwrap();
    let servers = [grpc().typed::<Indiscreet>().serve(&node).await.unwrap()];
    let error = counter::<Indiscreet>(&servers, patient()).query(()).await.unwrap_err().to_string();
    assert!(error.contains("panicked") && !error.contains("hunter2"), "{error}");

    let hasty = counter::<Indiscreet>(&servers, ClientOptions::default().with_deadline(Duration::from_secs(2)));
    while node.is_running() {
        let error = hasty.propose(()).await.unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
    let error = hasty.query(()).await.unwrap_err().to_string();
    assert!(!error.contains("hunter2") && node.stopped().await.to_string().contains("hunter2"), "{error}");
}
