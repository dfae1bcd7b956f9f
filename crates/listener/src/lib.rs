//! The accept loop behind Coracle's gRPC, Redis and HTTP ports.
//!
//! [`serve`] accepts connections and runs a task for each. At the connection limit, it evicts the connection that has
//! been idle longest, or rejects the new client if none is idle. Each protocol defines "idle" through [`Activity`].
//!
//! All ports share one [`Budget`] for memory, and one [scheduler](cpu) for CPU time. A port's watchers read the
//! [history] together.
//!
//! To serve clients from an application, use `coracle-service` instead.

mod budget;
mod cluster;
pub mod cpu;
pub mod history;
mod slots;
#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use coracle_transport::{LogLimit, links::LOG_INTERVAL};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::{JoinSet, yield_now},
    time::sleep,
};

use self::slots::EVICTED_MAX;
pub use self::{
    budget::{Account, Budget, Purpose, Reservation, SMALL_BYTES, Usage},
    cluster::{Appointment, LeaderStatus},
    slots::{Activity, Slots},
};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;
    pub mod wake_gate;
}

/// Maximum number of sockets that a port holds beyond its connection limit, for clients being rejected or evicted.
pub const SURPLUS_MAX: usize = 16;
/// Idle time before the kernel sends TCP keepalive probes.
pub const KEEPALIVE: Duration = Duration::from_secs(300);

/// Accept queue length. With the usual 128, part of a pool that connects all at once would retry a second later.
/// The kernel may cap it: `net.core.somaxconn` on Linux.
const BACKLOG: u32 = 4096;
/// Backoff after `accept` fails, typically for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Binds a listener with a long accept queue.
///
/// # Errors
/// Returns the operating system's error, for example if the address is in use.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A restarted node needs its port while old connections are still in TIME_WAIT. Windows allows that anyway, and
    // there the option would let two listeners bind the same port.
    socket.set_reuseaddr(cfg!(not(windows)))?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections until `stop` completes, then closes the listener and waits for the connections to drain.
///
/// `admit` returns a connection's activity and the task that serves it. `reject` returns a task that tells a client
/// that the port is full, and must time out on its own. The caller limits the drain: dropping this future closes every
/// connection.
pub async fn serve<C, R>(
    listener: TcpListener,
    slots: &Slots,
    mut admit: impl FnMut(TcpStream) -> (Arc<dyn Activity>, C),
    mut reject: impl FnMut(TcpStream) -> R,
    stop: impl Future<Output = ()>,
) where
    C: Future<Output = ()> + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let [accept_log, limit_log] = [(); 2].map(|()| LogLimit::new(1, LOG_INTERVAL));
    let mut connections = JoinSet::new();
    let mut rejections = JoinSet::new();
    let mut stop = pin!(stop);
    loop {
        let (stream, from) = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = accept(&listener, &accept_log) => accepted,
        };
        reap(&mut connections);
        if slots.make_room() {
            let (activity, connection) = admit(stream);
            slots.spawn(&mut connections, activity, connection);
            continue;
        }
        if let Some(suppressed) = limit_log.permit() {
            let port = slots.port;
            let connections_max = slots.connections_max;
            tracing::warn!(port, %from, connections_max, suppressed, "rejected a client: too many connections");
        }
        if reap(&mut rejections) < SURPLUS_MAX - EVICTED_MAX {
            rejections.spawn(reject(stream));
        }
    }
    // Let the kernel refuse new clients now. They would otherwise sit in the accept queue during the drain.
    drop(listener);
    slots.drain();
    while connections.join_next().await.is_some() {}
}

/// Rejects every client until the future is dropped. `reject` is as for [`serve`].
pub async fn reject_all<R>(listener: &TcpListener, mut reject: impl FnMut(TcpStream) -> R)
where
    R: Future<Output = ()> + Send + 'static,
{
    let log = LogLimit::new(1, LOG_INTERVAL);
    let mut rejections = JoinSet::new();
    loop {
        let (stream, _) = accept(listener, &log).await;
        if reap(&mut rejections) < SURPLUS_MAX {
            rejections.spawn(reject(stream));
        }
    }
}

/// Frees the finished tasks, and returns how many are left.
fn reap(tasks: &mut JoinSet<()>) -> usize {
    while tasks.try_join_next().is_some() {}
    tasks.len()
}

/// Waits for the next connection. If `accept` fails, the client stays queued until a file descriptor is free.
async fn accept(listener: &TcpListener, log: &LogLimit) -> (TcpStream, SocketAddr) {
    // Requests on open connections go first, even when many clients connect at once.
    yield_now().await;
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
                let set = stream.set_nodelay(true).and_then(|()| SockRef::from(&stream).set_tcp_keepalive(&keepalive));
                if let Err(error) = set {
                    tracing::debug!(%error, "failed to set socket options");
                }
                return (stream, from);
            }
            Err(error) => {
                if let Some(suppressed) = log.permit() {
                    tracing::warn!(%error, suppressed, "failed to accept a client connection");
                }
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}
