//! Relays the peer connections of a cluster across links with a delay and a bandwidth.
//!
//! Each direction between two nodes is one link, which all their connections share. The relay uses threads, because
//! tokio's timers are too coarse for a delay of a millisecond.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Weak, mpsc},
    thread,
    time::{Duration, Instant},
};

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
    /// The port at which each node's peers reach it.
    pub(super) ports: Vec<u16>,
    shared: Arc<Shared>,
}

struct Shared {
    distance: Distance,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The process ID of each node, and the port on which it listens.
    nodes: Vec<(u32, u16)>,
    /// The time at which each link's queue is empty.
    free_at: BTreeMap<(usize, usize), Instant>,
    bytes: u64,
}

impl Links {
    pub(super) fn open(nodes: usize, distance: Distance) -> io::Result<Links> {
        let mut links = Links { ports: Vec::new(), shared: Arc::new(Shared { distance, state: Mutex::default() }) };
        for node in 0..nodes {
            let (listener, shared) = (TcpListener::bind("127.0.0.1:0")?, Arc::downgrade(&links.shared));
            links.ports.push(listener.local_addr()?.port());
            thread::spawn(move || accept(&listener, node, &shared));
        }
        Ok(links)
    }

    /// Sets each node's process ID and listening port.
    pub(super) fn set_nodes(&self, nodes: Vec<(u32, u16)>) {
        self.shared.state.lock().nodes = nodes;
    }

    /// Returns the number of bytes that all links have carried.
    pub(super) fn bytes(&self) -> u64 {
        self.shared.state.lock().bytes
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.shared = Arc::new(Shared { distance: self.shared.distance, state: Mutex::default() });
        // Each thread ends with its next connection.
        self.ports.iter().for_each(|port| drop(TcpStream::connect(("127.0.0.1", *port))));
    }
}

fn accept(listener: &TcpListener, to: usize, shared: &Weak<Shared>) {
    while let Ok((near, _)) = listener.accept()
        && let Some(shared) = shared.upgrade()
    {
        thread::spawn(move || relay(near, to, &shared));
    }
}

fn relay(near: TcpStream, to: usize, shared: &Shared) -> io::Result<()> {
    let (nodes, port) = (shared.state.lock().nodes.clone(), near.peer_addr()?.port());
    let Some(from) = socket_at(port)?.and_then(|socket| nodes.iter().position(|(pid, _)| owns(*pid, &socket))) else {
        return Ok(());
    };
    // TCP's handshake.
    thread::sleep(shared.distance.round_trip);
    let far = TcpStream::connect(("127.0.0.1", nodes[to].1))?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    thread::scope(|scope| {
        scope.spawn(|| carry(&near, &far, (from, to), shared));
        carry(&far, &near, (to, from), shared);
    });
    Ok(())
}

/// Returns the name of the connected socket with this local port, as `/proc/PID/fd` shows it.
fn socket_at(port: u16) -> io::Result<Option<String>> {
    const ESTABLISHED: &str = "01";
    let (table, local) = (fs::read_to_string("/proc/net/tcp")?, format!(":{port:04X}"));
    let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row.len() > 9 && row[1].ends_with(&local) && row[3] == ESTABLISHED);
    Ok(row.map(|row| format!("socket:[{}]", row[9])))
}

fn owns(pid: u32, socket: &str) -> bool {
    let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket))
}

/// Copies one direction of a connection, including its end.
fn carry(mut from: &TcpStream, mut to: &TcpStream, link: (usize, usize), shared: &Shared) {
    let sleep_until = |time: Instant| thread::sleep(time.saturating_duration_since(Instant::now()));
    let (packets, in_flight) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::scope(|scope| {
        scope.spawn(move || {
            for (arrival, packet) in in_flight {
                sleep_until(arrival);
                if packet.is_empty() || to.write_all(&packet).is_err() {
                    break;
                }
            }
            // The connection may be closed already.
            let _ = to.shutdown(Shutdown::Both);
        });
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            let len = from.read(&mut buffer).unwrap_or(0);
            let sent_at = shared.queue(link, len);
            if packets.send((sent_at + shared.distance.round_trip / 2, buffer[..len].to_vec())).is_err() || len == 0 {
                return;
            }
            sleep_until(sent_at - QUEUE_MAX);
        }
    });
}

impl Shared {
    /// Queues a packet on a link, and returns the time at which it has left.
    fn queue(&self, link: (usize, usize), len: usize) -> Instant {
        let (now, mut state) = (Instant::now(), self.state.lock());
        state.bytes += len as u64;
        let free_at = state.free_at.entry(link).or_insert(now);
        *free_at = now.max(*free_at) + Duration::from_secs_f64(len as f64 / self.distance.bytes_per_second);
        *free_at
    }
}

#[cfg(test)]
mod tests {
    use coracle_test_scope::{is_linux, require};

    use super::*;

    #[test]
    fn bytes_arrive_no_earlier_than_the_link_allows() {
        require!(is_linux("the benchmark reads /proc"));
        let distance = Distance { round_trip: Duration::from_millis(40), bytes_per_second: 1e6 };
        let (links, listener) = (Links::open(1, distance).unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        links.set_nodes(vec![(std::process::id(), listener.local_addr().unwrap().port())]);
        let (began, mut near) = (Instant::now(), TcpStream::connect(("127.0.0.1", links.ports[0])).unwrap());
        near.write_all(&[7; 50_000]).unwrap();
        listener.accept().unwrap().0.read_exact(&mut [0; 50_000]).unwrap();
        assert!(began.elapsed() >= Duration::from_millis(40 + 50 + 20));
        assert_eq!(links.bytes(), 50_000);
    }
}
