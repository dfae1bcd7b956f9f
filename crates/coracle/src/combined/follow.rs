//! Makes the store's members and leader follow the main group's (C38).

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Index, MemberRole, Membership, MembershipChange, NodeId, NodeRecord, Status, Term};
use coracle_node::{NodeRole, WeakGroup};
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use crate::Node;

/// Timeout for one step. The task keeps the node alive in the meantime.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the main group stops, and keeps the store running for that long.
pub(super) async fn run(main: WeakGroup, store: Node) {
    let mut followed = Term(0);
    while store.is_running() {
        sleep(2 * POLL_INTERVAL).await;
        let Some(main) = main.upgrade() else { return };
        if store.is_leader() {
            // The next round repeats a step that has failed.
            let _ = timeout(STEP_TIMEOUT, step(&main, store.group(), &mut followed)).await;
        }
    }
}

/// Takes the next step as the store's leader. `followed` is the last main term whose leader was offered the store.
async fn step(main: &coracle_node::Group, store: &coracle_node::Group, followed: &mut Term) -> Option<()> {
    // This precedes the main group's membership, so that a node that is only here has left, and has not just joined.
    let own = store.raft_status();
    let theirs = main.raft_status();
    if !is_settled(&own) {
        return None;
    }
    if main.status().role() == Some(NodeRole::Removed) {
        // This node's view may be outdated, so it only looks for a successor.
        return match growth(&theirs.membership, &own) {
            Some(change) => store.change_membership(change).await.ok().map(drop),
            None => store.transfer(None).await.ok().map(drop),
        };
    }
    // A suspended replica cannot confirm the membership, so it leaves the change to the main group's leader.
    if next_change(&theirs.membership, &own).is_some() && main.suspension().is_none() {
        let index = main.read_barrier().await.ok()?;
        main.wait_until_applied(main.id(), index, STEP_TIMEOUT).await.ok()?;
        let theirs = Some(main.raft_status()).filter(|status| status.membership_index <= status.commit_index)?;
        return store.change_membership(next_change(&theirs.membership, &own)?).await.ok().map(drop);
    }
    // Clients send their requests to the main group's leader. One attempt per term spares a store that cannot lead.
    let leader = theirs.leader.filter(|id| *id != own.id && own.membership.is_voter(*id) && responds(&own, *id))?;
    if std::mem::replace(followed, theirs.term) != theirs.term {
        store.transfer(Some(leader)).await.ok()?;
    }
    Some(())
}

/// Returns whether a group has no membership change in progress.
pub(super) fn is_settled(status: &Status) -> bool {
    let membership = &status.membership;
    status.membership_index <= status.commit_index
        && !membership.is_joint()
        && membership.nodes.iter().all(|node| matches!(node.role, MemberRole::Voter | MemberRole::Learner))
}

/// Returns whether a member replicates the leader's log.
fn responds(leader: &Status, id: NodeId) -> bool {
    let mut peers = leader.peers.iter().filter(|peer| peer.is_active && !peer.is_installing);
    id == leader.id || peers.any(|peer| peer.id == id && peer.match_index > Index::ZERO)
}

/// Removals come first, because a lost member would count against the larger quorum.
fn next_change(main: &Membership, store: &Status) -> Option<MembershipChange> {
    shrinkage(main, store).or_else(|| growth(main, store))
}

/// Adds new members as learners, and promotes the main group's voters once they run the store.
fn growth(main: &Membership, store: &Status) -> Option<MembershipChange> {
    let changed = |node: &NodeRecord| match store.membership.node(node.id) {
        None => Some(NodeRecord { role: MemberRole::Learner, metadata: Bytes::new(), ..node.clone() }),
        Some(own) if (own.role, node.role) == (MemberRole::Learner, MemberRole::Voter) && responds(store, own.id) => {
            Some(NodeRecord { role: MemberRole::Voter, ..own.clone() })
        }
        Some(_) => None,
    };
    let set: Vec<NodeRecord> = main.nodes.iter().filter_map(changed).collect();
    (!set.is_empty()).then(|| MembershipChange { set, remove: Vec::new() })
}

/// Removes and demotes members, but keeps all voters while the remaining ones lack a responsive majority.
fn shrinkage(main: &Membership, store: &Status) -> Option<MembershipChange> {
    let role_in_main = |id| main.node(id).map(|node| node.role);
    let stays = |id: &NodeId| role_in_main(*id).is_some_and(|role| role != MemberRole::Learner);
    let remaining: Vec<NodeId> = store.membership.voters().filter(stays).collect();
    let has_majority = 2 * remaining.iter().filter(|id| responds(store, **id)).count() > remaining.len();
    let mut change = MembershipChange::default();
    for node in store.membership.nodes.iter().filter(|node| has_majority || node.role == MemberRole::Learner) {
        match role_in_main(node.id) {
            None => change.remove.push(node.id),
            Some(MemberRole::Learner) if node.role == MemberRole::Voter => {
                change.set.push(NodeRecord { role: MemberRole::Learner, ..node.clone() });
            }
            Some(_) => {}
        }
    }
    (change != MembershipChange::default()).then_some(change)
}
