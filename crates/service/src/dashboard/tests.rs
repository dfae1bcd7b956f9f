//! Tests for the HTTP port, with an in-memory node and raw requests.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    BootstrapControl, Node,
    level::{
        Level, MemoryKv, Step,
        auth::{UserChange, UserCommand, UserRole},
        machine::wire::{Op, Txn},
        store::{Call, Kv, KvExt},
    },
};
use serde_json::{Value as Json, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{HttpPort, page};
use crate::{
    admin::LocalNode,
    auth::{AccessControl, secret::hash_token},
    listener::{PortSecurity, ServingTask},
};

const DEADLINE: Duration = Duration::from_secs(30);
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// An open port, which closes when this is dropped.
struct Port {
    address: SocketAddr,
    _tasks: (ServingTask, JoinSet<()>),
}

async fn open() -> (SocketAddr, HttpPort) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (
        listener.local_addr().unwrap(),
        HttpPort::open(listener, &PortSecurity::plaintext(false), false, 20, &BootstrapControl::default()),
    )
}

/// Opens a port that shows a new node and this store's keys.
async fn serve(node: &str, kv: &Arc<MemoryKv>) -> (Port, Node, AccessControl) {
    let node = Node::builder().address(node).storage("memory:").build().await.unwrap();
    let access = AccessControl::new(kv.clone(), None).unwrap();
    let ((address, port), mut feed) = (open().await, JoinSet::new());
    let task = port.start(&LocalNode::start(node.clone(), Default::default()), &access, None, None, &mut feed);
    (Port { address, _tasks: (task, feed) }, node, access)
}

async fn send(address: SocketAddr, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // In HTTP/1.0, closing the connection ends the response.
    stream.write_all(format!("{request}\r\n\r\n").as_bytes()).await.unwrap();
    stream
}

