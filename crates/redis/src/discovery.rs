//! Chooses the node that Sentinel and Cluster clients should use, and sends clients away from a node without a
//! majority.
//!
//! Any node can execute any command, so the choice affects only latency. The leader is preferred, because procedures
//! run there.

use std::{
    future::pending,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{monitor::Clients, pubsub::Hub};

/// Time for which a survey of the members is reused, so that clients cannot flood the peer connections.
const SURVEY_AGE_MAX: Duration = Duration::from_millis(100);
/// Time for which a client waits for an election before it is sent to a follower. Sentinel clients commonly time out
/// after a second.
const ELECTION_WAIT: Duration = Duration::from_millis(800);
/// Time without a leader after which a node checks whether it has lost its majority.
const ISOLATION_DELAY: Duration = Duration::from_secs(3);
/// Time without a leader after which even connections with writes in flight are closed. Their outcome is then unknown,
/// whereas they would complete normally if the partition healed.
const WRITER_DELAY: Duration = Duration::from_secs(7);
/// Interval between the checks while there is no leader, or while the master is another node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Describes the cluster to which a [`Server`](crate::Server) belongs.
#[async_trait]
pub trait Topology: Send + Sync {
    /// Returns the leader's ID, if this node knows one.
    fn leader(&self) -> Option<u64>;

    /// Waits until [`leader`](Self::leader) differs from `known`. Must be cancel safe.
    async fn leader_changed(&self, known: Option<u64>);

    /// Contacts all members and returns them in order of their IDs, including this node. Should take well under a
    /// second, even if some do not respond.
    async fn members(&self) -> Vec<Member>;
}

/// A member of a [`Topology`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The node ID.
    pub id: u64,
    /// Whether this is the serving node.
    pub is_self: bool,
    /// Whether the member counts toward a majority.
    pub is_voter: bool,
    /// Whether the member has responded.
    pub is_reachable: bool,
    /// Whether the member knows a leader.
    pub has_leader: bool,
    /// The last log index that the member has applied.
    pub applied_index: u64,
    /// The host and port at which clients reach the member's Redis port, if it has one. An unspecified IP address, such
    /// as `0.0.0.0`, stands for the address at which a client has reached the serving node.
    pub address: Option<(String, u16)>,
}

/// A member with a Redis port.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) id: u64,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_self: bool,
    pub(crate) is_up: bool,
    pub(crate) applied_index: u64,
}

/// The cluster as clients see it.
pub(crate) struct View {
    pub(crate) own_id: u64,
    pub(crate) endpoints: Vec<Endpoint>,
    /// `None` if this node is cut off from the majority, or no Redis port is up.
    pub(crate) master: Option<Endpoint>,
    /// Number of voters that form a majority.
    pub(crate) quorum: usize,
}

impl View {
    pub(crate) fn is_master(&self, endpoint: &Endpoint) -> bool {
        self.master.as_ref().is_some_and(|master| master.id == endpoint.id)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| !self.is_master(endpoint))
    }
}

#[derive(Default)]
struct Survey {
    /// When the survey ended, and the leader when it began.
    taken: Option<(Instant, Option<u64>)>,
    members: Vec<Member>,
}

/// See the module.
pub(crate) struct Discovery {
    pub(crate) master_name: String,
    /// `None` for a server that stands alone.
    topology: Option<Arc<dyn Topology>>,
    hub: Arc<Hub>,
    clients: Arc<Clients>,
    port: u16,
    /// Locked during a survey, so that concurrent requests share it.
    survey: tokio::sync::Mutex<Survey>,
    /// The last master that this node has named.
    named: Mutex<Option<Endpoint>>,
    has_leader: AtomicBool,
    elected: Notify,
}

impl Discovery {
    pub(crate) fn new(
        master_name: String,
        topology: Option<Arc<dyn Topology>>,
        hub: Arc<Hub>,
        clients: Arc<Clients>,
        port: u16,
    ) -> Discovery {
        let (survey, named, elected) = Default::default();
        Discovery { master_name, topology, hub, clients, port, survey, named, has_leader: true.into(), elected }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.has_leader.load(Ordering::Acquire)
    }

    pub(crate) async fn wait_for_leader(&self) {
        let elected = self.elected.notified();
        if !self.has_leader() {
            elected.await;
        }
    }

    /// Waits until `wanted` members besides one have every acknowledged write, or all do. Returns their number.
    pub(crate) async fn wait_for_replicas(&self, wanted: usize, deadline: Instant) -> usize {
        let Some(topology) = &self.topology else { return 0 };
        let members = self.members().await;
        let (certain, wanted) = (quorum(&members) - 1, wanted.min(members.len().saturating_sub(1)));
        if wanted <= certain {
            return certain;
        }
        let (mut target, mut pause) = (None, Duration::from_millis(2));
        loop {
            // The shared survey may be older than the last write.
            let members = topology.members().await;
            let indexes = || members.iter().filter(|member| member.is_reachable).map(|member| member.applied_index);
            let target = *target.get_or_insert(indexes().max().unwrap_or(0));
            let replicas = indexes().filter(|index| *index >= target).count().saturating_sub(1).max(certain);
            if replicas >= wanted || Instant::now() >= deadline {
                return replicas;
            }
            sleep_until(deadline.min(Instant::now() + pause)).await;
            pause = (2 * pause).min(SURVEY_AGE_MAX);
        }
    }

