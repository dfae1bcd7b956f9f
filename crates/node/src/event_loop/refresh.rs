//! Refreshes an external state that is too old for the leader's log.
//!
//! 1. The leader sends the first snapshot chunk. The chunk is held while the state machine loads a newer state from
//!    elsewhere.
//! 2. The leader confirms that state's position (C8).
//! 3. The state is stored and installed like a snapshot from the leader.
//! 4. The replica handles the held chunk. It declines further snapshots while it installs a state, so the leader
//!    continues with entries.
//!
//! If a step fails, the leader's snapshot replaces the state.

use std::time::Duration;

use coracle_core::{Body, InstallSnapshot, Membership, Message, NodeId, Term, Time};
use coracle_replica::{Completion, Input, StateAnswer, Wire, snapshot_of};
use coracle_storage::{LoadedState, StatePosition};
use coracle_transport::{Transport, TransportError, links::Backoff};
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::{
    cluster::{shared_state::SharedNodeState, state_questions::StateQuestion},
    event_loop::EventLoop,
    inbox::{ConfirmedMembership, Item, RefreshStep},
    io::workers::{SnapshotWork, StateWork},
    observe::event::NodeEvent,
};

/// Time after a refresh or a snapshot chunk during which snapshots come only from the leader.
const LEADER_TIME: Duration = Duration::from_secs(60);
/// Timeout for the leader to confirm a position.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(10);
/// Backoff bounds for polling the leader.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Refresh {
    /// The leader's first snapshot chunk, held while a newer state is loaded.
    waiting: Option<Message>,
    /// Whether the loaded state is being stored.
    is_storing: bool,
    /// Time until which snapshots come from the leader only.
    leader_until: Time,
    /// Content ID of the last snapshot whose transfer was logged.
    announced: Option<u64>,
}

impl Refresh {
    /// Returns whether this completion finishes storing a loaded state.
    pub(crate) fn is_stored_by(&self, completion: &Completion) -> bool {
        let is_end = matches!(completion, Completion::SnapshotStored { .. } | Completion::SnapshotNotStored { .. });
        self.is_storing && is_end
    }
}

impl EventLoop {
    /// Stores a snapshot chunk from the leader, unless the state machine should first look for a newer state elsewhere.
    pub(crate) fn store_snapshot(&mut self, now: Time, from: NodeId, term: Term, piece: Box<InstallSnapshot>) {
        let refresh = &mut self.refresh;
        let is_leaders_turn = refresh.waiting.is_none() && now < refresh.leader_until;
        if self.storage.external.is_none() || is_leaders_turn {
            // Do not interrupt a slow transfer.
            refresh.leader_until = now.plus(LEADER_TIME);
            if refresh.announced.replace(piece.meta.content) != Some(piece.meta.content) {
                let index = piece.meta.last_included_index;
                let bytes = piece.meta.size;
                tracing::info!(%from, %index, bytes, "receiving a snapshot");
            }
            return self.storage.access_snapshot(SnapshotWork::Store { from, term, piece });
        }
        if refresh.waiting.is_none() {
            let to = self.state.own().id;
            let body = Body::InstallSnapshot(piece);
            refresh.waiting = Some(Message { from, to, term, body });
            self.storage.run_state(StateWork::Refresh);
        }
        // The leader resends the chunk until it receives a response.
        self.replica.handle(now, Input::Done(Completion::SnapshotNotStored { what: String::new() }));
    }

    /// Continues after a refresh step.
    pub(crate) fn continue_refresh(&mut self, now: Time, step: RefreshStep) {
        let (index, reason) = match step {
            RefreshStep::Loaded(Ok(Some(loaded))) => return self.check_state(loaded),
            RefreshStep::Loaded(Ok(None)) => return self.finish_refresh(now),
            RefreshStep::Loaded(Err(error)) => (None, error.to_string()),
            RefreshStep::Checked(loaded, Ok((membership_index, membership))) => {
                tracing::info!(index = %loaded.position.index, "the leader confirmed the refreshed state");
                self.refresh.is_storing = true;
                let piece = Box::new(snapshot_of(loaded, membership_index, membership));
                let from = self.state.own().id;
                let term = self.replica.raft().term();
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

    /// Asks the leader to confirm a loaded state's position.
    fn check_state(&self, loaded: LoadedState) {
        let Some(waiting) = &self.refresh.waiting else { return };
        let leader = waiting.from;
        let inbox = self.inbox.clone();
        let transport = self.transport.clone();
        let state = self.state.clone();
        let checking = async move {
            let confirmed = ask_leader(&*transport, &state, leader, loaded.position).await;
            inbox.push([Item::Refresh(Box::new(RefreshStep::Checked(loaded, confirmed)))]);
        };
        tokio::spawn(checking.in_current_span());
    }

    /// Finishes the refresh, and handles the held snapshot chunk.
    pub(crate) fn finish_refresh(&mut self, now: Time) {
        self.refresh.is_storing = false;
        self.refresh.leader_until = now.plus(LEADER_TIME);
        if let Some(waiting) = self.refresh.waiting.take() {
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
                        return confirmed
                            .ok_or_else(|| "the leader's response contains an invalid membership".to_owned());
                    }
                    Ok(Ok(StateAnswer::Refused(refusal))) => return Err(refusal.to_string()),
                    Ok(Ok(StateAnswer::NotYet)) => {
                        reason = "it has not checked the state against its log yet".to_owned()
                    }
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
