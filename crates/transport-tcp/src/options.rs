//! Limits and timeouts.

use std::time::Duration;

/// Limits and timeouts for a [`TcpTransport`](crate::TcpTransport).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpOptions {
    /// Maximum frame size in bytes, sent or received.
    pub frame_bytes_max: usize,
    /// Maximum bytes queued per remote process.
    pub queue_bytes_max: usize,
    /// Maximum frames queued per remote process.
    pub queue_frames_max: usize,
    /// Maximum bytes per write. A larger frame is written on its own.
    pub batch_bytes_max: usize,
    /// Maximum hello size in bytes, at about 100 bytes for each of up to 512 groups. This bounds
    /// the memory that an unadmitted process can use.
    pub hello_bytes_max: usize,
    /// Maximum question or answer size in bytes.
    pub question_bytes_max: usize,
    /// Maximum number of inbound connections.
    pub connections_max: usize,
    /// Maximum number of inbound connections that have not completed the handshake. As many again may stay open for
    /// questions.
    pub handshakes_max: usize,
    /// Connect timeout per IP address.
    pub connect_timeout: Duration,
    /// Timeout for the handshake (including TLS on inbound connections), and for a question with its answer.
    pub handshake_timeout: Duration,
    /// Timeout for a write and its TCP acknowledgement, after which the connection is closed.
    pub write_timeout: Duration,
    /// Idle timeout. The dialling side closes an idle connection after half this time.
    pub idle_timeout: Duration,
    /// Initial reconnect delay. It doubles with each failure, and is randomized between half and all of that value.
    pub backoff_min: Duration,
    /// Maximum reconnect delay.
    pub backoff_max: Duration,
    /// Certificates for addresses that end with `/tls`. Other addresses do not use them.
    #[cfg(feature = "tls")]
    pub tls: Option<coracle_transport::tls::Tls>,
    /// Time that [`shutdown`](coracle_transport::Transport::shutdown) allows for flushing queued frames.
    pub shutdown_timeout: Duration,
}

impl Default for TcpOptions {
    fn default() -> TcpOptions {
        TcpOptions {
            frame_bytes_max: 8 << 20,
            queue_bytes_max: 16 << 20,
            queue_frames_max: 131_072,
            batch_bytes_max: 1 << 20,
            hello_bytes_max: 256 << 10,
            question_bytes_max: 1 << 20,
            connections_max: 1024,
            handshakes_max: 64,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(60),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            #[cfg(feature = "tls")]
            tls: None,
            shutdown_timeout: Duration::from_secs(1),
        }
    }
}
