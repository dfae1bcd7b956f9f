//! Runs the binary, a Redis client and HTTP requests against nodes that are embedded in this process.

#[path = "../../../service/examples/axum_app.rs"]
#[expect(dead_code, reason = "the test replaces the example's main function")]
mod axum_app;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use bytes::Bytes;
use coracle::prelude::*;
use coracle_service::{Port, Server};
use redis::Commands;
use serde_json::Value as Json;
use tokio::{runtime::Runtime, sync::oneshot};

use crate::cli::run;

const ANY_PORT: &str = "127.0.0.1:0";
const ANY_PEER_PORT: &str = "/ip4/127.0.0.1/tcp/0";

fn all_ports() -> coracle_service::Builder {
    Server::builder().grpc(ANY_PORT).redis(ANY_PORT).http(ANY_PORT)
}

fn addresses(server: &Server) -> [SocketAddr; 3] {
    [Port::Grpc, Port::Redis, Port::Http].map(|port| server.address(port).unwrap())
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn ok(grpc: SocketAddr, args: &[&str]) -> String {
    let (code, out, err) = run(&[&["--endpoints", &grpc.to_string(), "--timeout", "60s"], args].concat());
    assert_eq!(code, 0, "{args:?}: {out}{err}");
    out
}

fn send<S: Write>(mut stream: S, request: &str, headers: &str) -> S {
    let request = format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

#[track_caller]
fn assert_response(mut stream: impl Read, status: u16, part: &str) {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(part), "{response}");
}

#[track_caller]
fn assert_dashboard_works(http: SocketAddr) {
    for (path, part) in [("/", "<title>Coracle</title>"), ("/metrics", "coracle_term"), ("/health/ready", "ok")] {
        assert_response(send(connect(http), &format!("GET {path}"), ""), 200, part);
    }
    let mut events = BufReader::new(send(connect(http), "GET /events", "")).lines();
    assert!(events.any(|line| line.unwrap().contains(r#""role":"leader""#)));
}

#[test]
fn axum_example_serves_the_cli_redis_and_the_dashboard() {
    let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let path = |name: &str| folder.path().join(name).display().to_string();
    let storage = format!("file:{}", path("data"));
    let app = axum_app::App::start([&storage, ANY_PORT, ANY_PEER_PORT, ANY_PORT, ANY_PORT, ANY_PORT]);
    let app = runtime.block_on(app).unwrap();
    let (web, [grpc, redis, http]) = (app.web.local_addr().unwrap(), addresses(&app.server));
    let (stop, stopped) = oneshot::channel();
    let running = runtime.spawn(app.run(async { stopped.await.unwrap() }));

    assert_response(send(connect(web), "POST /visits/home", ""), 200, "\r\n\r\n1\n");
    assert!(ok(grpc, &["status"]).contains("leader"));
    assert!(ok(grpc, &["members"]).contains(&grpc.to_string()), "the node advertises its gRPC port");
    assert_eq!(ok(grpc, &["incr", "visits/home"]).trim(), "2");
    let mut client = redis::Client::open(format!("redis://{redis}")).unwrap().get_connection().unwrap();
    assert_eq!(client.incr::<_, _, i64>("visits/home", 1).unwrap(), 3);
    assert_dashboard_works(http);
    assert_response(send(connect(http), "GET /key?key=visits%2Fhome", ""), 200, r#""value":"3""#);

    ok(grpc, &["backup", &path("backup")]);
    ok(grpc, &["del", "visits/home"]);
    ok(grpc, &["restore", &path("backup"), "--storage", &format!("file:{}", path("restored"))]);
    let restored = runtime.block_on(async {
        let node = Node::builder().address(ANY_PEER_PORT).storage(format!("file:{}", path("restored")));
        let node = node.build().await.unwrap();
        let visits = node.db().get("visits/home").await.unwrap();
        node.shutdown().await;
        visits
    });
    assert_eq!(restored.unwrap(), "3");

    let (code, _, err) = run(&["--endpoints", &grpc.to_string(), "log-level", "debug"]);
    assert!(code != 0 && err.contains("does not support changing the log level"), "{err}");
    stop.send(()).unwrap();
    runtime.block_on(running).unwrap().unwrap();
    assert!(client.get::<_, String>("visits/home").is_err(), "the shutdown closes connections");
}

#[test]
fn any_member_of_an_embedded_cluster_leads_clients_to_the_others() {
    let runtime = Runtime::new().unwrap();
    let peers = ["/memory/3701", "/memory/3702", "/memory/3703"];
    let start = async |peer: &str| {
        let listeners = Server::builder().grpc(ANY_PORT).bind().await.unwrap();
        let node = Node::builder().address(peer).peers(peers).storage("memory:");
        let node = listeners.configure(node).build().await.unwrap();
        // The server keeps the node running.
        listeners.serve(&node).await.unwrap()
    };
    let servers = runtime.block_on(futures_util::future::join_all(peers.map(start)));
    let all: Vec<_> = servers.iter().map(|server| server.address(Port::Grpc).unwrap()).collect();
    for &grpc in &all {
        ok(grpc, &["incr", "count"]);
        let members = ok(grpc, &["members"]);
        assert!(all.iter().all(|address| members.contains(&address.to_string())), "{members}");
    }
    assert_eq!(ok(all[0], &["get", "count"]).trim(), "3");
}

struct Stateless;

impl Machine for Stateless {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn save(&self) -> Bytes {
        Bytes::new()
    }

    fn load(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn custom_state_machine_has_status_and_a_dashboard_but_no_keys() {
    let runtime = Runtime::new().unwrap();
    let server = runtime.block_on(async {
        let node = Node::builder().address(ANY_PEER_PORT).storage("memory:").state_machine(InMemory::new(Stateless));
        let node = node.build().await.unwrap();
        node.propose("").await.unwrap();
        all_ports().serve(&node).await.unwrap()
    });
    let [grpc, redis, http] = addresses(&server);
    for command in ["status", "members"] {
        serde_json::from_str::<Json>(&ok(grpc, &[command, "--json"])).unwrap();
    }
    ok(grpc, &["snapshot"]);
    assert_dashboard_works(http);
    let (code, _, err) = run(&["--endpoints", &grpc.to_string(), "get", "a"]);
    assert!(code != 0 && err.contains("custom state machine"), "{err}");
    let mut client = redis::Client::open(format!("redis://{redis}")).unwrap().get_connection().unwrap();
    let error = client.get::<_, String>("a").unwrap_err();
    assert!(error.to_string().contains("custom state machine"), "{error}");
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl TypedMachine for Counter {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, amount: u64, _: &mut ApplyContext) {
        self.0 += amount;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

#[test]
fn typed_state_machine_is_backed_up_restored_and_verified_with_the_cli() {
    let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let start = async |storage: &str| {
        let node = Node::builder().address(ANY_PEER_PORT).storage(storage).state_machine(Typed::new(Counter(0)));
        node.build().await.unwrap()
    };
    let server = runtime.block_on(async {
        let node = start("memory:").await;
        node.typed::<Counter>().unwrap().propose(42).await.unwrap();
        all_ports().serve(&node).await.unwrap()
    });
    let [grpc, ..] = addresses(&server);
    let (file, storage) = (folder.path().join("backup"), format!("file:{}/data", folder.path().display()));
    let name = file.to_str().unwrap();
    assert!(ok(grpc, &["verify"]).contains("agreed"));
    assert!(ok(grpc, &["backup", name]).contains("a typed state machine at index"));
    assert!(ok(grpc, &["backup", "--verify", name]).contains("is complete"));
    assert_eq!(run(&["restore", name, "--storage", &storage, "--revision", "5000"]).0, 2);
    let (code, _, err) = run(&["--endpoints", &grpc.to_string(), "restore", name, "--prefix", "old/"]);
    assert!(code == 78 && err.contains("contains no keys"), "{code}: {err}");
    assert!(ok(grpc, &["restore", name, "--storage", &storage]).contains("Start the application"));
    runtime.block_on(async {
        let node = start(&storage).await;
        assert_eq!(node.typed::<Counter>().unwrap().query(()).await, Ok(42));
        node.shutdown().await;
    });
    let whole = std::fs::read(&file).unwrap();
    std::fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert_eq!(run(&["backup", "--verify", name]).0, 65);
    for command in [&["user", "list"][..], &["backup", "--stale", name]] {
        let (code, _, err) = run(&[&["--endpoints", &grpc.to_string()], command].concat());
        assert!(code != 0 && err.contains("custom state machine") && !err.contains("format"), "{err}");
    }
}

#[test]
fn library_backup_of_a_named_store_is_verified_and_loaded_with_the_cli() {
    let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let file = folder.path().join("backup");
    let server = runtime.block_on(async {
        let node = Node::builder().address(ANY_PEER_PORT).storage("memory:").state_machine_name("shop");
        let node = node.build().await.unwrap();
        node.db().put("boat", "coracle").await.unwrap();
        node.backup().await.unwrap().save(&file).await.unwrap();
        all_ports().serve(&node).await.unwrap()
    });
    let ([grpc, ..], name, whole) = (addresses(&server), file.to_str().unwrap(), std::fs::read(&file).unwrap());
    assert!(whole.starts_with(b"CRCLBKUP"));
    assert!(ok(grpc, &["backup", "--verify", name]).contains("1 key,"));
    ok(grpc, &["restore", name, "--prefix", "old/"]);
    assert_eq!(ok(grpc, &["get", "old/boat"]), "coracle");
    std::fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert_eq!(run(&["backup", "--verify", name]).0, 65);
}

#[cfg(feature = "tls")]
#[test]
fn tls_and_users_protect_every_port_of_an_embedded_node() {
    use std::{fs, sync::Arc};

    use coracle::transport::tls::{Tls, TlsFiles};
    use rustls::pki_types::{CertificateDer, pem::PemObject};

    let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let path = |name: &str| folder.path().join(name).display().to_string();
    assert_eq!(run(&["certs", "--dir", &path(""), "--host", "127.0.0.1"]).0, 0);
    let (ca, certificate, key) = (path("ca.pem"), path("127.0.0.1.pem").into(), path("127.0.0.1.key").into());
    let tls = Tls::load(&TlsFiles { ca: ca.clone().into(), certificate, key }).unwrap();
    let server = runtime.block_on(async {
        let node = Node::builder().address(ANY_PEER_PORT).storage("memory:").build().await.unwrap();
        all_ports().tls(tls).serve(&node).await.unwrap()
    });
    let [grpc, redis, http] = addresses(&server);

    let (admin, web) = (path("admin.token"), path("web.token"));
    let certified = ["--tls-ca", &ca, "--tls-cert", &path("127.0.0.1.pem"), "--tls-key", &path("127.0.0.1.key")];
    ok(grpc, &[&certified[..], &["user", "add", "admin", "--role", "admin", "--output", &admin]].concat());
    let as_admin = |args: &[&str]| ok(grpc, &[&["--tls-ca", &ca, "--credentials", &admin], args].concat());
    as_admin(&["user", "add", "web", "--role", "write:web/", "--output", &web]);
    as_admin(&["status"]);
    as_admin(&["backup", &path("backup")]);
    for (options, reason) in [(&[][..], "requires TLS"), (&["--tls-ca", &ca], "no credentials")] {
        let (code, _, err) = run(&[&["--endpoints", &grpc.to_string(), "get", "a"], options].concat());
        assert!(code == 77 && err.contains(reason), "{code}: {err}");
    }

    let token = fs::read_to_string(web).unwrap().trim().to_owned();
    let set = |login: &str, key: &str| {
        let certificates = redis::TlsCertificates { client_tls: None, root_cert: fs::read(&ca).ok() };
        let client = redis::Client::build_with_tls(format!("rediss://{login}{redis}"), certificates).unwrap();
        client.get_connection()?.set::<_, _, ()>(key, "1")
    };
    set(&format!("web:{token}@"), "web/a").unwrap();
    assert_eq!(set(&format!("web:{token}@"), "other").unwrap_err().code(), Some("NOPERM"));
    assert_eq!(set("", "web/a").unwrap_err().code(), Some("NOAUTH"));

    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&ca).unwrap()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let secure = || {
        let session = rustls::ClientConnection::new(config.clone(), http.ip().into()).unwrap();
        rustls::StreamOwned::new(session, connect(http))
    };
    let bearer = format!("Authorization: Bearer {token}\r\n");
    assert_response(send(secure(), "GET /key?key=web%2Fa", &bearer), 200, r#""value":"1""#);
    assert_response(send(secure(), "GET /metrics", ""), 401, "no credentials");
    assert_response(send(connect(http), "GET /metrics", &bearer), 401, "requires TLS");
    assert_response(send(connect(http), "GET /health/live", ""), 200, "ok");
}

#[test]
fn health_passes_throughout_the_adoption_of_the_store() {
    let runtime = Runtime::new().unwrap();
    let (_cluster, servers) = runtime.block_on(async {
        let configure = |index, builder: coracle::Builder| {
            builder.state_machine(Typed::new(Counter::default())).key_value_store(index == 1)
        };
        let cluster = coracle::testing::TestCluster::start_with(2, configure).await;
        let mut servers = Vec::new();
        for node in cluster.nodes() {
            servers.push(Server::builder().grpc(ANY_PORT).serve(&node).await.unwrap());
        }
        (cluster, servers)
    });
    for server in &servers {
        assert!(ok(server.address(Port::Grpc).unwrap(), &["health"]).starts_with("healthy"));
    }
}
