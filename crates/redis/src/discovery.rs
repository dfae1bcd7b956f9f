//! Chooses the node that Sentinel and Cluster clients should use, and disconnects clients from a node without a
//! majority.
//!
//! Any node can execute any command, so the choice affects only latency. A change is harmful, though: clients such as
//! go-redis close their busy connections to the old master, and resend the commands. So the master stays the same for
//! as long as it can serve, whichever node leads.
//!
//! The members exchange the latest [`Appointment`] with every survey, which needs no write to the store. It changes in
//! three ways:
//!
//! - The first master is the leader, because procedures run there.
//! - A master that shuts down appoints its successor, after it has sent its last replies.
//! - If the master fails several surveys in a row, the successor appoints itself.
//!
//! Version 0.1.2 always names the leader. While a member does that, so do all others.

use std::{
    future::pending,
    mem,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
pub use coracle_listener::Appointment;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    monitor::{Client, Clients},
    pubsub::Hub,
};

/// Interval between surveys while waiting for a change.
const SURVEY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum time that a client waits for an election. Sentinel clients commonly time out after a second.
const ELECTION_WAIT: Duration = Duration::from_millis(800);
/// Maximum time that a client waits for a dead master's successor. Celery's worker can crash if it is sent to a dead
/// node, whereas a client that times out retries.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(4);
/// Number of consecutive surveys that the master must fail before it is replaced. A busy node may miss a few.
const FAILED_SURVEYS_MIN: u32 = 4;
/// Time after which a master that does not respond is replaced.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Timeout for a master to send its last replies during a shutdown. They may wait behind scripts.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(21);
/// Interval between surveys while the master is not the leader. A leader's failure causes an election instead.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a leader after which a node checks whether it has lost its majority.
const ISOLATION_DELAY: Duration = Duration::from_secs(3);
/// Time without a leader after which even connections with writes in flight are closed. Their outcome is then unknown,
/// whereas they would complete normally if the partition healed.
const WRITER_DELAY: Duration = Duration::from_secs(7);
/// Interval between checks while there is no leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Describes the cluster to which a [`Server`](crate::Server) belongs.
#[async_trait]
pub trait Topology: Send + Sync {
    /// Returns the leader's ID, if this node knows one.
    fn leader(&self) -> Option<u64>;

    /// Waits until [`leader`](Self::leader) differs from `known`. Must be cancel safe.
    async fn leader_changed(&self, known: Option<u64>);

    /// Contacts all members and returns them sorted by ID, including this node. Should take well under a second, even
    /// if some do not respond.
    async fn members(&self) -> Vec<Member>;

    /// Returns the highest appointment that this node knows. [`members`](Self::members) must exchange it with each
    /// member, so that both keep the higher one.
    ///
    /// By default there are no appointments, and the master changes with the leader.
    fn appointment(&self) -> Option<&watch::Sender<Option<Appointment>>> {
        None
    }

    /// Delivers a note to the leader's [`notes`](Self::notes), outside the log. It may be lost, but must not take long.
    #[doc(hidden)]
    async fn tell_leader(&self, _note: Bytes) {}

    /// Returns the notes from other members, or `None` if the topology does not carry them.
    #[doc(hidden)]
    fn notes(&self) -> Option<tokio::sync::broadcast::Receiver<Bytes>> {
        None
    }
}

/// A node in a [`Topology`].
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
    /// Whether the member exchanges [appointments](Topology::appointment).
    pub supports_appointments: bool,
    /// Whether the member cannot execute commands although it responds, for example because its disk is full.
    pub is_impaired: bool,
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
    /// `None` if this node is cut off from the majority, no Redis port is up, or the master is stopping.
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

/// The cluster state derived from a survey.
struct Assessment {
    members: Vec<Member>,
    /// The leader, if it has responded.
    leader: Option<u64>,
    /// The master in this view is the node that a new appointment would name.
    view: View,
    /// Whether the master is appointed, rather than changing with the leader.
    supports_appointments: bool,
}

impl Assessment {
    fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn is_up(&self, id: u64) -> bool {
        self.view.endpoints.iter().any(|endpoint| endpoint.id == id && endpoint.is_up)
    }

    /// Returns how long a master may be down before it is replaced.
    fn patience(&self, master: u64) -> Duration {
        match self.member(master).filter(|master| master.is_reachable) {
            None => SILENCE_MAX,
            Some(master) if master.address.is_none() => HANDOVER_TIMEOUT,
            // The node may just be waiting for an election.
            Some(_) => ISOLATION_DELAY,
        }
    }

