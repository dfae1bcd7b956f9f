//! The local node, as the client and admin ports see it.

#[cfg(feature = "etcd")]
pub(crate) mod alarms;
mod apply_lag;
mod completeness;
mod control;
mod diagnosis;
mod forward;
mod monitor;
pub mod name;
pub mod node_state;
mod notes;
mod quorum;
pub mod rates;
mod resources;
mod token_keys;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use coracle::{
    JoinRole, LatencyHistogram, MemberStatus, MembershipError, Node, NodeRole, NodeStatus, RequestError, TransferError,
    client::{
        ClusterError, Refusal, RefusalKind,
        pb::{self, Member, MemberMetadata, MembersResponse, MetadataResponse, Role, StatusResponse},
    },
    core::{CallOff, CalledOff, Index, MemberRole, MembershipChange, NodeId, RejectReason, Term},
    internal::{OtherGroups, StoreState, is_store_comparing, name_reordered_fields},
    level::store::KvExt,
    level::{Error, ReadAt, Revision, machine::Comparison},
    storage::{Durability, SnapshotSource},
    transport::Address,
};

pub(crate) use self::{
    completeness::Completeness,
    control::{NodeControl, OperatorResult, to_status},
    monitor::ConnectionCount,
};
use self::{
    monitor::Monitor,
    notes::{Notes, unix_ms},
    resources::ResourceMonitor,
};

/// Time after which a client should retry a request that failed with `Busy`.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Time for which a removal may delay its response in order to finish.
const REMOVAL_WAIT: Duration = Duration::from_secs(2);

/// Replaces the process's log filter, or returns why it is invalid.
pub(crate) type SetLogLevel = Arc<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// Node-wide server settings.
#[derive(Default)]
pub(crate) struct NodeSettings {
    pub(crate) name: String,
    pub(crate) set_log_level: Option<SetLogLevel>,
    pub(crate) completeness: Completeness,
    pub(crate) budget: coracle_listener::Budget,
    /// The public key that verifies this process's etcd tokens.
    pub(crate) token_key: Vec<u8>,
    pub(crate) serves_etcd: bool,
    /// The client ports' certificates.
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<coracle::transport::tls::Tls>,
}

/// The local node and its resource usage.
pub(crate) struct LocalNode {
    pub(crate) node: Node,
    pub(crate) resources: ResourceMonitor,
    pub(crate) monitor: Monitor,
    pub(crate) leader_status: tokio::sync::watch::Sender<coracle_listener::LeaderStatus>,
    settings: NodeSettings,
    /// The host and port to give to Redis clients, while that port is open.
    pub(crate) redis: parking_lot::Mutex<Option<(String, u16)>>,
    /// Likewise for Sentinel clients.
    pub(crate) sentinel: parking_lot::Mutex<Option<(String, u16)>>,
    /// Notes from other members' Redis ports for this node's executor.
    pub(crate) redis_notes: tokio::sync::broadcast::Sender<bytes::Bytes>,
    /// The node that Sentinel and Cluster clients should use. Nodes without a Redis port also propagate it.
    pub(crate) redis_master: tokio::sync::watch::Sender<Option<coracle_listener::Appointment>>,
}

/// Only the leader can list members, change membership and transfer leadership. Other nodes forward such requests,
/// because an operator may be able to reach only one node, for example behind a port mapping.
#[tonic::async_trait]
impl NodeControl for LocalNode {
    fn status(&self) -> StatusResponse {
        status_to_wire(self.node.status())
    }

    fn measure(&self) -> pb::Measurements {
        let measured = self.node.measurements();
        let resources = self.resources.latest();
        pb::Measurements {
            status: Some(self.status()),
            vote: self.node.group().vote().map(|vote| vote.0),
            writes: Some(latency_to_wire(&measured.writes)),
            reads: Some(latency_to_wire(&measured.reads)),
            commits: Some(latency_to_wire(&measured.commits)),
            syncs: Some(latency_to_wire(&measured.syncs)),
            applies: Some(latency_to_wire(&measured.applies)),
            memory_bytes: resources.memory_bytes,
            disk_used_bytes: resources.disk_used_bytes,
            disk_free_bytes: resources.disk_free_bytes,
            format: self.node.format(),
        }
    }

    fn details(&self) -> pb::NodeDetails {
        self.own_details()
    }

