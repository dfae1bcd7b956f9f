//! Session limits and timeouts.

use std::time::Duration;

use crate::links::LinkLimits;

/// Limits and timeouts for an [`Endpoint`](super::Endpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionOptions {
    /// Send queue limits for each remote process.
    pub queue: LinkLimits,
    /// Maximum bytes per write. A larger frame is written on its own.
    pub batch_bytes_max: usize,
    /// Maximum number of inbound connections.
    pub connections_max: usize,
    /// Maximum number of inbound connections that have not completed the handshake.
    pub handshakes_max: usize,
    /// Handshake timeout for outbound connections. The adapter applies its own to inbound ones.
    pub handshake_timeout: Duration,
    /// Write timeout. Writes larger than 1 MiB get this time per MiB.
    pub write_timeout: Duration,
    /// Idle timeout. The dialling side closes an idle connection after half this time.
    pub idle_timeout: Duration,
    /// Initial reconnect delay. It doubles with each failure, and is randomized between half and all of that value.
    /// Also the interval at which a connection asks again for groups that the remote process does not host.
    pub backoff_min: Duration,
    /// Maximum reconnect delay.
    pub backoff_max: Duration,
    /// Time allowed for flushing queued frames at shutdown.
    pub shutdown_timeout: Duration,
}

impl Default for SessionOptions {
    fn default() -> SessionOptions {
        SessionOptions {
            queue: LinkLimits { queue_bytes_max: 16 << 20, queue_frames_max: 131_072, frame_bytes_max: 8 << 20 },
            batch_bytes_max: 1 << 20,
            connections_max: 1024,
            handshakes_max: 64,
            handshake_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(60),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            shutdown_timeout: Duration::from_secs(1),
        }
    }
}
