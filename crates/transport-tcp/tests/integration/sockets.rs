//! Unix sockets.

use coracle_transport::{Address, Transport, TransportError};
use coracle_transport_tcp::TcpTransport;

use crate::common::{Process, options};

#[tokio::test]
async fn unix_sockets_carry_frames_both_ways() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "the test uses Unix sockets");
    }
    let directory = tempfile::tempdir().unwrap();
    let socket = Address::unix(directory.path().join("a b.sock").to_str().unwrap()).unwrap();
    let (a, b) = (Process::start(1).await, Process::start_at(2, 2, &socket.to_string(), options()).await);
    a.add_peer(&b);
    b.add_peer(&a);
    a.reaches(&b).await;
    b.reaches(&a).await;
}

#[tokio::test]
async fn an_abandoned_unix_socket_is_replaced() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "the test uses Unix sockets");
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s");
    let address = Address::unix(path.to_str().unwrap()).unwrap();
    #[cfg(unix)]
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let a = Process::start_at(1, 1, &address.to_string(), options()).await;
    let second = TcpTransport::new(options()).listen(&address, a.host.clone()).await;
    assert!(matches!(second, Err(TransportError::Listen { .. })), "another transport listens there");
    a.transport.shutdown().await;
    assert!(!path.exists());
    std::fs::write(&path, "precious").unwrap();
    let file = TcpTransport::new(options()).listen(&address, a.host.clone()).await;
    assert!(matches!(file, Err(TransportError::Listen { .. })));
    assert!(path.exists(), "a regular file is not replaced");
}
