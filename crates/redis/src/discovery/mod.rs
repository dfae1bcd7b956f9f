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
//! Replacing a failed master takes a leader and a majority. A partition can still briefly produce two masters, which is
//! safe because every write goes through the log. A master stored in a key could be flushed by clients, and could not
//! fail over on a full disk. Naming the lowest live ID would move clients again when that node returns, and moving
//! leadership to the master would undo an operator's transfer.
//!
//! Sentinel clients check roles, so in Sentinel and cluster modes the other nodes report as replicas. Otherwise every
//! node reports as master, because StackExchange.Redis would not write to a replica behind a load balancer. `INFO` and
//! `ROLE` wait at most 50 ms for other members, and `HELLO` never does, so a dead member cannot slow them. Nodes with a
//! Sentinel port list only replicas that have one too.

mod events;
mod view;

use std::{
    collections::BTreeMap,
    future::pending,
    mem,
    net::{Ipv4Addr, SocketAddr},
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
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

pub use self::view::Member;
pub(crate) use self::view::{Endpoint, View, node_id};
use self::{
    events::Roster,
    view::{Assessment, choose, has_majority, quorum},
};
use crate::{
    monitor::{Client, Clients, Feed},
    options::{PortKind, Setup},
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
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Timeout for a master to send its last replies during a shutdown. They may wait behind scripts.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(21);
/// Maximum time that `INFO` and `ROLE` wait for a survey. A member that is down must not slow them.
const REPORT_WAIT: Duration = Duration::from_millis(50);
/// Interval between surveys on a node with a Sentinel port, or while the master is not the leader. A leader's failure
/// causes an election instead.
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

    /// Returns a number that identifies the cluster, for the replication ID in `INFO`. Defaults to 0.
    fn cluster_id(&self) -> u64 {
        0
    }

    /// Returns the highest appointment that this node knows. [`members`](Self::members) must exchange it with each
    /// member, so that both keep the higher one.
    ///
    /// By default there are no appointments, and the master changes with the leader.
    fn appointment(&self) -> Option<&watch::Sender<Option<Appointment>>> {
        None
    }

    /// Delivers a note to the leader's [`notes`](Self::notes), outside the log. It may be lost, but must not take long.
    async fn tell_leader(&self, _note: Bytes) {}

    /// Returns the notes from other members, or `None` if the topology does not carry them.
    fn notes(&self) -> Option<tokio::sync::broadcast::Receiver<Bytes>> {
        None
    }
}

/// The result of the last survey.
#[derive(Default)]
struct Survey {
    members: Vec<Member>,
    /// The time of each member's last response.
    responses: BTreeMap<u64, Instant>,
}

/// Tracks the master, and surveys the members.
pub(crate) struct Discovery {
    pub(crate) master_name: String,
    /// `None` for a server without a cluster.
    topology: Option<Arc<dyn Topology>>,
    /// `None` unless the Redis port also answers as a Sentinel.
    hub: Option<Arc<Hub>>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) sentinel_clients: Arc<Clients>,
    /// Events for the Sentinel port's subscribers.
    pub(crate) events: Arc<Feed>,
    has_sentinel_port: bool,
    /// When the last survey began, and the leader at that time. Locked during a survey, so that concurrent requests
    /// share it.
    surveyed: tokio::sync::Mutex<Option<(Instant, Option<u64>)>>,
    survey: Mutex<Survey>,
    /// The last master that this node has named, and since when.
    named: Mutex<Option<(Endpoint, Instant)>>,
    has_leader: AtomicBool,
    elected: Notify,
    /// Signals that a client has found the master down, or could not wait for a survey.
    survey_wanted: Notify,
}

impl Discovery {
    pub(crate) fn new(setup: &Setup, hub: &Arc<Hub>) -> Discovery {
        let mut survey = Survey::default();
        if setup.topology.is_none() {
            let any = |address: SocketAddr| (Ipv4Addr::UNSPECIFIED.to_string(), address.port());
            let address = Some(any(setup.address));
            let sentinel_address = setup.sentinel_address.map(any);
            let own = Member { id: 1, is_self: true, is_voter: true, address, sentinel_address, ..Member::default() };
            survey.members.push(Member { is_reachable: true, has_leader: true, ..own });
        }
        Discovery {
            master_name: setup.master_name.clone(),
            topology: setup.topology.clone(),
            hub: (setup.kind() == PortKind::Combined).then(|| hub.clone()),
            clients: Arc::default(),
            sentinel_clients: Arc::default(),
            events: Arc::default(),
            has_sentinel_port: setup.sentinel_address.is_some(),
            surveyed: tokio::sync::Mutex::default(),
            survey: Mutex::new(survey),
            named: Mutex::default(),
            has_leader: true.into(),
            elected: Notify::new(),
            survey_wanted: Notify::new(),
        }
    }

