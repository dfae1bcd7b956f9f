//! Links between the nodes, which the dashboard can cut in each direction.
//!
//! The port at which peers reach a node belongs to a proxy.
//! The proxy finds the node that made a connection in the system's table of sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use coracle_test_kit::proxy::{Action, Kind, Packet, Proxy, can_find_owners};
use parking_lot::{Mutex, MutexGuard};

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
        can_find_owners().then(|| Links(Arc::default()))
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

    /// Forwards the connections on `port` to a node, which listens on `target`, until the result is dropped.
    pub(super) fn open(&self, number: usize, port: u16, target: u16) -> io::Result<Proxy> {
        let proxy = Proxy::listen(port)?;
        let links = self.clone();
        proxy.set_rule(move |packet| match packet.kind {
            Kind::Data if links.is_cut(packet, number) => Action::Discard,
            // After a gap, the rest has no meaning. The nodes connect again.
            _ if packet.follows_gap => Action::Close,
            _ => Action::Forward,
        });
        proxy.open(target);
        Ok(proxy)
    }

    /// Returns whether a packet on a connection to the node `server` would cross a cut link.
    fn is_cut(&self, packet: &Packet<'_>, server: usize) -> bool {
        // The search for the client takes milliseconds, and most connections end before any link is cut.
        if self.lock().cut.is_empty() {
            return false;
        }
        let processes = self.lock().processes.clone();
        let client = processes.into_iter().find(|&(_, process)| packet.connection.is_from(process));
        let Some((client, _)) = client else { return false };
        let link = if packet.is_request { (client, server) } else { (server, client) };
        self.lock().cut.contains(&link)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[test]
    fn cut_link_drops_messages_in_one_direction() {
        let links = Links::new().unwrap();
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = links.open(2, 0, node.local_addr().unwrap().port()).unwrap();
        links.set_process(1, std::process::id());
        let mut peer = TcpStream::connect(proxy.endpoint()).unwrap();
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
