//! The ports for Redis and Sentinel clients.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    Detail, Node,
    client::Credentials,
    core::MemberRole,
    level::{Error, Result, auth::User, store::Kv},
};
use coracle_listener::Account;
use coracle_redis::{Appointment, Member, Mode, Options, Resources, Rights, Server, Status, Stream, Topology};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{broadcast, oneshot, watch},
};

use crate::{
    admin::{ConnectionCount, LocalNode},
    auth::{AccessControl, Audit, Caller},
    listener::{Peer, PortSecurity, ServingTask},
};

/// Time that commands in flight get to finish during a shutdown. They may wait behind slow scripts, and clients resend
/// those without a reply. Kubernetes kills a pod after 30 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Default)]
pub(crate) struct RedisSettings {
    pub(crate) advertised: Option<(String, u16)>,
    pub(crate) advertised_sentinel: Option<(String, u16)>,
    pub(crate) mode: Option<Mode>,
    pub(crate) master_name: Option<String>,
    pub(crate) disables_scripting: bool,
}

/// The Redis port and any Sentinel port. They reject clients until the node is ready.
pub(crate) struct RedisPort {
    node: oneshot::Sender<(Arc<LocalNode>, AccessControl)>,
    task: ServingTask,
}

impl RedisPort {
    /// Starts accepting connections.
    pub(crate) fn open(
        listener: TcpListener,
        sentinel: Option<TcpListener>,
        security: &PortSecurity,
        settings: RedisSettings,
        connections_max: usize,
    ) -> RedisPort {
        let ((node, ready), security) = (oneshot::channel(), security.clone());
        let task =
            ServingTask::start(|stop| serve(listener, sentinel, security, ready, stop, settings, connections_max));
        RedisPort { node, task: task.drain_timeout(DRAIN_TIMEOUT) }
    }

    /// Starts serving a node's data.
    pub(crate) fn start(self, node: &Arc<LocalNode>, access: &AccessControl) -> ServingTask {
        // An error means that the task has exited.
        let _ = self.node.send((node.clone(), access.clone()));
        self.task
    }
}

async fn serve(
    listener: TcpListener,
    sentinel: Option<TcpListener>,
    security: PortSecurity,
    ready: oneshot::Receiver<(Arc<LocalNode>, AccessControl)>,
    stop: impl Future<Output = ()>,
    settings: RedisSettings,
    connections_max: usize,
) {
    let secure = |stream| -> Box<dyn Stream> { Box::new(security.accept("Redis", stream).0) };
    let reject =
        |listener| coracle_redis::reject(listener, secure, "this node is starting, or has not joined a cluster yet");
    let node = tokio::select! {
        // A client that connects right after the `ready` line must not be rejected.
        biased;
        node = ready => node,
        _ = join_all([&listener].into_iter().chain(&sentinel).map(reject)) => return,
    };
    // The listeners were dropped before a node was served.
    let Ok((local, access)) = node else { return };
    let node = local.node.clone();
    let budget = security.budget.clone();
    let gate = Gate { security, access, local: local.clone() };
    *local.sentinel.lock() = sentinel.as_ref().and_then(|sentinel| {
        let bound = sentinel.local_addr().ok()?;
        let beside_redis = settings.advertised.clone().map(|(host, _)| (host, bound.port()));
        settings.advertised_sentinel.or(beside_redis).or_else(|| Some(default_address(&node, bound)))
    });
    *local.redis.lock() = settings.advertised.or_else(|| Some(default_address(&node, listener.local_addr().ok()?)));
    let mut server = Server::new(node.kv())
        .options(Options { connections_max, status: Arc::new(move || status(&node)), gate: Some(Arc::new(gate)) })
        .budget(budget)
        .scripting(!settings.disables_scripting)
        .topology(Arc::new(Members(local.clone())))
        .resources(resources(&local));
    if let Some(mode) = settings.mode {
        server = server.mode(mode);
    }
    if let Some(listener) = sentinel {
        server = server.sentinel(listener);
    }
    if let Some(name) = settings.master_name {
        server = server.master_name(name);
    }
    let stop = async {
        stop.await;
        *local.redis.lock() = None;
    };
    server.serve(listener, stop).await;
}

/// Returns a function that measures the node for `INFO`.
fn resources(local: &LocalNode) -> impl Fn() -> Resources + use<> {
    let node = local.node.clone();
    let monitor = local.resources.clone();
    let system_memory = coracle::machine_memory();
    move || {
        let latest = monitor.latest();
        let mut resources = Resources::default();
        let seconds = |seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default();
        resources.memory_bytes = latest.memory_bytes;
        resources.user_time = seconds(latest.cpu_seconds - latest.system_seconds);
        resources.system_time = seconds(latest.system_seconds);
        resources.system_memory_bytes = system_memory.unwrap_or_default();
        resources.is_disk_full = node.group().raft_status().is_full;
        resources
    }
}

/// Executes commands for other nodes' Redis clients on a node without a Redis port.
pub(crate) fn serve_peers(local: &Arc<LocalNode>, settings: &RedisSettings) -> impl Future<Output = ()> + use<> {
    let node = local.node.clone();
    let server = Server::new(node.kv()).budget(local.budget().clone()).scripting(!settings.disables_scripting);
    let server = server.topology(Arc::new(Members(local.clone())));
    server.options(Options { status: Arc::new(move || status(&node)), ..Options::default() }).serve_peers()
}

