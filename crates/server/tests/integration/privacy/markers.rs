//! Plants a marker in a key, a value and each kind of secret, makes each store fail and panic, and searches everything
//! that clients and operators can read for the marker.
//!
//! The nodes are embedded in a child process, so that the search also covers their log and the panic hook's output.

use std::{
    env, fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    sync::Arc,
    time::Duration,
};

use coracle::{Node, StoreOptions, open_store_with};
use coracle_service::{Port, Server};
use coracle_storage::faulty::{Fault, Faults, FaultyStore, Op};
use coracle_test_kit::redis::Redis;
use coracle_test_scope::{has_redis, redis_server};
use tokio::runtime::Runtime;

use crate::cli::run;

const MARKER: &str = "hunter2";
const PASSWORD: &str = "password-hunter2";
const TOKEN: &str = "token-hunter2-0123456789abcdef0123456789";
/// Text of the errors that [`FaultyStore`] returns, which stands for a library's.
const INTERNAL: &str = "injected fault";
/// Variable that passes the storage URL to the child process. `CASE` in it is replaced for each node.
const STORAGE: &str = "MARKER_TEST_STORAGE";

#[test]
fn failing_file_and_redb_storage_leaks_nothing() {
    let folder = tempfile::tempdir().unwrap();
    check(&format!("file:{}/CASE", folder.path().display()));
}

#[test]
fn failing_sled_storage_leaks_nothing() {
    let folder = tempfile::tempdir().unwrap();
    check(&format!("sled:{}/CASE", folder.path().display()));
}

#[test]
fn failing_redis_storage_leaks_nothing() {
    if has_redis() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("s");
        let user = ["--user", "node", "on", ">storage-hunter2", "~*", "&*", "+@all"];
        let _server = Redis::start(Command::new(redis_server()), folder.path(), &socket, &user).unwrap();
        check(&format!("redis+unix://{}?namespace=CASE&user=node&password=storage-hunter2", socket.display()));
    }
}

/// Runs [`child`] on a storage URL, and checks its output.
fn check(storage: &str) {
    let mut command = Command::new(env::current_exe().unwrap());
    let output =
        command.args(["privacy::markers::child", "--exact", "--nocapture"]).env(STORAGE, storage).output().unwrap();
    let replies = String::from_utf8_lossy(&output.stdout);
    let log = String::from_utf8_lossy(&output.stderr);
    let lines_with =
        |text: &str, part: &str| Vec::from_iter(text.lines().filter(|line| line.contains(part)).map(str::to_owned));
    assert!(output.status.success(), "{replies}\n{:#?}", Vec::from_iter(log.lines().rev().take(30)));
    for text in [&replies, &log] {
        assert_eq!(lines_with(text, MARKER), [""; 0]);
    }
    assert_eq!(lines_with(&replies, INTERNAL), [""; 0]);
    assert!(replies.contains("storage failed; see the node's log"), "{replies}");
    // The operator still learns the cause.
    for cause in [INTERNAL, "panicked at "] {
        assert!(log.contains(cause), "the log lacks {cause:?}");
    }
}

/// Writes all replies to standard output, and the log to standard error. Does nothing unless [`check`] has started it.
#[test]
fn child() {
    let Ok(storage) = env::var(STORAGE) else { return };
    tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).with_writer(io::stderr).init();
    let faults = [Fault::Error, Fault::Panic("a dump of the store: value-hunter2")];
    let cases = [Op::KvRead, Op::KvWrite, Op::LogWrite].into_iter().flat_map(|op| faults.map(|fault| (op, fault)));
    for (number, (op, fault)) in cases.enumerate() {
        println!("{op:?}: {}", fail_node(&storage.replace("CASE", &format!("n{number}")), op, fault));
    }
}

