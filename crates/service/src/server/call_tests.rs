//! Remote waits, callers, and JSON calls over HTTP.

use std::collections::VecDeque;

use coracle::{
    client::ClientOptions,
    level::auth::{UserCommand, UserRole},
    prelude::*,
    testing::TestCluster,
    typed::RemoteHandle,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
};

use super::typed_tests::{Counter, add_user, as_user, connect, grpc, patient, serve_all, typed};
use crate::{Port, Server, TypedAccess};

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    jobs: VecDeque<Job>,
    takes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Job {
    text: String,
}

#[coracle::machine(name = "jobs")]
impl Queue {
    /// Adds a job, and returns its sender.
    pub fn add(&mut self, context: &mut ApplyContext, job: Job) -> Option<(String, bool)> {
        self.jobs.push_back(job);
        context.caller().map(|caller| (caller.name().to_owned(), caller.is_admin()))
    }

    #[wait(available)]
    pub fn take(&mut self) -> Option<Job> {
        self.takes += 1;
        self.jobs.pop_front()
    }

    #[retired]
    pub fn clear(&mut self) {
        self.jobs.clear();
    }

    pub fn available(&self) -> usize {
        self.jobs.len()
    }

    pub fn takes(&self) -> usize {
        self.takes
    }

    pub fn first(&self) -> Option<Job> {
        self.jobs.front().cloned()
    }
}

fn job(text: &str) -> Job {
    Job { text: text.to_owned() }
}

async fn start(nodes: usize) -> (TestCluster, Vec<Server>) {
    let machine = |_, builder: Builder| builder.state_machine(Typed::new(Queue::default())).key_value_store(true);
    let cluster = TestCluster::start_with(nodes, machine).await;
    let access = || {
        let access = TypedAccess::<Queue>::default().commands(|user, _| user == "worker");
        access.queries(|_, query| !matches!(query, QueueQuery::First {}))
    };
    let servers = serve_all(&cluster, |_| grpc().http("127.0.0.1:0").typed_with(access())).await;
    (cluster, servers)
}

fn remote(servers: &[Server], options: ClientOptions) -> QueueClient<RemoteHandle<Queue>> {
    QueueClient::new(RemoteHandle::new(connect(servers, options), Queue::NAME))
}

async fn add_users(cluster: &TestCluster) {
    add_user(&cluster.node(0), "root", UserRole::Admin).await;
    add_user(&cluster.node(0), "worker", UserRole::Backup).await;
    add_user(&cluster.node(0), "guest", UserRole::Backup).await;
    cluster.converge().await;
}

#[tokio::test]
async fn c42_remote_waits_share_a_stream_and_each_job_wakes_one_worker() {
    let (_cluster, servers) = start(1).await;
    let jobs = remote(&servers, patient());
    let worker = |jobs: QueueClient<_>| async move { jobs.take().wait().await.unwrap() };
    let mut workers: JoinSet<_> = (0..300).map(|_| worker(jobs.clone())).collect();
    for text in ["a", "b", "c"] {
        jobs.add(job(text)).await.unwrap();
        assert_eq!(workers.join_next().await.unwrap().unwrap(), job(text));
    }
    // On an overloaded machine, a few permits may expire before their commands arrive.
    assert!((3..30).contains(&jobs.takes().await.unwrap()));
    workers.shutdown().await;
    let large = job(&"x".repeat(1 << 20));
    let (first, _) = tokio::join!(jobs.first().wait(), jobs.add(large.clone()));
    assert_eq!(first.unwrap(), large);
}

#[tokio::test]
async fn c42_remote_wait_continues_when_its_node_fails() {
    let (cluster, mut servers) = start(3).await;
    let jobs = remote(&servers, patient());
    let mut counts = jobs.available().watch();
    assert_eq!(counts.next().await, Some(Ok(0)));
    let leader = cluster.leader().await;
    let fail_over = async {
        jobs.takes().await.unwrap();
        // The server keeps running, so only the node's own check can end the wait.
        cluster.isolate(leader);
        jobs.add(job("a")).await.unwrap();
    };
    assert_eq!(tokio::join!(counts.next(), fail_over).0, Some(Ok(1)));
    cluster.heal();
    cluster.converge().await;
    let leader = cluster.leader().await;
    let crash = async {
        jobs.takes().await.unwrap();
        drop(servers.remove(leader));
        cluster.crash(leader).await;
        jobs.add(job("b")).await.unwrap();
    };
    assert_eq!(tokio::join!(counts.next(), crash).0, Some(Ok(2)));
}

