//! Names are resolved for each connection.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use crate::common::{GROUP, Process, options};
use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::NodeId;
use coracle_test_scope::{has_ipv6, require};
use coracle_transport::{Address, Route, Transport};
use coracle_transport_tcp::{Resolve, TcpTransport};
use coracle_wait::until;

/// Resolves every name to the same addresses, which can change.
#[derive(Default)]
struct TestResolver {
    addresses: Mutex<Vec<SocketAddr>>,
    lookups: Mutex<Vec<(String, u16)>>,
}

impl TestResolver {
    fn set(&self, addresses: &[&Address]) {
        let socket = |address: &&Address| match address.route() {
            Route::Tcp { host, port, .. } => SocketAddr::new(host.parse().unwrap(), *port),
            other => panic!("{other:?}"),
        };
        *self.addresses.lock().unwrap() = addresses.iter().map(socket).collect();
    }

    fn lookups(&self) -> usize {
        self.lookups.lock().unwrap().len()
    }
}

#[async_trait]
impl Resolve for TestResolver {
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        self.lookups.lock().unwrap().push((host.to_owned(), port));
        let addresses = self.addresses.lock().unwrap().clone();
        if addresses.is_empty() { Err(io::Error::other("the name is unknown")) } else { Ok(addresses) }
    }
}

/// Starts a process that uses the resolver.
async fn start(resolver: &Arc<TestResolver>) -> Process {
    let host = Process::start(1).await.host;
    let transport = TcpTransport::with_resolver(options(), resolver.clone());
    let address = transport.listen(&"/ip4/127.0.0.1/tcp/0".parse().unwrap(), host.clone()).await.unwrap();
    Process { transport, host, address }
}

fn name(address: &Address, protocol: &str) -> Address {
    let Route::Tcp { port, .. } = address.route() else { panic!("{address}") };
    format!("/{protocol}/node.example/tcp/{port}").parse().unwrap()
}

#[tokio::test]
async fn a_name_is_resolved_again_for_each_connection() {
    let resolver = Arc::new(TestResolver::default());
    let (a, b) = (start(&resolver).await, Process::start(2).await);
    a.add_peer_at(&b, vec![name(&b.address, "dns")]);
    resolver.set(&[&b.address]);
    a.reaches(&b).await;
    assert_eq!(resolver.lookups.lock().unwrap()[0], ("node.example".to_owned(), port_of(&b.address)));
    b.transport.shutdown().await;
    let before = resolver.lookups();
    let moved = Process::start(2).await;
    until("the name is resolved again without success", || {
        a.send(2, 1);
        resolver.lookups() > before + 1
    })
    .await;
    resolver.set(&[&moved.address]);
    a.reaches(&moved).await;
    assert!(a.transport.stats(GROUP, NodeId(2)).is_connected);
}

fn port_of(address: &Address) -> u16 {
    match address.route() {
        Route::Tcp { port, .. } => *port,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn all_addresses_of_the_requested_family_are_tried() {
    require!(has_ipv6());
    let resolver = Arc::new(TestResolver::default());
    let (a, b) = (start(&resolver).await, Process::start(2).await);
    let six = Process::start_at(2, 2, "/ip6/::1/tcp/0", options()).await;
    let gone = Process::start(3).await;
    gone.transport.shutdown().await;
    resolver.set(&[&gone.address, &six.address, &b.address]);
    a.add_peer_at(&b, vec![name(&b.address, "dns4")]);
    a.reaches(&b).await;
    assert!(six.rounds().is_empty(), "/dns4 does not use IPv6 addresses");
    a.add_peer_at(&b, vec![name(&b.address, "dns6")]);
    a.reaches(&six).await;
}

/// Starts a process that listens at its name.
async fn start_at_name(resolver: &Arc<TestResolver>) -> Process {
    let host = Process::start(2).await.host;
    let transport = TcpTransport::with_resolver(options(), resolver.clone());
    let address = transport.listen(&"/dns/node.example/tcp/0".parse().unwrap(), host.clone()).await.unwrap();
    assert!(port_of(&address) > 0 && address.host() == Some("node.example"), "{address}");
    Process { transport, host, address }
}

/// Returns an address with the port of `address`.
fn at(host: &str, address: &Address) -> Address {
    Address::tcp(host, port_of(address)).unwrap()
}

#[tokio::test]
async fn a_process_waits_until_its_own_name_resolves() {
    let resolver = Arc::new(TestResolver::default());
    let starting = tokio::spawn({
        let resolver = resolver.clone();
        async move { start_at_name(&resolver).await }
    });
    until("the name is resolved again", || resolver.lookups() > 1).await;
    assert!(!starting.is_finished());
    resolver.set(&[&Address::tcp("127.0.0.1", 0).unwrap()]);
    let (a, b) = (Process::start(1).await, starting.await.unwrap());
    a.add_peer_at(&b, vec![at("127.0.0.1", &b.address)]);
    a.reaches(&b).await;
}

#[tokio::test]
async fn a_process_listens_at_all_addresses_of_its_name() {
    require!(has_ipv6());
    let resolver = Arc::new(TestResolver::default());
    // This machine does not have the first one, which is reserved for documentation.
    let hosts = ["192.0.2.1", "127.0.0.1", "::1"];
    let addresses = hosts.map(|host| Address::tcp(host, 0).unwrap());
    resolver.set(&addresses.iter().collect::<Vec<_>>());
    let b = start_at_name(&resolver).await;
    for host in &hosts[1..] {
        let a = Process::start(1).await;
        a.add_peer_at(&b, vec![at(host, &b.address)]);
        a.reaches(&b).await;
        b.host.received.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn a_process_listens_where_no_other_one_has_its_port() {
    require!(has_ipv6());
    let resolver = Arc::new(TestResolver::default());
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    let addresses = ["::1", "127.0.0.1", "127.0.0.1"].map(|host| Address::tcp(host, 0).unwrap());
    resolver.set(&addresses.iter().collect::<Vec<_>>());
    let (host, own) = (Process::start(2).await.host, format!("/dns/node.example/tcp/{port}").parse().unwrap());
    let listen = async || TcpTransport::with_resolver(options(), resolver.clone()).listen(&own, host.clone()).await;
    let listener = listen().await.unwrap();
    let refused = listen().await.unwrap_err().to_string();
    let in_use = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap_err().to_string();
    assert!(refused.contains(&in_use), "{refused}");
    drop((other, listener));
}

#[tokio::test]
async fn a_process_whose_name_has_debians_address_is_reached_at_the_others() {
    let resolver = Arc::new(TestResolver::default());
    resolver.set(&[&Address::tcp("127.0.1.1", 0).unwrap()]);
    let (a, b) = (Process::start(1).await, start_at_name(&resolver).await);
    a.add_peer_at(&b, vec![at("127.0.0.1", &b.address)]);
    a.reaches(&b).await;
}

#[tokio::test]
async fn an_unknown_name_is_an_error_with_the_reason() {
    let resolver = Arc::new(TestResolver::default());
    let (a, b) = (start(&resolver).await, Process::start(2).await);
    let asked = a.transport.ask(&name(&b.address, "dns"), Bytes::new()).await.unwrap_err();
    assert!(asked.to_string().contains("the name is unknown"), "{asked}");
    a.add_peer_at(&b, vec![name(&b.address, "dns")]);
    until("the peer is reported as unreachable", || {
        a.send(2, 1);
        a.lost() > 1
    })
    .await;
    resolver.set(&[&b.address]);
    a.reaches(&b).await;
}
