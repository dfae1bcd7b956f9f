//! Marks open stores on this machine, so that the next store after a crash need not wait for the takeover timeout.
//!
//! A store binds a socket named after its token. The kernel closes the socket when the process exits, even on SIGKILL.

use std::fs;

#[cfg(target_os = "linux")]
type Socket = std::os::unix::net::UnixDatagram;
/// Only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
type Socket = std::convert::Infallible;

#[derive(Debug)]
pub(crate) struct OpenMark {
    /// Identifies the running kernel and the network namespace in which the socket name is visible. Contains no spaces.
    pub(crate) machine: String,
    _socket: Socket,
}

impl OpenMark {
    /// Marks the store with this token as open. Returns `None` if the system has no such sockets.
    pub(crate) fn new(token: &str) -> Option<OpenMark> {
        let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let network = fs::read_link("/proc/thread-self/ns/net").ok()?;
        let machine = format!("{}/{}", kernel.trim(), network.display());
        Some(OpenMark { machine, _socket: bind(token)? })
    }
}

/// Returns whether the marked store with this token is gone. Only a process on the same machine can tell.
pub(crate) fn has_ended(token: &str) -> bool {
    bind(token).is_some()
}

/// Binds a token's socket. Returns `None` while the name is in use.
#[cfg(target_os = "linux")]
fn bind(token: &str) -> Option<Socket> {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};

    let name = SocketAddr::from_abstract_name(format!("coracle-redis-{token}")).ok()?;
    Socket::bind_addr(&name).ok()
}

#[cfg(not(target_os = "linux"))]
fn bind(_: &str) -> Option<Socket> {
    None
}
