//! The connections of one process, which share its two functions for datagrams.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};

use super::{DatagramOptions, Datagrams, channel::Channel, connection::DatagramConnection, end::End, format::Datagram};
use crate::{LogLimit, links::LOG_INTERVAL};

/// Maximum number of connections, so that datagrams of unknown processes do not fill the memory.
const CHANNELS_MAX: usize = 4096;
/// Maximum number of connections that wait to be accepted.
const ACCEPTED_MAX: usize = 64;

/// The program's functions, and all connections over them. Clones share both.
pub(super) struct Socket<D> {
    datagrams: Arc<D>,
    shared: Arc<Shared>,
}

struct Shared {
    options: DatagramOptions,
    /// Time 0 of all ends.
    start: Instant,
    /// The ends in this process, by their numbers.
    channels: Mutex<HashMap<u64, Arc<Channel>>>,
    /// Receives the connections that other processes make. Not set before this process listens.
    accepted: OnceLock<mpsc::Sender<DatagramConnection>>,
    /// Notified when a connection has ended.
    ended: Notify,
    log: LogLimit,
}

impl<D> Clone for Socket<D> {
    fn clone(&self) -> Socket<D> {
        Socket { datagrams: self.datagrams.clone(), shared: self.shared.clone() }
    }
}

impl Shared {
    fn channels(&self) -> MutexGuard<'_, HashMap<u64, Arc<Channel>>> {
        self.channels.lock()
    }

    /// Returns the receiver of a datagram. A repeated request belongs to the connection that the first one has made.
    fn receiver(&self, datagram: &Datagram<'_>) -> Option<Arc<Channel>> {
        let channels = self.channels();
        match datagram.to {
            0 => channels.values().find(|channel| channel.requested_by == datagram.from).cloned(),
            to => channels.get(&to).cloned(),
        }
    }
}

impl<D: Datagrams> Socket<D> {
    pub(super) fn new(datagrams: D, options: DatagramOptions) -> Socket<D> {
        let shared = Shared {
            options,
            start: Instant::now(),
            channels: Mutex::default(),
            accepted: OnceLock::new(),
            ended: Notify::new(),
            log: LogLimit::new(1, LOG_INTERVAL),
        };
        Socket { datagrams: Arc::new(datagrams), shared: Arc::new(shared) }
    }

    /// Listens at an address. Returns the address at which other processes reach this one, and the connections that
    /// they make.
    pub(super) async fn listen(&self, address: &str) -> io::Result<(String, mpsc::Receiver<DatagramConnection>)> {
        let bound = self.datagrams.listen(address).await?;
        let (sender, accepted) = mpsc::channel(ACCEPTED_MAX);
        match self.shared.accepted.set(sender) {
            Ok(()) => Ok((bound, accepted)),
            Err(_) => Err(io::Error::other("this transport is already listening")),
        }
    }

    /// Requests a connection to the process at an address.
    pub(super) fn connect(&self, address: &str) -> io::Result<DatagramConnection> {
        Ok(self.open(address.to_owned(), random()?, 0))
    }

    /// Receives datagrams until the task is aborted.
    pub(super) async fn receive(self) {
        /// Pause after an error, which may last.
        const PAUSE: Duration = Duration::from_millis(100);
        loop {
            match self.datagrams.receive().await {
                Ok((from, bytes)) => self.handle(from, &bytes),
                Err(error) => {
                    if let Some(suppressed) = self.shared.log.permit() {
                        tracing::warn!(%error, suppressed, "could not receive a datagram");
                    }
                    sleep(PAUSE).await;
                }
            }
        }
    }

    fn handle(&self, from: String, bytes: &[u8]) {
        let Some(datagram) = Datagram::decode(bytes) else {
            if let Some(suppressed) = self.shared.log.permit() {
                tracing::warn!(%from, suppressed, "ignored a datagram with an unknown protocol");
            }
            return;
        };
        let is_full = || self.shared.channels().len() >= CHANNELS_MAX;
        match self.shared.receiver(&datagram) {
            Some(channel) => channel.handle(self.shared.start.elapsed(), &datagram),
            None if datagram.is_closed || is_full() => {}
            None if datagram.to == 0 => self.accept(from, datagram.from),
            // The end was closed, or this process has restarted. An end that is closed at once informs the other one.
            None => drop(self.open(from, datagram.to, datagram.from)),
        }
    }

    /// Accepts a connection of another process. Without room, that process repeats its request.
    fn accept(&self, from: String, requested_by: u64) {
        let Some(Ok(place)) = self.shared.accepted.get().map(mpsc::Sender::try_reserve) else { return };
        if let Ok(number) = random() {
            place.send(self.open(from, number, requested_by));
        }
    }

    /// Opens an end with this number. `other` is the number of the end at `address`, or 0 to request a connection.
    fn open(&self, address: String, number: u64, other: u64) -> DatagramConnection {
        let DatagramOptions { timeout, session, .. } = self.shared.options;
        let (now, segment_bytes_max) = (self.shared.start.elapsed(), self.shared.options.segment_bytes_max());
        let channel = Channel::new(address, other, End::new(number, other, now, timeout, segment_bytes_max));
        let channel = Arc::new(channel);
        self.shared.channels().insert(number, channel.clone());
        let (Socket { datagrams, shared }, sending) = (self.clone(), channel.clone());
        tokio::spawn(async move {
            sending.send(&*datagrams, shared.start, timeout).await;
            // The program's object is free as soon as no connection is left.
            drop(datagrams);
            shared.channels().remove(&number);
            shared.ended.notify_one();
        });
        DatagramConnection::new(channel, session.queue.frame_bytes_max)
    }

    /// Waits until all connections have ended.
    pub(super) async fn ended(&self) {
        loop {
            let is_ended = self.shared.channels().is_empty();
            if is_ended {
                return;
            }
            self.shared.ended.notified().await;
        }
    }

    /// Closes all connections.
    pub(super) fn close(&self) {
        let channels: Vec<Arc<Channel>> = self.shared.channels().values().cloned().collect();
        channels.iter().for_each(|channel| channel.close());
    }
}

/// Returns a random number for an end. It also proves that a datagram does not come from a third process, and 0 has
/// another meaning.
fn random() -> io::Result<u64> {
    getrandom::u64().map(|number| number.max(1)).map_err(|error| io::Error::other(error.to_string()))
}
