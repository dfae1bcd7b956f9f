//! A node's bootstrap progress, which determines how it answers other nodes.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use coracle_core::{ClusterId, MemberRole, NodeRecord, Time};
use coracle_replica::{
    Answer, AnswerState, Bond, Founder, Founding, Invite, InviteAnswer, LeaveOutError, Question, Search, SearchStep,
    Step, with_format_max,
};
use coracle_storage::MachineId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::cluster::{format_support::FormatSupport, known_peers::MembershipHint, lone::Origin};

pub(crate) struct BootstrapState {
    /// This node's description, as sent to other nodes.
    pub(crate) own: Founder,
    pub(crate) machine: MachineId,
    pub(crate) formats: FormatSupport,
    state: Mutex<State>,
    /// Caches `State::cluster.is_some()`, which is read for every frame.
    has_cluster: AtomicBool,
    /// Notified when the node accepts an invitation.
    invited: Notify,
    consent: watch::Sender<Consent>,
}

/// An operator's consent to a cluster with only this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consent {
    NotNeeded,
    Needed,
    /// The node has found no data and no peers.
    Awaited,
    Given,
    /// The operator has excluded listed peers, which implies consent.
    PeersLeftOut,
}

struct State {
    phase: Phase,
    /// The cluster ID, once it is persisted.
    cluster: Option<ClusterId>,
    /// Newest membership hint that the event loop has not taken yet.
    hint: Option<MembershipHint>,
}

enum Phase {
    /// The node is reading the store or persisting a decision, and does not answer other nodes.
    Storing,
    /// The node is bootstrapping a cluster with its listed peers.
    Forming(Founding),
    /// The node is looking for a cluster, or for other nodes to bootstrap with.
    Searching(Search),
    /// The node accepts an invitation from any cluster.
    Joining,
    /// The store belongs to a cluster. A node that joined later does not know the cluster's first entry.
    Done { first: Option<Bytes> },
}

impl BootstrapState {
    pub(crate) fn new(
        own: Founder,
        machine: MachineId,
        cluster: Option<ClusterId>,
        formats: FormatSupport,
    ) -> BootstrapState {
        let state = Mutex::new(State { phase: Phase::Storing, cluster, hint: None });
        let has_cluster = AtomicBool::new(cluster.is_some());
        let consent = watch::Sender::new(Consent::NotNeeded);
        BootstrapState { own, machine, formats, state, has_cluster, invited: Notify::new(), consent }
    }

