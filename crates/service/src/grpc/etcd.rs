//! Serves etcd's API beside Coracle's own services.

use std::{pin::Pin, sync::Arc};

use coracle::{
    core::{MemberRole, NodeId},
    level::{Error, Result, auth::UserId, store::Kv},
};
use coracle_etcd::{Cluster, Identity, LeaderStatus, Login, Member, NodeState, Operation, Server, pb, refuse};
use coracle_listener::Account;
use futures_util::stream;
use http_body::Body as _;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{
    Status,
    body::Body,
    codegen::http::{Request, Version},
};

use super::{
    gate::Right,
    kv,
    quota::{Activity, BodyKind, Meter, MeteredBody},
    service::{Api, HttpResponse, ResponseBody},
    spool::RequestBody,
};
use crate::{
    admin::{self, LocalNode, NodeControl, alarms::Alarms},
    auth::{Caller, Tickets},
    listener::Peer,
};

/// A node's etcd server, and its clients' tokens.
pub(crate) struct EtcdApi {
    pub(super) server: Server,
    tickets: Tickets,
}

impl EtcdApi {
    /// Creates the API for a node whose clients use `scheme`.
    pub(crate) fn new(tickets: Tickets, scheme: &'static str) -> EtcdApi {
        let local = Arc::clone(&tickets.local);
        let cluster = local.node.status().cluster.map_or(0, |cluster| cluster.0);
        let kv = local.node.kv();
        let budget = local.budget().clone();
        let members = Members { local, cluster, scheme, alarms: Alarms::default() };
        EtcdApi { server: Server::with_budget(kv, Arc::new(members), &budget), tickets }
    }
}

struct Members {
    local: Arc<LocalNode>,
    cluster: u64,
    scheme: &'static str,
    alarms: Alarms,
}

#[tonic::async_trait]
impl Cluster for Members {
    fn identity(&self) -> Identity {
        let status = self.local.node.group().raft_status();
        Identity {
            cluster: self.cluster,
            member: status.id.0,
            term: status.term.0,
            is_leader: status.leader == Some(status.id),
        }
    }

    fn leader_status(&self) -> watch::Receiver<LeaderStatus> {
        self.local.leader_status.subscribe()
    }

    fn has_withdrawn(&self) -> bool {
        self.local.node.withdrawal().is_some()
    }

    fn stall(&self) -> Option<String> {
        self.local.stall()
    }

    async fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.alarms.list(&self.local).await
    }

    async fn defragment(&self) -> std::result::Result<(), Status> {
        self.local.defragment().await.map(drop).map_err(kv::to_status)
    }

    async fn move_leader(&self, target: u64) -> std::result::Result<(), Status> {
        self.local.transfer(Some(NodeId(target))).await.map(drop).map_err(admin::to_status)
    }

    async fn state(&self) -> NodeState {
        let status = self.local.node.status();
        let member = |member: coracle::MemberStatus| Member {
            id: member.id.0,
            name: self.local.name_of(member.id),
            is_learner: matches!(member.role(), Some(MemberRole::Learner | MemberRole::Promotable)),
            client_url: (!member.client_address.is_empty())
                .then(|| format!("{}://{}", self.scheme, member.client_address)),
            peer_addresses: member.addresses,
        };
        NodeState {
            leader: status.leader.map(|leader| leader.0),
            commit_index: status.commit_index.0,
            applied_index: status.applied_index.0,
            bytes: self.local.node.data_size().map_or(0, |size| size.bytes),
            members: status.members.into_iter().map(member).collect(),
        }
    }
}

/// The etcd client on one connection.
pub(super) struct EtcdClient {
    etcd: Arc<EtcdApi>,
    peer: Peer,
    latest: Mutex<Option<LoggedIn>>,
}

struct LoggedIn {
    token: Option<String>,
    caller: Caller,
    kv: Arc<dyn Kv>,
}

impl EtcdClient {
    pub(super) fn new(etcd: Arc<EtcdApi>, peer: Peer) -> EtcdClient {
        EtcdClient { etcd, peer, latest: Mutex::default() }
    }

