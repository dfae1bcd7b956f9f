//! Marks open stores on this machine, so that the next store after a crash need not wait for the takeover time.
//!
//! A store binds a socket whose name has its token. The system closes the socket when the process ends, even if SIGKILL
//! ends it.

use std::{fs, os::unix::net::UnixDatagram};

/// Mark of an open store.
#[derive(Debug)]
pub(crate) struct OpenMark {
    /// The running kernel and the network namespace, in which the socket's name is visible. Has no spaces.
    pub(crate) machine: String,
    _socket: UnixDatagram,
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

/// Returns whether the marked store with this token has ended. Only a process on the same machine can tell.
pub(crate) fn has_ended(token: &str) -> bool {
    bind(token).is_some()
}

/// Binds the socket of a token. Returns `None` while another one has this name.
#[cfg(target_os = "linux")]
fn bind(token: &str) -> Option<UnixDatagram> {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};

    let name = SocketAddr::from_abstract_name(format!("coracle-redis-{token}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

#[cfg(not(target_os = "linux"))]
fn bind(_: &str) -> Option<UnixDatagram> {
    None
}
