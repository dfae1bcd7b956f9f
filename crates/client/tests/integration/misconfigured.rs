//! Tests of endpoints that do not belong to a node. The deadline of all calls is much later than the end of the tests.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use coracle_client::{Client, ClientOptions, ConnectError};
use coracle_level::{
    Error,
    machine::wire::Txn,
    store::{IdempotencyKey, KvExt, SessionId},
};
use coracle_test_kit::proxy::Proxy;
use coracle_wait::until_async;
use tokio::time::timeout;

use crate::common::{Node, put};

/// Behaviour of a port for new connections.
enum Behaviour {
    /// Answers the first request as a server of HTTP/1.1 does.
    OtherProtocol,
    /// Closes the connection after the first request.
    Close,
    /// Forwards everything to the node with this address.
    Forward(String),
}

/// Port whose behaviour a test can change.
struct Port {
    address: String,
    proxy: Proxy,
}

impl Port {
    fn open(behaviour: Behaviour) -> Port {
        let proxy = Proxy::listen(0).unwrap();
        let port = Port { address: proxy.endpoint(), proxy };
        port.set(behaviour);
        port
    }

    fn set(&self, behaviour: Behaviour) {
        self.proxy.open(match behaviour {
            Behaviour::OtherProtocol => listen(answer_in_http_1),
            Behaviour::Close => listen(read_request),
            Behaviour::Forward(node) => node.parse::<SocketAddr>().unwrap().port(),
        });
    }

    fn connections(&self) -> usize {
        self.proxy.accepted()
    }
}

/// Starts a server, and returns its port.
fn listen(serve: fn(&mut TcpStream) -> io::Result<()>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming() {
            // An error only means that the client has closed the connection.
            thread::spawn(move || serve(&mut client?));
        }
    });
    port
}

fn answer_in_http_1(client: &mut TcpStream) -> io::Result<()> {
    read_request(client)?;
    client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")?;
    // If the connection closed now, the client might not get the answer.
    io::copy(client, &mut io::sink()).map(drop)
}

/// Reads the frames of HTTP/2 up to the headers of the first request.
fn read_request(client: &mut TcpStream) -> io::Result<()> {
    const PREFACE_LEN: usize = 24;
    const HEADERS: u8 = 1;
    client.read_exact(&mut [0; PREFACE_LEN])?;
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head)?;
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        io::copy(&mut Read::by_ref(client).take(len.into()), &mut io::sink())?;
        if head[3] == HEADERS {
            return Ok(());
        }
    }
}

fn options() -> ClientOptions {
    let mut options = ClientOptions::default().with_deadline(Duration::from_secs(3600));
    options.rejects_wrong_endpoints = true;
    options
}

fn txn() -> Txn {
    Txn { ops: vec![put("k", "v")] }
}

/// Waits for a result that must not take until the deadline of the client.
async fn early<T>(call: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), call).await.expect("the call ends long before its deadline")
}

#[tokio::test]
async fn call_ends_at_once_if_no_endpoint_belongs_to_a_node() {
    let ports = [Port::open(Behaviour::OtherProtocol), Port::open(Behaviour::OtherProtocol)];
    let endpoints = ports.each_ref().map(|port| port.address.clone());
    let client = Client::connect_lazy(&endpoints, options()).unwrap();
    let reason = "check that this is a Coracle node's client address";
    // The commit has no session, and its outcome is nevertheless known.
    let error = early(client.commit(txn(), None)).await.unwrap_err();
    assert!(matches!(&error, Error::Protocol(text) if text.contains(reason)), "{error:?}");
    let error = early(Client::connect(&endpoints, options())).await.unwrap_err();
    assert!(matches!(&error, ConnectError::Misconfigured { .. }) && error.to_string().contains(reason), "{error:?}");
}

#[tokio::test]
async fn call_ends_at_once_if_a_node_is_down_and_the_others_belong_to_different_clusters() {
    let (one, other, down) = (Node::start(), Node::start(), Port::open(Behaviour::Close));
    other.state.status.lock().unwrap().cluster_id = Some(2);
    let endpoints = [one.address(), other.address(), down.address];
    let client = Client::connect_lazy(&endpoints, options()).unwrap();
    let error = early(client.commit(txn(), None)).await.unwrap_err();
    assert!(matches!(&error, Error::Protocol(text) if text.contains("different clusters")), "{error:?}");
    assert_eq!((one.commits(), other.commits()), (0, 0));
}

#[tokio::test]
async fn call_waits_for_a_node_that_starts_beside_a_wrong_endpoint() {
    let (wrong, starting) = (Port::open(Behaviour::OtherProtocol), Port::open(Behaviour::Close));
    let client = Client::connect_lazy([&wrong.address, &starting.address], options()).unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), None).await });
    until_async("the client has tried both endpoints again", async || {
        wrong.connections() > 2 && starting.connections() > 2
    })
    .await;
    let node = Node::start();
    starting.set(Behaviour::Forward(node.address()));
    early(commit).await.unwrap().unwrap();
    assert_eq!(node.commits(), 1);
}

#[tokio::test]
async fn call_waits_by_default_until_a_wrong_endpoint_is_replaced() {
    let port = Port::open(Behaviour::OtherProtocol);
    let mut options = options();
    options.rejects_wrong_endpoints = false;
    let client = Client::connect_lazy([&port.address], options).unwrap();
    let commit = tokio::spawn(async move { client.commit(txn(), None).await });
    until_async("the client has tried the endpoint again", async || port.connections() > 2).await;
    let node = Node::start();
    port.set(Behaviour::Forward(node.address()));
    early(commit).await.unwrap().unwrap();
    assert_eq!(node.commits(), 1);
}

/// A node may have a wrong certificate for a moment, while an operator replaces it.
#[tokio::test]
async fn client_that_has_reached_its_cluster_waits_for_it_to_return() {
    let mut node = Node::start();
    let port = Port::open(Behaviour::Forward(node.address()));
    let client = early(Client::connect([&port.address], options())).await.unwrap();
    port.set(Behaviour::OtherProtocol);
    node.kill();
    let before = port.connections();
    let once = IdempotencyKey { session: SessionId(3), sequence: 1, floor: 0 };
    let commit = tokio::spawn(async move { client.commit(txn(), Some(once)).await });
    until_async("the client has tried the endpoint again", async || port.connections() > before + 2).await;
    let node = Node::start();
    port.set(Behaviour::Forward(node.address()));
    early(commit).await.unwrap().unwrap();
    assert_eq!(node.commits(), 1);
}
