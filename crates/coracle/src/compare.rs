//! Replica comparison on a running node: the background task, and the operator calls.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use coracle_core::{NodeId, Time};
use coracle_level::{
    Error, Result, Revision,
    machine::{
        Comparison, Verdict,
        internal::{Comparer, ComparerOptions, ComparisonFeed, Pace},
        wire::{CommandReply, decode_reply, encode_comparison_start},
    },
};
use coracle_node::{
    NodeEvent, WeakGroup,
    internal::{hash_details, set_hash_details},
    internal::{propose_unchecked, publish_event},
};
use futures_util::future::{join_all, try_join};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Metric, Node,
    combined::{StoreState, merge_comparisons},
    internal::probes,
};

/// Poll intervals during a replica comparison, and otherwise.
const BUSY_TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Time that a hibernating node keeps polling after a replica comparison, since a rebuild has a follow-up.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Periodic hashing pauses this many times as long as it has worked, which limits it to a tenth of a core.
const PAUSE_FACTOR: u32 = 9;
/// Proposal timeout. The task keeps the node alive in the meantime.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for a member's details, without which a verdict may name fewer fields.
const DETAILS_TIMEOUT: Duration = Duration::from_secs(2);

/// Drives a node's part in replica comparisons until the node stops or is suspended.
pub(crate) async fn run(node: WeakGroup, feed: ComparisonFeed, options: ComparerOptions) {
    let started = Instant::now();
    let mut changes = feed.subscribe();
    let mut comparer = Comparer::new(feed.clone(), options, Time::ZERO);
    let mut changed_at = started;
    let mut has_warned = false;
    // An alarm raised before startup is logged again.
    let mut logged = feed.latest().filter(|latest| latest.suspects.is_empty()).map(|latest| latest.revision);
    loop {
        changes.mark_unchanged();
        let Some(node) = node.upgrade().filter(coracle_node::Group::is_running) else { return };
        if let Some(mut comparison) = feed.latest().filter(|latest| Some(latest.revision) != logged) {
            logged = Some(comparison.revision);
            Box::pin(name_reordered_fields(&node, &mut comparison)).await;
            log(&node, &comparison, &mut has_warned);
        }
        if node.suspension().is_some() {
            return;
        }
        let status = node.raft_status();
        if let Some(command) = comparer.poll(Time::ZERO.plus(started.elapsed()), &status) {
            set_hash_details(&node, feed.details());
            probes::COMPARISON_PROPOSAL.widen();
            // The comparer proposes the command again unless it takes effect.
            let _ = timeout(PROPOSAL_TIMEOUT, propose_unchecked(&node, command)).await;
            continue;
        }
        let is_busy = comparer.is_busy();
        let is_resting = node.is_hibernating() && !is_busy && changed_at.elapsed() >= SETTLE_TIME;
        drop(node);
        if let Some(pace) = feed.hashing() {
            hash_piece(feed.clone(), pace).await;
        } else {
            let tick = if is_busy { BUSY_TICK } else { IDLE_TICK };
            let tick = options.interval.map_or(tick, |interval| interval.clamp(BUSY_TICK, tick));
            let tick = if is_resting { resting_tick(options.interval).max(tick) } else { tick };
            if timeout(tick, changes.changed()).await.is_ok() {
                changed_at = Instant::now();
            }
        }
    }
}

/// Returns the time until a hibernating node's next poll. It is random, so that a process's groups do not all wake for
/// their periodic replica comparisons together.
fn resting_tick(interval: Option<Duration>) -> Duration {
    let span = interval.or(ComparerOptions::default().interval).unwrap_or_default() / 4;
    span / u32::from(u16::MAX) * u32::from(RandomState::new().hash_one(()) as u16)
}

async fn hash_piece(feed: ComparisonFeed, pace: Pace) {
    let work = tokio::task::spawn_blocking(move || {
        let started = std::time::Instant::now();
        if let Err(error) = feed.hash_piece() {
            tracing::warn!(%error, "cannot hash the state for a replica comparison");
        }
        started.elapsed()
    });
    match work.await {
        Ok(worked) if pace == Pace::Background => sleep(worked * PAUSE_FACTOR).await,
        Ok(_) => {}
        Err(_) => sleep(IDLE_TICK).await,
    }
}

