//! Accepts the connections of the HTTP port.

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle::transport::{LogLimit, links::LOG_INTERVAL};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::codegen::http;

use super::{feed::Feed, host, login::Connection, respond::respond};
use crate::{
    admin::LocalNode,
    auth::AccessControl,
    listener::{Acceptor, Activity, ConnectionSlots, PortSecurity, Scheduler},
};

/// Maximum number of connections. Browsers make up to six.
const CONNECTIONS_MAX: usize = 256;
/// Maximum time until the head of a request has arrived. Idle connections are closed after it, too.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that wait for a client, before its updates are skipped.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Protocol of the connections inside TLS.
const HTTP1: &[u8] = b"http/1.1";

/// HTTP port of a node. It closes when this is dropped.
pub(crate) struct HttpPort {
    pub(crate) address: SocketAddr,
    state: Arc<PortState>,
    /// Address of --advertise-api.
    client_address: Option<String>,
    /// Tasks of the port, which this ends.
    tasks: JoinSet<()>,
}

/// State that all connections share.
pub(super) struct PortState {
    /// The node, once it belongs to a cluster.
    pub(super) served: OnceLock<Served>,
}

/// Node that the port shows.
pub(super) struct Served {
    pub(super) local: LocalNode,
    pub(super) access: AccessControl,
    pub(super) feed: Arc<Feed>,
    /// Names of the node.
    pub(super) names: Vec<String>,
}

impl HttpPort {
    /// Accepts connections from now on. Until [`HttpPort::start`], only the check `live` succeeds.
    pub(crate) fn open(
        (listener, address): (TcpListener, SocketAddr),
        security: &PortSecurity,
        connections_max: usize,
        client_address: Option<String>,
    ) -> HttpPort {
        let state = Arc::new(PortState { served: OnceLock::new() });
        let mut tasks = JoinSet::new();
        let security = security.with_protocol(HTTP1);
        tasks.spawn(accept(listener, security, Arc::clone(&state), connections_max.min(CONNECTIONS_MAX)));
        HttpPort { address, state, client_address, tasks }
    }

    /// Shows a node from now on.
    pub(crate) fn start(&mut self, local: &LocalNode, access: &AccessControl) {
        let feed = Arc::new(Feed::new(local.node.id()));
        self.tasks.spawn(Arc::clone(&feed).run(local.clone()));
        self.tasks.spawn(Arc::clone(&feed).ask_others(local.clone()));
        let names = host::names(local.node.addresses(), self.client_address.as_deref());
        let served = Served { local: local.clone(), access: access.clone(), feed, names };
        // The port starts once.
        let _ = self.state.served.set(served);
    }
}

async fn accept(listener: TcpListener, security: PortSecurity, state: Arc<PortState>, connections_max: usize) {
    let (acceptor, log) = (Acceptor::new(listener), LogLimit::new(1, LOG_INTERVAL));
    let mut protocol = http1::Builder::new();
    protocol.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    // The connections end with this task.
    let (mut slots, scheduler) = (ConnectionSlots::new(connections_max), Scheduler::default());
    loop {
        let stream = acceptor.accept().await;
        // No minimum idle time: HTTP clients reconnect silently, whereas a failed probe restarts the node.
        if !slots.free_slot(Duration::ZERO) {
            if let Some(suppressed) = log.permit() {
                tracing::warn!(
                    connections_max,
                    suppressed,
                    "closed a connection to the HTTP port: its limit is reached"
                );
            }
            continue;
        }
        let (socket, peer) = security.accept(stream);
        let activity = Activity::new();
        let connection = Arc::new(Connection::new(Arc::clone(&state), peer, activity.clone()));
        let service = service_fn(move |request: http::Request<Incoming>| {
            let (connection, (head, _)) = (Arc::clone(&connection), request.into_parts());
            async move {
                let _busy = connection.activity.begin_request();
                Ok::<_, Infallible>(respond(&connection, &head).await)
            }
        });
        let serving = protocol.serve_connection(TokioIo::new(socket), service);
        let evicted = activity.clone();
        let serving = scheduler.spawn(async move {
            tokio::select! {
                biased;
                served = serving => if let Err(error) = served {
                    tracing::debug!(%error, "a connection to the HTTP port failed");
                },
                () = evicted.closing() => {}
            }
        });
        slots.occupy(activity, &serving);
    }
}
