//! Refresh of an external state that is too old for the leader's log.
//!
//! 1. The leader sends the first piece of a snapshot. The piece waits, and the state machine loads a newer state from another place.
//! 2. The leader confirms the position of that state (C8).
//! 3. The state is stored and installed like a snapshot from the leader.
//! 4. The replica handles the waiting piece. While it installs a state, it declines further snapshots, and the leader continues with entries.
//!
//! If a step fails, the leader's snapshot replaces the state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::{Body, ClusterId, GroupId, Index, InstallSnapshot, Membership, Message, NodeId, Term, Time};
use coracle_replica::{Completion, Input, RequestId, StateAnswer, StateEffect, Wire, snapshot_of};
use coracle_storage::{LoadedState, StatePosition, StorageError};
use coracle_transport::{Transport, TransportError, links::Backoff};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::{
    NodeEvent,
    external::ExternalLink,
    inbox::{Control, Inbox, Item},
    run::EventLoop,
    shared_state::SharedNodeState,
    workers::SnapshotWork,
};

/// Request that makes the state machine load a newer state. The counter of the other requests never gets this far.
pub(crate) const REFRESH: RequestId = RequestId(1 << 60);

/// Time after a refresh or a piece of a leader's snapshot in which further snapshots come from the leader.
const LEADER_TIME: Duration = Duration::from_secs(60);
/// Maximum time for the leader to confirm a position.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(10);
/// Backoff bounds for polling the leader.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Maximum number of positions that wait for the event loop of a leader.
const QUESTIONS_MAX: usize = 16;

/// Result of a step, for the event loop.
pub(crate) enum RefreshStep {
    /// The state machine has looked for a newer state.
    Loaded(Result<Option<LoadedState>, StorageError>),
    /// The leader has confirmed the state, or refused it for a reason.
    Checked(LoadedState, Result<ConfirmedMembership, String>),
}

/// Membership in force at a confirmed position, and the index of its entry.
pub(crate) type ConfirmedMembership = (Index, Membership);

/// State of the refresh of a node.
pub(crate) struct Refresh {
    /// `None` if the state is in the node's store.
    pub(crate) external: Option<Arc<ExternalLink>>,
    /// First piece of the leader's snapshot. It waits while a newer state is loaded.
    waiting: Option<Message>,
    /// Whether the loaded state is being stored.
    is_storing: bool,
    /// Time until which snapshots come from the leader only.
    leader_until: Time,
}

impl Refresh {
    pub(crate) fn new(external: Option<Arc<ExternalLink>>) -> Refresh {
        Refresh { external, waiting: None, is_storing: false, leader_until: Time::ZERO }
    }

    /// Returns whether a completion ends the storage of a loaded state.
    pub(crate) fn is_stored_by(&self, completion: &Completion) -> bool {
        let is_end = matches!(completion, Completion::SnapshotStored { .. } | Completion::SnapshotNotStored { .. });
        self.is_storing && is_end
    }
}

impl EventLoop {
    /// Stores a piece of the leader's snapshot, unless the state machine first looks for a newer state in another place.
    pub(crate) fn store_snapshot(&mut self, now: Time, from: NodeId, term: Term, piece: Box<InstallSnapshot>) {
        let refresh = &mut self.storage.refresh;
        let is_leaders_turn = refresh.waiting.is_none() && now < refresh.leader_until;
        if refresh.external.is_none() || is_leaders_turn {
            // A transfer that takes long is not interrupted.
            refresh.leader_until = now.plus(LEADER_TIME);
            return self.storage.access_snapshot(SnapshotWork::Store { from, term, piece });
        }
        if refresh.waiting.is_none() {
            let (to, body) = (self.state.own().id, Body::InstallSnapshot(piece));
            refresh.waiting = Some(Message { from, to, term, body });
            self.storage.run_state(StateEffect::Query { request: REFRESH, query: Bytes::new() });
        }
        // The leader repeats the piece until it gets a response.
        self.replica.handle(now, Input::Done(Completion::SnapshotNotStored { what: String::new() }));
    }

