use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle_core::Rng;
use parking_lot::{Mutex, MutexGuard};
use proptest::prelude::*;
use tokio::{
    net::UdpSocket,
    sync::{SetOnce, mpsc},
};

use super::{
    DatagramOptions, DatagramTransport, Datagrams,
    end::{End, Step},
    format::Datagram,
};
use crate::{
    Address, Transport,
    conformance::{self, Factory},
    session::SessionOptions,
};

/// Two ends, and a network with virtual time that loses, duplicates and reorders their datagrams.
struct Simulation {
    ends: [End; 2],
    now: Duration,
    rng: Rng,
    /// Datagrams and their receivers, by arrival time.
    in_flight: BTreeMap<(Duration, u64), (usize, Vec<u8>)>,
    sent: u64,
}

impl Simulation {
    fn new(seed: u64, segment_bytes_max: usize) -> Simulation {
        let end = |number, other| End::new(number, other, Duration::ZERO, Duration::from_secs(60), segment_bytes_max);
        let (in_flight, sent) = Default::default();
        // The first end requests the connection.
        Simulation { ends: [end(1, 0), end(2, 1)], now: Duration::ZERO, rng: Rng::new(seed), in_flight, sent }
    }

    /// Sends what is due, and advances to the next event.
    fn step(&mut self) {
        let mut next = Duration::MAX;
        for from in 0..2 {
            loop {
                match self.ends[from].poll(self.now) {
                    Step::Send(datagram) => self.transmit(1 - from, &datagram),
                    Step::Wait(until) => {
                        next = next.min(until);
                        break;
                    }
                    Step::Finished => panic!("the connection has ended"),
                }
            }
        }
        let arrival = self.in_flight.keys().next().map(|(at, _)| *at);
        self.now = self.now.max(arrival.map_or(next, |at| at.min(next)));
        while let Some(entry) = self.in_flight.first_entry()
            && entry.key().0 <= self.now
        {
            let (to, datagram) = entry.remove();
            self.ends[to].handle(self.now, &Datagram::decode(&datagram).unwrap());
        }
    }

    fn transmit(&mut self, to: usize, datagram: &[u8]) {
        let copies = match self.rng.below(10) {
            0 => 0,
            1 => 2,
            _ => 1,
        };
        for _ in 0..copies {
            self.sent += 1;
            let arrival = self.now + self.rng.duration(Duration::ZERO, Duration::from_millis(20));
            self.in_flight.insert((arrival, self.sent), (to, datagram.to_vec()));
        }
    }
}

proptest! {
    #[test]
    fn stream_arrives_unchanged_over_a_faulty_network(
        seed in any::<u64>(),
        len in 0..30_000_usize,
        segment_bytes_max in 20..2000_usize,
    ) {
        let stream: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let mut simulation = Simulation::new(seed, segment_bytes_max);
        let mut written = 0;
        let mut read = Vec::new();
        for _ in 0..100_000 {
            written += simulation.ends[0].write(&stream[written..]).unwrap();
            simulation.step();
            if let Some(bytes) = simulation.ends[1].read() {
                read.extend_from_slice(&bytes.unwrap());
            }
            if read.len() >= len && simulation.ends[0].is_flushed() {
                break;
            }
        }
        prop_assert_eq!(read, stream);
        prop_assert!(simulation.ends[0].is_flushed(), "the last acknowledgement is repeated until it arrives");
    }
}

#[test]
fn end_without_answers_is_lost() {
    let timeout = Duration::from_secs(4);
    let mut end = End::new(1, 2, Duration::ZERO, timeout, 100);
    let mut now = Duration::ZERO;
    let mut sent = 0;
    loop {
        match end.poll(now) {
            Step::Send(_) => sent += 1,
            Step::Wait(until) => now = until,
            Step::Finished => break,
        }
    }
    assert!(now >= timeout && now < timeout * 2, "{now:?}");
    assert!(sent < 10, "{sent} datagrams to a process that does not answer");
}

/// Creates a transport with limits that the suite can exceed or wait out.
fn transport(datagrams: impl Datagrams) -> Arc<dyn Transport> {
    let backoff_max = Duration::from_millis(5);
    let handshake_timeout = Duration::from_secs(15);
    let mut session = SessionOptions { backoff_max, handshake_timeout, ..SessionOptions::default() };
    session.queue.frame_bytes_max = FRAME_BYTES_MAX;
    let options = DatagramOptions { timeout: Duration::from_secs(1), session, ..DatagramOptions::default() };
    Arc::new(DatagramTransport::with_options(datagrams, options))
}

const FRAME_BYTES_MAX: usize = 1 << 20;

/// An in-memory network that loses, duplicates and reorders datagrams.
#[derive(Clone)]
struct Network(Arc<Mutex<State>>);

struct State {
    rng: Rng,
    sockets: HashMap<String, mpsc::UnboundedSender<(String, Vec<u8>)>>,
    /// Number of sockets so far, for their addresses.
    count: u64,
    /// Disconnected address pairs, stored in both orders.
    cut: HashSet<(String, String)>,
    /// A datagram held back until after the next one: sender, receiver and content.
    late: Option<(String, String, Vec<u8>)>,
}

impl Network {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn deliver(&self, (from, to, datagram): (String, String, Vec<u8>)) {
        let link = (from, to);
        if let Some(socket) = self.sockets.get(&link.1).filter(|_| !self.cut.contains(&link)) {
            // The receiver may be closing.
            let _ = socket.send((link.0, datagram));
        }
    }
}

struct Socket {
    network: Network,
    address: OnceLock<String>,
    sender: mpsc::UnboundedSender<(String, Vec<u8>)>,
    received: tokio::sync::Mutex<mpsc::UnboundedReceiver<(String, Vec<u8>)>>,
}