    /// Returns the cluster's ID, in the form of a node ID.
    pub(crate) fn cluster_id(&self) -> String {
        node_id(self.topology.as_ref().map_or(0, |topology| topology.cluster_id()))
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
        let certain = quorum(&members) - 1;
        let wanted = wanted.min(members.len().saturating_sub(1));
        if wanted <= certain {
            return certain;
        }
        let mut target = None;
        let mut pause = Duration::from_millis(2);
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

    /// Returns each member's [`serves_etcd`](Member::serves_etcd).
    pub(crate) async fn survey_etcd(self: Arc<Discovery>) -> Vec<Option<bool>> {
        self.members().await.into_iter().map(|member| member.serves_etcd).collect()
    }

    /// Returns the members, from a survey that begins after this call. Concurrent calls share one, so that clients
    /// cannot flood the peer connections. Members that do not respond keep their last known address.
    async fn members(&self) -> Vec<Member> {
        let Some(topology) = &self.topology else { return self.survey.lock().members.clone() };
        let requested = Instant::now();
        let mut surveyed = self.surveyed.lock().await;
        let now = Instant::now();
        let leader = topology.leader();
        if !surveyed.is_some_and(|(begun, known)| known == leader && begun > requested) {
            let mut members = topology.members().await;
            let mut survey = self.survey.lock();
            for member in &mut members {
                if member.is_reachable {
                    survey.responses.insert(member.id, now);
                } else if let Some(last) = survey.members.iter().find(|last| last.id == member.id) {
                    (member.address, member.sentinel_address) = (last.address.clone(), last.sentinel_address.clone());
                }
            }
            survey.responses.retain(|id, _| members.iter().any(|member| member.id == *id));
            (survey.members, *surveyed) = (members, Some((now, leader)));
        }
        self.survey.lock().members.clone()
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
        self.interpret(self.members().await, leader, local)
    }

    fn interpret(&self, members: Vec<Member>, leader: Option<u64>, local: Option<SocketAddr>) -> Assessment {
        let leader = leader.filter(|leader| members.iter().any(|it| it.id == *leader && it.is_reachable));
        let supports_appointments = self.topology.as_ref().is_some_and(|topology| topology.appointment().is_some());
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
            self.survey_wanted.notify_one();
            let _ = timeout_at(deadline.min(Instant::now() + SURVEY_PAUSE), self.changed(leader, appointment)).await;
        }
    }

    /// Returns the cluster as of the last survey, with the current master.
    pub(crate) fn last_view(&self, local: Option<SocketAddr>) -> View {
        let members = self.survey.lock().members.clone();
        let assessment = self.interpret(members, self.leader(), local);
        // The node that is about to become the first master must not call itself a replica.
        if self.appointment().is_none() { assessment.view } else { self.with_master(assessment) }
    }

    /// Like [`last_view`](Self::last_view), after a new survey if the members respond quickly.
    pub(crate) async fn recent_view(&self, local: Option<SocketAddr>) -> View {
        if timeout(REPORT_WAIT, self.members()).await.is_err() {
            self.survey_wanted.notify_one();
        }
        self.last_view(local)
    }

    /// Returns the view with the current master.
    fn with_master(&self, assessment: Assessment) -> View {
        let mut view = assessment.view;
        for (id, time) in &self.survey.lock().responses {
            view.endpoints.iter_mut().filter(|it| it.id == *id).for_each(|it| it.silence = time.elapsed());
        }
        let mut id = view.master.as_ref().map(|master| master.id);
        if assessment.supports_appointments {
            let is_connected = self.leader().is_some() || has_majority(&assessment.members);
            let appointment = self.appointment();
            view.epoch = appointment.map_or(0, |appointment| appointment.epoch.saturating_add(1));
            id = appointment.filter(|_| is_connected).map(|appointment| appointment.master);
        }
        view.is_own_master = id == Some(view.own_id);
        view.master = view.endpoints.iter_mut().find(|endpoint| Some(endpoint.id) == id).map(|master| {
            // Clients reject a master that is marked down, and this one may only be slow.
            master.is_up = true;
            master.clone()
        });
        view
    }

