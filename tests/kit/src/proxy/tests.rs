use std::{
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use coracle_test_scope::{is_linux, require};
use coracle_wait::{TIMEOUT, wait_until};

use super::*;

/// Proxy in front of a listener.
struct Setup {
    proxy: Proxy,
    listener: TcpListener,
}

impl Setup {
    fn new() -> Setup {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Setup { proxy: Proxy::to(listener.local_addr().unwrap().port()).unwrap(), listener }
    }

    fn dial(&self) -> TcpStream {
        let client = TcpStream::connect(self.proxy.endpoint()).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client
    }

    /// Returns the client's and the server's end of a new connection.
    fn connect(&self) -> (TcpStream, TcpStream) {
        let client = self.dial();
        let server = self.listener.accept().unwrap().0;
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        (client, server)
    }
}

fn send(mut stream: &TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).unwrap();
}

#[track_caller]
fn expect(mut stream: &TcpStream, text: &str) {
    let mut bytes = vec![0; text.len()];
    stream.read_exact(&mut bytes).unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes), text);
}

#[track_caller]
fn expect_end(stream: &TcpStream) {
    let read = crate::address::read(stream, &mut [0]).map_err(|error| error.kind());
    assert!(matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)), "{read:?}");
}

#[track_caller]
fn expect_nothing_yet(mut stream: &TcpStream) {
    stream.set_nonblocking(true).unwrap();
    assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    stream.set_nonblocking(false).unwrap();
}

#[test]
fn bytes_pass_in_both_directions_before_the_end() {
    let setup = Setup::new();
    let (client, server) = setup.connect();
    send(&client, "request");
    expect(&server, "request");
    send(&server, "reply");
    drop(server);
    expect(&client, "reply");
    expect_end(&client);
    assert_eq!(setup.proxy.cut(), 0);
}

#[test]
fn closed_proxy_ends_old_and_new_connections_until_it_opens() {
    let setup = Setup::new();
    let (client, server) = setup.connect();
    setup.proxy.close();
    for stream in [&client, &server, &setup.dial()] {
        expect_end(stream);
    }
    setup.proxy.open(setup.listener.local_addr().unwrap().port());
    let (client, server) = setup.connect();
    send(&client, "again");
    expect(&server, "again");
    assert_eq!(setup.proxy.accepted(), 2);
}

#[test]
fn client_is_disconnected_if_the_server_is_down() {
    let setup = Setup::new();
    let dir = tempfile::tempdir().unwrap();
    setup.proxy.open(dir.path().join("missing"));
    expect_end(&setup.dial());
}

#[test]
fn held_request_arrives_in_order_after_the_release() {
    let setup = Setup::new();
    setup.proxy.hold_requests("marked");
    let (client, server) = setup.connect();
    send(&client, "marked");
    wait_until("the request is held", || setup.proxy.has_held());
    send(&client, ", later");
    send(&server, "marked reply");
    expect(&client, "marked reply");
    expect_nothing_yet(&server);
    setup.proxy.release();
    expect(&server, "marked, later");
}

#[test]
fn cut_loses_held_bytes_and_ends_their_threads() {
    let setup = Setup::new();
    setup.proxy.hold_requests("marked");
    let (client, server) = setup.connect();
    send(&client, "marked");
    wait_until("the request is held", || setup.proxy.has_held());
    assert_eq!(setup.proxy.cut(), 1);
    expect_end(&client);
    expect_end(&server);
    let shared = Arc::downgrade(&setup.proxy.shared);
    drop(setup);
    wait_until("all threads have ended", || shared.strong_count() == 0);
}

#[test]
fn connections_are_cut_at_a_byte_count() {
    let setup = Setup::new();
    let (idle, _idle_server) = setup.connect();
    let (client, server) = setup.connect();
    setup.proxy.cut_after([5, 100].into_iter());
    send(&client, "1234");
    expect(&server, "1234");
    send(&client, "5");
    expect_end(&server);
    expect_end(&idle);
    assert_eq!(setup.proxy.bytes_and_cuts_left(), (5, 1));
}

#[test]
fn rule_changes_discards_and_closes() {
    let setup = Setup::new();
    setup.proxy.set_packet_bytes_max(1);
    setup.proxy.set_rule(|packet| match &packet.bytes[..] {
        b"-" => Action::Discard,
        b"!" => Action::Close,
        _ if packet.follows_gap => {
            packet.bytes.make_ascii_uppercase();
            Action::Forward
        }
        _ => Action::Forward,
    });
    let (client, server) = setup.connect();
    send(&client, "a-b");
    expect(&server, "aB");
    send(&server, "c!");
    expect(&client, "c");
    expect_end(&client);
    expect_end(&server);
}

#[test]
fn discarded_end_keeps_the_other_side_open() {
    let setup = Setup::new();
    setup.proxy.set_rule(|packet| if packet.kind == Kind::End { Action::Discard } else { Action::Forward });
    drop(setup.connect());
    wait_until("the connection's threads have ended", || {
        setup.proxy.shared.state.lock().connections.values().all(|connection| Arc::strong_count(connection) == 1)
    });
    assert_eq!(setup.proxy.cut(), 1);
}

#[test]
fn delayed_packets_overlap_and_stay_in_order() {
    const DELAY: Duration = Duration::from_millis(50);
    let setup = Setup::new();
    setup.proxy.set_packet_bytes_max(1);
    let (client, server) = setup.connect();
    let (slow_client, slow_server) = setup.connect();
    setup.proxy.set_rule(|packet| match &packet.bytes[..] {
        b"a" => Action::ForwardAt(Instant::now() + DELAY),
        b"z" => Action::ForwardAt(Instant::now() + TIMEOUT * 2),
        _ => Action::Forward,
    });
    send(&slow_client, "zz");
    wait_until("the proxy reads on during a delay", || setup.proxy.bytes_and_cuts_left().0 == 2);
    expect_nothing_yet(&slow_server);

    let began = Instant::now();
    send(&client, "ab");
    drop(client);
    expect(&server, "ab");
    assert!(began.elapsed() >= DELAY);
    expect_end(&server);
}

#[test]
fn connection_is_traced_to_its_process() {
    require!(is_linux("other systems may lack lsof"));
    let setup = Setup::new();
    let _ends = setup.connect();
    let connection = setup.proxy.shared.state.lock().connections[&0].clone();
    assert!(connection.is_from(std::process::id()));
    assert!(!connection.is_from(0));
}

#[cfg(unix)]
#[test]
fn unix_socket_is_forwarded() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::os::unix::net::UnixListener::bind(dir.path().join("server")).unwrap();
    let proxy = Proxy::listen(dir.path().join("proxy")).unwrap();
    proxy.open(dir.path().join("server"));
    std::os::unix::net::UnixStream::connect(dir.path().join("proxy")).unwrap().write_all(b"request").unwrap();
    assert_eq!(io::read_to_string(listener.accept().unwrap().0).unwrap(), "request");
}
