use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::*;

const ANY_PORT: &str = "127.0.0.1:0";

/// Sends a request, and returns everything that arrives until the server closes the connection.
async fn exchange(address: Option<SocketAddr>, request: &str) -> String {
    let mut stream = TcpStream::connect(address.unwrap()).await.unwrap();
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[test]
fn plaintext_beyond_loopback_needs_insecure() {
    for address in ["0.0.0.0:0", "[::]:0", "192.0.2.1:1"] {
        for port in [Port::Grpc, Port::Redis, Port::Http, Port::Sentinel] {
            let builder = Server::builder().grpc(ANY_PORT).redis(ANY_PORT).port(port, &address);
            assert!(matches!(builder.checked_addresses(), Err(Error::Plaintext { port: open, .. }) if open == port));
            builder.insecure(true).checked_addresses().unwrap();
        }
    }
    Server::builder().grpc("[::1]:0").checked_addresses().unwrap();
}

#[tokio::test]
async fn configuration_errors_name_the_port() {
    assert!(matches!(Server::builder().bind().await, Err(Error::NoPorts)));
    let plaintext = Server::builder().grpc(ANY_PORT).client_cert_auth(true).bind().await;
    assert!(matches!(plaintext, Err(Error::CertificatesWithoutTls)), "{plaintext:?}");
    assert!(matches!(Server::builder().redis_sentinel(ANY_PORT).bind().await, Err(Error::SentinelWithoutRedis)));
    let error = Server::builder().redis("localhost").bind().await.unwrap_err();
    assert!(error.to_string().starts_with("invalid Redis listen address \"localhost\""), "{error}");
    let first = Server::builder().http(ANY_PORT).bind().await.unwrap();
    let second = Server::builder().grpc(ANY_PORT).http(first.address(Port::Http).unwrap()).bind().await;
    assert!(matches!(second, Err(Error::Bind { port: Port::Http, .. })), "{second:?}");
}

#[tokio::test]
async fn ports_answer_before_the_node_starts_and_the_node_outlives_them() {
    let listeners = Server::builder().redis(ANY_PORT).http(ANY_PORT).bind().await.unwrap();
    let [grpc, redis, http] = [Port::Grpc, Port::Redis, Port::Http].map(|port| listeners.address(port));
    assert_eq!(grpc, None);
    assert_eq!(exchange(redis, "").await, "-LOADING this node is starting, or has not joined a cluster yet\r\n");
    assert!(exchange(http, "GET /health/live HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.0 200"));
    assert!(exchange(http, "GET /health/ready HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.0 503"));

    let node = listeners.configure(Node::builder().address("/memory/9711").storage("memory:")).build().await.unwrap();
    let server = listeners.serve(&node).await.unwrap();
    node.db().put("boat", "coracle").await.unwrap();
    assert_eq!(exchange(redis, "GET boat\r\nQUIT\r\n").await, "$7\r\ncoracle\r\n+OK\r\n");
    server.shutdown().await;
    node.db().put("boat", "canoe").await.unwrap();
}

#[tokio::test]
async fn liveness_probe_is_answered_while_the_node_replays_its_log() {
    use coracle::prelude::{ApplyContext, Typed, TypedMachine};
    use tokio::sync::{Mutex, Notify};

    static REPLAYING: Notify = Notify::const_new();
    static GATE: Mutex<()> = Mutex::const_new(());
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Gated;
    impl TypedMachine for Gated {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, (): (), _: &mut ApplyContext) {
            while GATE.try_lock().is_err() {
                REPLAYING.notify_one();
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }

        fn query(&self, (): ()) {}
    }
    let store = coracle::open_store(&coracle::StorageUrl::Memory).unwrap();
    let builder = || Node::builder().address("/memory/9729").store(store.clone()).state_machine(Typed::new(Gated));
    let node = builder().build().await.unwrap();
    node.typed::<Gated>().unwrap().propose(()).await.unwrap();
    node.shutdown().await;

    let gate = GATE.lock().await;
    let listeners = Server::builder().http(ANY_PORT).bind().await.unwrap();
    let building = tokio::spawn(listeners.configure(builder()).build());
    REPLAYING.notified().await;
    let live = exchange(listeners.address(Port::Http), "GET /health/live HTTP/1.0\r\n\r\n").await;
    let has_started = building.is_finished();
    drop(gate);
    assert!(live.starts_with("HTTP/1.0 200") && !has_started, "{live}");
    building.await.unwrap().unwrap().shutdown().await;
}

#[tokio::test]
async fn drained_server_answers_health_checks_while_its_node_stops() {
    let node = Node::builder().address("/memory/9719").storage("memory:").build().await.unwrap();
    let mut server = Server::builder().grpc(ANY_PORT).http(ANY_PORT).serve(&node).await.unwrap();
    server.drain().await;
    node.shutdown().await;
    let ready = exchange(server.address(Port::Http), "GET /health/ready HTTP/1.0\r\n\r\n").await;
    assert!(ready.starts_with("HTTP/1.0 503") && ready.contains("was shut down"), "{ready}");
}

#[tokio::test]
async fn dropped_server_releases_its_node() {
    let node = Node::builder().address("/memory/9712").storage("memory:").build().await.unwrap();
    let server = Server::builder().grpc(ANY_PORT).redis(ANY_PORT).http(ANY_PORT).serve(&node).await.unwrap();
    let mut observer = node.observe(coracle::Detail::Changes);
    drop((server, node));
    let stopped = async { while observer.next().await.is_some() {} };
    tokio::time::timeout(std::time::Duration::from_secs(60), stopped).await.expect("the node is still running");
}

#[tokio::test]
async fn advertised_address_replaces_the_bound_one() {
    let listeners = Server::builder().grpc(ANY_PORT).advertise("localhost:1").bind().await.unwrap();
    let node = listeners.configure(Node::builder().address("/memory/9713").storage("memory:")).build().await.unwrap();
    node.db().put("a", "1").await.unwrap();
    assert_eq!(node.status().members[0].client_address, "localhost:1");
}

#[tokio::test]
async fn sentinel_port_names_the_advertised_redis_port_and_closes_with_it() {
    let server = Server::builder().redis(ANY_PORT).advertise_redis("db.example", 1).redis_sentinel(ANY_PORT);
    let listeners = server.bind().await.unwrap();
    let [redis, sentinel] = [Port::Redis, Port::Sentinel].map(|port| listeners.address(port));
    assert!(exchange(sentinel, "").await.starts_with("-LOADING "));
    let node = Node::builder().address("/memory/9721").storage("memory:").build().await.unwrap();
    let mut server = listeners.serve(&node).await.unwrap();
    node.db().put("boat", "coracle").await.unwrap();
    assert!(exchange(redis, "INFO cluster\r\nQUIT\r\n").await.contains("cluster_enabled:0"));
    let mut stream = TcpStream::connect(sentinel.unwrap()).await.unwrap();
    let mut reply = [0; 28];
    stream.write_all(b"SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\n").await.unwrap();
    stream.read_exact(&mut reply).await.unwrap();
    assert_eq!(&reply, b"*2\r\n$10\r\ndb.example\r\n$1\r\n1\r\n");
    server.drain().await;
    assert_eq!(stream.read(&mut reply).await.unwrap(), 0);
}

#[test]
fn dashboard_is_more_open_unless_grpc_listens_on_its_addresses() {
    for (http, grpc, expected) in [
        ("127.0.0.1", None, false),
        ("10.0.0.1", Some("10.0.0.1"), false),
        ("10.0.0.1", Some("0.0.0.0"), false),
        ("0.0.0.0", Some("::"), false),
        ("10.0.0.1", None, true),
        ("10.0.0.1", Some("127.0.0.1"), true),
        ("192.0.2.1", Some("10.0.0.1"), true),
        ("0.0.0.0", Some("10.0.0.1"), true),
        ("::", Some("0.0.0.0"), true),
    ] {
        let is_more_open = super::is_more_open(http.parse().unwrap(), grpc.map(|ip| ip.parse().unwrap()));
        assert_eq!(is_more_open, expected, "{http} {grpc:?}");
    }
}