    fn problems(&self) -> pb::ProblemList {
        self.own_problems()
    }

    fn timing(&self) -> pb::Diagnosis {
        self.own_timing()
    }

    async fn upgrade_status(&self) -> pb::UpgradeStatus {
        let upgrade = self.node.upgrade_status();
        pb::UpgradeStatus {
            format: upgrade.format,
            format_max: upgrade.format_max,
            format_hold: upgrade.format_hold,
            store_format: if upgrade.is_final() { None } else { self.node.group().store_format().await.ok() },
            blocking_members: upgrade.blocking_members.iter().map(|id| id.0).collect(),
            pending_features: upgrade.pending_features().into_iter().map(str::to_owned).collect(),
        }
    }

    fn heaviest_clients(&self) -> pb::ListClientsResponse {
        let describe = |usage: coracle_listener::Usage| pb::ClientUsage {
            user: usage.user,
            port: usage.connection.map(|(port, _)| port.to_owned()).unwrap_or_default(),
            address: usage.connection.map(|(_, address)| address.to_string()).unwrap_or_default(),
            connections: usage.connections as u64,
            memory_bytes: usage.memory_bytes as u64,
            requests_per_second: usage.requests,
            bytes_per_second: usage.bytes,
            cpu_share: usage.cpu,
        };
        let budget = self.budget();
        let clients = budget.heaviest().into_iter().map(describe).collect();
        pb::ListClientsResponse {
            clients,
            memory_bytes: budget.bytes() as u64,
            memory_bytes_max: budget.bytes_max() as u64,
        }
    }

    fn record_backup(&self) {
        self.learn(Notes { last_backup_ms: Some(unix_ms(SystemTime::now())), ..Notes::default() });
    }

    fn count_connection(&self) -> ConnectionCount {
        self.monitor.grpc_connections.clone()
    }

    async fn members(&self) -> MembersResponse {
        match self.ask_leader(forward::MEMBERS, &pb::MembersRequest {}).await {
            Some(Ok(members)) => members,
            _ => self.own_members(),
        }
    }

    fn metadata(&self) -> MetadataResponse {
        let member = |id: NodeId| {
            let metadata = self.node.metadata(id).filter(|metadata| !metadata.is_empty())?;
            Some(MemberMetadata { node_id: id.0, metadata })
        };
        MetadataResponse { members: self.node.status().members.iter().filter_map(|known| member(known.id)).collect() }
    }

    async fn join(&self, address: Address, learner: bool) -> OperatorResult<NodeId> {
        self.check_leader_known()?;
        let role = if learner { JoinRole::Learner } else { JoinRole::Voter };
        self.node.join(&address, role).await.map_err(|error| self.not_changed(error))
    }

    async fn leave(&self, id: NodeId) -> OperatorResult<()> {
        self.remove_member(id).await
    }

    async fn transfer(&self, to: Option<NodeId>) -> OperatorResult<NodeId> {
        self.hand_over(to).await
    }

    async fn start_comparison(&self, trusts_majority: bool) -> Result<Revision, Error> {
        self.node.start_comparison(trusts_majority).await
    }

    fn last_comparison(&self) -> Option<Comparison> {
        self.node.last_comparison()
    }

    async fn name_reordered_fields(&self, comparison: &mut Comparison) {
        name_reordered_fields(self.node.group(), comparison).await;
    }

    async fn is_store_comparing(&self) -> Result<bool, Error> {
        is_store_comparing(&self.node).await
    }

    fn other_groups(&self) -> u64 {
        OtherGroups::of(self.node.group()).map_or(0, |others| others.count() as u64)
    }

    fn weaken(&self, duration: Duration) {
        self.node.weaken(duration);
    }

    async fn snapshot(&self) -> OperatorResult<Index> {
        self.node.snapshot().await.map_err(|error| match error {
            RequestError::SnapshotRefused(_) => Error::Unsupported(error.to_string()).into(),
            error => self.failed(&error),
        })
    }

