//! Free ports for servers, whose addresses have to be known before they start.

use std::{
    io,
    net::TcpListener,
    process,
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
};

/// First port. All ports are below those that systems use for outgoing connections, so that the port of a killed server
/// is still free when the server restarts.
const FIRST: u16 = 12_000;
const COUNT: u16 = 18_000;

/// Returns a port of 127.0.0.1 that is free at this moment. Each call within this process returns a different port.
///
/// # Panics
/// Panics if no port is free.
pub fn free() -> u16 {
    try_free().unwrap_or_else(|error| panic!("{error}"))
}

/// Returns a port like [`free`].
///
/// # Errors
/// Returns an error if no port is free.
pub fn try_free() -> io::Result<u16> {
    // Programs that run at the same time begin with different ports.
    static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| AtomicU32::new(process::id().wrapping_mul(997)));
    (0..COUNT)
        .map(|_| FIRST + (NEXT.fetch_add(1, Ordering::Relaxed) % u32::from(COUNT)) as u16)
        .find(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok())
        .ok_or_else(|| io::Error::other(format!("no port from {FIRST} to {} is free on 127.0.0.1", FIRST + COUNT)))
}

/// Returns `count` different ports like [`free`].
///
/// # Errors
/// Returns an error if no port is free.
pub fn several(count: usize) -> io::Result<Vec<u16>> {
    (0..count).map(|_| try_free()).collect()
}