    /// Continues after a step of the refresh.
    pub(crate) fn continue_refresh(&mut self, now: Time, step: RefreshStep) {
        let (index, reason) = match step {
            RefreshStep::Loaded(Ok(Some(loaded))) => return self.check_state(loaded),
            RefreshStep::Loaded(Ok(None)) => return self.finish_refresh(now),
            RefreshStep::Loaded(Err(error)) => (None, error.to_string()),
            RefreshStep::Checked(loaded, Ok((membership_index, membership))) => {
                tracing::info!(index = %loaded.position.index, "the leader confirmed the refreshed state");
                self.storage.refresh.is_storing = true;
                let piece = Box::new(snapshot_of(loaded, membership_index, membership));
                let (from, term) = (self.state.own().id, self.replica.raft().term());
                return self.storage.access_snapshot(SnapshotWork::Store { from, term, piece });
            }
            RefreshStep::Checked(loaded, Err(reason)) => (Some(loaded.position.index), reason),
        };
        tracing::warn!(
            index = index.map(|index| index.0),
            reason,
            "cannot use the refreshed state; falling back to a snapshot from the leader"
        );
        self.emit(NodeEvent::StateRefused { reason });
        self.finish_refresh(now);
    }

    /// Asks the leader to confirm the position of a loaded state.
    fn check_state(&self, loaded: LoadedState) {
        let Some(waiting) = &self.storage.refresh.waiting else { return };
        let (leader, inbox) = (waiting.from, self.inbox.clone());
        let (transport, state) = (self.transport.clone(), self.state.clone());
        let checking = async move {
            let confirmed = ask_leader(&*transport, &state, leader, loaded.position).await;
            inbox.push([Item::Refresh(Box::new(RefreshStep::Checked(loaded, confirmed)))]);
        };
        tokio::spawn(checking.in_current_span());
    }

    /// Ends the refresh, and handles the waiting piece of the leader's snapshot.
    pub(crate) fn finish_refresh(&mut self, now: Time) {
        self.storage.refresh.is_storing = false;
        self.storage.refresh.leader_until = now.plus(LEADER_TIME);
        if let Some(waiting) = self.storage.refresh.waiting.take() {
            self.replica.handle(now, Input::Message(waiting));
        }
    }

    /// Answers the members that have loaded a state.
    pub(crate) fn answer_state_questions(&self) {
        self.state.state_questions.answer(|position| self.replica.answer_state(position).encode());
    }
}

async fn ask_leader(
    transport: &dyn Transport,
    state: &SharedNodeState,
    leader: NodeId,
    position: StatePosition,
) -> Result<ConfirmedMembership, String> {
    let question = StateQuestion { group: state.group(), leader, position }.encode();
    let mut reason = "its address is unknown".to_owned();
    let mut backoff = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
    let asking = async {
        loop {
            for address in state.possible_addresses(leader) {
                match transport.ask(&address, question.clone()).await.map(|answer| StateAnswer::decode(&answer)) {
                    Ok(Ok(StateAnswer::Confirmed { membership_index, membership })) => {
                        let decoded = Membership::decode(membership).ok();
                        let is_valid =
                            |it: &Membership| it.cluster == position.cluster && membership_index <= position.index;
                        let confirmed = decoded.filter(is_valid).map(|membership| (membership_index, membership));
                        return confirmed.ok_or_else(|| "the leader's response contains an invalid membership".to_owned());
                    }
                    Ok(Ok(StateAnswer::Refused(refusal))) => return Err(refusal.to_string()),
                    Ok(Ok(StateAnswer::NotYet)) => reason = "it has not checked the state against its log yet".to_owned(),
                    Ok(Err(_)) => reason = "it is not ready, or its version does not support this request".to_owned(),
                    Err(error @ TransportError::Closed) => return Err(error.to_string()),
                    Err(error) => reason = error.to_string(),
                }
            }
            sleep(backoff.next_wait()).await;
        }
    };
    match timeout(CONFIRM_DEADLINE, asking).await {
        Ok(answer) => answer,
        Err(_) => Err(format!("timed out waiting for the leader to confirm the state: {reason}")),
    }
}