    async fn space_usage(&self, linearizable: bool) -> Result<pb::UsageResponse, Error> {
        let no_quorum = |error: RequestError| Error::Unavailable(format!("cannot read the typed state: {error}"));
        if linearizable {
            let state = StoreState::confirmed(&self.node).await.map_err(no_quorum)?;
            let is_only_typed = StoreState::can_be_beside(&self.node) && self.node.kv().users().is_none();
            if !is_only_typed && !matches!(state, StoreState::NotCreated) {
                self.node.kv().get_many(ReadAt::Linearizable, Vec::new()).await?;
            }
        }
        let data = self.node.data_size().map(|data| pb::DataUsage {
            bytes: data.bytes,
            is_counting: data.is_counting,
            quota_bytes: data.quota,
        });
        let disk = self.node.disk_usage().map(|disk| pb::DiskUsage {
            free_bytes: disk.free_bytes,
            reserve_bytes: disk.reserve_bytes,
            room_bytes: disk.room_bytes,
        });
        Ok(pb::UsageResponse { data, disk })
    }

    async fn set_quota(&self, bytes: Option<u64>) -> Result<(), Error> {
        self.node.set_quota(bytes).await
    }

    async fn set_archive(&self, is_enabled: bool) -> Result<(), Error> {
        if is_enabled { self.node.enable_archive().await } else { self.node.disable_archive().await }
    }

    async fn defragment(&self) -> Result<pb::DefragmentResponse, Error> {
        let coracle::Defragmented { before_bytes, after_bytes, .. } = self.node.defragment().await?;
        Ok(pb::DefragmentResponse { node_id: self.node.id().0, before_bytes, after_bytes })
    }

    async fn stale_backup(&self) -> Result<Box<dyn SnapshotSource>, Error> {
        self.node.stale_backup().await
    }

    async fn custom_backup(&self) -> Result<Option<Box<dyn SnapshotSource>>, Error> {
        if self.node.group().machine_id().kind == coracle::storage::MachineKind::KeyValue {
            return Ok(None);
        }
        match self.node.backup().await {
            Ok(backup) => Ok(Some(Box::new(backup))),
            Err(error @ coracle::BackupError::Request(coracle::RequestError::SnapshotRefused(_))) => {
                Err(Error::Unsupported(error.to_string()))
            }
            Err(coracle::BackupError::Storage(error)) => Err(backup_failed(&error)),
            Err(error) => Err(Error::Unavailable(error.to_string())),
        }
    }

    async fn read_state(&self) -> Result<(Index, Box<dyn SnapshotSource>), Error> {
        coracle::internal::read_state(&self.node).await
    }

    async fn read_log(&self, from: Index) -> Result<coracle::internal::LogPage, Error> {
        coracle::internal::read_log(&self.node, from).await
    }

    fn log_end(&self) -> pb::LogEndResponse {
        let (term, index) = self.node.log_end();
        let (store_term, store_index) = match StoreState::of(&self.node) {
            StoreState::Running(store) if !std::ptr::eq(store, &self.node) => store.log_end(),
            _ => (Term(0), Index::ZERO),
        };
        pb::LogEndResponse {
            node_id: self.node.id().0,
            term: term.0,
            index: index.0,
            store_term: Some(store_term.0),
            store_index: Some(store_index.0),
        }
    }

    fn set_log_level(&self, filter: &str) -> OperatorResult<()> {
        let unsupported = || refused(RefusalKind::Refused, "this node does not support changing the log level");
        self.settings.set_log_level.as_ref().ok_or_else(unsupported)?(filter)
            .map_err(|reason| refused(RefusalKind::Refused, reason))
    }
}

impl LocalNode {
    /// Returns the members as this node sees them.
    fn own_members(&self) -> MembersResponse {
        let status = self.node.status();
        MembersResponse {
            node_id: status.id.0,
            leader_id: status.leader.map(|id| id.0),
            term: status.term.0,
            last_index: status.last_index.0,
            commit_index: status.commit_index.0,
            members: wire_members(&status),
            called_off: status.called_off.iter().map(aborted_to_wire).collect(),
        }
    }

