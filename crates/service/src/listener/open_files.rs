//! Divides the process's file descriptors between the node and its clients.

#[cfg(unix)]
use rustix::process::{Resource, getrlimit};

/// Lowest useful connection limit.
pub const CLIENTS_MIN: usize = 16;
/// Highest default connection limit, however many descriptors are available: each connection also takes memory.
pub const CLIENTS_MAX: usize = 4096;

/// Descriptors for the node itself: its log, data and snapshots, a Redis store, and peer connections.
const NODE_FILES: usize = 96;
/// Descriptors per peer address for connections that are still in their handshake. Transports allow 64.
const HANDSHAKES_PER_ADDRESS: usize = 64;

/// Returns the soft limit on open files, if there is one.
pub fn limit() -> Option<usize> {
    #[cfg(unix)]
    return getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    #[cfg(not(unix))]
    return None;
}

/// Returns the number of descriptors that clients must leave to a node with this many peer addresses.
pub fn reserved(addresses: usize) -> usize {
    NODE_FILES + HANDSHAKES_PER_ADDRESS * addresses + coracle_listener::SURPLUS_MAX
}

/// Returns how many of `limit` descriptors remain for clients. Beyond the first 256, a fifth is kept for the value log,
/// which needs more as it grows.
pub fn available(limit: usize, addresses: usize) -> usize {
    let left = limit.saturating_sub(reserved(addresses));
    left - left.saturating_sub(256) / 5
}

/// Returns the default connection limit for each of `ports` ports.
pub(crate) fn default_connections_max(ports: usize) -> usize {
    (available(limit().unwrap_or(usize::MAX), 1) / ports).clamp(CLIENTS_MIN, CLIENTS_MAX)
}
