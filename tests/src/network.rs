//! Network between processes that can isolate one node.
//!
//! Each node's peer port belongs to a proxy, and peers only have the addresses of the proxies. While a node is
//! isolated, the proxies hold back its messages in one or both directions, and deliver them afterwards. Late messages
//! are a harder test than lost ones. The proxies use the system's table of sockets to find the process that made a
//! connection, so that this needs Linux.

use std::{
    fs,
    net::TcpListener,
    sync::{Arc, OnceLock},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
};

/// Proxies of a cluster.
#[derive(Debug)]
pub struct Network {
    isolated: watch::Sender<Option<Isolated>>,
}

/// Isolated node.
#[derive(Clone, Copy, Debug)]
struct Isolated {
    /// Port of the node's proxy.
    port: u16,
    process: u32,
    direction: Direction,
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

impl Default for Network {
    fn default() -> Network {
        Network { isolated: watch::channel(None).0 }
    }
}

impl Network {
    /// Returns whether this system can isolate nodes, and reports a skip if not.
    pub fn can_isolate() -> bool {
        crate::scope::is_linux("partitions look up sockets in /proc")
    }

    /// Starts a proxy on `port` that forwards to `target`. Returns `false` if another process uses the port. Has to be
    /// called within a tokio runtime.
    ///
    /// # Panics
    /// Panics if the listener cannot be used.
    pub fn start_proxy(&self, target: u16, port: u16) -> bool {
        let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) else { return false };
        listener.set_nonblocking(true).unwrap();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let isolated = self.isolated.clone();
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                tokio::spawn(forward_connection(from, port, target, isolated.clone()));
            }
        });
        true
    }

    /// Isolates the node with this process, whose proxy is on `port`.
    pub fn isolate(&self, port: u16, process: u32) {
        self.hold(port, process, Direction::Both);
    }

    /// Isolates a node like [`Network::isolate`], in the given direction.
    pub fn hold(&self, port: u16, process: u32, direction: Direction) {
        self.isolated.send_replace(Some(Isolated { port, process, direction }));
    }

    /// Ends the isolation, and delivers the messages that were held back.
    pub fn heal(&self) {
        self.isolated.send_replace(None);
    }
}

async fn forward_connection(from: TcpStream, port: u16, target: u16, isolated: watch::Sender<Option<Isolated>>) {
    let Ok(source) = from.peer_addr() else { return };
    let source = Arc::new(Source { port: source.port(), proxy: port, socket: OnceLock::new() });
    let gate = |is_to_target| Gate::new(&isolated, port, source.clone(), is_to_target);
    gate(true).wait_until_open().await;
    let Ok(to) = TcpStream::connect(("127.0.0.1", target)).await else { return };
    let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
    tokio::select! {
        () = forward(from_read, to_write, gate(true)) => {}
        () = forward(to_read, from_write, gate(false)) => {}
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut gate: Gate) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        gate.wait_until_open().await;
        if to.write_all(&buffer[..read]).await.is_err() {
            break;
        }
    }
}

/// Holds back the messages of a connection while one of its nodes is isolated.
struct Gate {
    isolated: watch::Receiver<Option<Isolated>>,
    port: u16,
    source: Arc<Source>,
    /// Whether the messages go to the node behind the proxy.
    is_to_target: bool,
    is_closed: bool,
}

impl Gate {
    fn new(isolated: &watch::Sender<Option<Isolated>>, port: u16, source: Arc<Source>, is_to_target: bool) -> Gate {
        let mut gate = Gate { isolated: isolated.subscribe(), port, source, is_to_target, is_closed: false };
        gate.update();
        gate
    }

    fn update(&mut self) {
        let isolated = *self.isolated.borrow_and_update();
        self.is_closed = isolated.is_some_and(|node| {
            let is_target = node.port == self.port;
            let direction = if is_target == self.is_to_target { Direction::Incoming } else { Direction::Outgoing };
            [direction, Direction::Both].contains(&node.direction) && (is_target || self.source.is_in(node.process))
        });
    }

    async fn wait_until_open(&mut self) {
        if self.isolated.has_changed().unwrap_or(false) {
            self.update();
        }
        while self.is_closed && self.isolated.changed().await.is_ok() {
            self.update();
        }
    }
}

/// Socket that made a connection.
struct Source {
    port: u16,
    /// Port of the proxy. Another connection can have the same first port.
    proxy: u16,
    /// Name of the socket among the files of its process, or `None` if the socket is closed. The name is only looked up
    /// once, because the system's table has thousands of closed connections.
    socket: OnceLock<Option<String>>,
}

impl Source {
    /// Returns whether the socket belongs to a process.
    fn is_in(&self, process: u32) -> bool {
        let Some(socket) = self.socket.get_or_init(|| socket_name(self.port, self.proxy)) else { return false };
        let Ok(files) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
        let mut links = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
        links.any(|link| link.as_os_str() == socket.as_str())
    }
}

/// Returns the name of a TCP socket among the files of its process. The socket has this local port on loopback, and is
/// connected to the other one.
fn socket_name(local: u16, remote: u16) -> Option<String> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let addresses = format!(": 0100007F:{local:04X} 0100007F:{remote:04X} ");
    // The first field is the number of the line.
    let line = table.lines().find(|line| line.contains(&addresses))?;
    let inode = line.split_whitespace().nth(9).filter(|inode| *inode != "0")?;
    Some(format!("socket:[{inode}]"))
}
