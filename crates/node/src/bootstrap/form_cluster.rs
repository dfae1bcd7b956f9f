//! Bootstraps a new cluster with a static peer list. [`Founding`] decides which questions to send, and when.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, Membership};
use coracle_replica::{Answer, Founding, FoundingRefusal, Inquiry, Question, Step};
use coracle_transport::{Address, Transport};
use tokio::task::{JoinError, JoinSet};

use crate::{
    bootstrap::{Missing, PROGRESS_INTERVAL, describe, inquire_as},
    clock::Clock,
    cluster::bootstrap_state::BootstrapState,
    error::StartError,
    io::identity,
    process::Process,
};

/// Maximum interval between polls of the bootstrap state, which incoming questions may have changed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Outcome of querying a peer.
pub(super) struct Answered {
    pub(super) address: String,
    /// The answer, or the reason it is missing.
    pub(super) answer: Result<Answer, String>,
    /// Set if the peer has this node's cluster name but runs a different state machine (C28).
    pub(super) mismatch: Option<FoundingRefusal>,
}

/// Waits until the cluster's first entry is decided, and returns its data and membership.
pub(super) async fn form_cluster(
    state: &BootstrapState,
    process: &Process,
    peers: &[Address],
) -> Result<(Bytes, Membership), StartError> {
    let clock = Clock::start();
    let cluster = ClusterId(identity::random()?);
    let peers = peers.iter().map(Address::to_string);
    state.begin_forming(Founding::new(state.own.clone(), peers, cluster, clock.now()));
    let mut questions: JoinSet<Answered> = JoinSet::new();
    let mut progress_at = clock.now().plus(PROGRESS_INTERVAL);
    loop {
        let now = clock.now();
        if now >= progress_at {
            progress_at = now.plus(PROGRESS_INTERVAL);
            if let Some(suppressed) = process.pacer.progress_log.permit() {
                log_progress(&state.own.addresses, &state.with_founding(|founding| founding.missing()), suppressed);
            }
        }
        match state.poll_founding(now) {
            Step::Ask { address, question } => ask(&mut questions, state, &process.transport, address, question),
            Step::Found(membership) => {
                if membership.nodes.len() == 1 {
                    state.wait_for_consent().await;
                }
                return Ok(first_entry(state, membership));
            }
            Step::Copy { first, membership } => {
                tracing::info!(cluster = %membership.cluster, "a peer bootstrapped the new cluster");
                return Ok((first, membership));
            }
            Step::Refuse(refusal) => return Err(refusal.into()),
            Step::Wait { until } => {
                let poll_at = now.plus(POLL_INTERVAL);
                let until = until.map_or(poll_at, |until| until.min(poll_at));
                tokio::select! {
                    Some(answered) = questions.join_next() => record_answer(state, clock, answered)?,
                    () = process.pacer.pause(until.since(now)) => {}
                }
            }
        }
    }
}

/// Sends a question from a separate task.
pub(super) fn ask(
    questions: &mut JoinSet<Answered>,
    state: &BootstrapState,
    transport: &Arc<dyn Transport>,
    address: String,
    question: Question,
) {
    let transport = transport.clone();
    let ours = state.machine.clone();
    let name = question.cluster_name.clone();
    questions.spawn(async move {
        let answer: Result<(Answer, _), _> = match address.parse::<Address>() {
            Ok(to) => inquire_as(&ours, &*transport, &to, &Inquiry::Founding(question)).await,
            Err(error) => Err(error.to_string()),
        };
        let mismatch = match &answer {
            Ok((answer, Some(theirs))) if answer.cluster_name == name && !ours.is_compatible(theirs) => {
                Some(FoundingRefusal::StateMachine { address: address.clone(), theirs: theirs.clone(), ours })
            }
            _ => None,
        };
        Answered { address, answer: answer.map(|(answer, _)| answer), mismatch }
    });
}

/// Returns the first entry's data and membership for a cluster that this node bootstraps.
pub(super) fn first_entry(state: &BootstrapState, membership: Membership) -> (Bytes, Membership) {
    // A multi-node cluster upgrades later, once its members have reported their supported formats.
    let format = if membership.nodes.len() == 1 { state.formats.target() } else { state.formats.floor() };
    let membership = membership.with_format(format);
    tracing::info!(cluster = %membership.cluster, nodes = membership.nodes.len(), "bootstrapped a new cluster");
    (membership.encode(), membership)
}

fn record_answer(
    state: &BootstrapState,
    clock: Clock,
    answered: Result<Answered, JoinError>,
) -> Result<(), StartError> {
    let Ok(Answered { address, answer, mismatch }) = answered else { return Ok(()) };
    if let Some(mismatch) = mismatch {
        return Err(mismatch.into());
    }
    let now = clock.now();
    state.with_founding(|founding| match answer {
        Ok(answer) => founding.answered(&address, answer, now),
        Err(reason) => founding.unanswered(&address, reason, now),
    });
    Ok(())
}

fn log_progress(own: &[String], missing: &[Missing], suppressed: u64) {
    if missing.is_empty() {
        tracing::info!(
            suppressed,
            "all peers responded; waiting for the node with the lowest ID to bootstrap the cluster"
        );
        return;
    }
    tracing::warn!(
        missing = describe(missing),
        own = own.join(", "),
        suppressed,
        "waiting for all peers to respond before bootstrapping the cluster"
    );
}
