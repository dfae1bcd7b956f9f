//! Relays the peer connections of a cluster across links with a delay and a bandwidth.
//!
//! Each direction between two nodes is one link, which all their connections share.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use coracle_test_kit::proxy::{Action, Kind, Packet, Proxy};
use parking_lot::Mutex;

const PACKET_BYTES_MAX: usize = 16 << 10;
/// Length of a link's queue at which a sender has to wait.
const QUEUE_MAX: Duration = Duration::from_millis(20);

/// The properties of all links.
#[derive(Clone, Copy, Debug)]
pub(super) struct Distance {
    pub(super) round_trip: Duration,
    pub(super) bytes_per_second: f64,
}

/// The links of one cluster. Dropping them closes their ports.
pub(super) struct Links {
    /// The proxy through which each node's peers reach it.
    proxies: Vec<Proxy>,
    shared: Arc<Shared>,
}

struct Shared {
    distance: Distance,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The process ID of each node.
    pids: Vec<u32>,
    /// The time at which each link's queue is empty.
    free_at: BTreeMap<(usize, usize), Instant>,
    bytes: u64,
}

impl Links {
    pub(super) fn open(nodes: usize, distance: Distance) -> io::Result<Links> {
        let shared = Arc::new(Shared { distance, state: Mutex::default() });
        let mut proxies = Vec::new();
        for node in 0..nodes {
            let proxy = Proxy::listen(0)?;
            let shared = shared.clone();
            proxy.set_packet_bytes_max(PACKET_BYTES_MAX);
            proxy.set_rule(move |packet| shared.carry(packet, node));
            proxies.push(proxy);
        }
        Ok(Links { proxies, shared })
    }

    /// Returns the port at which each node's peers reach it.
    pub(super) fn ports(&self) -> Vec<u16> {
        self.proxies.iter().map(Proxy::port).collect()
    }

    /// Sets each node's process ID and listening port.
    pub(super) fn set_nodes(&self, nodes: Vec<(u32, u16)>) {
        self.shared.state.lock().pids = nodes.iter().map(|(pid, _)| *pid).collect();
        self.proxies.iter().zip(nodes).for_each(|(proxy, (_, port))| proxy.open(port));
    }

    /// Returns the number of bytes that all links have carried.
    pub(super) fn bytes(&self) -> u64 {
        self.shared.state.lock().bytes
    }
}

impl Shared {
    /// Sends a packet of a connection to the node `server` across its link. Blocks while the link's queue is full.
    fn carry(&self, packet: &Packet<'_>, server: usize) -> Action {
        let pids = self.state.lock().pids.clone();
        let Some(client) = pids.into_iter().position(|pid| packet.connection.is_from(pid)) else {
            return Action::Close;
        };
        if packet.kind == Kind::Open {
            // TCP's handshake.
            return Action::ForwardAt(Instant::now() + self.distance.round_trip);
        }
        let link = if packet.is_request { (client, server) } else { (server, client) };
        let sent_at = self.queue(link, packet.bytes.len());
        thread::sleep(sent_at.saturating_duration_since(Instant::now() + QUEUE_MAX));
        Action::ForwardAt(sent_at + self.distance.round_trip / 2)
    }

    /// Queues a packet on a link, and returns the time at which it has left.
    fn queue(&self, link: (usize, usize), len: usize) -> Instant {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.bytes += len as u64;
        let free_at = state.free_at.entry(link).or_insert(now);
        *free_at = now.max(*free_at) + Duration::from_secs_f64(len as f64 / self.distance.bytes_per_second);
        *free_at
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
    };

    use coracle_test_scope::{is_linux, require};

    use super::*;

    #[test]
    fn bytes_arrive_no_earlier_than_the_link_allows() {
        require!(is_linux("the benchmark reads /proc"));
        let distance = Distance { round_trip: Duration::from_millis(40), bytes_per_second: 1e6 };
        let links = Links::open(1, distance).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        links.set_nodes(vec![(std::process::id(), listener.local_addr().unwrap().port())]);
        let began = Instant::now();
        let mut near = TcpStream::connect(("127.0.0.1", links.ports()[0])).unwrap();
        near.write_all(&[7; 50_000]).unwrap();
        listener.accept().unwrap().0.read_exact(&mut [0; 50_000]).unwrap();
        assert!(began.elapsed() >= Duration::from_millis(40 + 50 + 20));
        assert_eq!(links.bytes(), 50_000);
    }
}