    async fn remove_member(&self, id: NodeId) -> OperatorResult<()> {
        self.check_leader_known()?;
        if let Some(groups) = OtherGroups::of(self.node.group()).and_then(|others| others.unserved_with(id)) {
            let why = format!(
                "node {id} is also a member of {groups}, which would keep it; remove it there first, with Node::leave in the application"
            );
            return Err(refused(RefusalKind::Refused, why));
        }
        if self.is_only_voter_in_store(id) {
            let why = format!("node {id} is the only voter in the key-value store; retry once another has joined it");
            return Err(refused(RefusalKind::Refused, why));
        }
        match self.node.change_membership(MembershipChange { set: Vec::new(), remove: vec![id] }).await {
            Ok(_) => {
                // Callers have short deadlines, so those that need a definite answer follow the member list.
                let _ = self.node.wait_until_removed(id, REMOVAL_WAIT).await;
                Ok(())
            }
            Err(MembershipError::Rejected(RejectReason::Membership { .. }) | MembershipError::ChangeInProgress)
                if self.node.group().raft_status().membership.node(id).is_none() =>
            {
                // The key-value store may still be following an earlier removal.
                let is_retiring = self.node.status().members.iter().any(|member| member.id == id);
                if is_retiring { Ok(()) } else { Err(not_member(id)) }
            }
            Err(error) => Err(self.not_changed(error)),
        }
    }

    /// Returns whether the other voters all have yet to vote in the key-value store beside a typed state machine.
    fn is_only_voter_in_store(&self, id: NodeId) -> bool {
        let main = self.node.group().raft_status();
        let votes_in_main = |other: NodeId| main.membership.node(other).is_some_and(|it| it.role == MemberRole::Voter);
        let mut others = self.node.status().members;
        others.retain(|other| other.id != id && votes_in_main(other.id));
        !others.is_empty() && others.iter().all(|other| other.role() == Some(MemberRole::Promotable))
    }

    async fn hand_over(&self, to: Option<NodeId>) -> OperatorResult<NodeId> {
        self.check_leader_known()?;
        self.node.transfer(to).await.map_err(|error| match error {
            TransferError::NotLeader { .. } => self.not_leader(),
            TransferError::NotMember { node } => not_member(node),
            TransferError::NotVoter { .. } => refused(RefusalKind::Refused, error.to_string()),
            TransferError::Nobody => refused(RefusalKind::NotTakenOver, "no other voter is reachable and up to date"),
            TransferError::Stopped => Error::Closed.into(),
            _ => refused(RefusalKind::NotTakenOver, error.to_string()),
        })
    }

    /// Fails if no leader is known. The client then tries other nodes, which is faster than waiting for an election
    /// that this node may be cut off from.
    fn check_leader_known(&self) -> OperatorResult<()> {
        self.node.group().raft_status().leader.map(drop).ok_or_else(|| self.not_leader())
    }

    fn not_leader(&self) -> ClusterError {
        Error::NotLeader { leader: self.node.group().leader_client_address() }.into()
    }

    fn no_space(&self) -> Error {
        Error::NoSpace(self.node.group().no_space().unwrap_or_else(|| "no disk space left for the log".to_owned()))
    }

    fn not_changed(&self, error: MembershipError) -> ClusterError {
        let text = error.to_string();
        match error {
            MembershipError::NotLeader { client_address, .. } => Error::NotLeader { leader: client_address }.into(),
            MembershipError::Unreachable { .. } => refused(RefusalKind::Unreachable, text),
            MembershipError::Refused { .. } => refused(RefusalKind::Refused, text),
            MembershipError::ChangeInProgress => refused(RefusalKind::ChangeInProgress, text),
            MembershipError::Rejected(reason) => self.failed(&RequestError::Rejected(reason)),
            _ => Error::Unknown(text).into(),
        }
    }

    fn failed(&self, error: &RequestError) -> ClusterError {
        let RequestError::Rejected(reason) = error else {
            return Error::Unknown("the leader changed or the node stopped before the operation completed".to_owned())
                .into();
        };
        match reason {
            RejectReason::NotLeader { .. } => self.not_leader(),
            RejectReason::Busy => Error::Busy { retry_after: RETRY_AFTER }.into(),
            RejectReason::Stopped => Error::Closed.into(),
            RejectReason::NoSpace => self.no_space().into(),
            RejectReason::NoQuorum => Error::Unavailable("timed out waiting for a quorum".to_owned()).into(),
            RejectReason::ChangeInProgress => {
                refused(RefusalKind::ChangeInProgress, "another membership change is in progress")
            }
            RejectReason::Membership { why } => {
                refused(RefusalKind::Refused, format!("invalid membership change: {why}"))
            }
            _ => Error::Unavailable("the node rejected the request".to_owned()).into(),
        }
    }
}

