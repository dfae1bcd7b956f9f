//! The task that acts on a typed replica's status: it proposes the node's release, skips, early migrations, the initial
//! state and the random seed, and takes the snapshots that later releases need.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use coracle_core::{ClusterFormat, ClusterId, Index, RejectReason};
use coracle_level::{
    internal::Backoff,
    store::{IdempotencyKey, SessionId},
};
use coracle_node::{
    Consistency, Group, RequestError, WeakGroup, internal::propose_unchecked, internal::snapshot_keeping_log,
};
use coracle_typed::{
    internal::{Encoding, Link},
    wire::{Command, Query},
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::internal::probes;

/// Initial and maximum backoff between proposal attempts.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time for which a new cluster's first request waits for all members to announce their versions. A member that is down
/// looks like one with version 1, which never announces it.
const FIRST_VERSION_WAIT: Duration = Duration::from_secs(5);

/// Minimum time between two snapshots for unreplayable entries, which old nodes may keep proposing.
const COVER_INTERVAL: Duration = Duration::from_secs(30);

/// The last unreplayable entry that a snapshot covers, and the earliest time for the next one.
struct Covered {
    index: Index,
    next: Instant,
}

/// Runs until the node and its state machine are dropped. It has no timer while there is nothing to do.
pub(super) fn run(node: WeakGroup, link: &Arc<Link>) -> impl Future<Output = ()> + use<> {
    let mut status = link.status();
    let link = Arc::downgrade(link);
    async move {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut covered = Covered { index: Index::ZERO, next: Instant::now() };
        loop {
            status.mark_unchanged();
            match Box::pin(attempt(&node, &link, &mut covered)).await {
                Some(Err(_)) => sleep(backoff.next_pause()).await,
                Some(Ok(())) if status.changed().await.is_ok() => {}
                _ => return,
            }
        }
    }
}

/// Does whatever is due. Returns `None` once the node has stopped.
async fn attempt(node: &WeakGroup, link: &Weak<Link>, covered: &mut Covered) -> Option<Result<(), RequestError>> {
    let node = node.upgrade()?;
    let link = link.upgrade()?;
    (node.is_running() && node.suspension().is_none()).then_some(())?;
    let replaced = cover_unreplayable(&node, &link, covered).await;
    Some(propose(&node, &link).await.and(replaced))
}

/// Takes a snapshot if a later release might be unable to replay an entry after `covered`.
async fn cover_unreplayable(node: &Group, link: &Link, covered: &mut Covered) -> Result<(), RequestError> {
    let (index, is_confirmed) = {
        let status = link.status();
        let status = status.borrow();
        (status.unreplayable, status.unconfirmed.is_empty())
    };
    // The status changes again once a skip is confirmed.
    if index <= covered.index || !is_confirmed {
        return Ok(());
    }
    if Instant::now() < covered.next {
        return Err(RequestError::Rejected(RejectReason::Busy));
    }
    match snapshot_keeping_log(node).await {
        // After a refusal, the node has raised the alarm.
        Ok(_) | Err(RequestError::SnapshotRefused(_)) => {}
        Err(error) => return Err(error),
    }
    *covered = Covered { index, next: Instant::now() + COVER_INTERVAL };
    Ok(())
}

async fn propose(node: &Group, link: &Link) -> Result<(), RequestError> {
    let is_initial_state_next =
        || matches!(link.chore(node.id()), None | Some(Command::Migrate(_))) && is_initial_state_due(node, link);
    // A status without the members hides the announcement, and an initial state before that would fix version 1.
    if is_initial_state_next() && catch_up(node).await.map(|()| is_initial_state_next())? {
        match record_initial_state(node, link).await {
            // The node has raised the alarm, and another attempt would be refused too.
            Ok(()) | Err(RequestError::SnapshotRefused(_)) => {}
            Err(error) => return Err(error),
        }
    }
    if due_seed(node, link).is_some() {
        catch_up(node).await?;
        add_seed(node, link).await?;
    }
    let Some(chore) = link.chore(node.id()).filter(|chore| !awaits_format(node, link, chore)) else { return Ok(()) };
    let recorded = link.status().borrow().versions.members.get(&node.id()).copied();
    // A release that cannot apply the existing log must stop before it claims support for its version, because the
    // first command of that version rules out a rollback. A downgrade cannot wait.
    if !matches!(chore, Command::Announce(_, version) if Some(version) < recorded) {
        catch_up(node).await?;
        link.set_announcing(node.id(), node.raft_status().applied_index);
        // A version may adopt random numbers.
        add_seed(node, link).await?;
    }
    let Some(chore) = link.chore(node.id()).filter(|chore| !awaits_format(node, link, chore)) else { return Ok(()) };
    // Other replicas may need this node's snapshot after a skip, and only a leader can send one.
    if matches!(chore, Command::Skip(_)) && !node.raft_status().membership.is_voter(node.id()) {
        return Err(RequestError::Rejected(RejectReason::ChangeInProgress));
    }
    probes::TYPED_CHORE.widen();
    propose_unchecked(node, chore.encode()).await?;
    if let Command::Skip(index) = chore {
        tracing::warn!(node = %node.id(), %index, "recorded in the log that all replicas skip an entry");
    }
    Ok(())
}

/// Returns whether `chore` raises an established group's version before the switch to this release's cluster format.
/// The new version may rely on the caller, the wall time or random numbers, which older entries lack.
fn awaits_format(node: &Group, link: &Link, chore: &Command<'_>) -> bool {
    let recorded = link.status().borrow().versions.members.get(&node.id()).copied();
    matches!(chore, Command::Announce(_, version) if Some(*version) > recorded)
        && !link.has_context()
        && !link.initial().is_new
        && node.upgrade_status().format_max >= ClusterFormat::V0_2_0.number()
}

/// Returns this cluster's ID if it has yet to add to the random seed.
pub(super) fn due_seed(node: &Group, link: &Link) -> Option<ClusterId> {
    Some(node.raft_status().membership.cluster).filter(|cluster| link.is_seed_due(*cluster))
}

/// Gives a new, restored or recovered cluster random numbers of its own.
async fn add_seed(node: &Group, link: &Link) -> Result<(), RequestError> {
    let Some(cluster) = due_seed(node, link) else { return Ok(()) };
    let mut entropy = [0; 32];
    getrandom::fill(&mut entropy)
        .map_err(|error| RequestError::Query(format!("cannot draw a random seed: {error}")))?;
    propose_unchecked(node, Command::Seed(cluster, &entropy).encode()).await?;
    catch_up(node).await
}

/// Waits until the replica's status reflects all committed entries.
pub(crate) async fn catch_up(node: &Group) -> Result<(), RequestError> {
    node.query(Query::Version.encode(), Consistency::Linearizable).await.map(drop)
}

/// Commits the entries that must precede this node's first command, and a new cluster's first query. All attempts share
/// `deadline`, which ends the wait for the members' versions.
pub(super) async fn prepare(node: &Group, link: &Link, deadline: &OnceLock<Instant>) -> Result<(), RequestError> {
    catch_up(node).await?;
    link.set_announcing(node.id(), node.raft_status().applied_index);
    // Other replicas need this version to tell a field that they have removed from one that was added.
    while let Some(announcement) = link.announcement(node.id()).filter(|it| !awaits_format(node, link, it)) {
        add_seed(node, link).await?;
        propose_unchecked(node, announcement.encode()).await?;
        // A rejected announcement stops the replica, and this then fails.
        catch_up(node).await?;
    }
    // A group that is in use stays in service while the background task stores its initial state.
    if link.initial().is_unused() {
        record_initial_state(node, link).await?;
    }
    add_seed(node, link).await?;
    if link.initial().is_new {
        migrate_new_cluster(node, link, *deadline.get_or_init(|| Instant::now() + FIRST_VERSION_WAIT)).await?;
    }
    Ok(())
}

/// Raises a new cluster's state to the version that all its members support.
async fn migrate_new_cluster(node: &Group, link: &Link, deadline: Instant) -> Result<(), RequestError> {
    let mut status = link.status();
    let announced = status.wait_for(|status| !status.initial.is_new || status.versions.accepted().0 > 1);
    if timeout_at(deadline, announced).await.is_err() {
        let (_, member) = link.status().borrow().versions.accepted();
        tracing::warn!(node = %node.id(), %member, "the new cluster starts at version 1, because a member has announced no later one");
    }
    if let Some(migration @ Command::Migrate(_)) = link.chore(node.id()) {
        propose_unchecked(node, migration.encode()).await?;
        catch_up(node).await?;
    }
    Ok(())
}

fn is_initial_state_due(node: &Group, link: &Link) -> bool {
    let initial = link.initial();
    if initial.is_unused() {
        // Below the format floor, the switch comes first.
        return link.encoding() == Encoding::Lossless;
    }
    initial.is_at_risk(node.raft_status().base_index) || link.initial_entry().is_some()
}

/// Puts the initial state into the log. If that is not possible, takes a snapshot.
async fn record_initial_state(node: &Group, link: &Link) -> Result<(), RequestError> {
    let initial = link.initial();
    if initial.is_unused() && initial.is_at_risk(node.raft_status().base_index) && link.initial_entry().is_none() {
        if !node.upgrade_status().is_final() {
            // A new cluster may be about to switch its format, which saves the snapshot, and a command waits for that.
            // No session has this ID, so the command changes nothing.
            let nothing = Command::Touch(IdempotencyKey { session: SessionId(0), sequence: 1, floor: 0 });
            propose_unchecked(node, nothing.encode()).await?;
        }
        catch_up(node).await?;
    }
    if let Some(entry) = link.initial_entry() {
        match propose_unchecked(node, entry).await {
            Ok(_) => catch_up(node).await?,
            // A snapshot holds a state in memory, but initial rows come only from the log.
            Err(RequestError::TooLarge { .. }) if !link.has_tables() => {}
            Err(error) => return Err(error),
        }
    }
    if link.initial().is_at_risk(node.raft_status().base_index) {
        node.snapshot_for_new_members().await?;
    }
    Ok(())
}