    /// Returns the cluster ID, once it is persisted.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.state.lock().cluster
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.has_cluster.load(Ordering::Acquire)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Forming(_) | Phase::Searching(_) | Phase::Joining)
            || self.awaits_consent()
    }

    pub(crate) fn require_consent(&self) {
        self.consent.send_replace(Consent::Needed);
    }

    pub(crate) fn needs_consent(&self) -> bool {
        matches!(*self.consent.borrow(), Consent::Needed | Consent::Awaited)
    }

    fn awaits_consent(&self) -> bool {
        !self.has_cluster() && *self.consent.borrow() == Consent::Awaited
    }

    /// Waits until this node may bootstrap a cluster of one.
    pub(crate) async fn wait_for_consent(&self) {
        if *self.consent.borrow() == Consent::Needed {
            self.consent.send_replace(Consent::Awaited);
            tracing::warn!(
                "this node has no data and no peers; if its volume is missing, mount it and restart the node. To create a new cluster, run `coracle bootstrap --alone`"
            );
        }
        // The sender belongs to `self`.
        let _ = self.consent.subscribe().wait_for(|consent| *consent != Consent::Awaited).await;
    }

    /// Lets a waiting node bootstrap alone. Returns false if it is not waiting for that.
    pub(crate) fn give_consent(&self) -> bool {
        if self.awaits_consent() {
            self.consent.send_replace(Consent::Given);
        }
        *self.consent.borrow() == Consent::Given
    }

    /// Returns the origin of a cluster that this node bootstraps alone.
    pub(crate) fn origin_if_alone(&self) -> Origin {
        match *self.consent.borrow() {
            Consent::Given => Origin::Requested,
            Consent::PeersLeftOut => Origin::Settled,
            _ => Origin::Unasked,
        }
    }

    /// Returns this node's member record.
    pub(crate) fn record(&self, role: MemberRole) -> NodeRecord {
        with_format_max(self.own.record(role), self.formats.max)
    }

    pub(crate) fn begin_forming(&self, founding: Founding) {
        self.state.lock().phase = Phase::Forming(founding);
    }

    /// Runs `act` on the bootstrap in progress.
    pub(crate) fn with_founding<T>(&self, act: impl FnOnce(&mut Founding) -> T) -> T {
        act(self.state.lock().founding())
    }

    /// Returns the address of each node that this node is waiting for, and the reason.
    pub(crate) fn missing(&self) -> Vec<(String, String)> {
        match &self.state.lock().phase {
            Phase::Forming(founding) => founding.missing(),
            Phase::Searching(search) => search.missing(),
            _ => Vec::new(),
        }
    }

    /// Stops waiting for absent nodes, at an operator's request.
    pub(crate) fn leave_out(&self, absent: &[String]) -> Result<(), LeaveOutError> {
        match &mut self.state.lock().phase {
            Phase::Forming(founding) => {
                founding.leave_out(absent)?;
                self.consent.send_replace(Consent::PeersLeftOut);
                Ok(())
            }
            Phase::Searching(search) => search.leave_out(absent),
            _ => Err(LeaveOutError::NotWaiting),
        }
    }

    pub(crate) fn begin_searching(&self, search: Search) {
        self.state.lock().phase = Phase::Searching(search);
    }

    /// Returns the search's next step, given the currently discovered addresses, or `None` once the node has accepted
    /// an invitation. A final step ends the search under the same lock, as in [`BootstrapState::poll_founding`].
    pub(crate) fn poll_search(&self, addresses: &BTreeSet<String>, now: Time) -> Option<SearchStep> {
        let mut state = self.state.lock();
        let Phase::Searching(search) = &mut state.phase else { return None };
        search.set_addresses(addresses, now);
        let step = search.poll(now);
        if matches!(step, SearchStep::Found(_) | SearchStep::Copy { .. } | SearchStep::Refuse(_)) {
            state.phase = Phase::Storing;
        }
        Some(step)
    }

    /// Passes the answer from `address`, or the reason it is missing, to the search in progress.
    pub(crate) fn end_question(&self, address: &str, answer: Result<Answer, String>, now: Time) {
        let mut state = self.state.lock();
        let Phase::Searching(search) = &mut state.phase else { return };
        match answer {
            Ok(answer) => search.answered(address, answer, now),
            Err(reason) => search.unanswered(address, reason, now),
        }
    }

    /// Returns the next bootstrap step. A final step ends the bootstrap under the same lock: a node that is about to
    /// persist an entry must not look free to bootstrap another cluster (C2).
    pub(crate) fn poll_founding(&self, now: Time) -> Step {
        let mut state = self.state.lock();
        let step = state.founding().poll(now);
        if matches!(step, Step::Found(_) | Step::Copy { .. } | Step::Refuse(_)) {
            state.phase = Phase::Storing;
        }
        step
    }

    /// Starts accepting invitations.
    pub(crate) fn begin_joining(&self) {
        self.state.lock().phase = Phase::Joining;
    }

    /// Records that a member accepted this node. Returns the cluster to join: an earlier invitation takes precedence.
    pub(crate) fn accepted(&self, hint: MembershipHint) -> ClusterId {
        let mut state = self.state.lock();
        state.phase = Phase::Storing;
        state.hint.get_or_insert(hint).membership.cluster
    }

    /// Waits until this node accepts an invitation, and returns the cluster to join.
    pub(crate) async fn invited(&self) -> ClusterId {
        loop {
            let invited = self.invited.notified();
            if let Some(hint) = &self.state.lock().hint {
                return hint.membership.cluster;
            }
            invited.await;
        }
    }

    /// Records that the store belongs to `cluster`. `first` is the data of its first entry, if known.
    pub(crate) fn complete(&self, cluster: ClusterId, first: Option<Bytes>) {
        let mut state = self.state.lock();
        state.cluster = Some(cluster);
        state.phase = Phase::Done { first };
        self.has_cluster.store(true, Ordering::Release);
    }

    /// Queues a membership hint for the event loop. Returns true if no hint was pending.
    pub(crate) fn add_hint(&self, hint: MembershipHint) -> bool {
        self.state.lock().add_hint(hint)
    }

    pub(crate) fn take_hint(&self) -> Option<MembershipHint> {
        self.state.lock().hint.take()
    }

    /// Answers a bootstrapping peer. Returns `None` while this node's own state is undetermined.
    pub(crate) fn answer(&self, question: &Question) -> Option<Answer> {
        let mut state = self.state.lock();
        let cluster = state.cluster;
        let answer = match &mut state.phase {
            Phase::Storing => return None,
            Phase::Forming(founding) => {
                founding.asked_by(question);
                AnswerState::Unfounded { peers: founding.peers() }
            }
            Phase::Searching(search) if search.has_found_cluster() => return None,
            Phase::Searching(search) => AnswerState::Unfounded { peers: search.peers() },
            Phase::Joining => AnswerState::Unfounded { peers: Vec::new() },
            Phase::Done { first: Some(first) } => AnswerState::Founded { first: first.clone() },
            Phase::Done { first: None } => AnswerState::Joined { cluster: cluster? },
        };
        Some(self.own.answer(question, answer))
    }

    /// Answers an invitation, and returns whether there is a new hint for the event loop. Returns `None` while this
    /// node's own state is undetermined.
    pub(crate) fn answer_invite(&self, invite: &Invite) -> Option<(InviteAnswer, bool)> {
        let mut state = self.state.lock();
        let bond = state.bond()?;
        match invite.consider(&self.own, bond) {
            Ok(membership) => {
                let is_new = state.add_hint(MembershipHint { index: invite.index, membership });
                if matches!(state.phase, Phase::Joining | Phase::Searching(_)) {
                    state.phase = Phase::Storing;
                }
                self.invited.notify_one();
                Some((InviteAnswer::Accepted { record: self.record(MemberRole::Learner) }, is_new))
            }
            Err(refusal) => Some((InviteAnswer::Refused(refusal), false)),
        }
    }
}

