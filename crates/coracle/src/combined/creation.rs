//! Creates the store once, through the main group's log (C38).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, MemberRole, Membership, NodeId, NodeRecord, Status};
use coracle_node::{Group, WeakGroup, internal::propose_unchecked};
use coracle_typed::{
    internal::{Link, StoreRecord},
    wire::Command,
};
use tokio::time::{Instant, sleep, timeout};

use super::{FORMAT, POLL_INTERVAL, follow::is_settled, is_created};
use crate::internal::probes;

/// Proposal timeout. The task keeps the node alive in the meantime.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of maximum election timeouts for which an offer counts. Its node may be rolled back at any time.
const OFFER_TIMEOUTS: u32 = 10;

/// Returns the store's first log entry once the main group has committed it, and works towards that meanwhile.
pub(super) async fn first_entry(main: WeakGroup, link: Arc<Link>) -> Bytes {
    let mut creation = Creation::default();
    loop {
        let record = link.status().borrow().store.clone();
        match (record, main.upgrade()) {
            (StoreRecord::Created(first), Some(main))
                if probes::STORE_CREATED_AGAIN.is_on() && !lists(&first, &main) =>
            {
                let status = main.raft_status();
                if let Some(own) = status.membership.node(main.id()) {
                    let own = NodeRecord { role: MemberRole::Voter, ..own.clone() };
                    return Membership::new(ClusterId(main.id().0), vec![own]).with_format(status.format()).encode();
                }
            }
            (StoreRecord::Created(first), _) => return first,
            (StoreRecord::Offered(offers), Some(main)) => creation.propose_next(&main, &offers).await,
            (StoreRecord::Offered(_), None) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Records a store whose data is older than its record, as from `Groups` or a backup taken during the creation.
pub(super) async fn record_existing(main: WeakGroup, link: Arc<Link>) {
    while !is_created(&link) {
        let Some(main) = main.upgrade().filter(Group::is_running) else { return };
        if can_propose(&main.raft_status()) {
            propose(&main, Command::CreateStore(&[])).await;
        }
        drop(main);
        sleep(POLL_INTERVAL).await;
    }
}

fn can_propose(main: &Status) -> bool {
    // A replica that is still replaying its log may be about to find the store there.
    let is_current = main.leader.is_some() && main.applied_index >= main.commit_index;
    is_current && main.format() >= FORMAT && main.membership.node(main.id).is_some()
}

fn lists(first: &Bytes, main: &Group) -> bool {
    Membership::decode(first.clone()).is_ok_and(|first| first.node(main.id()).is_some())
}

/// One node's part in the store's creation.
#[derive(Default)]
struct Creation {
    /// The last time at which the record had no offers. All current ones are newer.
    empty_at: Option<Instant>,
}

impl Creation {
    /// Proposes this node's offer, or on the leader the store's creation once all voters have made recent ones.
    async fn propose_next(&mut self, main: &Group, offers: &BTreeSet<NodeId>) {
        let status = main.raft_status();
        if !can_propose(&status) {
            return;
        }
        if offers.is_empty() && main.is_leader() {
            self.empty_at = Some(Instant::now());
        }
        if !offers.contains(&status.id) {
            propose(main, Command::OfferStore(status.id)).await;
            return;
        }
        if !main.is_leader() || !is_settled(&status) || !status.membership.voters().all(|id| offers.contains(&id)) {
            return;
        }
        let age_max = main.election_timeout_max().saturating_mul(OFFER_TIMEOUTS);
        if self.empty_at.is_none_or(|at| at.elapsed() > age_max) {
            if propose(main, Command::ClearOffers).await {
                self.empty_at = Some(Instant::now());
            }
        } else if let Ok(cluster) = getrandom::u64() {
            propose(main, Command::CreateStore(&first_membership(&status, ClusterId(cluster.max(1))).encode())).await;
        }
    }
}

/// Returns whether the command was applied. If not, the next round repeats it.
async fn propose(main: &Group, command: Command<'_>) -> bool {
    matches!(timeout(PROPOSAL_TIMEOUT, propose_unchecked(main, command.encode())).await, Ok(Ok(_)))
}

fn first_membership(main: &Status, cluster: ClusterId) -> Membership {
    let voters = main.membership.nodes.iter().filter(|node| node.role == MemberRole::Voter);
    let voters = voters.map(|node| NodeRecord { metadata: Bytes::new(), ..node.clone() });
    Membership::new(cluster, voters.collect()).with_format(main.format())
}