#[tokio::test]
async fn c39_waits_pass_the_access_rules_and_end_with_their_user() {
    let (cluster, servers) = start(1).await;
    add_users(&cluster).await;
    let guest = remote(&servers, as_user("guest"));
    assert!(matches!(guest.first().wait().await, Err(TypedError::Denied(_))));
    let mut counts = guest.available().watch();
    assert_eq!(counts.next().await, Some(Ok(0)));
    let remove = async {
        guest.takes().await.unwrap();
        let command = UserCommand::Remove { name: "guest".to_owned() };
        cluster.node(0).kv().users().unwrap().administer(command).await.unwrap();
    };
    let (end, ()) = tokio::join!(counts.next(), remove);
    assert!(matches!(end, Some(Err(TypedError::Denied(_)))), "{end:?}");
}

#[tokio::test]
async fn c44_caller_is_the_authenticated_user() {
    let (cluster, servers) = start(1).await;
    assert_eq!(remote(&servers, patient()).add(job("")).await, Ok(None));
    add_users(&cluster).await;
    for (name, is_admin) in [("root", true), ("worker", false)] {
        assert_eq!(remote(&servers, as_user(name)).add(job("")).await, Ok(Some((name.to_owned(), is_admin))));
        let response = post(&servers[0], "add", &bearer(name), r#"{"job":{"text":""}}"#).await;
        assert_eq!(response, (200, format!("[\"{name}\",{is_admin}]")));
    }
    let mut commands = cluster.node(0).typed::<Queue>().unwrap().subscribe(coracle::typed::Index(1));
    assert_eq!(commands.next().await.unwrap().unwrap().caller, None);
    assert_eq!(commands.next().await.unwrap().unwrap().caller.unwrap().name(), "root");
}

#[tokio::test]
async fn c39_node_refuses_a_retired_command_from_an_older_worker() {
    let (_cluster, servers) = start(1).await;
    let old = RemoteHandle::<super::typed_tests::Other<1>>::new(connect(&servers, patient()), Queue::NAME);
    let refused = old.propose(serde_json::json!({ "clear": {} })).await;
    assert!(matches!(&refused, Err(TypedError::Refused(why)) if why.contains("retired")), "{refused:?}");
}

const JSON: &str = "Content-Type: application/json\r\n";

fn bearer(token: &str) -> String {
    format!("{JSON}Authorization: Bearer {token}\r\n")
}

/// Sends a request, and returns the response's status and body.
async fn request(server: &Server, line: &str, headers: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(server.address(Port::Http).unwrap()).await.unwrap();
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let head = format!("{line} HTTP/1.1\r\n{host}Connection: close\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The server may reset a connection whose body it has not read.
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8(response).unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.trim_end().to_owned())
}

async fn post(server: &Server, method: &str, headers: &str, body: &str) -> (u16, String) {
    request(server, &format!("POST /call/{method}"), headers, body).await
}

#[tokio::test]
async fn http_lists_calls_and_waits_for_methods() {
    let (_cluster, servers) = start(1).await;
    let server = &servers[0];
    let methods: serde_json::Value = serde_json::from_str(&request(server, "GET /call", "", "").await.1).unwrap();
    let names: Vec<_> = methods.as_array().unwrap().iter().map(|method| method["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["add", "take", "available", "takes", "first"]);
    assert_eq!(methods[0]["arguments"], serde_json::json!([{ "name": "job", "type": "Job", "since": 1 }]));
    assert_eq!(methods[0]["docs"], "Adds a job, and returns its sender.");
    assert_eq!(post(server, "take", JSON, "").await, (200, "null".to_owned()));
    for waiting in ["take?wait", "first?wait"] {
        let add = post(server, "add", JSON, "\u{feff}{\"job\": {\"text\": \"\\u001b\"}}\r\n");
        let (found, _) = tokio::join!(post(server, waiting, JSON, ""), add);
        assert_eq!(found, (200, r#"{"text":"\u001b"}"#.to_owned()));
    }
    assert_eq!(post(server, "available", JSON, "{}").await, (200, "1".to_owned()));
}

#[tokio::test]
async fn c39_http_refuses_bad_calls_without_an_effect() {
    let (cluster, servers) = start(1).await;
    let server = &servers[0];
    let valid = r#"{"job":{"text":""}}"#;
    let other_site = format!("{JSON}Host: example.com\r\n");
    for (method, headers, body, status, reason) in [
        ("add", JSON, r#"{"job":{"text":"","txet":"x"}}"#, 400, "unknown field \"txet\""),
        ("add", JSON, r#"{"job":{"text":""},"more":1}"#, 400, "unknown field `more`"),
        ("add", JSON, r#"{"job":{"text":1}}"#, 400, "add.job.text: invalid type: integer `1`"),
        ("add", JSON, "{}", 400, "missing field `job`"),
        ("add", JSON, "[1]", 400, "as an object: {\"job\": Job}"),
        ("add", JSON, "{job}", 400, "invalid JSON"),
        ("add?wait", JSON, valid, 400, "has no #[wait]"),
        ("available?wait", JSON, "", 400, "returns no Option"),
        ("add?job=1", JSON, valid, 400, "the only option is ?wait"),
        ("clear", JSON, "", 400, "unknown method"),
        ("add", "Content-Type: text/plain\r\n", valid, 415, "application/json"),
        ("add", &other_site, valid, 403, "unrecognized host"),
        ("add", JSON, &" ".repeat((1 << 20) + 1), 413, "too large"),
    ] {
        let response = post(server, method, headers, body).await;
        assert!(response.0 == status && response.1.contains(reason), "{method}: {response:?}");
    }
    assert_eq!(request(server, "GET /call/take", "", "").await.0, 405);
    add_users(&cluster).await;
    assert_eq!(post(server, "add", JSON, valid).await.0, 401);
    assert_eq!(request(server, "GET /call", "", "").await.0, 401);
    assert_eq!(post(server, "add", &bearer("guest"), valid).await.0, 403);
    assert_eq!(post(server, "first", &bearer("guest"), "").await.0, 403);
    assert_eq!(post(server, "first?wait", &bearer("guest"), "").await.0, 403);
    assert_eq!(post(server, "available", &bearer("guest"), "").await, (200, "0".to_owned()));
}

#[tokio::test]
async fn http_calls_a_hand_written_machine_with_whole_requests() {
    let cluster = TestCluster::start_with(1, typed).await;
    let server = Server::builder().http("127.0.0.1:0").typed::<Counter>().serve(&cluster.node(0)).await.unwrap();
    assert_eq!(post(&server, "command", JSON, r#"{"Add":{"amount":2}}"#).await, (200, "\"2\"".to_owned()));
    assert_eq!(post(&server, "query", JSON, "").await, (200, "2".to_owned()));
}

#[tokio::test]
async fn c34_waiting_http_calls_leave_connections_for_health_checks() {
    let cluster = TestCluster::of(1, Queue::default).await;
    let builder = Server::builder().http("127.0.0.1:0").connections_max(16).typed::<Queue>();
    let server = builder.serve(&cluster.node(0)).await.unwrap();
    let mut waits: FuturesUnordered<_> = (0..9).map(|_| post(&server, "first?wait", JSON, "")).collect();
    let refused = waits.next().await.unwrap();
    assert!(refused.0 == 503 && refused.1.contains("too many waiting calls"), "{refused:?}");
    assert_eq!(request(&server, "GET /health/live", "", "").await.0, 200);
    assert_eq!(post(&server, "add", JSON, r#"{"job":{"text":""}}"#).await.0, 200);
    assert_eq!(waits.map(|(status, _)| status).collect::<Vec<_>>().await, [200; 8]);
}

#[derive(Default, Serialize, Deserialize)]
struct Gauge {
    places: u8,
}

#[derive(Serialize, Deserialize)]
enum Unit {
    Meters,
    Feet,
}

#[coracle::machine(name = "gauge")]
impl Gauge {
    pub fn echo(&self, narrow: f32, wide: f64, _unit: Unit) -> (f32, f64) {
        (narrow, wide)
    }

    pub fn grid(&self) -> std::collections::BTreeMap<(u8, u8), bool> {
        [((1, 2), true)].into()
    }

    pub fn release(&mut self) {
        self.places += 1;
    }

    #[wait(free)]
    pub fn acquire(&mut self) -> Option<()> {
        self.places = self.places.checked_sub(1)?;
        Some(())
    }

    pub fn free(&self) -> u8 {
        self.places
    }
}

#[tokio::test(start_paused = true)]
async fn json_call_changes_no_argument_and_drops_no_result() {
    let cluster = TestCluster::of(1, Gauge::default).await;
    let call = async |method, arguments: &str, wait| {
        let result = crate::json::call(&cluster.handle::<Gauge>(), method, arguments.as_bytes(), wait).await;
        result.map_or_else(|error| error.to_string(), |result| result.to_string())
    };
    for (arguments, expected) in [
        (r#"{"narrow":0.5,"wide":2.2250738585072011e-308,"unit":"Feet"}"#, "[0.5,2.225073858507201e-308]"),
        (r#"{"narrow":1e300,"wide":1,"unit":"Feet"}"#, "invalid arguments: echo.narrow: number out of range"),
        (r#"{"narrow":1,"narrow":2,"wide":1,"unit":"Feet"}"#, "invalid arguments: echo: duplicate field `narrow`"),
        (r#"{"narrow":1,"wide":1,"unit":1}"#, "invalid arguments: echo.unit: expected value"),
    ] {
        assert_eq!(call("echo", arguments, false).await, expected);
    }
    assert_eq!(call("grid", "", false).await, "[[[1,2],true]]");
    assert_eq!(call("release", "", false).await, "null");
    let acquired = tokio::time::timeout(std::time::Duration::from_secs(60), call("acquire", "", true)).await;
    assert_eq!(acquired.unwrap(), r#"{"Some":null}"#);
}
