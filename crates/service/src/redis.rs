//! The port for Redis clients.

use std::sync::Arc;

use coracle::{
    Node,
    client::Credentials,
    level::{Result, auth::User, store::Kv},
};
use coracle_redis::{Options, Rights, Status, Stream};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use crate::{
    auth::{AccessControl, Caller},
    listener::{Peer, PortSecurity, ServingTask},
};

/// Port for Redis clients. It rejects them until the node is ready.
pub(crate) struct RedisPort {
    node: oneshot::Sender<(Node, AccessControl)>,
    task: ServingTask,
}

impl RedisPort {
    /// Accepts connections from now on.
    pub(crate) fn open(listener: TcpListener, security: &PortSecurity, connections_max: usize) -> RedisPort {
        let ((node, ready), security) = (oneshot::channel(), security.clone());
        let task = ServingTask::start(|stop| serve(listener, security, ready, stop, connections_max));
        RedisPort { node, task }
    }

    /// Serves the data of a node from now on.
    pub(crate) fn start(self, node: &Node, access: &AccessControl) -> ServingTask {
        // An error means that the task has ended.
        let _ = self.node.send((node.clone(), access.clone()));
        self.task
    }
}

async fn serve(
    listener: TcpListener,
    security: PortSecurity,
    ready: oneshot::Receiver<(Node, AccessControl)>,
    stop: impl Future<Output = ()>,
    connections_max: usize,
) {
    let secure = |stream| -> Box<dyn Stream> { Box::new(security.accept(stream).0) };
    let node = tokio::select! {
        // A client that connects right after the `ready` line must not be rejected.
        biased;
        node = ready => node,
        () = coracle_redis::reject(&listener, secure, "this node has not joined a cluster yet") => return,
    };
    // The listeners were dropped before a node was served.
    let Ok((node, access)) = node else { return };
    let (kv, gate) = (node.kv(), Gate { security, access });
    let options = Options { connections_max, status: Arc::new(move || status(&node)), gate: Some(Arc::new(gate)) };
    coracle_redis::serve(listener, kv, options, stop).await;
}

/// Secures the connections of Redis clients, and lets the clients log in like all others.
struct Gate {
    security: PortSecurity,
    access: AccessControl,
}

impl coracle_redis::Gate for Gate {
    fn accept(&self, stream: TcpStream) -> (Box<dyn Stream>, Box<dyn coracle_redis::Login>) {
        let (socket, peer) = self.security.accept(stream);
        let stream: Box<dyn Stream> = match socket.into_plain() {
            Ok(stream) => Box::new(stream),
            Err(socket) => Box::new(socket),
        };
        (stream, Box::new(Login { access: self.access.clone(), peer }))
    }
}

/// Login of the client of a connection.
struct Login {
    access: AccessControl,
    peer: Peer,
}

#[tonic::async_trait]
impl coracle_redis::Login for Login {
    async fn log_in(&self, credentials: Option<&coracle_redis::Credentials>) -> Result<Arc<dyn Rights>> {
        let credentials = credentials.map(|coracle_redis::Credentials { user, password }| Credentials::Password {
            user: user.clone(),
            password: password.clone(),
        });
        Ok(Arc::new(self.access.log_in(&self.peer, credentials.as_ref()).await?))
    }
}

impl Rights for Caller {
    fn kv(&self) -> Arc<dyn Kv> {
        Caller::kv(self)
    }

    fn user(&self) -> Result<Arc<User>> {
        Caller::user(self)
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