/// Question to a leader whether a loaded state belongs to its cluster.
/// Its first byte distinguishes it from other questions. Versions without this question send an empty answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateQuestion {
    pub(crate) group: GroupId,
    pub(crate) leader: NodeId,
    pub(crate) position: StatePosition,
}

impl StateQuestion {
    const MARK: u8 = 0xa3;
    const LEN: usize = 41;

    fn encode(self) -> Bytes {
        let StateQuestion { group, leader, position } = self;
        let mut out = BytesMut::with_capacity(Self::LEN);
        out.put_u8(Self::MARK);
        let numbers = [group.0, leader.0, position.cluster.0, position.term.0, position.index.0];
        numbers.into_iter().for_each(|number| out.put_u64_le(number));
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<StateQuestion> {
        if bytes.len() != Self::LEN || bytes.get_u8() != Self::MARK {
            return None;
        }
        let (group, leader) = (GroupId(bytes.get_u64_le()), NodeId(bytes.get_u64_le()));
        let (cluster, term) = (ClusterId(bytes.get_u64_le()), Term(bytes.get_u64_le()));
        let position = StatePosition { cluster, term, index: Index(bytes.get_u64_le()) };
        Some(StateQuestion { group, leader, position })
    }
}

/// Positions that members have asked this node to confirm, and the answers of its event loop.
#[derive(Default)]
pub(crate) struct StateQuestions(Mutex<BTreeMap<StatePosition, Option<Bytes>>>);

impl StateQuestions {
    /// Returns the answer for a position. If there is none yet, the event loop has to give it.
    pub(crate) fn ask(&self, position: StatePosition, inbox: &Inbox) -> Bytes {
        let mut questions = self.lock();
        // The event loop answers all waiting questions at once.
        let is_first = questions.values().all(Option::is_some);
        // The next question gets a new answer, because the log may have been compacted by then.
        if let Some(answer) = questions.remove(&position).flatten() {
            return answer;
        }
        if questions.len() >= QUESTIONS_MAX {
            questions.clear();
        }
        questions.insert(position, None);
        drop(questions);
        if is_first {
            inbox.push_control(Control::StateQuestioned);
        }
        StateAnswer::NotYet.encode()
    }

    fn answer(&self, answer: impl Fn(&StatePosition) -> Bytes) {
        for (position, waiting) in self.lock().iter_mut() {
            if waiting.is_none() {
                *waiting = Some(answer(position));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<StatePosition, Option<Bytes>>> {
        // Each change is complete before anything can panic.
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{applied::AppliedQuestion, tests::open_inbox};

    const POSITION: StatePosition = StatePosition { cluster: ClusterId(3), term: Term(4), index: Index(5) };

    #[test]
    fn a_question_about_a_state_is_no_other_question() {
        let question = StateQuestion { group: GroupId(1), leader: NodeId(2), position: POSITION };
        let bytes = question.encode();
        assert_eq!(StateQuestion::decode(&bytes), Some(question));
        assert_eq!(AppliedQuestion::decode(&bytes), None);
        assert!(coracle_replica::Inquiry::decode(&bytes).is_err());
        for len in 0..bytes.len() {
            assert_eq!(StateQuestion::decode(&bytes[..len]), None);
        }
    }

    #[test]
    fn each_answer_about_a_state_is_sent_once() {
        let (questions, inbox) = (StateQuestions::default(), open_inbox());
        let not_yet = StateAnswer::NotYet.encode();
        assert_eq!((questions.ask(POSITION, &inbox), inbox.len()), (not_yet.clone(), 1));
        questions.answer(|position| position.index.0.to_string().into());
        assert_eq!(questions.ask(POSITION, &inbox), "5");
        assert_eq!((questions.ask(POSITION, &inbox), inbox.len()), (not_yet, 2));
        for index in 0..100 {
            questions.ask(StatePosition { index: Index(index), ..POSITION }, &inbox);
            assert!(questions.lock().len() <= QUESTIONS_MAX);
        }
    }
}
