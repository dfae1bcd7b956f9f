//! Nodes that come back with their data at new addresses.
//!
//! ```text
//! the moved node              each member                        the leader
//!   greets its peers ───────▶ asks the recorded addresses
//!   (its hello has the        whether another process runs
//!   new addresses)            there as this node
//!                               │ no: admits it, dials the
//!                               ▼     new addresses
//!                             receives its messages ───────────▶ records the new addresses, if
//!                                                                no other process has the old ones
//! ```
//!
//! If there is no leader, every member may have moved, so a node looks for them at its `--peers` addresses or through
//! discovery. A process that finds its own identity in another process is a copy, and refuses to start.

use std::{sync::Arc, time::Duration};

use coracle_core::{Index, Membership, MembershipChange, NodeRecord, Status};
use coracle_replica::{Answer, Founder, Inquiry, JoinRefusal, Question, conflict};
use coracle_transport::{Address, Introduction, Transport};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};
use tracing::Instrument;

use crate::{
    bootstrap::{inquire, reach, reminder::Reminder},
    cluster::{
        background::Background,
        moves::{Announced, Claim, same_role, texts},
        shared_state::SharedNodeState,
    },
    inbox::Control,
    internal::probes,
    options::BootstrapMode,
    request::Origin,
};

/// Maximum time that unresponsive addresses can delay startup.
pub(super) const START_CHECK_MAX: Duration = Duration::from_secs(2);
/// Interval between searches for members.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Builds a question for processes that run as `node`, on behalf of the process that announces `addresses`. The
/// recipient uses these addresses to detect a copy.
pub(super) fn question_for(own: &Founder, node: &NodeRecord, addresses: Vec<String>) -> Question {
    Question {
        group: own.group,
        at: String::new(),
        id: node.id,
        incarnation: node.incarnation,
        cluster_name: own.cluster_name.clone(),
        addresses,
    }
}

/// Asks all `addresses` at once.
pub(super) fn ask_all(
    transport: &Arc<dyn Transport>,
    question: &Question,
    addresses: impl IntoIterator<Item = Address>,
) -> JoinSet<(Address, Result<Answer, String>)> {
    let mut questions = JoinSet::new();
    for address in addresses {
        let inquiry = Inquiry::Founding(Question { at: address.to_string(), ..question.clone() });
        let transport = transport.clone();
        questions.spawn(async move {
            let answer = inquire(&*transport, &address, &inquiry).await;
            (address, answer)
        });
    }
    questions
}

/// Asks all `addresses`. Returns the first process that runs as the node in the question, and whose answer `is_wanted`
/// accepts.
async fn find_process(
    transport: &Arc<dyn Transport>,
    question: &Question,
    addresses: impl IntoIterator<Item = Address>,
    is_wanted: impl Fn(&Answer) -> bool,
) -> Option<(Address, Answer)> {
    let mut questions = ask_all(transport, question, addresses);
    while let Some(answered) = questions.join_next().await {
        if let Ok((address, Ok(answer))) = answered
            && (answer.id, answer.incarnation) == (question.id, question.incarnation)
            && is_wanted(&answer)
        {
            return Some((address, answer));
        }
    }
    None
}

/// Returns the address of another process that runs as this node, which means that the data directory is a copy. Probes
/// the addresses that `latest` records for this node. This node must not answer questions yet, because it may be
/// probing itself.
pub(super) async fn find_original(
    own: &Founder,
    transport: &Arc<dyn Transport>,
    latest: &Membership,
) -> Option<String> {
    let record = latest.node(own.id).filter(|node| node.incarnation == own.incarnation)?;
    // A copy started with the same options shares the original's addresses, so it announces none.
    let has_moved = own.addresses.iter().all(|address| !record.addresses.contains(address));
    let question = question_for(own, record, if has_moved { own.addresses.clone() } else { Vec::new() });
    let recorded = Introduction::parse_addresses(&record.addresses);
    let found = find_process(transport, &question, recorded, |answer| answer.boot_nonce != own.boot_nonce);
    let (address, _) = timeout(START_CHECK_MAX, found).await.ok()??;
    tracing::error!(%address, "another process has this node's identity: one data directory is a copy of the other");
    Some(address.to_string())
}

