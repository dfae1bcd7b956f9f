//! Connects the Redis protocol to the listener.

use std::{sync::Arc, time::Duration};

use coracle_level::store::Kv;
use coracle_listener::Activity;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use crate::{
    access::{Login, Stream},
    connection::Connection,
    node::Node,
    options::Options,
    sweeper,
};

/// Time allowed for sending an error to a rejected client, including the TLS handshake.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves Redis clients on `listener` until `stop` completes, then waits for the commands in flight.
///
/// That wait has no timeout: drop the future to close all connections at once. It must run within a tokio runtime.
///
/// A connection pipelines its writes only if the store [supports
/// ordering](coracle_level::store::Pipeline::supports_order), as a node's store does.
pub async fn serve(listener: TcpListener, kv: Arc<dyn Kv>, options: Options, stop: impl Future<Output = ()>) {
    let node = Arc::new(Node::new(kv, options));
    let mut background = JoinSet::new();
    background.spawn(node.procedures.run());
    background.spawn(node.services.hub.clone().run());
    background.spawn(sweeper::run(Arc::downgrade(&node)));
    let secure = |stream| -> (Box<dyn Stream>, Option<Box<dyn Login>>) {
        let Some(gate) = &node.options.gate else { return (Box::new(stream), None) };
        let (stream, login) = gate.accept(stream);
        (stream, Some(login))
    };
    let admit = |stream| -> (Arc<dyn Activity>, _) {
        let (stream, login) = secure(stream);
        let connection = Connection::new(stream, login, &node);
        let usage = connection.usage.clone();
        let task = Box::pin(async move {
            if let Err(error) = connection.run().await {
                tracing::debug!(%error, "Redis connection failed");
            }
        });
        (usage, node.scheduler.clone().run(task))
    };
    let reject = |stream| send_error(secure(stream).0, "ERR max number of clients reached".to_owned());
    coracle_listener::serve(listener, &node.slots, admit, reject, stop).await;
}

/// Rejects every client on `listener` with a `LOADING` error and `reason` until the future is dropped. Clients retry
/// later.
///
/// `secure` wraps each accepted connection, as [`Gate::accept`](crate::Gate::accept) does.
pub async fn reject(listener: &TcpListener, secure: impl Fn(TcpStream) -> Box<dyn Stream>, reason: &str) {
    coracle_listener::reject_all(listener, move |stream| send_error(secure(stream), format!("LOADING {reason}"))).await;
}

/// Sends an error and closes the connection.
async fn send_error(mut stream: Box<dyn Stream>, error: String) {
    let send = async {
        stream.write_all(format!("-{error}\r\n").as_bytes()).await?;
        stream.shutdown().await
    };
    // The client may already have disconnected.
    let _ = timeout(REJECTION_TIMEOUT, send).await;
}