impl Datagrams for Socket {
    async fn send(&self, to: &str, datagram: &[u8]) -> io::Result<()> {
        let from = self.address.get().ok_or(io::ErrorKind::NotConnected)?;
        let packet = (from.clone(), to.to_owned(), datagram.to_vec());
        let mut state = self.network.state();
        match state.rng.below(20) {
            0 => {}
            1 => {
                state.deliver(packet.clone());
                state.deliver(packet);
            }
            2 if state.late.is_none() => state.late = Some(packet),
            _ => {
                state.deliver(packet);
                if let Some(late) = state.late.take() {
                    state.deliver(late);
                }
            }
        }
        Ok(())
    }

    async fn receive(&self) -> io::Result<(String, Vec<u8>)> {
        let received = self.received.lock().await.recv().await;
        received.ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    /// Listens on an address, or allocates a new address for "any".
    async fn listen(&self, address: &str) -> io::Result<String> {
        let mut state = self.network.state();
        state.count += 1;
        let address = if address == "any" { format!("socket {}", state.count) } else { address.to_owned() };
        if state.sockets.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.sockets.insert(address.clone(), self.sender.clone());
        Ok(self.address.get_or_init(|| address).clone())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(address) = self.address.get() {
            self.network.state().sockets.remove(address);
        }
    }
}

fn text(address: &Address) -> String {
    address.to_string().replace("custom:", "")
}

impl Factory for Network {
    fn transport(&self) -> Arc<dyn Transport> {
        let (sender, received) = mpsc::unbounded_channel();
        let received = tokio::sync::Mutex::new(received);
        transport(Socket { network: self.clone(), address: OnceLock::new(), sender, received })
    }

    fn bind(&self) -> Address {
        Address::custom("any").unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(FRAME_BYTES_MAX)
    }

    fn is_reliable(&self) -> bool {
        true
    }

    fn cut(&self, a: &Address, b: &Address) -> bool {
        self.state().cut.extend([(text(a), text(b)), (text(b), text(a))]);
        true
    }

    fn mend(&self, _: &Address, _: &Address) {
        self.state().cut.clear();
    }
}

// The paused clock advances as soon as all tasks wait, so that timeouts cost no time.
#[tokio::test(start_paused = true)]
async fn no_frame_is_lost_although_datagrams_are() {
    let (sockets, count, cut, late) = Default::default();
    let network = Network(Arc::new(Mutex::new(State { rng: Rng::new(7), sockets, count, cut, late })));
    let report = conformance::transport(network).await;
    // The suite delays and splits only connections over TCP.
    let skipped = [
        "cuts::connections_cut_at_every_byte",
        "cuts::frames_split_at_every_byte",
        "pressure::a_host_that_does_not_read_fills_the_queue",
        "pressure::a_slow_reader_does_not_hold_up_others",
        "closing::the_end_does_not_wait_for_who_does_not_read",
    ];
    assert_eq!(report.skipped, skipped);
}

#[tokio::test(start_paused = true)]
async fn datagrams_carry_many_groups() {
    let (sockets, count, cut, late) = Default::default();
    let network = Network(Arc::new(Mutex::new(State { rng: Rng::new(7), sockets, count, cut, late })));
    assert_eq!(conformance::many_groups(network).await.skipped, ["scale::a_backlog_does_not_hold_up_other_groups"]);
}

/// A UDP socket, which is bound when the transport listens.
#[derive(Default)]
struct Udp(SetOnce<UdpSocket>);

impl Datagrams for Udp {
    async fn send(&self, to: &str, datagram: &[u8]) -> io::Result<()> {
        self.0.wait().await.send_to(datagram, to).await.map(drop)
    }

    async fn receive(&self) -> io::Result<(String, Vec<u8>)> {
        let mut datagram = vec![0; 2048];
        let (len, from) = self.0.wait().await.recv_from(&mut datagram).await?;
        datagram.truncate(len);
        Ok((from.to_string(), datagram))
    }

    async fn listen(&self, address: &str) -> io::Result<String> {
        let socket = UdpSocket::bind(address).await?;
        let bound = socket.local_addr()?.to_string();
        self.0.set(socket).map_err(io::Error::other)?;
        Ok(bound)
    }
}

struct Loopback;

impl Factory for Loopback {
    fn transport(&self) -> Arc<dyn Transport> {
        transport(Udp::default())
    }

    fn bind(&self) -> Address {
        Address::custom("127.0.0.1:0").unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(FRAME_BYTES_MAX)
    }
}

#[tokio::test]
async fn udp_passes() {
    let report = conformance::transport(Loopback).await;
    assert!(report.passed.len() >= 25, "{report:?}");
}

/// A socket whose every receive fails with a reset. It reports the time of each call.
struct Resetting(mpsc::UnboundedSender<tokio::time::Instant>);

impl Datagrams for Resetting {
    async fn send(&self, _: &str, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    async fn receive(&self) -> io::Result<(String, Vec<u8>)> {
        self.0.send(tokio::time::Instant::now()).map_err(io::Error::other)?;
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

#[tokio::test(start_paused = true)]
async fn resets_on_windows_cause_a_backoff_only_if_they_persist() {
    let (sender, mut calls) = mpsc::unbounded_channel();
    let _transport = DatagramTransport::new(Resetting(sender));
    let first = calls.recv().await.unwrap();
    let mut immediate_retries = 0;
    while calls.recv().await == Some(first) {
        immediate_retries += 1;
    }
    assert_eq!(immediate_retries > 100, cfg!(windows), "{immediate_retries}");
}