/// Returns a refusal if the process at `address`, which wants to join with `record`, is a copy: another process already
/// runs as the member `known` at a recorded address.
pub(super) async fn find_copy(
    state: &SharedNodeState,
    transport: &Arc<dyn Transport>,
    known: &NodeRecord,
    record: &NodeRecord,
    address: &Address,
) -> Option<JoinRefusal> {
    let question = question_for(state.own(), known, record.addresses.clone());
    let (_, joining) = find_process(transport, &question, [address.clone()], |_| true).await?;
    let recorded = Introduction::parse_addresses(&known.addresses);
    let is_other = |answer: &Answer| answer.boot_nonce != joining.boot_nonce;
    let (other, _) = find_process(transport, &question, recorded, is_other).await?;
    Some(JoinRefusal::Copied { node: known.id, address: other.to_string() })
}

/// Tracks members that have moved or have new metadata, including this node.
pub(super) struct MovedMembers {
    /// Supplies additional addresses at which to look for members.
    mode: BootstrapMode,
    checks: JoinSet<()>,
    /// At most one search for members.
    search: JoinSet<()>,
    /// Time of the next search, while there is no leader.
    search_at: Option<Instant>,
    /// At most one membership change.
    change: JoinSet<()>,
    /// At most one metadata announcement.
    announcement: JoinSet<()>,
    /// At most one report that this node's record is outdated.
    report: JoinSet<()>,
    /// The schedule for these reports, which an older leader ignores.
    reports: Option<Reminder>,
}

impl MovedMembers {
    pub(super) fn new(mode: BootstrapMode) -> MovedMembers {
        let [checks, search, change, announcement, report] = [(); 5].map(|()| JoinSet::new());
        MovedMembers { mode, checks, search, search_at: None, change, announcement, report, reports: None }
    }

    /// Spawns all work that is due. The tasks are aborted when this value is dropped.
    pub(super) fn follow(&mut self, node: &Background, status: &Arc<Status>) {
        for tasks in [&mut self.checks, &mut self.search, &mut self.change, &mut self.announcement, &mut self.report] {
            while tasks.try_join_next().is_some() {}
        }
        for claim in node.state.moves.begin_checks() {
            self.checks.spawn(node.clone().check(claim).in_current_span());
        }
        let has_moved = node.has_moved(status);
        if has_moved {
            let peers = status.membership.nodes.iter().filter(|peer| peer.id != status.id);
            peers.for_each(|peer| node.transport.greet(node.state.group(), peer.id));
        }
        let metadata = &node.state.metadata;
        if status.leader != Some(status.id) {
            metadata.forget_announcements();
            node.state.addresses.take_outdated();
        }
        self.report_own_record(node, status);
        let lacks_metadata = metadata.is_missing(status.id, &status.membership);
        self.search_at.take_if(|_| status.leader.is_some());
        match status.leader {
            Some(leader) if leader == status.id => {
                let has_addresses = has_moved || node.state.moves.is_any() || node.state.addresses.is_any_outdated();
                let has_changes = has_addresses || lacks_metadata || metadata.has_announcements();
                if self.change.is_empty() && has_changes {
                    self.change.spawn(node.clone().record_changes(status.clone()).in_current_span());
                }
            }
            Some(leader) => {
                if self.announcement.is_empty() && lacks_metadata {
                    self.announcement.spawn(node.clone().announce_metadata(leader).in_current_span());
                }
            }
            None => {
                // Leave time for an ordinary election before the first search.
                let now = Instant::now();
                let is_due = now >= *self.search_at.get_or_insert(if has_moved { now } else { now + SEARCH_INTERVAL });
                let given = self.mode.addresses();
                if is_due && self.search.is_empty() && !given.is_empty() {
                    self.search_at = Some(now + SEARCH_INTERVAL);
                    let search = node.clone().search(given, status.clone());
                    self.search.spawn(search.in_current_span());
                }
            }
        }
    }

