//! Network between processes that can isolate one node.
//!
//! Each node's peer port belongs to a proxy, and peers only have the addresses of the proxies. While a node is
//! isolated, the proxies hold back its messages in one or both directions, and deliver them afterwards. Late messages
//! are a harder test than lost ones. The proxies use the system's table of sockets to find the process that made a
//! connection, so that this needs Linux.

use parking_lot::Mutex;

use crate::{node::Node, ports, proxy::Proxy};

/// Proxies of a cluster.
#[derive(Debug, Default)]
pub struct Network {
    proxies: Mutex<Vec<Proxy>>,
}

/// Messages of an isolated node that are held back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Messages to the node.
    Incoming,
    /// Messages from the node.
    Outgoing,
    /// All messages.
    Both,
}

impl Network {
    /// Returns whether this system can isolate nodes, and reports a skip if not.
    pub fn can_isolate() -> bool {
        crate::scope::is_linux("partitions look up sockets in /proc")
    }

    /// Puts a proxy on a node's peer port, and makes the node listen behind it. This changes the node's address if
    /// another process uses the port.
    pub fn add(&self, node: &mut Node) {
        let proxy = loop {
            match Proxy::listen(node.peer_port) {
                Ok(proxy) => break proxy,
                Err(_) => node.peer_port = ports::free(),
            }
        };
        let bound = ports::free();
        proxy.open(bound);
        node.extra.extend(["--bind".to_owned(), format!("127.0.0.1:{bound}")]);
        self.proxies.lock().push(proxy);
    }

    /// Isolates the node with this process, whose proxy is on `port`.
    pub fn isolate(&self, port: u16, process: u32) {
        self.hold(port, process, Direction::Both);
    }

    /// Isolates a node like [`Network::isolate`], in the given direction.
    pub fn hold(&self, port: u16, process: u32, direction: Direction) {
        for proxy in self.proxies.lock().iter() {
            let is_target = proxy.port() == port;
            proxy.hold(move |packet| {
                let way = if is_target == packet.is_request { Direction::Incoming } else { Direction::Outgoing };
                [way, Direction::Both].contains(&direction) && (is_target || packet.connection.is_from(process))
            });
        }
    }

    /// Stalls each of a process's connections at its first large packet, as a wrong MTU does.
    pub fn drop_large_packets(&self, process: u32) {
        for proxy in self.proxies.lock().iter() {
            proxy.hold(move |packet| {
                packet.is_request && packet.bytes.len() > 1400 && packet.connection.is_from(process)
            });
        }
    }

    /// Ends the isolation, and delivers the messages that were held back.
    pub fn heal(&self) {
        self.proxies.lock().iter().for_each(Proxy::release);
    }
}