/// Asks the members in which fields their order differs, if that is all that a comparison has found.
pub async fn name_reordered_fields(node: &coracle_node::Group, comparison: &mut Comparison) {
    if comparison.verdict != Verdict::Inconclusive || !comparison.differs_in_order() {
        return;
    }
    let ask = |id| async move { Some((id, timeout(DETAILS_TIMEOUT, hash_details(node, NodeId(id))).await.ok()??)) };
    let reporting = comparison.replicas.iter().filter(|replica| replica.hash.is_some());
    let details = join_all(reporting.map(|replica| ask(replica.id))).await;
    ComparisonFeed::name_fields(comparison, &details.into_iter().flatten().collect());
}

/// Logs a verdict. A difference in order is normal for many state machines, so periodic comparisons warn only once.
fn log(node: &coracle_node::Group, comparison: &Comparison, has_warned: &mut bool) {
    let revision = comparison.revision.0;
    let verdict = comparison.verdict.name();
    let suspects: Vec<String> = comparison.suspects.iter().map(|id| NodeId(*id).to_string()).collect();
    if !suspects.is_empty() {
        let nodes = suspects.join(",");
        tracing::error!(revision, verdict, nodes, "replicas have diverged; run `coracle verify` for next steps");
    } else if comparison.differs_in_order() {
        let reason = match &comparison.reordered_fields[..] {
            [] => "replicas differ in the bytes of a custom snapshot, or in the order of a sequence that `coracle verify` can name".to_owned(),
            fields => format!("replicas differ in the order of {}", fields.join(", ")),
        };
        if std::mem::replace(has_warned, true) && comparison.reordered_fields.is_empty() {
            return tracing::info!(revision, verdict, "{reason}");
        }
        tracing::warn!(
            revision,
            verdict,
            "{reason}; that is harmless for sets, heaps and database files, but not for lists"
        );
        publish_event(node, NodeEvent::ComparisonInconclusive { reason });
    } else if comparison.verdict == Verdict::Inconclusive {
        tracing::info!(revision, verdict, "compared replicas, apart from their external states");
    } else if comparison.verdict == Verdict::Agreed {
        tracing::info!(revision, "compared replicas: all agree");
    } else {
        tracing::warn!(revision, "could not compare all replicas");
    }
}

/// Returns whether the key-value store beside the node's group has yet to finish a comparison that started earlier.
///
/// # Errors
/// Fails if this node cannot catch up with the store's leader.
pub async fn is_store_comparing(node: &Node) -> Result<bool> {
    let Some(store) = node.store_to_compare().await? else { return Ok(false) };
    store.read_barrier().await.map_err(|error| Error::Unavailable(error.to_string()))?;
    Ok(store.comparison_feed()?.is_running())
}

impl Node {
    /// Compares the replicas by having each one hash its state at the same revision, and returns the verdict. Writes
    /// continue in the meantime.
    ///
    /// A replica that disagrees with a majority of the voters rebuilds its state, unless the [`Verdict`] says
    /// otherwise. A typed replica is [suspended](coracle_node::Group::suspension) instead; see [`Verdict::Diverged`]
    /// and [`Verdict::Inconclusive`]. With a [key-value store](crate::Builder::key_value_store) beside it, both are
    /// compared, and the worse verdict counts.
    ///
    /// # Errors
    /// See [`Node::start_comparison`]. Also returns [`Error::Unavailable`] if the cluster loses its leader.
    pub async fn verify(&self) -> Result<Comparison> {
        let Some(store) = self.store_to_compare().await? else { return self.verify_group().await };
        let (main, store) = try_join(self.verify_group(), store.verify_group()).await?;
        Ok(merge_comparisons(main, store))
    }

