//! The node and its cluster, as etcd clients see them.

use async_trait::async_trait;
pub use coracle_listener::LeaderStatus;
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::{
    error::{Result, etcd},
    method,
    pb::{self, AlarmType, alarm_request::AlarmAction},
    store::Store,
};

/// The etcd version whose behavior clients may assume.
pub(crate) const VERSION: &str = "3.6.0";
/// Smallest reported database size. etcd's is never 0, and tools divide by it.
const DATABASE_BYTES_MIN: u64 = 4096;

/// The node details in each response header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster: u64,
    /// The node's ID.
    pub member: u64,
    /// The current Raft term.
    pub term: u64,
    /// Whether the node is the leader.
    pub is_leader: bool,
}

/// A cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The node's ID.
    pub id: u64,
    /// The node's name. If `None`, clients see the ID instead.
    pub name: Option<String>,
    /// The node's peer addresses.
    pub peer_addresses: Vec<String>,
    /// The node's client URL, if any.
    pub client_url: Option<String>,
    /// Whether the node is a non-voting learner.
    pub is_learner: bool,
}

/// A node's view of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// The leader's ID, if there is one.
    pub leader: Option<u64>,
    /// The index of the last committed entry.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The database size in bytes.
    pub bytes: u64,
    /// The members.
    pub members: Vec<Member>,
}

impl NodeState {
    pub(crate) fn is_learner(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id && member.is_learner)
    }
}

/// Describes the cluster behind a store.
#[async_trait]
pub trait Cluster: Send + Sync {
    /// Returns the node's identity. Every request calls this.
    fn identity(&self) -> Identity;

    /// Returns the node's view of its cluster, even without a leader.
    async fn state(&self) -> NodeState;

    /// Subscribes to the node's leader status, for clients that require a leader. The default always reports a leader.
    fn leader_status(&self) -> watch::Receiver<LeaderStatus> {
        watch::channel(LeaderStatus::Known).1
    }

    /// Returns whether the node refuses reads on purpose, and must not be restarted by a liveness probe.
    fn has_withdrawn(&self) -> bool {
        false
    }

    /// Returns the reason if entries are not being committed, written or applied. Reads may work nevertheless.
    fn stall(&self) -> Option<String> {
        None
    }

    /// Returns all members' active alarms, even without a leader. The default reports none.
    async fn alarms(&self) -> Vec<pb::AlarmMember> {
        Vec::new()
    }

    /// Returns the node's unused space to the file system. The default refuses.
    async fn defragment(&self) -> std::result::Result<(), Status> {
        Err(Status::unimplemented("this store does not support defragmentation"))
    }

    /// Transfers this node's leadership to another voter, and waits until that voter leads. The default refuses.
    async fn move_leader(&self, _target: u64) -> std::result::Result<(), Status> {
        Err(Status::unimplemented("this store does not support leadership transfers"))
    }
}

/// A single-member cluster without addresses, for a store such as `MemoryKv`.
#[derive(Clone, Copy, Debug)]
pub struct SingleNode;

#[async_trait]
impl Cluster for SingleNode {
    fn identity(&self) -> Identity {
        Identity { cluster: 1, member: 1, term: 1, is_leader: true }
    }

    async fn state(&self) -> NodeState {
        NodeState { leader: Some(1), members: vec![Member { id: 1, ..Member::default() }], ..NodeState::default() }
    }
}

pub(crate) async fn member_list(store: &Store, _: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
    let member = |Member { id, name, peer_addresses, client_url, is_learner }| pb::Member {
        id,
        name: name.unwrap_or_else(|| format!("{id:016x}")),
        peer_ur_ls: peer_addresses,
        client_ur_ls: client_url.into_iter().collect(),
        is_learner,
    };
    let members = store.cluster.state().await.members.into_iter().map(member).collect();
    Ok(pb::MemberListResponse { header: store.header(Default::default()), members })
}

pub(crate) async fn status(store: &Store, _: pb::StatusRequest) -> Result<pb::StatusResponse> {
    let (state, Identity { member, term, .. }) = (store.cluster.state().await, store.cluster.identity());
    let bytes = i64::try_from(state.bytes.max(DATABASE_BYTES_MIN)).unwrap_or(i64::MAX);
    let no_leader = state.leader.is_none().then(|| "etcdserver: no leader".to_owned());
    let describe = |it: &pb::AlarmMember| format!("memberID:{} alarm:{}", it.member_id, it.alarm().as_str_name());
    let errors = no_leader.into_iter().chain(store.cluster.alarms().await.iter().map(describe)).collect();
    Ok(pb::StatusResponse {
        header: store.current_header().await?,
        version: VERSION.to_owned(),
        db_size: bytes,
        db_size_in_use: bytes,
        leader: state.leader.unwrap_or(0),
        raft_index: state.commit_index,
        raft_term: term,
        raft_applied_index: state.applied_index,
        errors,
        is_learner: state.is_learner(member),
    })
}

pub(crate) async fn defragment(store: &Store, _: pb::DefragmentRequest) -> Result<pb::DefragmentResponse> {
    store.cluster.defragment().await?;
    Ok(pb::DefragmentResponse { header: store.header(Default::default()) })
}

pub(crate) async fn move_leader(store: &Store, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse> {
    let (Identity { member, is_leader, .. }, target) = (store.cluster.identity(), request.target_id);
    if !is_leader {
        return Err(etcd(Code::FailedPrecondition, "not leader"));
    }
    if !store.cluster.state().await.members.iter().any(|it| it.id == target && !it.is_learner) {
        return Err(etcd(Code::FailedPrecondition, "bad leader transferee"));
    }
    if target != member {
        store.cluster.move_leader(target).await?;
    }
    Ok(pb::MoveLeaderResponse { header: store.header(Default::default()) })
}

/// Lists the alarms. They follow their causes, so a client can neither raise nor clear one.
pub(crate) async fn alarm(store: &Store, request: pb::AlarmCall) -> Result<pb::AlarmList> {
    let mut alarms = store.cluster.alarms().await;
    alarms.retain(|it| request.alarm() == AlarmType::None || it.alarm == request.alarm);
    match request.action() {
        AlarmAction::Get => {}
        AlarmAction::Activate => return Err(method::unimplemented("raising an alarm")),
        AlarmAction::Deactivate => {
            alarms.retain(|it| [0, it.member_id].contains(&request.member_id));
            if let Some(active) = alarms.first() {
                let advice = match active.alarm() {
                    AlarmType::Corrupt => "run `coracle verify` for next steps",
                    _ => "delete keys, raise the quota or add disk space",
                };
                let name = active.alarm().as_str_name();
                return Err(Status::failed_precondition(format!(
                    "cannot disarm {name}: it clears by itself once its cause is gone; {advice}"
                )));
            }
        }
    }
    Ok(pb::AlarmList { header: store.current_header().await?, alarms })
}