    /// Returns the members. Those that do not respond keep their last known address.
    async fn members(&self) -> Vec<Member> {
        let Some(topology) = &self.topology else {
            let address = Some((Ipv4Addr::UNSPECIFIED.to_string(), self.port));
            let (is_self, is_voter, is_reachable, has_leader) = (true, true, true, true);
            return vec![Member { id: 1, is_self, is_voter, is_reachable, has_leader, applied_index: 0, address }];
        };
        let mut survey = self.survey.lock().await;
        let leader = topology.leader();
        if !survey.taken.is_some_and(|(taken, known)| known == leader && taken.elapsed() < SURVEY_AGE_MAX) {
            let mut members = topology.members().await;
            for member in members.iter_mut().filter(|member| !member.is_reachable) {
                member.address = survey.members.iter().find(|it| it.id == member.id).and_then(|it| it.address.clone());
            }
            *survey = Survey { taken: Some((Instant::now(), leader)), members };
        }
        survey.members.clone()
    }

    /// Returns the cluster for a client that has connected to `local`. Waits briefly for an election in progress.
    pub(crate) async fn view(&self, local: Option<SocketAddr>) -> View {
        let deadline = Instant::now() + ELECTION_WAIT;
        let known_leader = || self.topology.as_ref().map_or(Some(1), |topology| topology.leader());
        let (members, leader) = loop {
            let leader = known_leader();
            let members = self.members().await;
            let live = leader.filter(|leader| members.iter().any(|it| it.id == *leader && it.is_reachable));
            let Some(topology) = self.topology.as_ref().filter(|_| live.is_none()) else { break (members, live) };
            if Instant::now() >= deadline || timeout_at(deadline, topology.leader_changed(leader)).await.is_err() {
                break (members, None);
            }
        };
        let view = choose(&members, leader, known_leader().is_some(), local);
        self.announce(&view, local);
        view
    }

    /// Publishes `+switch-master` if the master has changed.
    fn announce(&self, view: &View, local: Option<SocketAddr>) {
        let Some(new) = &view.master else { return };
        let mut named = self.named.lock();
        // Without a client, there is nobody to tell.
        if let Some(old) = named.replace(new.clone()).filter(|old| old.id != new.id && local.is_some()) {
            let message = format!("{} {} {} {} {}", self.master_name, old.host, old.port, new.host, new.port);
            self.hub.announce("+switch-master", message);
        }
    }

    /// Follows the leader until it is dropped. It needs no timer while the leader is the master.
    pub(crate) async fn run(self: Arc<Discovery>) {
        let Some(topology) = &self.topology else { return };
        loop {
            let leader = topology.leader();
            self.has_leader.store(leader.is_some(), Ordering::Release);
            let react = async {
                match leader {
                    Some(leader) => self.follow(leader).await,
                    None => self.close_while_isolated().await,
                }
                pending().await
            };
            tokio::select! {
                biased;
                () = topology.leader_changed(leader) => {}
                () = react => {}
            }
        }
    }

    /// Announces changes of the master until that is the leader.
    async fn follow(&self, leader: u64) {
        self.elected.notify_waiters();
        while self.view(self.clients.local_address()).await.master.is_none_or(|master| master.id != leader) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Closes connections for as long as it runs, unless the lack of a leader is due to a slow election. Sentinel
    /// clients look for another node only when their connection closes.
    async fn close_while_isolated(&self) {
        let (lost, mut is_first) = (Instant::now(), true);
        sleep(ISOLATION_DELAY).await;
        loop {
            let members = self.members().await;
            if !has_majority(&members) || members.iter().any(|member| member.has_leader && !member.is_self) {
                if is_first {
                    tracing::warn!("cut off from the cluster; closing Redis connections");
                }
                for client in self.clients.all() {
                    // Clients that connect later may stay for as long as they only ask about the node.
                    let is_affected = is_first || client.uses_store.load(Ordering::Relaxed);
                    let is_spared = client.is_writing.load(Ordering::Relaxed) && lost.elapsed() < WRITER_DELAY;
                    if is_affected && !is_spared && !client.details.lock().is_stale {
                        client.usage.cut_off();
                    }
                }
                is_first = false;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

fn quorum(members: &[Member]) -> usize {
    members.iter().filter(|member| member.is_voter).count() / 2 + 1
}

fn has_majority(members: &[Member]) -> bool {
    members.iter().filter(|member| member.is_voter && member.is_reachable).count() >= quorum(members)
}

/// Chooses the master, given the leader if it has responded. Nodes that see the same members agree.
///
/// A node that `has_leader` is connected, even if its peers are too slow to answer the survey.
fn choose(members: &[Member], leader: Option<u64>, has_leader: bool, local: Option<SocketAddr>) -> View {
    let local_ip = local.map_or(Ipv4Addr::LOCALHOST.into(), |local| local.ip().to_canonical());
    // A member that has lost a leader which others still follow cannot serve clients.
    let is_led = members.iter().any(|member| member.has_leader);
    let endpoint = |member: &Member| {
        let (host, port) = member.address.clone()?;
        let host = if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) { local_ip.to_string() } else { host };
        let Member { id, is_self, is_reachable, has_leader, applied_index, .. } = *member;
        let is_up = is_reachable && (has_leader || !is_led || leader == Some(id));
        Some(Endpoint { id, host, port, is_self, is_up, applied_index })
    };
    let endpoints: Vec<Endpoint> = members.iter().filter_map(endpoint).collect();
    let is_connected = has_leader || has_majority(members);
    let candidates = endpoints.iter().filter(|endpoint| is_connected && endpoint.is_up);
    let master = candidates.min_by_key(|endpoint| (leader != Some(endpoint.id), endpoint.id)).cloned();
    let own_id = members.iter().find(|member| member.is_self).map_or(0, |member| member.id);
    View { own_id, endpoints, master, quorum: quorum(members) }
}