    async fn verify_group(&self) -> Result<Comparison> {
        let revision = self.start_group_comparison(false).await?;
        let feed = self.comparison_feed()?;
        let mut changes = feed.subscribe();
        loop {
            // A verdict is published before the suspension that it causes.
            let suspension = self.suspension();
            if let Some(mut comparison) = feed.latest().filter(|latest| latest.revision >= revision) {
                name_reordered_fields(self.group(), &mut comparison).await;
                return Ok(comparison);
            }
            if let Some(reason) = suspension {
                return Err(Error::Unavailable(coracle_node::RequestError::Suspended(reason).to_string()));
            }
            self.require_leader().await?;
            let _ = timeout(IDLE_TICK, changes.changed()).await;
        }
    }

    /// Starts a replica comparison without waiting for it. It is complete once [`Node::last_comparison`] reaches the
    /// returned revision, although a [key-value store](crate::Builder::key_value_store) beside this group may take
    /// longer.
    ///
    /// With `trusts_majority`, a replica that disagrees with the majority is rebuilt even if the verdict would
    /// otherwise be [`Verdict::Unconfirmed`] or [`Verdict::RebuildFailed`].
    ///
    /// # Errors
    /// [`Error::Unsupported`] with an untyped state machine,
    /// [`Error::Unavailable`] if the request was not committed in time, and [`Error::Closed`] if the node has stopped.
    pub async fn start_comparison(&self, trusts_majority: bool) -> Result<Revision> {
        if let Some(store) = self.store_to_compare().await? {
            store.start_group_comparison(trusts_majority).await?;
        }
        self.start_group_comparison(trusts_majority).await
    }

    /// Returns the key-value store beside this group, if the cluster has one.
    async fn store_to_compare(&self) -> Result<Option<&Node>> {
        if self.parts.combined.is_none() || self.running_store().is_some() {
            return Ok(self.running_store());
        }
        match StoreState::confirmed(self).await.map_err(|error| Error::Unavailable(error.to_string()))? {
            StoreState::Running(store) => Ok(Some(store)),
            StoreState::NotCreated => Ok(None),
            StoreState::Joining => Err(Error::Unavailable("this node has not joined the key-value store".to_owned())),
        }
    }

    async fn start_group_comparison(&self, trusts_majority: bool) -> Result<Revision> {
        self.comparison_feed()?;
        self.require_leader().await?;
        let failed = |why: &dyn std::fmt::Display| Error::Unavailable(format!("cannot start the comparison: {why}"));
        let proposed =
            timeout(PROPOSAL_TIMEOUT, propose_unchecked(self.group(), encode_comparison_start(trusts_majority))).await;
        let reply = proposed.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        match decode_reply(&reply.data)? {
            CommandReply::Committed(committed) => Ok(committed.revision),
            _ => Err(Error::Protocol("unexpected reply when starting a comparison".to_owned())),
        }
    }

    /// Returns the latest replica comparison that this node has applied, whether periodic or requested.
    pub fn last_comparison(&self) -> Option<Comparison> {
        let main = self.own_comparison();
        match (main, self.running_store().and_then(Node::own_comparison)) {
            (Some(main), Some(store)) => Some(merge_comparisons(main, store)),
            (main, _) => main,
        }
    }

    fn own_comparison(&self) -> Option<Comparison> {
        self.parts.comparisons.as_ref()?.latest()
    }

    pub(crate) fn comparison_metrics(&self) -> [Metric; 2] {
        let (revision, suspects) = self.own_comparison().map_or((0, 0), |last| (last.revision.0, last.suspects.len()));
        [
            Metric::gauge("coracle_compared_index", "Log index of the last replica comparison.", revision as f64),
            Metric::gauge(
                "coracle_diverged_replicas",
                "Members whose state differs from the other replicas.",
                suspects as f64,
            ),
        ]
    }

    fn comparison_feed(&self) -> Result<&ComparisonFeed> {
        let unsupported = || {
            Error::Unsupported("comparing replicas requires the key-value store or a typed state machine".to_owned())
        };
        self.parts.comparisons.as_ref().ok_or_else(unsupported)
    }

    async fn require_leader(&self) -> Result<()> {
        let leader = self.wait_for_leader(LEADERLESS_TIMEOUT).await;
        if !self.is_running() {
            return Err(Error::Closed);
        }
        leader.map(drop).ok_or_else(|| Error::Unavailable("the cluster has no leader".to_owned()))
    }
}
