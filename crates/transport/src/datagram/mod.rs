//! Builds a transport from two functions: send a datagram and receive a datagram.
//!
//! Implement [`Datagrams`], and [`DatagramTransport`] turns it into a [`Transport`](crate::Transport). It performs the
//! handshake, fragments frames of any size, and reassembles them despite lost, duplicated or reordered datagrams. Its
//! addresses have the form `custom:TEXT`, where the text is up to you; see
//! [`Address::custom`](crate::Address::custom).
//!
//! ```
//! use std::io;
//!
//! use coracle_transport::datagram::Datagrams;
//! use tokio::net::UdpSocket;
//!
//! struct Udp(UdpSocket);
//!
//! impl Datagrams for Udp {
//!     async fn send(&self, to: &str, datagram: &[u8]) -> io::Result<()> {
//!         self.0.send_to(datagram, to).await.map(drop)
//!     }
//!
//!     async fn receive(&self) -> io::Result<(String, Vec<u8>)> {
//!         let mut datagram = vec![0; 2048];
//!         let (len, from) = self.0.recv_from(&mut datagram).await?;
//!         datagram.truncate(len);
//!         Ok((from.to_string(), datagram))
//!     }
//! }
//! ```
//!
//! # Wire format
//!
//! A process opens a connection to each process that it has frames for. Each connection end has a random ID, and each
//! direction carries a stream of [packets](crate::codec). The stream is split into numbered segments.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Format version: 1 |
//! | 1 | Flags: 1 if the sender has closed, 2 if its receive window is full |
//! | 8 | Receiver ID; 0 in a connection request |
//! | 8 | Sender ID |
//! | 8 | Cumulative acknowledgement: the first segment that the sender has not received |
//! | 8 | Selective acknowledgement: one bit for each of the next 64 segments |
//! | 8 | Segment number |
//! | rest | Segment data, possibly empty |
//!
//! Integers are big-endian.
//! Lost segments are retransmitted, and the congestion window adapts to loss.
//! If the remote end is silent for [`DatagramOptions::timeout`], the connection closes and partial frames are dropped.
//! Each end buffers at most about 1 MiB of segments, plus one frame.

mod adapter;
mod channel;
mod connection;
mod end;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod inbox;
mod outbox;
mod socket;
#[cfg(test)]
mod tests;

use std::{io, sync::Arc, time::Duration};

use crate::{
    FaultCounters,
    session::{Endpoint, SessionOptions},
};
use adapter::DatagramAdapter;

/// Sends and receives datagrams, which may be lost, duplicated or reordered.
///
/// An address is the text after `custom:`, such as `10.0.0.1:9490` for `custom:10.0.0.1:9490`.
pub trait Datagrams: Send + Sync + 'static {
    /// Sends a datagram of at most [`DatagramOptions::datagram_bytes_max`] bytes to the process at an address.
    /// A datagram that fails to send is treated as lost and retransmitted.
    ///
    /// Calls may run concurrently. A call that exceeds [`DatagramOptions::timeout`] is cancelled.
    fn send(&self, to: &str, datagram: &[u8]) -> impl Future<Output = io::Result<()>> + Send;

    /// Waits for the next datagram and returns it with its sender's address, in a form that [`send`](Datagrams::send)
    /// accepts. Never called concurrently.
    fn receive(&self) -> impl Future<Output = io::Result<(String, Vec<u8>)>> + Send;

    /// Starts listening and returns the address that other processes should use. The default assumes that the socket is
    /// already bound.
    fn listen(&self, address: &str) -> impl Future<Output = io::Result<String>> + Send {
        async move { Ok(address.to_owned()) }
    }
}

/// Limits and timeouts for a [`DatagramTransport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramOptions {
    /// Maximum datagram size in bytes, at least 100. The default, 1,200, avoids IP fragmentation on the Internet.
    pub datagram_bytes_max: usize,
    /// A process that is silent for about this long is considered unreachable.
    pub timeout: Duration,
    /// Session limits and timeouts.
    pub session: SessionOptions,
}

impl Default for DatagramOptions {
    fn default() -> DatagramOptions {
        // A large frame can take this long over a distant, lossy network. An unresponsive process is detected sooner.
        let write_timeout = Duration::from_secs(50);
        let session = SessionOptions { write_timeout, ..SessionOptions::default() };
        DatagramOptions { datagram_bytes_max: 1200, timeout: Duration::from_secs(3), session }
    }
}

impl DatagramOptions {
    fn segment_bytes_max(&self) -> usize {
        self.datagram_bytes_max.max(100) - format::HEADER_LEN
    }
}

/// A transport over application-provided [`Datagrams`]. Dropping it stops its tasks.
pub struct DatagramTransport<D> {
    endpoint: Endpoint<DatagramAdapter<D>>,
}

impl<D: Datagrams> DatagramTransport<D> {
    /// Creates a transport that is not listening yet.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which the transport spawns its tasks.
    pub fn new(datagrams: D) -> DatagramTransport<D> {
        DatagramTransport::with_options(datagrams, DatagramOptions::default())
    }

    /// Creates a transport with custom limits and timeouts.
    ///
    /// # Panics
    /// Like [`DatagramTransport::new`].
    pub fn with_options(datagrams: D, options: DatagramOptions) -> DatagramTransport<D> {
        DatagramTransport { endpoint: Endpoint::new(DatagramAdapter::new(datagrams, options), options.session) }
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.endpoint.faults()
    }
}

crate::forward_to_endpoint!(DatagramTransport<D> where D: Datagrams);