fn refused(kind: RefusalKind, reason: impl Into<String>) -> ClusterError {
    Refusal::new(kind, reason).into()
}

fn not_member(id: NodeId) -> ClusterError {
    refused(RefusalKind::NotMember, format!("node {id} is not a member of the cluster"))
}

fn latency_to_wire(histogram: &LatencyHistogram) -> pb::Latency {
    let sum_us = u64::try_from(histogram.sum().as_micros()).unwrap_or(u64::MAX);
    pb::Latency { counts: histogram.counts().to_vec(), sum_us }
}

fn aborted_to_wire(aborted: &CalledOff) -> pb::CalledOff {
    let reason = match aborted.reason {
        CallOff::Silent { .. } => "silent",
        CallOff::Stalled { .. } => "stalled",
        CallOff::TooSlow { .. } => "too-slow",
        CallOff::NoMajority => "no-majority",
        _ => "unknown",
    };
    pb::CalledOff {
        index: aborted.index.0,
        nodes: aborted.nodes.iter().map(|id| id.0).collect(),
        reason: reason.to_owned(),
        blamed: aborted.reason.node().map(|id| id.0),
    }
}

fn wire_members(status: &NodeStatus) -> Vec<Member> {
    let leads = status.role() == Some(NodeRole::Leader);
    let member = |member: &MemberStatus| {
        let own = (leads && member.is_self).then_some(status.last_index);
        Member {
            node_id: member.id.0,
            incarnation: member.incarnation.0,
            addresses: member.addresses.clone(),
            client_address: member.client_address.clone(),
            role: member.role.clone(),
            connected: member.is_connected,
            match_index: member.progress.map(|progress| progress.match_index).or(own).map(|index| index.0),
            state: if leads { state(member).to_owned() } else { String::new() },
        }
    };
    status.members.iter().map(member).collect()
}

/// Logs why a backup cannot read the state, and returns the error for the client.
pub(crate) fn backup_failed(error: &coracle::storage::StorageError) -> Error {
    tracing::error!(%error, "cannot read the state for a backup");
    Error::Unavailable(format!("cannot read the state: {}", coracle::storage::internal::STORAGE_FAILED))
}

/// Returns a member's state, as the leader sees it.
fn state(member: &MemberStatus) -> &'static str {
    match &member.progress {
        _ if member.is_self => "leading",
        Some(progress) if progress.is_active && progress.is_installing => "installing",
        Some(progress) if progress.is_active => "replicating",
        _ => "silent",
    }
}

fn status_to_wire(status: NodeStatus) -> StatusResponse {
    let members = wire_members(&status);
    let role = status.role().map_or(Role::Unspecified, role_to_wire);
    StatusResponse {
        node_id: status.id.0,
        incarnation: status.incarnation.0,
        cluster_name: status.cluster_name,
        cluster_id: status.cluster.map(|id| id.0),
        role: role.into(),
        term: status.term.0,
        leader_id: status.leader.map(|id| id.0),
        leader_client_address: status.leader_client_address.unwrap_or_default(),
        base_index: status.base_index.0,
        last_index: status.last_index.0,
        durable_index: status.durable_index.0,
        commit_index: status.commit_index.0,
        applied_index: status.applied_index.0,
        engine: status.engine,
        durability: durability(status.durability, status.durability_doubt),
        members,
        stopped: status.stopped.unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        damaged_entries: status.damaged_entries as u64,
        no_space: status.no_space.unwrap_or_default(),
        is_disk_slow: status.is_disk_slow,
        lost_entry: status.lost_entry.map(|index| index.0),
        is_state_behind: status.is_state_behind,
    }
}

/// Formats the durability of acknowledged writes, with what the store could not verify: `volatile, eviction unknown`.
fn durability(durability: Durability, doubt: Option<&str>) -> String {
    doubt.map_or_else(|| durability.to_string(), |doubt| format!("{durability}, {doubt}"))
}

fn role_to_wire(role: NodeRole) -> Role {
    match role {
        NodeRole::Follower => Role::Follower,
        NodeRole::PreCandidate => Role::PreCandidate,
        NodeRole::Candidate => Role::Candidate,
        NodeRole::Leader => Role::Leader,
        NodeRole::Learner => Role::Learner,
        NodeRole::Joining => Role::Joining,
        NodeRole::Removed => Role::Removed,
        _ => Role::Unspecified,
    }
}