/// Returns the response with its head.
async fn get(address: SocketAddr, path: &str, headers: &str) -> String {
    let mut response = String::new();
    let mut stream = send(address, &format!("GET {path} HTTP/1.0\r\nHost: {address}{headers}")).await;
    timeout(DEADLINE, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

fn has_status(response: &str, status: u16) -> bool {
    response.split(' ').nth(1) == Some(status.to_string().as_str())
}

#[track_caller]
fn assert_status(response: &str, status: u16) {
    assert!(has_status(response, status), "expected {status}: {response}");
}

async fn wait_for(address: SocketAddr, path: &str, status: u16) {
    let begun = Instant::now();
    loop {
        let response = get(address, path, "").await;
        if has_status(&response, status) {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "deadline missed: {path} does not become {status}: {response}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn health_checks_show_the_state_of_the_node_without_a_login() {
    let (starting, _port) = open().await;
    assert_status(&get(starting, "/health/live", "").await, 200);
    for path in ["/health/ready", "/health/leader", "/", "/metrics"] {
        let response = get(starting, path, "").await;
        assert_status(&response, 503);
        assert!(response.ends_with("this node is starting\n"), "{response}");
    }

    let (port, node, access) = serve("/memory/9701", &Arc::new(MemoryKv::new())).await;
    let change =
        UserChange { roles: Some(vec![UserRole::Admin]), token: Some(hash_token(TOKEN)), ..UserChange::default() };
    access.users().unwrap().administer(UserCommand::Set { name: "ada".to_owned(), change }).await.unwrap();
    for check in ["live", "ready", "leader"] {
        wait_for(port.address, &format!("/health/{check}"), 200).await;
    }
    assert_status(&get(port.address, "/health/other", "").await, 404);
    node.shutdown().await;
    assert_status(&get(port.address, "/health/ready", "").await, 503);
}

#[tokio::test]
async fn everything_else_needs_a_login_once_there_are_users() {
    let (port, _node, access) = serve("/memory/9702", &Arc::new(MemoryKv::new())).await;
    let authorization = format!("\r\nAuthorization: Bearer {TOKEN}");
    for path in ["/", "/metrics"] {
        assert_status(&get(port.address, path, "").await, 200);
    }
    let change =
        UserChange { roles: Some(vec![UserRole::Admin]), token: Some(hash_token(TOKEN)), ..UserChange::default() };
    access.users().unwrap().administer(UserCommand::Set { name: "ada".to_owned(), change }).await.unwrap();
    for path in ["/", "/metrics", "/events", "/key?key=a", "/folder"] {
        let rejection = get(port.address, path, "").await;
        assert_status(&rejection, 401);
        assert!(rejection.contains("www-authenticate: Basic realm="), "{rejection}");
    }
    for path in ["/", "/metrics", "/key?key=a"] {
        assert_status(&get(port.address, path, &authorization).await, 200);
    }
}

#[tokio::test]
async fn other_sites_cannot_read_the_page_by_a_name_of_their_own() {
    let (port, _node, _access) = serve("/memory/9703", &Arc::new(MemoryKv::new())).await;
    let mut response = String::new();
    let mut stream = send(port.address, "GET /key?key=a HTTP/1.0\r\nHost: example.com").await;
    stream.read_to_string(&mut response).await.unwrap();
    assert_status(&response, 403);
    let page = get(port.address, "/", "").await;
    assert!(page.contains("content-security-policy: default-src 'none'; script-src 'self';"), "{page}");
}

#[tokio::test]
async fn only_valid_credentials_bypass_the_host_check() {
    let (port, _node, access) = serve("/memory/9705", &Arc::new(MemoryKv::new())).await;
    let get_foreign = async |authorization: &str| {
        let request = format!("GET /key?key=a HTTP/1.0\r\nHost: example.com\r\nAuthorization: {authorization}");
        let mut response = String::new();
        send(port.address, &request).await.read_to_string(&mut response).await.unwrap();
        response
    };
    for invented in ["Bearer invented", "Basic YTpi", "nonsense"] {
        assert_status(&get_foreign(invented).await, 403);
    }
    let change =
        UserChange { roles: Some(vec![UserRole::Admin]), token: Some(hash_token(TOKEN)), ..UserChange::default() };
    access.users().unwrap().administer(UserCommand::Set { name: "ada".to_owned(), change }).await.unwrap();
    assert_status(&get_foreign("Bearer invented").await, 401);
    assert_status(&get_foreign(&format!("Bearer {TOKEN}")).await, 200);
}

#[tokio::test]
async fn idle_connections_are_evicted_for_probes_and_viewers_are_not() {
    let (port, _node, _access) = serve("/memory/9706", &Arc::new(MemoryKv::new())).await;
    let request = format!("GET /events HTTP/1.0\r\nHost: {}", port.address);
    let mut viewer = BufReader::new(send(port.address, &request).await).lines();
    next(&mut viewer, "history").await;
    let mut idle = Vec::new();
    // These send nothing, half a request, or a whole one.
    for sent in ["", "GET /hea", "GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n"].repeat(15) {
        let mut stream = TcpStream::connect(port.address).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        idle.push(stream);
    }
    assert_status(&get(port.address, "/health/live", "").await, 200);
    assert_eq!(timeout(DEADLINE, idle[0].read(&mut [0])).await.unwrap().unwrap(), 0);
    for _ in 0..2 {
        next(&mut viewer, "update").await;
    }
}

/// Waits for the next event with this name, and returns its data.
async fn next(lines: &mut Lines<BufReader<TcpStream>>, name: &str) -> String {
    let found = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            if line == format!("event: {name}") {
                return lines.next_line().await.unwrap().expect("an event has data");
            }
        }
        panic!("the stream has ended without the event {name}");
    };
    timeout(DEADLINE, found).await.unwrap_or_else(|_| panic!("deadline missed: there is no event {name}"))
}

#[tokio::test]
async fn stream_has_the_state_of_the_node_and_the_changes_of_the_selected_keys() {
    let kv = Arc::new(MemoryKv::new());
    let (port, node, _access) = serve("/memory/9704", &kv).await;
    let put = |key: &'static str, value: &'static str| {
        let put = Op::Put { key: Bytes::from(key), value: Bytes::from(value) };
        kv.commit(Txn { ops: vec![put] }, None)
    };
    put("a/1", "<b>boat</b>").await.unwrap();
    put("b/1", "other").await.unwrap();
    let request = format!("GET /events?prefix=a%2F HTTP/1.0\r\nHost: {}", port.address);
    let mut lines = BufReader::new(send(port.address, &request).await).lines();
    next(&mut lines, "history").await;
    let keys = next(&mut lines, "keys").await;
    assert!(keys.contains(r#""key":"a/1""#) && keys.contains("<b>boat</b>") && !keys.contains("b/1"), "{keys}");
    let update = next(&mut lines, "update").await;
    assert!(update.contains(&format!("\"id\":\"{}\"", node.id())), "{update}");
    put("a/2", "new").await.unwrap();
    assert!(next(&mut lines, "keys").await.contains(r#""key":"a/2""#));
}

/// Returns one field of each entry in a folder.
async fn listed(port: &Port, query: &str, headers: &str, field: &str) -> Json {
    let response = get(port.address, &format!("/folder?{query}"), headers).await;
    assert_status(&response, 200);
    let page: Json = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    page["entries"].as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

#[tokio::test]
async fn folder_shows_types_ttls_and_leases_but_no_internal_rows() {
    let kv = Arc::new(MemoryKv::new());
    let (port, _node, _access) = serve("/memory/9721", &kv).await;
    let lease = Level::new(kv.clone()).grant(Duration::from_secs(900)).await.unwrap();
    kv.call(Call::write(vec![Step::put_with("lock", "me", &lease)], None)).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let redis = listener.local_addr().unwrap();
    tokio::spawn(coracle_redis::serve(listener, kv, coracle_redis::Options::default(), std::future::pending()));
    let commands = "HSET h a 1 b 2\r\nEXPIRE h 600\r\nRPUSH q x\r\nSET user:1 ada\r\nSELECT 2\r\nSADD s x\r\nQUIT";
    send(redis, commands).await.read_to_end(&mut Vec::new()).await.unwrap();

    assert_eq!(listed(&port, "", "", "key").await, json!(["!redis!", "h", "lock", "q", "user:"]));
    assert_eq!(listed(&port, "", "", "type").await, json!(["folder", "hash", "string", "list", "folder"]));
    assert_eq!(listed(&port, "", "", "length").await, json!([null, 2, null, 1, null]));
    assert_eq!(listed(&port, "", "", "lease").await, json!([null, null, lease.id().to_string(), null, null]));
    let ttls = listed(&port, "", "", "ttl_seconds").await;
    let is_about = |at: usize, seconds: f64| (ttls[at].as_f64().unwrap() - seconds).abs() < 100.0;
    assert!(is_about(1, 600.0) && is_about(2, 900.0) && ttls[3].is_null(), "{ttls}");
    assert_eq!(listed(&port, "prefix=!redis!", "", "key").await, json!(["!redis!d2:"]));
    assert_eq!(listed(&port, "prefix=!redis!d2:", "", "type").await, json!(["set"]));
}

#[tokio::test]
async fn folder_lists_only_what_the_user_may_read() {
    let kv = Arc::new(MemoryKv::new());
    let (port, _node, access) = serve("/memory/9722", &kv).await;
    let keys = ["app/db/password", "app/web/a", "app/web/b/c", "jobs", "secret/a"];
    kv.call(Call::write(keys.map(|key| Step::put(key, "")).to_vec(), None)).await.unwrap();
    let roles = ["job", "app/web/b", "app/web/"].map(|prefix| UserRole::Read(prefix.into())).to_vec();
    for (name, roles, token) in [("ada", vec![UserRole::Admin], "other"), ("web", roles, TOKEN)] {
        let change = UserChange { roles: Some(roles), token: Some(hash_token(token)), ..UserChange::default() };
        access.users().unwrap().administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
    }
    let web = format!("\r\nAuthorization: Bearer {TOKEN}");
    assert_eq!(listed(&port, "", &web, "key").await, json!(["app/", "jobs"]));
    assert_eq!(listed(&port, "prefix=app/", &web, "key").await, json!(["app/web/"]));
    assert_eq!(listed(&port, "prefix=app/web/", &web, "key").await, json!(["app/web/a", "app/web/b/"]));
    assert_eq!(listed(&port, "from=secret/", &web, "key").await, json!([]));
    assert_status(&get(port.address, "/folder?prefix=secret/", &web).await, 403);
}

/// Returns the file names that a static file references in quotes.
fn references(content: &str) -> impl Iterator<Item = String> {
    let quoted = content.split('"').skip(1).step_by(2);
    let is_file = |name: &&str| [".js", ".css", ".svg"].iter().any(|end| name.ends_with(end)) && !name.contains(' ');
    quoted.filter(is_file).map(|name| format!("/{}", name.trim_start_matches("./")))
}

#[test]
fn page_needs_no_file_that_is_not_in_the_binary() {
    let mut open = vec!["/".to_owned()];
    let mut known = Vec::new();
    while let Some(path) = open.pop() {
        let (_, content) = page::file(&path).unwrap_or_else(|| panic!("{path} is not in the binary"));
        // The library's banner names its home page.
        assert!(path == "/uplot.js" || !content.contains("https://"), "{path} may need another site");
        known.push(path);
        open.extend(references(content).filter(|name| !known.contains(name)));
    }
    assert!(known.contains(&"/chart.js".to_owned()), "{known:?}");
}
