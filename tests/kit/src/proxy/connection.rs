//! The two sockets of a connection through the proxy.

use std::{collections::BTreeMap, net::Shutdown, sync::OnceLock};

use parking_lot::Mutex;
use socket2::{SockAddr, Socket};

use super::owner::ClientSocket;

/// Connection from a client through the proxy to the server.
#[derive(Debug)]
pub struct Connection {
    /// Position among the proxy's connections, from 0.
    pub number: usize,
    pub(super) client: Socket,
    /// Empty until the proxy has connected to the server.
    pub(super) server: OnceLock<Socket>,
    /// `None` on a Unix socket.
    origin: Option<ClientSocket>,
    /// Answers of [`Connection::is_from`] by process ID.
    owners: Mutex<BTreeMap<u32, bool>>,
}

impl Connection {
    pub(super) fn new(number: usize, client: Socket, peer: &SockAddr) -> Connection {
        let local = client.local_addr().ok().and_then(|address| address.as_socket());
        let origin = peer.as_socket().zip(local).map(|(peer, local)| ClientSocket::new(peer.port(), local.port()));
        Connection { number, client, server: OnceLock::new(), origin, owners: Mutex::default() }
    }

    /// Returns whether this process made the TCP connection; see [`can_find_owners`](super::can_find_owners). The first
    /// call for each process takes milliseconds.
    pub fn is_from(&self, pid: u32) -> bool {
        *self.owners.lock().entry(pid).or_insert_with(|| self.origin.as_ref().is_some_and(|socket| socket.is_in(pid)))
    }

    /// Closes both sides, which also wakes the threads that read or write them.
    pub(super) fn shut_down(&self) {
        for socket in [Some(&self.client), self.server.get()].into_iter().flatten() {
            // An error means that this side has already closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}