    /// Returns the node to appoint. That takes a majority, because the others may know a later appointment.
    fn successor(&self) -> Option<u64> {
        let can_appoint = self.supports_appointments && self.leader.is_some() && has_majority(&self.members);
        self.view.master.as_ref().filter(|_| can_appoint).map(|master| master.id)
    }
}

#[derive(Default)]
struct Survey {
    /// When the survey began, and the leader at that time.
    begun: Option<(Instant, Option<u64>)>,
    members: Vec<Member>,
}

/// Tracks the master, and surveys the members.
pub(crate) struct Discovery {
    pub(crate) master_name: String,
    /// `None` for a standalone server.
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
    /// Signals that a client has found the master down.
    master_missed: Notify,
}

impl Discovery {
    pub(crate) fn new(
        master_name: String,
        topology: Option<Arc<dyn Topology>>,
        hub: Arc<Hub>,
        clients: Arc<Clients>,
        port: u16,
    ) -> Discovery {
        let ((survey, named, elected, master_missed), has_leader) = (Default::default(), true.into());
        Discovery { master_name, topology, hub, clients, port, survey, named, has_leader, elected, master_missed }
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

    /// Waits until `wanted` replicas, or all of them, have every acknowledged write. One member counts as the master,
    /// not as a replica. Returns the replica count.
    pub(crate) async fn wait_for_replicas(&self, wanted: usize, deadline: Instant) -> usize {
        let members = self.members().await;
        let (certain, wanted) = (quorum(&members) - 1, wanted.min(members.len().saturating_sub(1)));
        if wanted <= certain {
            return certain;
        }
        let (mut target, mut pause) = (None, Duration::from_millis(2));
        loop {
            let members = self.members().await;
            let indexes = || members.iter().filter(|member| member.is_reachable).map(|member| member.applied_index);
            let target = *target.get_or_insert(indexes().max().unwrap_or(0));
            let replicas = indexes().filter(|index| *index >= target).count().saturating_sub(1).max(certain);
            if replicas >= wanted || Instant::now() >= deadline {
                return replicas;
            }
            sleep_until(deadline.min(Instant::now() + pause)).await;
            pause = (2 * pause).min(SURVEY_PAUSE);
        }
    }

    /// Returns the members, from a survey that begins after this call. Concurrent calls share one, so that clients
    /// cannot flood the peer connections. Members that do not respond keep their last known address.
    async fn members(&self) -> Vec<Member> {
        let Some(topology) = &self.topology else {
            let address = Some((Ipv4Addr::UNSPECIFIED.to_string(), self.port));
            let (is_self, is_voter, is_reachable, has_leader) = (true, true, true, true);
            return vec![Member { id: 1, is_self, is_voter, is_reachable, has_leader, address, ..Member::default() }];
        };
        let requested = Instant::now();
        let mut survey = self.survey.lock().await;
        let (now, leader) = (Instant::now(), topology.leader());
        if !survey.begun.is_some_and(|(begun, known)| known == leader && begun > requested) {
            let mut members = topology.members().await;
            for member in members.iter_mut().filter(|member| !member.is_reachable) {
                if let Some(last) = survey.members.iter().find(|last| last.id == member.id) {
                    (member.address, member.supports_appointments) = (last.address.clone(), last.supports_appointments);
                }
            }
            *survey = Survey { begun: Some((now, leader)), members };
        }
        survey.members.clone()
    }

    fn leader(&self) -> Option<u64> {
        self.topology.as_ref().map_or(Some(1), |topology| topology.leader())
    }

    fn appointment(&self) -> Option<Appointment> {
        *self.topology.as_ref()?.appointment()?.borrow()
    }

    /// Replaces the appointment `last`, and tells the other members.
    async fn appoint(&self, last: Option<Appointment>, master: u64) {
        let Some(topology) = &self.topology else { return };
        let Some(known) = topology.appointment() else { return };
        Appointment { epoch: last.map_or(0, |last| last.epoch.saturating_add(1)), master }.merge_into(known);
        tracing::info!(master, "appointed the master for Sentinel and Cluster clients");
        topology.members().await;
    }

    /// Waits until the leader or the appointment changes.
    async fn changed(&self, leader: Option<u64>, appointment: Option<Appointment>) {
        let Some(topology) = &self.topology else { return pending().await };
        let Some(known) = topology.appointment() else { return topology.leader_changed(leader).await };
        let mut known = known.subscribe();
        tokio::select! {
            () = topology.leader_changed(leader) => {}
            _ = known.wait_for(|known| *known != appointment) => {}
        }
    }

    async fn assess(&self, local: Option<SocketAddr>) -> Assessment {
        let leader = self.leader();
        let members = self.members().await;
        let leader = leader.filter(|leader| members.iter().any(|it| it.id == *leader && it.is_reachable));
        let supports_appointments = self.topology.as_ref().is_some_and(|topology| topology.appointment().is_some())
            && members.iter().all(|member| member.supports_appointments || member.address.is_none());
        let view = choose(&members, leader, self.leader().is_some(), local);
        Assessment { members, leader, view, supports_appointments }
    }

    /// Returns the cluster for a client that has connected to `local`. Waits briefly for a master that is up.
    pub(crate) async fn view(&self, local: Option<SocketAddr>) -> View {
        let started = Instant::now();
        loop {
            let leader = self.leader();
            let assessment = self.assess(local).await;
            if let Some(first) = assessment.successor().filter(|_| self.appointment().is_none()) {
                self.appoint(None, first).await;
            }
            let appointment = self.appointment();
            let is_settled = match appointment {
                _ if !assessment.supports_appointments => assessment.leader.is_some(),
                // A master that is stopping appoints its successor only after this reply.
                Some(Appointment { master, .. }) => assessment.is_up(master) || master == assessment.view.own_id,
                None => false,
            };
            let expects_successor = assessment.supports_appointments && has_majority(&assessment.members);
            let deadline = started + if expects_successor { SUCCESSOR_WAIT } else { ELECTION_WAIT };
            if is_settled || Instant::now() >= deadline {
                return self.name_master(assessment, local);
            }
            self.master_missed.notify_one();
            let _ = timeout_at(deadline.min(Instant::now() + SURVEY_PAUSE), self.changed(leader, appointment)).await;
        }
    }

    /// Returns the view with the current master, and publishes `+switch-master` if that has changed.
    fn name_master(&self, assessment: Assessment, local: Option<SocketAddr>) -> View {
        // The appointment is read under the lock, so that the announcements are in order.
        let (mut named, mut view) = (self.named.lock(), assessment.view);
        if assessment.supports_appointments {
            let is_connected = self.leader().is_some() || has_majority(&assessment.members);
            let id = self.appointment().filter(|_| is_connected).map(|appointment| appointment.master);
            view.master = view.endpoints.iter_mut().find(|endpoint| Some(endpoint.id) == id).map(|master| {
                // Clients reject a master that is marked down, and this one may only be slow.
                master.is_up = true;
                master.clone()
            });
        }
        // Without a client, there is nobody to tell.
        if let Some(new) = &view.master
            && let Some(old) = named.replace(new.clone()).filter(|old| old.id != new.id && local.is_some())
        {
            let message = format!("{} {} {} {} {}", self.master_name, old.host, old.port, new.host, new.port);
            self.hub.announce("+switch-master", message);
        }
        view
    }

    /// Appoints a successor if this node is the master. Its clients must have received their last replies.
    pub(crate) async fn hand_over(&self) {
        let Some(topology) = self.topology.as_ref().filter(|_| self.appointment().is_some()) else { return };
        let own_id = self.survey.lock().await.members.iter().find(|member| member.is_self).map(|own| own.id);
        let Some(last) = self.appointment().filter(|last| Some(last.master) == own_id) else { return };
        let mut others = topology.members().await;
        others.retain(|member| !member.is_self);
        if let Some(successor) = choose(&others, topology.leader(), true, None).master {
            self.appoint(Some(last), successor.id).await;
        }
    }

    /// Tracks the leader and the master until dropped. It needs no timer while the leader is the master.
    pub(crate) async fn run(self: Arc<Discovery>) {
        if let Some(topology) = &self.topology {
            tokio::join!(self.follow_leader(&**topology), self.follow_master());
        }
    }

    async fn follow_leader(&self, topology: &dyn Topology) {
        loop {
            let leader = topology.leader();
            self.has_leader.store(leader.is_some(), Ordering::Release);
            if leader.is_some() {
                self.elected.notify_waiters();
            }
            tokio::select! {
                biased;
                () = topology.leader_changed(leader) => {}
                () = self.close_while_isolated(), if leader.is_none() => {}
            }
        }
    }

    /// Announces master changes, and takes over from a failed master.
    async fn follow_master(&self) {
        // An appointment, with the time of its master's first failure and the failure count.
        let mut failing: Option<(Appointment, Instant, u32)> = None;
        let mut was_master = false;
        loop {
            let (leader, local) = (self.leader(), self.clients.local_address());
            let assessment = self.assess(local).await;
            let appointment = self.appointment().filter(|_| assessment.supports_appointments);
            failing = appointment.filter(|current| !assessment.is_up(current.master)).map(|current| match failing {
                Some((last, since, surveys)) if last == current => (current, since, surveys.saturating_add(1)),
                _ => (current, Instant::now(), 1),
            });
            let has_failed = failing.is_some_and(|(current, since, surveys)| {
                surveys >= FAILED_SURVEYS_MIN && since.elapsed() >= assessment.patience(current.master)
            });
            let wanted =
                if has_failed { Some(assessment.view.own_id) } else { leader.filter(|_| appointment.is_none()) };
            if let Some(successor) = assessment.successor().filter(|successor| Some(*successor) == wanted) {
                self.appoint(appointment, successor).await;
            }
            // Without a leader, only an appointment names a master for certain.
            let (known, is_certain) =
                (self.appointment(), assessment.supports_appointments || assessment.leader.is_some());
            let is_impaired = assessment.members.iter().any(|member| member.is_self && member.is_impaired);
            let master = is_certain.then(|| self.name_master(assessment, local).master).flatten();
            if let Some(master) = &master
                && mem::replace(&mut was_master, master.is_self)
                && !master.is_self
                && is_impaired
            {
                tracing::warn!("this node cannot serve as the master; closing Redis connections");
                self.close_clients(|client| client.uses_store.load(Ordering::Relaxed));
            }
            if failing.is_some() {
                sleep(SURVEY_PAUSE).await;
                continue;
            }
            tokio::select! {
                () = self.changed(leader, known) => {}
                () = self.master_missed.notified() => {}
                () = sleep(SURVEY_INTERVAL), if master.is_none_or(|master| Some(master.id) != leader) => {}
            }
        }
    }

    /// Closes the selected connections, except those that accept stale reads. Many Sentinel clients look for another
    /// node only when their connection closes.
    fn close_clients(&self, is_selected: impl Fn(&Client) -> bool) {
        for client in self.clients.all() {
            if is_selected(&client) && !client.details.lock().is_stale {
                client.usage.cut_off();
            }
        }
    }

    /// Keeps closing connections until dropped, unless the node is only waiting for a slow election.
    async fn close_while_isolated(&self) {
        let (lost, mut is_first) = (Instant::now(), true);
        sleep(ISOLATION_DELAY).await;
        loop {
            let members = self.members().await;
            if !has_majority(&members) || members.iter().any(|member| member.has_leader && !member.is_self) {
                if is_first {
                    tracing::warn!("cut off from the cluster; closing Redis connections");
                }
                self.close_clients(|client| {
                    // Clients that connect later may stay for as long as they only ask about the node.
                    let is_affected = is_first || client.uses_store.load(Ordering::Relaxed);
                    is_affected && !(client.is_writing.load(Ordering::Relaxed) && lost.elapsed() < WRITER_DELAY)
                });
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

/// Chooses a new master, given the leader if it has responded. Nodes that see the same members agree.
///
/// A node that `has_leader` is connected, even if its peers are too slow to answer the survey.
fn choose(members: &[Member], leader: Option<u64>, has_leader: bool, local: Option<SocketAddr>) -> View {
    let local_ip = local.map_or(Ipv4Addr::LOCALHOST.into(), |local| local.ip().to_canonical());
    // A member that has lost a leader which others still follow cannot serve clients.
    let is_led = members.iter().any(|member| member.has_leader);
    // An impaired member is better than none.
    let has_choice = members.iter().any(|it| it.is_reachable && it.address.is_some() && !it.is_impaired);
    let endpoint = |member: &Member| {
        let (host, port) = member.address.clone()?;
        let host = if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) { local_ip.to_string() } else { host };
        let Member { id, is_self, is_reachable, has_leader, is_impaired, applied_index, .. } = *member;
        let is_up = is_reachable && (has_leader || !is_led || leader == Some(id)) && !(is_impaired && has_choice);
        Some(Endpoint { id, host, port, is_self, is_up, applied_index })
    };
    let endpoints: Vec<Endpoint> = members.iter().filter_map(endpoint).collect();
    let is_connected = has_leader || has_majority(members);
    let candidates = endpoints.iter().filter(|endpoint| is_connected && endpoint.is_up);
    let master = candidates.min_by_key(|endpoint| (leader != Some(endpoint.id), endpoint.id)).cloned();
    let own_id = members.iter().find(|member| member.is_self).map_or(0, |member| member.id);
    View { own_id, endpoints, master, quorum: quorum(members) }
}
