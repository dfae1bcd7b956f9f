//! Free ports for nodes, whose addresses have to be known before they start.

use std::{
    net::TcpListener,
    process,
    sync::{
        OnceLock,
        atomic::{AtomicU16, Ordering},
    },
};

/// First port. All ports are below those that systems use for outgoing connections, so that the port of a killed node
/// is still free when the node restarts.
const FIRST: u16 = 12_000;
const COUNT: u16 = 18_000;

/// Returns a port of 127.0.0.1 that is free at this moment. Each call within this process returns another port.
///
/// # Panics
/// Panics if no port is free.
pub fn free() -> u16 {
    static NEXT: OnceLock<AtomicU16> = OnceLock::new();
    // Test programs that run at the same time begin with different ports.
    let begin = || AtomicU16::new((process::id().wrapping_mul(997) % u32::from(COUNT)) as u16);
    let next = NEXT.get_or_init(begin);
    for _ in 0..COUNT {
        let port = FIRST + next.fetch_add(1, Ordering::Relaxed) % COUNT;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no port from {FIRST} to {} is free", FIRST + COUNT);
}
