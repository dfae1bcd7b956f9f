//! Accepts connections.

use std::{
    future::Future,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use coracle_level::Kv;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout},
};

use crate::{
    Options,
    access::{Gate, Login, Stream},
    connection::{Connection, Slots},
    node::Node,
    sweeper,
};

/// Time without data after which the system checks whether a client still exists.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(300);
/// Pause after the system could not accept a connection, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Minimum time between two equal warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of clients that receive the reason for their rejection at the same time. Further ones only lose their connection.
const REJECTIONS_MAX: usize = 16;
/// Maximum time for a handshake with a rejected client, which has to precede the reason.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves Redis clients on a listener until `stop` is ready. Then completes the commands in flight; the caller limits this time.
///
/// A connection has several writes in flight only if the store's pipeline [supports ordering](coracle_level::Pipeline::supports_order), as that of a node does.
///
/// Must be called within a tokio runtime. All connections are closed when this returns or is dropped.
pub async fn serve(listener: TcpListener, kv: Arc<dyn Kv>, options: Options, stop: impl Future<Output = ()>) {
    let node = Arc::new(Node::new(kv, options));
    let mut connections = JoinSet::new();
    connections.spawn(sweeper::run(Arc::downgrade(&node)));
    let (mut warnings, mut rejections) = (Warnings::default(), JoinSet::new());
    let slots = Arc::new(Slots::default());
    let mut stop = pin!(stop);
    loop {
        let stream = tokio::select! {
            () = &mut stop => break,
            stream = accept(&listener, &mut warnings) => stream,
        };
        // Finished tasks would otherwise take memory.
        while connections.try_join_next().is_some() {}
        let (stream, login) = accept_client(node.options.gate.as_deref(), stream);
        let max = node.options.connections_max;
        if node.connections.load(Ordering::Relaxed) >= max && !slots.close_idle() {
            warnings.warn(|| tracing::warn!(connections_max = max, "rejected a Redis client: too many connections"));
            refuse(&mut rejections, stream, "ERR max number of clients reached".to_owned());
            continue;
        }
        let connection = Connection::new(stream, login, node.clone(), &slots);
        let open = OpenConnection::new(node.clone());
        connections.spawn(node.scheduler.clone().run(Box::pin(async move {
            if let Err(error) = connection.run().await {
                tracing::debug!(%error, "a connection of a Redis client has failed");
            }
            drop(open);
        })));
    }
    drop(listener);
    slots.stop();
    // The sweeper ends with the node, and the connections with their commands.
    let is_open = || node.connections.load(Ordering::Relaxed) > 0;
    while is_open() && connections.join_next().await.is_some() {}
}

/// Rejects the clients on a listener until it is dropped: each gets the error code `LOADING` with a reason, and tries again later.
/// `secure` returns the stream to use for an accepted connection, as [`Gate::accept`] does.
pub async fn reject(listener: &TcpListener, secure: impl Fn(TcpStream) -> Box<dyn Stream>, reason: &str) {
    let (mut warnings, mut rejections) = (Warnings::default(), JoinSet::new());
    loop {
        let stream = accept(listener, &mut warnings).await;
        refuse(&mut rejections, secure(stream), format!("LOADING {reason}"));
    }
}

/// Returns the stream and the login of an accepted connection.
fn accept_client(gate: Option<&dyn Gate>, stream: TcpStream) -> (Box<dyn Stream>, Option<Box<dyn Login>>) {
    let Some(gate) = gate else { return (Box::new(stream), None) };
    let (stream, login) = gate.accept(stream);
    (stream, Some(login))
}

/// Counts a connection until it is dropped.
struct OpenConnection(Arc<Node>);

impl OpenConnection {
    fn new(node: Arc<Node>) -> OpenConnection {
        node.connections.fetch_add(1, Ordering::Relaxed);
        OpenConnection(node)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits the number of warnings.
#[derive(Default)]
struct Warnings {
    last: Option<Instant>,
}

impl Warnings {
    fn warn(&mut self, warn: impl FnOnce()) {
        if self.last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            self.last = Some(Instant::now());
            warn();
        }
    }
}

/// Waits for the next connection. After an error, the connection waits in the system's queue until there is a file descriptor for it.
async fn accept(listener: &TcpListener, warnings: &mut Warnings) -> TcpStream {
    // Commands of open connections come first, also if many clients connect at the same time.
    yield_now().await;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
                let set = stream.set_nodelay(true).and_then(|()| SockRef::from(&stream).set_tcp_keepalive(&keepalive));
                if let Err(error) = set {
                    tracing::debug!(%error, "could not set the options of a connection");
                }
                return stream;
            }
            Err(error) => {
                warnings.warn(|| tracing::warn!(%error, "could not accept the connection of a Redis client"));
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Sends an error, and closes the connection.
fn refuse(rejections: &mut JoinSet<()>, mut stream: Box<dyn Stream>, error: String) {
    while rejections.try_join_next().is_some() {}
    if rejections.len() >= REJECTIONS_MAX {
        return;
    }
    rejections.spawn(async move {
        let send = async {
            stream.write_all(format!("-{error}\r\n").as_bytes()).await?;
            stream.shutdown().await
        };
        // The client may have closed the connection.
        let _ = timeout(REJECTION_TIMEOUT, send).await;
    });
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_two_new_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut clients = Vec::new();
        for _ in 0..10 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let turns = Arc::new(AtomicUsize::new(0));
        let counted = turns.clone();
        let other = tokio::spawn(async move {
            loop {
                counted.fetch_add(1, Ordering::Relaxed);
                yield_now().await;
            }
        });
        for accepted in 0..clients.len() {
            let before = turns.load(Ordering::Relaxed);
            accept(&listener, &mut Warnings::default()).await;
            assert!(turns.load(Ordering::Relaxed) > before, "{accepted}");
        }
        other.abort();
    }
}