    /// Prompts the leader, which may be this node, to update a record that differs from this node's configuration.
    fn report_own_record(&mut self, node: &Background, status: &Status) {
        let is_outdated = node.state.has_outdated_record(&status.membership) && !node.has_moved(status);
        let Some(leader) = status.leader.filter(|_| is_outdated) else {
            self.reports = None;
            return;
        };
        if !self.report.is_empty() || !self.reports.get_or_insert_with(|| Reminder::after(Duration::ZERO)).is_due() {
            return;
        }
        if leader == status.id {
            node.state.addresses.mark_outdated(leader);
        } else {
            self.report.spawn(node.clone().report_outdated_record(leader).in_current_span());
        }
    }
}

impl Background {
    /// Checks whether a process that claims to be a member is a copy.
    async fn check(self, claim: Claim) {
        let Claim { node, process, current } = claim;
        let Some(record) = self.state.peer(node) else { return self.state.moves.forget(node) };
        let question = question_for(self.state.own(), &record, texts(&process.addresses));
        let earlier = Introduction::parse_addresses(&record.addresses).into_iter().chain(current);
        let is_other = |answer: &Answer| answer.boot_nonce != process.boot_nonce;
        let other = find_process(&self.transport, &question, earlier, is_other).await;
        self.state.moves.end_check(&record, other.is_some());
        let addresses = question.addresses.join(", ");
        match other {
            Some((running, _)) => tracing::error!(
                %node, %running, copy = addresses,
                "rejected a second process with a member's identity: one data directory is a copy of the other"
            ),
            None => {
                tracing::info!(%node, addresses, "a member has moved and is no longer running at its previous addresses");
                self.inbox.push_control(Control::PeerMoved);
            }
        }
    }

    /// Looks for members at the given addresses. If there is no leader, they may all have moved.
    async fn search(self, given: Vec<Address>, status: Arc<Status>) {
        let own = self.state.own();
        let cluster = self.state.bootstrap.cluster();
        let Some(record) = status.membership.node(own.id) else { return };
        let question = question_for(own, record, own.addresses.clone());
        for address in given.into_iter().filter(|address| !own.addresses.contains(&address.to_string())) {
            let inquiry = Inquiry::Founding(Question { at: address.to_string(), ..question.clone() });
            let answer: Result<Answer, String> = inquire(&*self.transport, &address, &inquiry).await;
            let Ok(answer) = answer else { continue };
            let is_member = |node: &&NodeRecord| {
                node.incarnation == answer.incarnation && node.id != own.id && answer.state.cluster() == cluster
            };
            if let Some(member) = status.membership.node(answer.id).filter(is_member) {
                let addresses = Introduction::parse_addresses(&answer.addresses);
                // The process is refused until it has been checked, which starts soon.
                let _ = self.state.moves.admit(member, Announced { boot_nonce: answer.boot_nonce, addresses });
            }
        }
    }

