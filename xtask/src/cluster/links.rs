//! Links between the nodes, which the dashboard can cut in each direction.
//!
//! The port at which peers reach a node belongs to a proxy.
//! The proxy finds the node that made a connection in the system's table of sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, OnceLock},
    thread,
};

use parking_lot::{Mutex, MutexGuard};

use super::sockets;

/// Connection to a node.
struct Connection {
    /// Local port of the node that made it.
    port: u16,
    /// Number of this node. The search takes milliseconds, and most connections end before any link is cut.
    sender: OnceLock<Option<usize>>,
    receiver: usize,
}

/// Links of a cluster.
#[derive(Clone)]
pub(super) struct Links(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Processes of the nodes, by the nodes' numbers.
    processes: BTreeMap<usize, u32>,
    /// Cut links: the numbers of the sender and of the receiver.
    cut: BTreeSet<(usize, usize)>,
}

impl Links {
    /// Returns the links, unless this system does not support them.
    pub(super) fn new() -> Option<Links> {
        sockets::can_find_owners().then(|| Links(Arc::default()))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Sets the process of a node.
    pub(super) fn set_process(&self, number: usize, process: u32) {
        self.lock().processes.insert(number, process);
    }

    /// Cuts the link from the first node to the second one.
    pub(super) fn cut(&self, from: usize, to: usize) {
        self.lock().cut.insert((from, to));
    }

    /// Restores the cut links that `is_restored` selects.
    pub(super) fn restore(&self, is_restored: impl Fn(usize, usize) -> bool) {
        self.lock().cut.retain(|&(from, to)| !is_restored(from, to));
    }

    /// Returns the cut links.
    pub(super) fn all_cut(&self) -> BTreeSet<(usize, usize)> {
        self.lock().cut.clone()
    }

    /// Forwards the connections on `port` to a node, which listens on `target`.
    pub(super) fn open(&self, number: usize, port: u16, target: u16) -> io::Result<()> {
        let links = self.clone();
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        thread::spawn(move || {
            while let Ok((from, _)) = listener.accept() {
                let links = links.clone();
                thread::spawn(move || links.connect(from, number, target));
            }
        });
        Ok(())
    }

    fn connect(&self, from: TcpStream, number: usize, target: u16) -> io::Result<()> {
        // The connection closes if the node does not run.
        let to = TcpStream::connect(("127.0.0.1", target))?;
        for stream in [&from, &to] {
            stream.set_nodelay(true)?;
        }
        let port = from.peer_addr()?.port();
        let connection = Arc::new(Connection { port, sender: OnceLock::new(), receiver: number });
        let links = self.clone();
        let responses = (to.try_clone()?, from.try_clone()?);
        let link = connection.clone();
        thread::spawn(move || links.forward(responses.0, responses.1, &link, true));
        self.forward(from, to, &connection, false);
        Ok(())
    }

    /// Returns whether the link of a connection is cut, for its responses or its requests.
    fn is_cut(&self, connection: &Connection, is_response: bool) -> bool {
        if self.lock().cut.is_empty() {
            return false;
        }
        let Some(sender) = *connection.sender.get_or_init(|| self.owner(connection.port)) else { return false };
        let link = if is_response { (connection.receiver, sender) } else { (sender, connection.receiver) };
        self.lock().cut.contains(&link)
    }

    /// Forwards messages in one direction until the connection ends.
    fn forward(&self, mut from: TcpStream, mut to: TcpStream, connection: &Connection, is_response: bool) {
        let mut buffer = vec![0; 64 << 10];
        let mut has_gap = false;
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if self.is_cut(connection, is_response) {
                has_gap = true;
            } else if has_gap || to.write_all(&buffer[..read]).is_err() {
                // After a gap, the rest has no meaning. The nodes connect again.
                break;
            }
        }
        for stream in [from, to] {
            // An error means that the connection has already ended.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Returns the number of the node that has a socket with this local port.
    fn owner(&self, port: u16) -> Option<usize> {
        let processes = self.lock().processes.clone();
        let owner = sockets::owner(port, &Vec::from_iter(processes.values().copied()))?;
        processes.into_iter().find(|&(_, process)| process == owner).map(|(number, _)| number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_link_drops_messages_in_one_direction() {
        let links = Links::new().unwrap();
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        links.open(2, proxy, node.local_addr().unwrap().port()).unwrap();
        links.set_process(1, std::process::id());
        let mut peer = TcpStream::connect(("127.0.0.1", proxy)).unwrap();
        let (mut accepted, _) = node.accept().unwrap();
        let mut byte = [0];
        peer.write_all(&[1]).unwrap();
        accepted.read_exact(&mut byte).unwrap();
        links.cut(1, 2);
        peer.write_all(&[2]).unwrap();
        accepted.write_all(&[3]).unwrap();
        peer.read_exact(&mut byte).unwrap();
        assert_eq!(byte, [3]);
        drop(peer);
        assert_eq!(accepted.read(&mut byte).unwrap(), 0, "the link was cut");
    }

    #[test]
    fn restored_links_are_no_longer_cut() {
        let links = Links(Arc::default());
        for (from, to) in [(1, 2), (2, 1), (2, 3)] {
            links.cut(from, to);
        }
        links.restore(|from, _| from == 1);
        assert_eq!(links.all_cut(), [(2, 1), (2, 3)].into());
    }
}
