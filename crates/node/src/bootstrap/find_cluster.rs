//! Finds an existing cluster, or the initial members for a new one, among the discovered addresses. [`Search`]
//! evaluates the answers.

use std::{collections::BTreeSet, future, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, Membership};
use coracle_replica::{JoinRole, Search, SearchStep};
use coracle_transport::Address;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    bootstrap::{
        Missing, PROGRESS_INTERVAL, describe,
        form_cluster::{Answered, ask, first_entry},
        join_cluster::{RequestKind, request_backoff, request_round},
    },
    clock::Clock,
    cluster::bootstrap_state::BootstrapState,
    error::StartError,
    io::identity,
    options::DiscoveredNodes,
    process::Process,
};

/// Maximum interval between polls of the search, since discovery may have supplied new addresses.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) enum Found {
    /// A new cluster, with its first entry's data and the membership encoded there.
    New(Bytes, Membership),
    /// Existing cluster that has accepted this node.
    Existing(ClusterId),
}

/// Waits until this node belongs to a cluster. Also accepts an invitation if this node is not bootstrapping a cluster.
///
/// # Errors
/// Returns an error if the cluster refuses this node, or another process has its identity.
pub(super) async fn find_cluster(
    state: &BootstrapState,
    process: &Process,
    nodes: &DiscoveredNodes,
    role: JoinRole,
) -> Result<Found, StartError> {
    let clock = Clock::start();
    let cluster = ClusterId(identity::random()?);
    state.begin_searching(Search::new(state.own.clone(), nodes.founders, cluster, clock.now()));
    tokio::select! {
        cluster = state.invited() => Ok(Found::Existing(cluster)),
        found = search(state, process, nodes, role, clock) => found,
    }
}

async fn search(
    state: &BootstrapState,
    process: &Process,
    nodes: &DiscoveredNodes,
    role: JoinRole,
    clock: Clock,
) -> Result<Found, StartError> {
    let mut questions: JoinSet<Answered> = JoinSet::new();
    // Members that have neither accepted nor refused this node.
    let mut undecided: Vec<Missing> = Vec::new();
    let mut progress_at = clock.now().plus(PROGRESS_INTERVAL);
    let mut backoff = request_backoff();
    loop {
        while let Some(answered) = questions.try_join_next() {
            let Ok(Answered { address, answer, mismatch }) = answered else { continue };
            let answer = match (answer, mismatch) {
                (Ok(answer), Some(mismatch)) if answer.state.cluster().is_some() => return Err(mismatch.into()),
                // A stray node on the network must not block the bootstrap.
                (_, Some(mismatch)) => Err(mismatch.to_string()),
                (answer, None) => answer,
            };
            state.end_question(&address, answer, clock.now());
        }
        let now = clock.now();
        if now >= progress_at {
            progress_at = now.plus(PROGRESS_INTERVAL);
            if let Some(suppressed) = process.pacer.progress_log.permit() {
                log_progress(&[state.missing(), undecided.clone()].concat(), suppressed);
            }
        }
        let addresses: BTreeSet<String> = nodes.addresses.borrow().iter().map(Address::to_string).collect();
        match state.poll_search(&addresses, now) {
            Some(SearchStep::Ask { address, question }) => {
                ask(&mut questions, state, &process.transport, address, question)
            }
            Some(SearchStep::Found(membership)) => {
                if membership.nodes.len() == 1 && timeout(PROGRESS_INTERVAL, state.wait_for_consent()).await.is_err() {
                    // The node's cluster may have become reachable.
                    state.begin_searching(Search::new(state.own.clone(), 1, membership.cluster, clock.now()));
                    continue;
                }
                let (first, membership) = first_entry(state, membership);
                return Ok(Found::New(first, membership));
            }
            Some(SearchStep::Copy { first, membership }) => {
                tracing::info!(cluster = %membership.cluster, "another node bootstrapped the new cluster");
                return Ok(Found::New(first, membership));
            }
            Some(SearchStep::Join { members }) => {
                let members: Vec<Address> = members.iter().filter_map(|text| text.parse().ok()).collect();
                let round = request_round(state, &*process.transport, &members, RequestKind::Join(role)).await;
                if let Some(cluster) = round.decided(state, &mut undecided)? {
                    return Ok(Found::Existing(cluster));
                }
                sleep(backoff.next_wait()).await;
            }
            Some(SearchStep::Refuse(refusal)) => return Err(refusal.into()),
            Some(SearchStep::Wait) => sleep(POLL_INTERVAL).await,
            // An invitation was accepted, which ends the search.
            None => future::pending().await,
        }
    }
}

fn log_progress(missing: &[Missing], suppressed: u64) {
    if missing.is_empty() {
        tracing::info!(
            suppressed,
            "discovered all expected nodes; waiting for the node with the lowest ID to bootstrap the cluster"
        );
        return;
    }
    tracing::warn!(missing = describe(missing), suppressed, "no cluster yet; still trying the discovered addresses");
}