    /// On the leader, records new addresses for this node and for members that respond from theirs. Also records new
    /// metadata.
    async fn record_changes(self, status: Arc<Status>) {
        let mut candidates = Vec::new();
        let mut combined = status.membership.clone();
        let outdated = self.state.addresses.take_outdated();
        for member in &status.membership.nodes {
            let Some(role) = same_role(member.role) else { continue };
            let mut moved = if member.id == status.id {
                self.own_addresses(&status, member).await
            } else {
                self.new_addresses(&status, member).await
            };
            // Members that have moved may have swapped addresses, so they are not checked against the others.
            let mut others = Membership::new(status.membership.cluster, Vec::new());
            if moved.is_none() && outdated.contains(&member.id) {
                others.clone_from(&status.membership);
                moved = self.configured_addresses(member).await;
            }
            let Some((addresses, client_address)) = moved else { continue };
            let record = NodeRecord { addresses, client_address, role, ..member.clone() };
            combined.nodes.iter_mut().filter(|node| node.id == record.id).for_each(|node| node.clone_from(&record));
            candidates.push((conflict(&others, &record), record));
        }
        let mut set = Vec::new();
        for (refusal, record) in candidates {
            // Members that have all moved to another transport reach each other only at their new addresses.
            match refusal.or_else(|| reach::conflict(&combined, &record)) {
                Some(refusal) => {
                    if let Some(suppressed) = self.state.moved_log.permit() {
                        tracing::warn!(%refusal, suppressed, "cannot update a member's addresses");
                    }
                }
                None => set.push(record),
            }
        }
        let moved: Vec<String> =
            set.iter().map(|node| format!("{} at {}", node.id, node.addresses.join(", "))).collect();
        // A record with both new addresses and new metadata would look outdated (`is_current`), so its metadata comes
        // later.
        let mut with_metadata = self.state.metadata.take_changes(status.id, &status.membership);
        with_metadata.retain(|node| set.iter().all(|moved| moved.id != node.id));
        let updated: Vec<String> = with_metadata.iter().map(|node| node.id.to_string()).collect();
        set.extend(with_metadata);
        if set.is_empty() {
            return;
        }
        probes::MEMBER_RECORDS.widen();
        match self.change_membership(Origin::MemberRecords, MembershipChange { set, remove: Vec::new() }).await {
            Ok(_) => {
                if !moved.is_empty() {
                    tracing::info!(members = moved.join("; "), "updated member addresses");
                }
                if !updated.is_empty() {
                    tracing::info!(members = updated.join(", "), "updated member metadata");
                }
            }
            // This node or the next leader retries soon.
            Err(error) => tracing::debug!(%error, "cannot update member records; will retry"),
        }
    }

    /// Returns this node's peer and client addresses, if it has moved and no other process runs as this node.
    async fn own_addresses(&self, status: &Status, record: &NodeRecord) -> Option<(Vec<String>, String)> {
        let own = self.state.own();
        if !self.has_moved(status) {
            return None;
        }
        let question = question_for(own, record, own.addresses.clone());
        let recorded = Introduction::parse_addresses(&record.addresses);
        let is_other = |answer: &Answer| answer.boot_nonce != own.boot_nonce;
        match find_process(&self.transport, &question, recorded, is_other).await {
            Some(_) => None,
            None => Some((own.addresses.clone(), own.client_address.clone())),
        }
    }

    /// Returns a member's new peer and client addresses, if it responds from there and no other process runs as the
    /// member at the recorded addresses.
    async fn new_addresses(&self, status: &Status, record: &NodeRecord) -> Option<(Vec<String>, String)> {
        let current = self.state.moves.current(record.id)?;
        // Its responses have passed all handshake checks, including the certificate check.
        status.peers.iter().find(|peer| peer.id == record.id && peer.is_active && peer.match_index > Index::ZERO)?;
        let question = question_for(self.state.own(), record, texts(&current.addresses));
        let recorded = Introduction::parse_addresses(&record.addresses);
        // A process that is still reachable at its old addresses also counts as moved.
        let is_other = |answer: &Answer| answer.boot_nonce != current.boot_nonce;
        if find_process(&self.transport, &question, recorded, is_other).await.is_some() {
            return None;
        }
        let is_current = |answer: &Answer| answer.boot_nonce == current.boot_nonce;
        let (_, answer) = find_process(&self.transport, &question, current.addresses, is_current).await?;
        Some((answer.addresses, answer.client_address))
    }
}
