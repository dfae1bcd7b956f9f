//! Discovers the cluster and its leader by querying every node's status.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use coracle_level::Error;
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};
use tonic::Status;

use super::{DURATION_MAX, Inner, SILENCE};
use crate::{
    ConnectError,
    connection::{
        Endpoint,
        connector::Origin,
        failure::{Failure, RpcResult, is_denied, misconfiguration},
    },
    pb::{Role, StatusRequest, StatusResponse},
};

/// Maximum number of discovered nodes, in addition to the configured endpoints.
pub(crate) const DISCOVERED_MAX: usize = 64;

pub(crate) struct NodeStatus {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) status: StatusResponse,
}

impl NodeStatus {
    fn is_leader(&self) -> bool {
        self.status.role() == Role::Leader && self.status.stopped.is_empty()
    }
}

struct StatusFailure {
    endpoint: Arc<Endpoint>,
    failure: Failure,
    /// Whether every other request to the endpoint would fail, too.
    is_permanent: bool,
}

/// Reason why the client could not determine its cluster, and cannot send requests.
pub(crate) struct DiscoveryError {
    /// Node that caused the error.
    pub(crate) endpoint: Arc<Endpoint>,
    /// The failure to report for a request that therefore could not be sent.
    pub(crate) failure: Failure,
    /// The error for the application if the endpoints are wrong, so that retrying discovery is pointless.
    pub(crate) permanent: Option<ConnectError>,
}

impl DiscoveryError {
    fn permanent(endpoint: Arc<Endpoint>, error: ConnectError) -> DiscoveryError {
        let failure = Failure::Error(Error::Protocol(error.to_string()));
        DiscoveryError { endpoint, failure, permanent: Some(error) }
    }
}

impl Inner {
    /// Queries every node's status, and routes further requests to the leader, which need not be a configured endpoint.
    pub(crate) async fn discover(self: &Arc<Self>) -> Result<(), DiscoveryError> {
        let nodes = self.query_nodes(Instant::now() + DURATION_MAX).await?;
        if newest_leader(&nodes).is_none() {
            self.follow_leader_hint(&nodes).await;
        }
        Ok(())
    }

    /// Determines the client's cluster, if it is still unknown. Takes at most half the time until the deadline.
    pub(crate) async fn ensure_cluster(self: &Arc<Self>, deadline: Instant) -> Result<(), DiscoveryError> {
        if self.cluster.is_set() {
            self.follow_members();
            return Ok(());
        }
        let now = Instant::now();
        self.query_nodes(now + deadline.saturating_duration_since(now) / 2).await.map(drop)
    }

