//! Follows the cluster's membership in the background, so that a client outlives the nodes it was given.
//!
//! Every status response lists the members, and every user may request it. An advertised address is only a hint: from
//! the client's network it may be unreachable, lead to another cluster, or be missing from the node's certificate.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle_level::internal::Backoff;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    DURATION_MAX, Inner,
    discovery::{self, DISCOVERED_MAX, NodeStatus},
};
use crate::{
    connection::{Endpoint, connector::Origin, failure::Failure, normalize},
    pb::{Role, StatusResponse},
};

/// Minimum time between two refreshes, however many requests fail.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// Longest wait before unreachable addresses are tried again, in refresh intervals.
const RETRY_INTERVALS_MAX: u32 = 30;

/// Node IDs with their advertised client addresses.
type MemberList = Vec<(u64, String)>;

/// State of the member refresh.
#[derive(Default)]
pub(crate) struct Members {
    /// Most recent list that a node has reported.
    list: Mutex<MemberList>,
    /// Notified when a request fails.
    failed: Arc<Notify>,
    has_task: AtomicBool,
}

impl Members {
    /// Keeps the member list from the most up-to-date node. Returns whether that node has a leader, so that its list is
    /// current.
    pub(crate) fn note(&self, nodes: &[NodeStatus]) -> bool {
        let statuses = nodes.iter().map(|node| &node.status).filter(|status| !status.members.is_empty());
        let newest = statuses.max_by_key(|status| (is_serving(status), status.term, status.commit_index));
        let Some(newest) = newest else { return false };
        *self.list.lock() = member_list(newest);
        is_serving(newest)
    }

    pub(crate) fn refresh_soon(&self) {
        self.failed.notify_one();
    }
}

fn member_list(status: &StatusResponse) -> MemberList {
    let members = status.members.iter().take(DISCOVERED_MAX);
    members.map(|member| (member.node_id, normalize(&member.client_address).unwrap_or_default())).collect()
}

fn is_serving(status: &StatusResponse) -> bool {
    status.leader_id.is_some() && status.stopped.is_empty() && status.role() != Role::Removed
}

impl Inner {
    /// Starts the refresh task unless it is running. The client must be pinned to its cluster.
    pub(crate) fn follow_members(self: &Arc<Self>) {
        let has_task = &self.members.has_task;
        if let Some(interval) = self.options.member_refresh
            && !has_task.load(Ordering::Relaxed)
            && !has_task.swap(true, Ordering::Relaxed)
        {
            let interval = interval.clamp(Duration::from_millis(1), DURATION_MAX / RETRY_INTERVALS_MAX);
            tokio::spawn(run(Task(Arc::downgrade(self)), Arc::clone(&self.members.failed), interval));
        }
    }

    /// Returns the statuses from those endpoints where a node in this client's cluster responds.
    async fn probe(&self, endpoints: Vec<Arc<Endpoint>>) -> Vec<NodeStatus> {
        let mut requests = JoinSet::new();
        for endpoint in endpoints {
            let time_max = self.options.status;
            requests.spawn(async move { (discovery::status(&endpoint, time_max).await, endpoint) });
        }
        let mut nodes = Vec::new();
        while let Some(response) = requests.join_next().await {
            match response {
                Ok((Ok(status), endpoint)) if !self.cluster.is_foreign(status.cluster_id) => {
                    nodes.push(NodeStatus { endpoint, status });
                }
                Ok((Err(status), endpoint)) => {
                    let reason = Failure::from_status(&status).reason();
                    tracing::debug!(endpoint = %endpoint.address, reason, "cannot reach a member");
                }
                _ => {}
            }
        }
        nodes
    }

    /// Returns whether the nodes in use are healthy and still report this member list.
    async fn is_unchanged(&self, list: &MemberList) -> bool {
        let endpoints = self.in_use();
        let count = endpoints.len();
        let nodes = self.probe(endpoints).await;
        nodes.len() == count && nodes.iter().all(|node| is_serving(&node.status) && member_list(&node.status) == *list)
    }

    /// Returns endpoints for the advertised addresses that the client does not use yet.
    fn candidates(&self) -> Vec<Arc<Endpoint>> {
        let known = self.known();
        let list = self.members.list.lock().clone();
        let room = (self.given.len() + DISCOVERED_MAX).saturating_sub(known.len());
        let new = list.iter().filter(|(_, address)| known.iter().all(|known| known.address != *address));
        let endpoints = new
            .filter_map(|(_, address)| Endpoint::new(address, Origin::Advertised, &self.options, &self.cluster).ok());
        endpoints.take(room).map(Arc::new).collect()
    }

    /// Asks all known nodes for the members, drops former members, and adds the new ones that respond.
    async fn refresh(&self) {
        let nodes = self.probe(self.known()).await;
        let is_current = self.members.note(&nodes);
        let list = self.members.list.lock().clone();
        let is_former = |endpoint: &Arc<Endpoint>| {
            let id = endpoint.node_id.load(Ordering::Relaxed);
            // A configured address may be a load balancer or a port forward, which no member advertises.
            let is_listed = if self.is_given(endpoint) {
                id == 0 || list.iter().any(|(member, _)| *member == id)
            } else {
                list.iter().any(|(_, address)| *address == endpoint.address)
            };
            is_current && !is_listed
        };
        self.update_nodes(&nodes.iter().map(|node| &node.endpoint).collect::<Vec<_>>(), is_former);
        let nodes = self.probe(self.candidates()).await;
        self.update_nodes(&nodes.iter().map(|node| &node.endpoint).collect::<Vec<_>>(), is_former);
    }
}

/// A client's refresh task. If it is dropped with its runtime, the next request starts another.
struct Task(Weak<Inner>);

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(client) = self.0.upgrade() {
            client.members.has_task.store(false, Ordering::Relaxed);
        }
    }
}

/// Refreshes the members until the client is dropped. In a stable cluster, only the nodes in use are asked.
async fn run(task: Task, failed: Arc<Notify>, interval: Duration) {
    let new_backoff = || Backoff::new(interval, interval * RETRY_INTERVALS_MAX);
    // The member list from the last refresh, and when to retry its unreachable addresses.
    let mut list = MemberList::new();
    let mut retry_at = None;
    let mut backoff = new_backoff();
    let pause = PAUSE_MIN.min(interval);
    loop {
        sleep(pause).await;
        let has_failed = timeout(interval - pause, failed.notified()).await.is_ok();
        let Some(client) = task.0.upgrade() else { return };
        let is_due = has_failed || retry_at.is_some_and(|at| at <= Instant::now());
        if !is_due && client.is_unchanged(&list).await {
            continue;
        }
        client.refresh().await;
        let latest = client.members.list.lock().clone();
        if latest != list {
            (list, backoff) = (latest, new_backoff());
        }
        let known = client.known();
        let is_complete = list.iter().all(|(_, address)| known.iter().any(|known| known.address == *address));
        retry_at = (!is_complete).then(|| Instant::now() + backoff.next_pause());
    }
}
