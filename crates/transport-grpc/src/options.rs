//! Limits and timeouts.

use std::time::Duration;

/// Limits and timeouts for a [`GrpcTransport`](crate::GrpcTransport).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcOptions {
    /// Maximum message size in bytes, sent or received, including the envelope. A message that would take far more
    /// memory than this is rejected before decoding.
    pub message_bytes_max: usize,
    /// Maximum bytes queued per remote process.
    pub queue_bytes_max: usize,
    /// Maximum frames queued per remote process.
    pub queue_frames_max: usize,
    /// Maximum bytes batched into one message. A larger frame is sent on its own.
    pub batch_bytes_max: usize,
    /// Maximum hello size in bytes, at about 50 bytes for each of up to 512 groups. This bounds
    /// the memory that an unadmitted process can use.
    pub hello_bytes_max: usize,
    /// Maximum question or answer size in bytes.
    pub question_bytes_max: usize,
    /// Maximum number of inbound connections, each of which carries one stream.
    pub connections_max: usize,
    /// Maximum number of inbound connections that have not completed the handshake.
    pub handshakes_max: usize,
    /// HTTP/2 flow-control window for each stream, in bytes.
    pub window_bytes: u32,
    /// Connect timeout per IP address.
    pub connect_timeout: Duration,
    /// Timeout for the TLS handshake, the peer handshake, and a question with its answer.
    pub handshake_timeout: Duration,
    /// Timeout for a write or a ping, after which the connection is closed.
    pub write_timeout: Duration,
    /// Interval between keepalive pings.
    pub keep_alive_interval: Duration,
    /// Idle timeout. The dialling side closes an idle stream after half this time.
    pub idle_timeout: Duration,
    /// Initial reconnect delay. It doubles with each failure, and is randomized between half and all of that value.
    pub backoff_min: Duration,
    /// Maximum reconnect delay.
    pub backoff_max: Duration,
    /// Certificates for addresses that end with `/tls/http`. Other addresses do not use them.
    #[cfg(feature = "tls")]
    pub tls: Option<coracle_transport::tls::Tls>,
    /// Time that [`shutdown`](coracle_transport::Transport::shutdown) allows for flushing queued frames.
    pub shutdown_timeout: Duration,
}

impl GrpcOptions {
    /// Returns a connection's flow control window. The streams' windows limit the buffered bytes, but h2 derives its
    /// limit on small frames from this one, and closes a connection that exceeds it.
    pub(crate) fn connection_window_bytes(&self) -> u32 {
        self.window_bytes.saturating_mul(32).min(i32::MAX.unsigned_abs())
    }
}

impl Default for GrpcOptions {
    fn default() -> GrpcOptions {
        GrpcOptions {
            message_bytes_max: 8 << 20,
            queue_bytes_max: 16 << 20,
            queue_frames_max: 131_072,
            batch_bytes_max: 1 << 20,
            hello_bytes_max: 256 << 10,
            question_bytes_max: 1 << 20,
            connections_max: 1024,
            handshakes_max: 64,
            window_bytes: 2 << 20,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(10),
            keep_alive_interval: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(60),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            #[cfg(feature = "tls")]
            tls: None,
            shutdown_timeout: Duration::from_secs(1),
        }
    }
}