    /// Returns the statuses from the cluster's nodes, in response order.
    ///
    /// Discovery finishes once a majority has responded and the newest term among them has a leader, which becomes the
    /// preferred node. One response is not enough, because a deposed leader may respond first, whereas any majority
    /// includes a node in the new leader's term. If the other nodes do not respond, discovery finishes after a short
    /// wait, as soon as the cluster is known or evident from the responses.
    ///
    /// The first call pins the client to the cluster that most nodes, or most responding nodes, belong to.
    async fn query_nodes(self: &Arc<Self>, mut until: Instant) -> Result<Vec<NodeStatus>, DiscoveryError> {
        let endpoints = self.known();
        let mut requests = JoinSet::new();
        for endpoint in &endpoints {
            requests.spawn(node_status(Arc::clone(endpoint), self.options.status));
        }
        let count = requests.len();
        let majority = requests.len() / 2 + 1;
        let mut nodes: Vec<NodeStatus> = Vec::new();
        let mut failures: Vec<StatusFailure> = Vec::new();
        while let Ok(Some(response)) = time::timeout_at(until, requests.join_next()).await {
            match response {
                Ok(Ok(node)) => nodes.push(node),
                Ok(Err(failure)) => failures.push(failure),
                Err(_) => {}
            }
            if !self.cluster.is_set()
                && let [(cluster, size), ..] = clusters(&nodes)[..]
                && size >= majority
            {
                self.cluster.set(cluster);
            }
            if self.cluster.is_set() {
                nodes.retain(|node| !self.cluster.is_foreign(node.status.cluster_id));
                if nodes.len() >= majority && newest_leader(&nodes).is_some() {
                    break;
                }
            }
            if !nodes.is_empty() && (self.cluster.is_set() || is_cluster_of_most(&nodes, &endpoints)) {
                until = until.min(Instant::now() + SILENCE);
            }
        }
        if !self.cluster.is_set() {
            match clusters(&nodes)[..] {
                [] => return Err(no_cluster(&endpoints, failures, self.options.rejects_wrong_endpoints)),
                [(_, first), (_, second), ..] if first == second => {
                    // An application can wait for another node to break the tie between the clusters.
                    let waits = !self.options.rejects_wrong_endpoints;
                    let responses = if waits { nodes.len() } else { nodes.len() + failures.len() };
                    return Err(mixed_clusters(&nodes, responses == count));
                }
                [(cluster, _), ..] => self.cluster.set(cluster),
            }
        }
        nodes.retain(|node| !self.cluster.is_foreign(node.status.cluster_id));
        self.members.note(&nodes);
        self.follow_members();
        match newest_leader(&nodes) {
            Some(leader) => self.set_leader(&leader.endpoint),
            None => self.prefer_one_of(&nodes.iter().map(|node| &node.endpoint).collect::<Vec<_>>()),
        }
        Ok(nodes)
    }

    /// Prefers the leader whose address another node reports, if it is a new node and confirms that it leads the same
    /// cluster. The check is necessary, because the address may belong to another machine in the client's network.
    async fn follow_leader_hint(&self, nodes: &[NodeStatus]) {
        let term = newest_term(nodes);
        let hint = nodes.iter().find(|node| node.status.term == term && !node.status.leader_client_address.is_empty());
        let Some(hint) = hint else { return };
        let address = &hint.status.leader_client_address;
        let known = self.known();
        if known.len() >= self.given.len() + DISCOVERED_MAX || known.iter().any(|endpoint| endpoint.address == *address)
        {
            return;
        }
        let Ok(endpoint) = Endpoint::new(address, Origin::Advertised, &self.options, &self.cluster) else { return };
        let Ok(node) = node_status(Arc::new(endpoint), self.options.status).await else { return };
        if node.is_leader() && node.status.cluster_id.is_some() && node.status.cluster_id == hint.status.cluster_id {
            self.set_leader(&node.endpoint);
        }
    }
}

/// Returns the error for when no node reported a cluster. It is permanent only if all endpoints are wrong and the
/// options reject that, because any other endpoint may belong to a node that is starting.
fn no_cluster(endpoints: &[Arc<Endpoint>], failures: Vec<StatusFailure>, rejects_wrong: bool) -> DiscoveryError {
    let is_permanent =
        rejects_wrong && failures.len() == endpoints.len() && failures.iter().all(|failed| failed.is_permanent);
    // Rejected credentials explain more than a node that is down. Otherwise, report the last failure.
    let explains_most = |failed: &StatusFailure| matches!(&failed.failure, Failure::Error(error) if is_denied(error));
    let Some(StatusFailure { endpoint, failure, .. }) = failures.into_iter().max_by_key(explains_most) else {
        let failure = Failure::NotSent("request timed out".to_owned());
        return DiscoveryError { endpoint: Arc::clone(&endpoints[0]), failure, permanent: None };
    };
    let failure = match failure {
        // Only the status request was sent, and not the actual one.
        Failure::NotSent(reason) | Failure::NoResponse(reason) | Failure::Error(Error::Protocol(reason)) => {
            if is_permanent {
                let error = ConnectError::Misconfigured { endpoint: endpoint.address.clone(), reason };
                return DiscoveryError::permanent(endpoint, error);
            }
            Failure::NotSent(reason)
        }
        failure => failure,
    };
    DiscoveryError { endpoint, failure, permanent: None }
}