/// Starts a node, makes its store fail, and returns the replies on all ports and its status.
fn fail_node(storage: &str, op: Op, fault: Fault) -> String {
    let runtime = Runtime::new().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let faults = Faults::new(1);
    let store = open_store_with(&storage.parse().unwrap(), &StoreOptions::default().allow_weaker_durability(true));
    let store = Arc::new(FaultyStore::new(store.unwrap(), faults.clone()));
    let node = runtime.block_on(Node::builder().address("/ip4/127.0.0.1/tcp/0").store(store).build()).unwrap();
    let server = Server::builder().grpc("127.0.0.1:0").etcd(true).redis("127.0.0.1:0").http("127.0.0.1:0");
    let server = runtime.block_on(server.serve(&node)).unwrap();
    let [grpc, redis, http] = [Port::Grpc, Port::Redis, Port::Http].map(|port| server.address(port).unwrap());
    let cli = |timeout: &str, args: &[&str]| {
        run(&[&["--endpoints", &grpc.to_string(), "--credentials", &path("token"), "--timeout", timeout], args]
            .concat())
    };

    fs::write(path("token"), TOKEN).unwrap();
    assert_eq!(cli("60s", &["put", "private/key-hunter2", "value-hunter2"]).0, 0);
    assert_eq!(cli("60s", &["put", "public", "1"]).0, 0);
    runtime.block_on(add_admin(grpc));
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    let login = post(grpc, "/v3/auth/authenticate", "", &format!(r#"{{"name":"ada","password":"{TOKEN}"}}"#));
    let ticket = login.split_once(r#""token":""#).and_then(|(_, rest)| rest.split('"').next()).expect(&login);
    let etcd = format!("Authorization: {ticket}\r\n");
    let mut replies = exchange(redis, &format!("AUTH ada wrong-{PASSWORD}\r\nAUTH {PASSWORD} ada\r\nQUIT\r\n"));

    faults.chance(op, 1.0, fault);
    // The node survives a failure in these reads, so they come first.
    let (_, out, error) = cli("1s", &["backup", &path("backup")]);
    replies += &(out + &error);
    let commands = "EVAL \"return redis.call('GET', 'public')\" 0\r\nGET public\r\nINCR public\r\nINFO\r\nSLOWLOG GET";
    replies += &exchange(redis, &format!("AUTH ada {TOKEN}\r\n{commands}\r\nQUIT\r\n"));
    replies += &post(grpc, "/v3/kv/range", &etcd, r#"{"key":"cHVibGlj"}"#);
    replies += &post(grpc, "/v3/kv/put", &etcd, r#"{"key":"cHVibGlj","value":"Mg=="}"#);
    for args in [&["get", "public"][..], &["put", "public", "3"], &["status", "--json"], &["health"]] {
        let (_, out, error) = cli("300ms", args);
        replies += &(out + &error);
    }
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), node.stopped()).await }).unwrap();
    replies += &post(grpc, "/v3/maintenance/status", &etcd, "{}");
    for page in ["/key?key=public", "/metrics", "/health/live", "/health/ready"] {
        replies +=
            &exchange(http, &format!("GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{bearer}\r\n"));
    }
    // An application logs the full reason, as the server does.
    tracing::error!(reason = %runtime.block_on(node.stopped()), "node stopped");
    runtime.block_on(server.shutdown());
    format!("{replies}\n{:?}", node.status())
}

async fn add_admin(grpc: SocketAddr) {
    use coracle::client::{Client, ClientOptions, pb};

    let roles = Some(pb::UserRoles { roles: vec![pb::UserRole { right: "admin".into(), ..Default::default() }] });
    let (password, token) = (Some(PASSWORD.to_owned()), Some(TOKEN.to_owned()));
    let options = ClientOptions::default().with_deadline(Duration::from_secs(60));
    let client = Client::connect([grpc.to_string()], options).await.unwrap();
    client
        .set_user(pb::SetUserRequest { name: "ada".into(), roles, password, token, has_certificate: None })
        .await
        .unwrap();
}

fn post(address: SocketAddr, path: &str, headers: &str, body: &str) -> String {
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json");
    exchange(address, &format!("{head}\r\nContent-Length: {}\r\n{headers}\r\n{body}", body.len()))
}

/// Sends a request, and returns everything that arrives until the connection closes.
fn exchange(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    assert!(!response.is_empty(), "no response from {address}");
    String::from_utf8_lossy(&response).into_owned()
}