impl State {
    fn founding(&mut self) -> &mut Founding {
        match &mut self.phase {
            Phase::Forming(founding) => founding,
            _ => unreachable!("only the task that forms the cluster asks, and it stops at the final step"),
        }
    }

    /// Returns the node's obligation to a cluster, or `None` while a decision is being persisted.
    fn bond(&self) -> Option<Bond> {
        match (self.cluster, &self.phase, &self.hint) {
            (Some(cluster), ..) => Some(Bond::Cluster(cluster)),
            (None, Phase::Forming(_), _) => Some(Bond::Founding),
            (None, Phase::Searching(search), _) if search.is_founder() => Some(Bond::Founding),
            (None, _, Some(hint)) => Some(Bond::Cluster(hint.membership.cluster)),
            (None, Phase::Joining | Phase::Searching(_), None) => Some(Bond::Free),
            _ => None,
        }
    }

    fn add_hint(&mut self, hint: MembershipHint) -> bool {
        let is_first = self.hint.is_none();
        hint.store_in(&mut self.hint);
        is_first
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{FORMAT_MAX, GroupId, Incarnation, NodeId};

    use super::*;
    use crate::tests::{founder, machine};

    fn question(node: u64) -> Question {
        Question {
            group: GroupId(1),
            at: "/memory/2".to_owned(),
            id: NodeId(node),
            incarnation: Incarnation(node),
            cluster_name: "test".to_owned(),
            addresses: founder(1, node).addresses,
        }
    }

    #[test]
    fn c02_a_node_that_has_found_a_cluster_does_not_answer_as_a_founder() {
        let state = BootstrapState::new(founder(1, 2), machine(), None, FormatSupport { max: FORMAT_MAX, hold: None });
        state.begin_searching(Search::new(founder(1, 2), 2, ClusterId(1), Time::ZERO));
        assert!(state.answer(&question(4)).is_some());
        let addresses = BTreeSet::from(["/memory/3".to_owned()]);
        let step = state.poll_search(&addresses, Time::ZERO);
        let Some(SearchStep::Ask { address, question: asked }) = step else { panic!("expected Ask") };
        let answer = founder(1, 3).answer(&asked, AnswerState::Joined { cluster: ClusterId(9) });
        state.end_question(&address, Ok(answer), Time::ZERO);
        assert_eq!(state.answer(&question(4)), None);
    }

    #[test]
    fn h54_a_node_that_persists_a_new_cluster_does_not_answer_as_one_without_a_cluster() {
        let state = BootstrapState::new(founder(1, 2), machine(), None, FormatSupport { max: FORMAT_MAX, hold: None });
        let peers = vec!["/memory/2".to_owned(), "/memory/3".to_owned()];
        state.begin_forming(Founding::new(founder(1, 2), peers.clone(), ClusterId(1), Time::ZERO));
        assert!(state.answer(&question(3)).is_some());
        let Step::Ask { address, question: asked } = state.poll_founding(Time::ZERO) else { panic!("expected Ask") };
        let answer = founder(1, 3).answer(&asked, AnswerState::Unfounded { peers });
        state.with_founding(|founding| founding.answered(&address, answer, Time::ZERO));
        let Step::Found(membership) = state.poll_founding(Time::ZERO) else { panic!("expected Found") };
        // The entry is not durable yet. The peer has since been wiped, and its new ID is the lowest.
        assert_eq!(state.answer(&question(1)), None);
        state.complete(ClusterId(1), Some(membership.encode()));
        let answer = state.answer(&question(1)).expect("the entry is durable");
        assert_eq!(answer.state, AnswerState::Founded { first: membership.encode() });
    }
}