/// Returns the address to give to clients. A port on all interfaces uses the host from the node's other addresses.
fn default_address(node: &Node, bound: SocketAddr) -> (String, u16) {
    let own = node.status().members.into_iter().find(|member| member.is_self).filter(|_| bound.ip().is_unspecified());
    let hosts = own.iter().flat_map(|own| {
        let client = own.client_address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));
        let networked =
            own.addresses.iter().filter(|address| address.starts_with("/ip") || address.starts_with("/dns"));
        client.into_iter().chain(networked.filter_map(|address| address.split('/').nth(2)))
    });
    let is_remote = |host: &&str| *host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let host = hosts.into_iter().find(is_remote).map_or_else(|| bound.ip().to_string(), str::to_owned);
    (host, bound.port())
}

/// The cluster, for Sentinel and Cluster clients.
struct Members(Arc<LocalNode>);

#[tonic::async_trait]
impl Topology for Members {
    fn leader(&self) -> Option<u64> {
        self.0.node.group().raft_status().leader.filter(|_| self.0.node.is_running()).map(|leader| leader.0)
    }

    async fn leader_changed(&self, known: Option<u64>) {
        let mut observer = self.0.node.observe(Detail::Changes);
        while self.leader() == known {
            if observer.next().await.is_none() && self.leader() == known {
                return std::future::pending().await;
            }
        }
    }

    async fn members(&self) -> Vec<Member> {
        let describe = async |status: coracle::MemberStatus| {
            let description = self.0.describe_member(status.id).await;
            let mut member = Member::default();
            (member.id, member.is_self, member.is_reachable) = (status.id.0, status.is_self, description.is_some());
            member.is_voter = !matches!(status.role(), Some(MemberRole::Learner | MemberRole::Promotable));
            if let Some(description) = description {
                let address = |host, port: u32| Some((host, u16::try_from(port).ok().filter(|port| *port != 0)?));
                member.address = address(description.redis_host, description.redis_port);
                member.sentinel_address = address(description.sentinel_host, description.sentinel_port);
                (member.has_leader, member.applied_index) = (description.has_leader, description.applied_index);
                member.is_impaired = description.is_impaired;
                member.serves_etcd = description.serves_etcd;
            }
            member
        };
        let mut members = join_all(self.0.node.status().members.into_iter().map(describe)).await;
        members.sort_unstable_by_key(|member| member.id);
        members
    }

    fn cluster_id(&self) -> u64 {
        self.0.node.status().cluster.map_or(0, |cluster| cluster.0)
    }

    fn appointment(&self) -> Option<&watch::Sender<Option<Appointment>>> {
        Some(&self.0.redis_master)
    }

    async fn tell_leader(&self, note: Bytes) {
        self.0.send_redis_note(note).await;
    }

    fn notes(&self) -> Option<broadcast::Receiver<Bytes>> {
        Some(self.0.redis_notes.subscribe())
    }
}

/// Applies TLS to Redis connections, and authenticates their clients like all others.
struct Gate {
    security: PortSecurity,
    access: AccessControl,
    local: Arc<LocalNode>,
}

impl coracle_redis::Gate for Gate {
    fn accept(&self, stream: TcpStream) -> (Box<dyn Stream>, Box<dyn coracle_redis::Login>) {
        let (socket, peer) = self.security.accept("Redis", stream);
        let stream: Box<dyn Stream> = match socket.into_plain() {
            Ok(stream) => Box::new(stream),
            Err(socket) => Box::new(socket),
        };
        let audit = Mutex::new(self.access.audit.of(&peer, None));
        let count = self.local.monitor.redis_connections.clone();
        (stream, Box::new(Login { access: self.access.clone(), peer, audit, _count: count }))
    }
}

/// Authenticates one connection's client.
struct Login {
    access: AccessControl,
    peer: Peer,
    /// Names the user who authenticated last.
    audit: Mutex<Audit>,
    _count: ConnectionCount,
}

#[tonic::async_trait]
impl coracle_redis::Login for Login {
    async fn log_in(&self, credentials: Option<&coracle_redis::Credentials>) -> Result<Arc<dyn Rights>> {
        let credentials = credentials.map(|coracle_redis::Credentials { user, password }| Credentials::Password {
            user: user.clone(),
            password: password.clone(),
        });
        let caller = match &credentials {
            Some(credentials) => self.access.log_in(&self.peer, Some(credentials)).await?,
            // The port tries this before it reads `AUTH`, so a failure is normal.
            None => self.access.try_log_in(&self.peer, None).await?,
        };
        *self.audit.lock() = caller.audit().clone();
        Ok(Arc::new(caller))
    }

    fn account(&self) -> Option<Account> {
        Some(self.peer.account.clone())
    }

    fn unauthenticated(&self, error: &Error) {
        self.audit.lock().check_login(error);
    }

    fn denied(&self, command: &str) {
        self.audit.lock().denied(command);
    }
}

impl Rights for Caller {
    fn kv(&self) -> Arc<dyn Kv> {
        // The port reports denied commands itself, because most never reach this store.
        self.kv_with(None)
    }

    fn user(&self) -> Result<Arc<User>> {
        self.data_user()
    }
}

fn status(node: &Node) -> Status {
    let status = node.status();
    let is_leader = status.role() == Some(coracle::NodeRole::Leader);
    let fields = vec![
        ("cluster_name", status.cluster_name),
        ("node_id", status.id.to_string()),
        ("role", status.role),
        ("term", status.term.to_string()),
        ("leader_id", status.leader.map(|leader| leader.to_string()).unwrap_or_default()),
        ("leader_client_address", status.leader_client_address.unwrap_or_default()),
        ("commit_index", status.commit_index.to_string()),
        ("applied_index", status.applied_index.to_string()),
        ("members", status.members.len().to_string()),
        ("storage", status.engine),
        ("durability", status.durability.to_string()),
    ];
    Status { is_leader, fields }
}