    /// Returns the view with the current master, and publishes `+switch-master` if that has changed.
    fn name_master(&self, assessment: Assessment, local: Option<SocketAddr>) -> View {
        // The appointment is read under the lock, so that the announcements are in order.
        let mut named = self.named.lock();
        let mut view = self.with_master(assessment);
        let Some(new) = &view.master else { return view };
        let since = named.as_ref().filter(|(old, _)| old.id == new.id).map_or_else(Instant::now, |(_, since)| *since);
        // Without a client, there is nobody to tell.
        if let Some((old, _)) = named.replace((new.clone(), since)).filter(|(old, _)| old.id != new.id)
            && local.is_some()
        {
            let message = format!("{} {} {} {} {}", self.master_name, old.host, old.port, new.host, new.port);
            self.events.send("+switch-master", &message);
            self.hub.iter().for_each(|hub| hub.announce("+switch-master", message.clone()));
        }
        view.master_age = since.elapsed();
        view
    }

    /// Appoints a successor if this node is the master. Its clients must have received their last replies.
    pub(crate) async fn hand_over(&self) {
        let Some(topology) = self.topology.as_ref().filter(|_| self.appointment().is_some()) else { return };
        let own_id = self.survey.lock().members.iter().find(|member| member.is_self).map(|own| own.id);
        let Some(last) = self.appointment().filter(|last| Some(last.master) == own_id) else { return };
        let mut others = topology.members().await;
        others.retain(|member| !member.is_self);
        if let Some(successor) = choose(&others, topology.leader(), true, None).master {
            self.appoint(Some(last), successor.id).await;
        }
    }

    /// Tracks the leader and the master until dropped. Without a Sentinel port, it needs no timer while the leader is
    /// the master.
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
        let mut roster = Roster::default();
        loop {
            let leader = self.leader();
            let local = self.sentinel_clients.local_address().or_else(|| self.clients.local_address());
            let assessment = self.assess(local).await;
            let appointment = self.appointment().filter(|_| assessment.supports_appointments);
            failing = appointment.filter(|current| !assessment.is_up(current.master)).map(|current| match failing {
                Some((last, since, surveys)) if last == current => (current, since, surveys.saturating_add(1)),
                _ => (current, Instant::now(), 1),
            });
            let has_failed = failing.is_some_and(|(current, since, surveys)| {
                surveys >= FAILED_SURVEYS_MIN && since.elapsed() >= patience(&assessment, current.master)
            });
            let wanted =
                if has_failed { Some(assessment.view.own_id) } else { leader.filter(|_| appointment.is_none()) };
            if let Some(successor) = assessment.successor().filter(|successor| Some(*successor) == wanted) {
                self.appoint(appointment, successor).await;
            }
            // Without a leader, only an appointment names a master for certain.
            let known = self.appointment();
            let is_certain = assessment.supports_appointments || assessment.leader.is_some();
            let is_impaired = assessment.members.iter().any(|member| member.is_self && member.is_impaired);
            let view = is_certain.then(|| self.name_master(assessment, local));
            view.iter().for_each(|view| roster.announce(view, &self.master_name, &self.events));
            let master = view.and_then(|view| view.master);
            if let Some(master) = &master
                && mem::replace(&mut was_master, master.is_self)
                && !master.is_self
                && is_impaired
            {
                tracing::warn!("this node cannot serve as the master; closing Redis connections");
                close(self.clients.all(), |client| client.uses_store.load(Ordering::Relaxed));
            }
            if failing.is_some() {
                sleep(SURVEY_PAUSE).await;
                continue;
            }
            let has_timer = self.has_sentinel_port || master.is_none_or(|master| Some(master.id) != leader);
            tokio::select! {
                () = self.changed(leader, known) => {}
                () = self.survey_wanted.notified() => {}
                () = sleep(SURVEY_INTERVAL), if has_timer => {}
            }
        }
    }

    /// Keeps closing connections until dropped, unless the node is only waiting for a slow election.
    async fn close_while_isolated(&self) {
        let lost = Instant::now();
        let mut is_first = true;
        sleep(ISOLATION_DELAY).await;
        loop {
            let members = self.members().await;
            if !has_majority(&members) || members.iter().any(|member| member.has_leader && !member.is_self) {
                if is_first {
                    tracing::warn!("cut off from the cluster; closing Redis connections");
                }
                close([self.clients.all(), self.sentinel_clients.all()].concat(), |client| {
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

/// Returns how long a master may be down before it is replaced.
fn patience(assessment: &Assessment, master: u64) -> Duration {
    match assessment.members.iter().find(|member| member.id == master && member.is_reachable) {
        None => SILENCE_MAX,
        Some(master) if master.address.is_none() => HANDOVER_TIMEOUT,
        // The node may just be waiting for an election.
        Some(_) => ISOLATION_DELAY,
    }
}

/// Closes the selected connections, except those that accept stale reads. Many Sentinel clients look for another node
/// only when their connection closes.
fn close(clients: Vec<Arc<Client>>, is_selected: impl Fn(&Client) -> bool) {
    for client in clients {
        if is_selected(&client) && !client.details.lock().is_stale {
            client.usage.cut_off();
        }
    }
}
