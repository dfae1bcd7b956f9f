//! Multiplexes a process's connections over the application's two datagram functions.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};

use super::{DatagramOptions, Datagrams, channel::Channel, connection::DatagramConnection, end::End, format::Datagram};
use crate::{LogLimit, links::LOG_INTERVAL};

/// Maximum number of connections, so that datagrams from unknown processes cannot exhaust memory.
const CHANNELS_MAX: usize = 4096;
/// Accept queue length.
const ACCEPTED_MAX: usize = 64;

/// The application's functions, and all connections over them. Clones share both.
pub(super) struct Socket<D> {
    datagrams: Arc<D>,
    shared: Arc<Shared>,
}

struct Shared {
    options: DatagramOptions,
    /// Time origin for all connection ends.
    start: Instant,
    /// Local connection ends, by ID.
    channels: Mutex<HashMap<u64, Arc<Channel>>>,
    /// The accept queue. Not set until this process listens.
    accepted: OnceLock<mpsc::Sender<DatagramConnection>>,
    /// Notified when a connection has closed.
    ended: Notify,
    log: LogLimit,
}

impl<D> Clone for Socket<D> {
    fn clone(&self) -> Socket<D> {
        Socket { datagrams: self.datagrams.clone(), shared: self.shared.clone() }
    }
}

impl Shared {
    /// Routes a datagram to its connection. A retransmitted request belongs to the connection that the original opened.
    fn receiver(&self, datagram: &Datagram<'_>) -> Option<Arc<Channel>> {
        let channels = self.channels.lock();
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

    /// Listens on an address. Returns the address that other processes should use, and the accept queue.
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
        /// Backoff after an error, which may persist.
        const PAUSE: Duration = Duration::from_millis(100);
        /// Number of consecutive resets that cause no backoff. Windows reports one for each UDP datagram sent to a
        /// closed port, and a stopped peer must not delay the others.
        const RESETS_MAX: u32 = if cfg!(windows) { 1024 } else { 0 };
        let mut resets_left = RESETS_MAX;
        loop {
            match self.datagrams.receive().await {
                Ok((from, bytes)) => self.handle(from, &bytes),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset && resets_left > 0 => {
                    resets_left -= 1;
                    continue;
                }
                Err(error) => {
                    if let Some(suppressed) = self.shared.log.permit() {
                        tracing::warn!(%error, suppressed, "could not receive a datagram");
                    }
                    sleep(PAUSE).await;
                }
            }
            resets_left = RESETS_MAX;
        }
    }

    fn handle(&self, from: String, bytes: &[u8]) {
        let Some(datagram) = Datagram::decode(bytes) else {
            if let Some(suppressed) = self.shared.log.permit() {
                tracing::warn!(%from, suppressed, "ignored a datagram with an unknown protocol");
            }
            return;
        };
        let is_full = || self.shared.channels.lock().len() >= CHANNELS_MAX;
        match self.shared.receiver(&datagram) {
            Some(channel) => channel.handle(self.shared.start.elapsed(), &datagram),
            None if datagram.is_closed || is_full() => {}
            None if datagram.to == 0 => self.accept(from, datagram.from),
            // This end was closed, or the process has restarted. Opening an end and closing it immediately tells the
            // remote end.
            None => drop(self.open(from, datagram.to, datagram.from)),
        }
    }

    /// Accepts an inbound connection. If there is no room, the remote process retries.
    fn accept(&self, from: String, requested_by: u64) {
        let Some(Ok(place)) = self.shared.accepted.get().map(mpsc::Sender::try_reserve) else { return };
        if let Ok(number) = random() {
            place.send(self.open(from, number, requested_by));
        }
    }

    /// Opens an end with the ID `number`. `other` is the remote end's ID, or 0 to request a connection.
    fn open(&self, address: String, number: u64, other: u64) -> DatagramConnection {
        let DatagramOptions { timeout, session, .. } = self.shared.options;
        let now = self.shared.start.elapsed();
        let segment_bytes_max = self.shared.options.segment_bytes_max();
        let channel = Channel::new(address, other, End::new(number, other, now, timeout, segment_bytes_max));
        let channel = Arc::new(channel);
        self.shared.channels.lock().insert(number, channel.clone());
        let (Socket { datagrams, shared }, sending) = (self.clone(), channel.clone());
        tokio::spawn(async move {
            sending.send(&*datagrams, shared.start, timeout).await;
            // The application's socket is released once no connection is left.
            drop(datagrams);
            shared.channels.lock().remove(&number);
            shared.ended.notify_one();
        });
        DatagramConnection::new(channel, session.queue.frame_bytes_max)
    }

    /// Waits until all connections have closed.
    pub(super) async fn ended(&self) {
        loop {
            let is_ended = self.shared.channels.lock().is_empty();
            if is_ended {
                return;
            }
            self.shared.ended.notified().await;
        }
    }

    pub(super) fn close(&self) {
        let channels: Vec<Arc<Channel>> = self.shared.channels.lock().values().cloned().collect();
        channels.iter().for_each(|channel| channel.close());
    }
}

/// Returns a random ID for an end, which also keeps third parties from forging datagrams. 0 is reserved.
fn random() -> io::Result<u64> {
    getrandom::u64().map(|number| number.max(1)).map_err(|error| io::Error::other(error.to_string()))
}
