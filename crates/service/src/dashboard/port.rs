//! Connects HTTP/1.1 to the listener.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle::BootstrapControl;
use coracle_listener::{Slots, cpu::Scheduler};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::Semaphore, task::JoinSet, time::Instant};
use tonic::codegen::http;

use super::{calls, feed::Feed, host, login::Connection, respond::respond};
use crate::{
    admin::LocalNode,
    auth::AccessControl,
    listener::{Activity, PortSecurity, ServingTask},
    typed::ServedMachine,
};

/// Connection limit. A browser opens up to six.
const CONNECTIONS_MAX: usize = 256;
/// Time allowed for a request's headers to arrive, and so also the idle timeout.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes buffered for a slow client before its updates are skipped.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The HTTP port before the node has started. Only the liveness check succeeds.
pub(crate) struct HttpPort {
    served: Arc<OnceLock<Served>>,
    hides_keys: bool,
    connections_max: usize,
    task: ServingTask,
}

/// The node that the port shows.
pub(super) struct Served {
    pub(super) local: Arc<LocalNode>,
    pub(super) access: AccessControl,
    pub(super) feed: Arc<Feed>,
    /// The node's host names.
    pub(super) names: Vec<String>,
    /// Whether only users may see keys.
    pub(super) hides_keys: bool,
    /// The state machine behind `/call`, if the application serves one.
    pub(super) typed: Option<Arc<ServedMachine>>,
    /// Places for calls that wait. They may take half the connections, so that health checks still find one.
    pub(super) waiting_calls: Semaphore,
}

impl HttpPort {
    /// Starts accepting connections. With `hides_keys`, the dashboard shows no keys until the cluster has users.
    pub(crate) fn open(
        listener: TcpListener,
        security: &PortSecurity,
        hides_keys: bool,
        connections_max: usize,
        control: &BootstrapControl,
    ) -> HttpPort {
        let served = Arc::new(OnceLock::new());
        let security = security.with_protocols(&[b"http/1.1"]);
        // No minimum idle time: HTTP clients reconnect silently, whereas a failed probe restarts the node.
        let connections_max = connections_max.min(CONNECTIONS_MAX);
        let slots = Slots::new("HTTP", connections_max, Duration::ZERO);
        let task =
            ServingTask::start(|stop| serve(listener, slots, security, Arc::clone(&served), control.clone(), stop));
        HttpPort { served, hides_keys, connections_max, task }
    }

    /// Starts showing a node, and spawns the tasks that update the dashboard on `tasks`.
    pub(crate) fn start(
        self,
        local: &Arc<LocalNode>,
        access: &AccessControl,
        advertised: Option<&str>,
        typed: Option<Arc<ServedMachine>>,
        tasks: &mut JoinSet<()>,
    ) -> ServingTask {
        let feed = Arc::new(Feed::new(local.node.id()));
        tasks.spawn(Arc::clone(&feed).run(Arc::clone(local)));
        tasks.spawn(Arc::clone(&feed).ask_others(Arc::clone(local)));
        let own = local.node.status().members.into_iter().find(|member| member.is_self);
        let recorded = own.map(|member| member.client_address).filter(|address| !address.is_empty());
        let names = host::names(local.node.addresses(), advertised.or(recorded.as_deref()));
        let hides_keys = self.hides_keys;
        self.served.get_or_init(|| Served {
            local: Arc::clone(local),
            access: access.clone(),
            feed,
            names,
            hides_keys,
            typed,
            waiting_calls: Semaphore::new(self.connections_max / 2),
        });
        self.task
    }
}

async fn serve(
    listener: TcpListener,
    slots: Slots,
    security: PortSecurity,
    served: Arc<OnceLock<Served>>,
    control: BootstrapControl,
    stop: impl Future<Output = ()>,
) {
    let mut protocol = http1::Builder::new();
    protocol.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    let admit = |stream| {
        let (socket, peer) = security.accept("HTTP", stream);
        let activity = Activity::new(peer.account.clone());
        let account = peer.account.clone();
        let connection = Arc::new(Connection::new(Arc::clone(&served), control.clone(), peer, activity.clone()));
        let service = service_fn(move |request: http::Request<Incoming>| {
            let connection = Arc::clone(&connection);
            let (head, body) = request.into_parts();
            async move {
                let _busy = connection.activity.begin_request();
                let began = Instant::now();
                let response = respond(&connection, &head, body).await;
                // A call that waits is not slow.
                if !calls::is_waiting(&head) {
                    connection.activity.account().record_request(head.uri.path(), began.elapsed());
                }
                Ok::<_, Infallible>(response)
            }
        });
        let serving = protocol.serve_connection(TokioIo::new(socket), service);
        let tracked = activity.for_listener();
        let task = Box::pin(async move {
            tokio::select! {
                biased;
                served = serving => if let Err(error) = served {
                    tracing::debug!(%error, "HTTP connection failed");
                },
                () = activity.closing() => {}
                // Event streams and waits never end. A command's client sees an unknown outcome, as after a crash.
                () = activity.draining() => {}
            }
        });
        (tracked, Scheduler::run_for(account, task))
    };
    coracle_listener::serve(listener, &slots, admit, |_| async {}, stop).await;
}