/// Returns the error for a tie between clusters.
fn mixed_clusters(nodes: &[NodeStatus], is_permanent: bool) -> DiscoveryError {
    let describe = |node: &NodeStatus| Some(format!("{} to {:016x}", node.endpoint.address, node.status.cluster_id?));
    let mut descriptions: Vec<String> = nodes.iter().filter_map(describe).collect();
    descriptions.sort_unstable();
    let error = ConnectError::Mixed { found: descriptions.join(", ") };
    let endpoint = Arc::clone(&nodes[0].endpoint);
    if is_permanent {
        return DiscoveryError::permanent(endpoint, error);
    }
    DiscoveryError { endpoint, failure: Failure::NotSent(error.to_string()), permanent: None }
}

/// Returns the reported clusters with their node counts, largest first.
fn clusters(nodes: &[NodeStatus]) -> Vec<(u64, usize)> {
    let mut clusters: Vec<(u64, usize)> = Vec::new();
    for id in nodes.iter().filter_map(|node| node.status.cluster_id) {
        match clusters.iter_mut().find(|(cluster, _)| *cluster == id) {
            Some((_, count)) => *count += 1,
            None => clusters.push((id, 1)),
        }
    }
    clusters.sort_by_key(|(_, count)| Reverse(*count));
    clusters
}

/// Returns whether all responding nodes belong to one cluster, and most endpoints do too. An endpoint that does not
/// respond belongs to the cluster that lists it as a member.
fn is_cluster_of_most(nodes: &[NodeStatus], endpoints: &[Arc<Endpoint>]) -> bool {
    let is_member = |endpoint: &&Arc<Endpoint>| {
        let is_listed = |node: &NodeStatus| {
            let mut members = node.status.members.iter();
            members.any(|member| member.client_address == endpoint.address)
        };
        nodes.iter().any(|node| Arc::ptr_eq(&node.endpoint, endpoint) || is_listed(node))
    };
    clusters(nodes).len() == 1 && endpoints.iter().filter(is_member).count() > endpoints.len() / 2
}

fn newest_term(nodes: &[NodeStatus]) -> u64 {
    nodes.iter().map(|node| node.status.term).max().unwrap_or(0)
}

/// Returns the leader in the newest term. A leader in an older term is partitioned, and cannot commit anything.
fn newest_leader(nodes: &[NodeStatus]) -> Option<&NodeStatus> {
    let term = newest_term(nodes);
    nodes.iter().find(|node| node.is_leader() && node.status.term == term)
}

async fn node_status(endpoint: Arc<Endpoint>, timeout: Duration) -> Result<NodeStatus, StatusFailure> {
    match status(&endpoint, timeout).await {
        Ok(status) => Ok(NodeStatus { endpoint, status }),
        Err(status) => {
            let failure = Failure::from_status(&status);
            let is_permanent =
                misconfiguration(&status).is_some() || matches!(failure, Failure::Error(Error::Protocol(_)));
            Err(StatusFailure { endpoint, failure, is_permanent })
        }
    }
}

pub(crate) async fn status(endpoint: &Endpoint, timeout: Duration) -> RpcResult<StatusResponse> {
    let late = |_| Err(Status::deadline_exceeded(format!("no response within {} ms", timeout.as_millis())));
    let mut cluster = endpoint.cluster();
    let response = time::timeout(timeout, cluster.status(StatusRequest {})).await.unwrap_or_else(late);
    let response = response.map(tonic::Response::into_inner);
    endpoint.contact.note_status(&response);
    let status = response?;
    endpoint.node_id.store(status.node_id, Ordering::Relaxed);
    endpoint.connector.note_cluster(status.cluster_id);
    Ok(status)
}
