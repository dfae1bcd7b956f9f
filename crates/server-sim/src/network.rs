//! Carries each TCP connection's bytes across links with delay, limited bandwidth, queues and outages.

use std::{collections::BTreeMap, io, net::SocketAddrV4, sync::Arc, time::Duration};

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, mpsc},
    time::sleep,
};

use crate::{
    os::{self, CLIENTS, Dial, Host},
    shape::{Shape, millis, up_to},
};

const PACKET_BYTES_MAX: usize = 16 << 10;
/// Packets that a connection may have in flight in one direction.
const WINDOW: usize = 128;
/// Length of a link's queue at which congestion control stops a sender.
const QUEUE_MAX: Duration = millis(100);
/// Time after which TCP sends a lost packet again.
const RETRANSMISSION: Duration = millis(200);

/// Largest packet that crosses a link with a wrong MTU.
const MTU_BYTES: usize = 1400;
/// Time after which a sender's kernel closes a connection whose data is not acknowledged.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time for which a link keeps its congestion, and the longest delay that this adds.
const CONGESTION_TIME_MAX: Duration = millis(400);
const CONGESTION_DELAY_MAX: Duration = millis(80);

/// One direction between two hosts. Its connections share the bandwidth.
pub(crate) struct Link {
    delay: Duration,
    /// A further delay, and the time at which it changes.
    congestion: (Duration, Duration),
    bits_per_second: u64,
    /// The time at which the packets that are queued now will have left.
    free_at: Duration,
    bytes_sent: usize,
    /// Nothing arrives before this time.
    pub(crate) down_until: Duration,
    /// One in ten packets is lost before this time.
    pub(crate) lossy_until: Duration,
    /// No large packet arrives before this time.
    pub(crate) drops_large_until: Duration,
    /// Resets the connections that were opened in this direction.
    pub(crate) reset: Arc<Notify>,
}

pub(crate) struct Network {
    shape: Shape,
    rng: Mutex<Rng>,
    links: Mutex<BTreeMap<(Host, Host), Link>>,
}

fn host(address: SocketAddrV4) -> Host {
    address.ip().octets()[3]
}

async fn sleep_until(time: Duration) {
    if let Some(left) = time.checked_sub(os::now()).filter(|left| *left > Duration::from_micros(200)) {
        sleep(left).await;
    }
}

impl Network {
    pub(crate) fn new(shape: Shape, rng: Rng) -> Network {
        Network { shape, rng: Mutex::new(rng), links: Mutex::default() }
    }

    pub(crate) fn with_link<T>(&self, hosts: (Host, Host), work: impl FnOnce(&mut Link) -> T) -> T {
        let new = || {
            let rng = &mut *self.rng.lock();
            let (congestion, free_at, down_until, lossy_until, drops_large_until, reset) = Default::default();
            let delay = self.shape.link_delay_max.mul_f64(rng.f64());
            let bits_per_second = self.shape.link_bits_per_second_min << rng.u8(..4);
            Link {
                delay,
                congestion,
                bits_per_second,
                free_at,
                bytes_sent: 0,
                down_until,
                lossy_until,
                drops_large_until,
                reset,
            }
        };
        work(self.links.lock().entry(hosts).or_insert_with(new))
    }

    /// Returns the number of bytes that all nodes have sent to each other.
    pub(crate) fn peer_bytes(&self) -> usize {
        let links = self.links.lock();
        links.iter().filter(|((from, to), _)| *from != CLIENTS && *to != CLIENTS).map(|(_, link)| link.bytes_sent).sum()
    }

    /// Relays all connections.
    pub(crate) async fn run(self: Arc<Self>, mut dials: mpsc::UnboundedReceiver<Dial>) {
        while let Some(dial) = dials.recv().await {
            let network = self.clone();
            tokio::spawn(async move {
                let reset = network.with_link((host(dial.from), host(dial.to)), |link| link.reset.clone());
                tokio::select! {
                    _ = network.relay(dial) => {}
                    () = reset.notified() => {}
                }
            });
        }
    }

    async fn relay(&self, Dial { stream, from, to }: Dial) -> io::Result<()> {
        let there = (host(from), host(to));
        let back = (host(to), host(from));
        self.arrive(there, self.send(there, 0)).await;
        let Some(accepted) = os::deliver(from, to) else { return Ok(()) };
        let client = UnixStream::from_std(stream)?.into_split();
        let server = UnixStream::from_std(accepted)?.into_split();
        tokio::join!(self.carry(there, client.0, server.1), self.carry(back, server.0, client.1));
        Ok(())
    }

    /// Copies one direction, including its end.
    async fn carry(&self, hosts: (Host, Host), mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (sent, mut in_flight) = mpsc::channel(WINDOW);
        let send = async move {
            let mut buffer = vec![0; PACKET_BYTES_MAX];
            loop {
                let len = from.read(&mut buffer).await.unwrap_or(0);
                if sent.send((self.send(hosts, len), buffer[..len].to_vec())).await.is_err() || len == 0 {
                    return;
                }
                sleep_until(self.with_link(hosts, |link| link.free_at).saturating_sub(QUEUE_MAX)).await;
            }
        };
        let receive = async move {
            while let Some((arrival, packet)) = in_flight.recv().await {
                self.arrive(hosts, arrival).await;
                if packet.len() > MTU_BYTES && !self.retransmit_large(hosts).await {
                    return;
                }
                if packet.is_empty() || to.write_all(&packet).await.is_err() {
                    return;
                }
            }
        };
        tokio::join!(send, receive);
    }

    /// Queues a packet on a link, and returns the time of its arrival.
    fn send(&self, hosts: (Host, Host), bytes: usize) -> Duration {
        let now = os::now();
        let mut rng = self.rng.lock().fork();
        self.with_link(hosts, |link| {
            link.free_at =
                link.free_at.max(now) + Duration::from_secs_f64(bytes as f64 * 8.0 / link.bits_per_second as f64);
            link.bytes_sent += bytes;
            let losses = u32::from(now < link.lossy_until && rng.u8(..10) == 0);
            let arrival = link.free_at + link.delay + up_to(&mut rng, link.delay / 4) + RETRANSMISSION * losses;
            if now >= link.congestion.1 && hosts.0 != CLIENTS && hosts.1 != CLIENTS {
                let is_congested = rng.u8(..100) < self.shape.congestion_percent;
                let delay = if is_congested { CONGESTION_DELAY_MAX.mul_f64(rng.f64()) } else { Duration::ZERO };
                link.congestion = (delay, now + CONGESTION_TIME_MAX.mul_f64(rng.f64()));
            }
            arrival + link.congestion.0
        })
    }

    /// Waits until a large packet gets through. Returns false if its connection times out first.
    async fn retransmit_large(&self, hosts: (Host, Host)) -> bool {
        let deadline = os::now() + USER_TIMEOUT;
        let until = self.with_link(hosts, |link| link.drops_large_until);
        sleep_until(until.min(deadline)).await;
        until <= deadline
    }

    /// Makes the links from these nodes to all others drop large packets.
    pub(crate) fn drop_large_packets(&self, senders: impl IntoIterator<Item = Host>, until: Duration) {
        for from in senders {
            for to in (1..=self.shape.nodes).filter(|to| *to != from) {
                self.with_link((from, to), |link| link.drops_large_until = until);
            }
        }
    }

    async fn arrive(&self, hosts: (Host, Host), arrival: Duration) {
        sleep_until(arrival).await;
        while let Some(left) = self.with_link(hosts, |link| link.down_until).checked_sub(os::now()) {
            sleep(left.min(RETRANSMISSION)).await;
        }
    }
}