    /// Returns the client behind a request, and a store that checks its roles.
    async fn caller(&self, token: Option<&str>) -> Result<(Caller, Arc<dyn Kv>)> {
        if let Some(LoggedIn { caller, kv, .. }) = self.latest.lock().as_ref().filter(|it| it.token.as_deref() == token)
            && caller.user().is_ok()
        {
            return Ok((caller.clone(), kv.clone()));
        }
        let caller = self.etcd.tickets.log_in(&self.peer, token).await?;
        let kv = caller.kv();
        *self.latest.lock() =
            Some(LoggedIn { token: token.map(str::to_owned), caller: caller.clone(), kv: kv.clone() });
        Ok((caller, kv))
    }

    /// Responds to a request within the port's limits.
    pub(super) async fn respond(&self, api: &Api, request: Request<RequestBody>, activity: Activity) -> HttpResponse {
        let uri = request.uri().clone();
        let limits = &api.kv.limits;
        let kind = match coracle_etcd::is_stream(uri.path()) {
            true if request.version() < Version::HTTP_2 => BodyKind::WholeFrames,
            true => BodyKind::ResponseStream,
            false => BodyKind::Response,
        };
        let meter = Meter::new(&activity);
        let response = async {
            if !coracle_etcd::is_probe(uri.path()) {
                // This includes unauthenticated calls: `AuthStatus` would report that there are no users.
                api.access.admit(&self.peer).await.map_err(|error| match error {
                    Error::Unauthenticated(_) => Status::unauthenticated(error.to_string()),
                    _ => Status::unavailable(error.to_string()),
                })?;
            }
            let request = request.map(|body| match coracle_etcd::has_request_stream(uri.path()) {
                true => Body::new(body),
                false => {
                    let body = MeteredBody::new(body, BodyKind::Request, meter.clone());
                    Body::new(body.arriving_within(Some(limits.request_time_max)))
                }
            });
            Ok(self.etcd.server.respond(request, Some(self)).await)
        };
        let response = response.await.unwrap_or_else(|status: Status| refuse(uri.path(), status));
        meter.mark_answered();
        response.map(|body| {
            // A whole JSON response has a length, which old HTTP clients need.
            let body = if body.size_hint().exact().is_some() { body } else { in_pieces(body, meter.clone()) };
            ResponseBody::Metered(MeteredBody::new(body, kind, meter))
        })
    }
}

/// Wraps a body that may wait for its next piece. That keeps the connection busy, whereas an unread piece does not.
fn in_pieces(mut body: Body, meter: Arc<Meter>) -> Body {
    Body::new(StreamBody::new(stream::poll_fn(move |cx| {
        let frame = Pin::new(&mut body).poll_frame(cx);
        meter.set_answered(frame.is_ready());
        frame
    })))
}

#[tonic::async_trait]
impl Login for EtcdClient {
    async fn log_in(&self, token: Option<&str>) -> Result<(UserId, Arc<dyn Kv>)> {
        let (caller, kv) = self.caller(token).await?;
        Ok((caller.user()?.id, kv))
    }

    async fn authorize(&self, token: Option<&str>, operation: Operation) -> Result<()> {
        let (equivalent, request) = match operation {
            Operation::Defragment => ("/coracle.v1.Space/Defragment", "/etcdserverpb.Maintenance/Defragment"),
            Operation::MoveLeader => ("/coracle.v1.Cluster/Transfer", "/etcdserverpb.Maintenance/MoveLeader"),
            _ => return Err(Error::PermissionDenied("unknown operation".to_owned())),
        };
        Right::of(equivalent).check(&self.caller(token).await?.0, request).await
    }

    fn account(&self) -> Option<Account> {
        Some(self.peer.account.clone())
    }

    async fn authenticate(&self, name: &str, password: &str) -> Result<Option<String>> {
        self.etcd.tickets.issue(&self.peer, name, password).await
    }
}
