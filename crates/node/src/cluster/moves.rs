//! Members that have moved: their processes announce none of the addresses in their records.
//!
//! A copied data directory looks the same when it starts elsewhere. The process is therefore refused until the member's
//! previous addresses have been probed and none of them hosts another process with the same identity.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use coracle_core::{MemberRole, Membership, MembershipChange, NodeId, NodeRecord};
use coracle_transport::{Address, Refusal};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Interval at which a copy is rechecked, since the other process may have stopped.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A process, as it announces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Announced {
    pub(crate) boot_nonce: u64,
    pub(crate) addresses: Vec<Address>,
}

/// A process to check before it may act as a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) node: NodeId,
    pub(crate) process: Announced,
    /// Addresses of the process that currently acts as the member, if the membership does not list them.
    pub(crate) current: Vec<Address>,
}

/// Tracks which process acts as each moved member.
#[derive(Default)]
pub(crate) struct Moves {
    state: Mutex<State>,
    /// Notified when a process has to be checked.
    pub(crate) claimed: Notify,
}

#[derive(Default)]
struct State {
    members: BTreeMap<NodeId, Moved>,
    /// Members whose new addresses the transport does not have yet.
    changed: BTreeSet<NodeId>,
}

#[derive(Default)]
struct Moved {
    /// The process that acts as the member, once it has been checked.
    current: Option<Announced>,
    /// Another process that claims to be the member.
    claimant: Option<(Announced, Check)>,
}

#[derive(Clone, Copy)]
enum Check {
    Due,
    Running,
    /// The process is a copy.
    Failed {
        at: Instant,
    },
}

impl Moves {
    /// Checks whether a process may act as the member with this record.
    ///
    /// # Errors
    /// Returns [`Refusal::Moved`] until the process has been checked, and [`Refusal::Copied`] if it is a copy.
    pub(crate) fn admit(&self, record: &NodeRecord, process: Announced) -> Result<(), Refusal> {
        let node = record.id;
        let mut state = self.state.lock();
        let is_known = match state.members.get(&node).and_then(|moved| moved.current.as_ref()) {
            Some(current) => current.boot_nonce == process.boot_nonce,
            None => shares_address(record, &process.addresses),
        };
        if is_known {
            return Ok(());
        }
        let moved = state.members.entry(node).or_default();
        match &moved.claimant {
            // One check at a time: two copies would otherwise keep each other from being checked.
            Some((_, Check::Due | Check::Running)) => return Err(Refusal::Moved { node }),
            Some((copy, Check::Failed { at }))
                if copy.boot_nonce == process.boot_nonce && at.elapsed() < RECHECK_INTERVAL =>
            {
                return Err(Refusal::Copied { node });
            }
            _ => moved.claimant = Some((process, Check::Due)),
        }
        self.claimed.notify_waiters();
        Err(Refusal::Moved { node })
    }

    /// Returns the processes whose check is due. The caller checks them, and reports each result.
    pub(crate) fn begin_checks(&self) -> Vec<Claim> {
        let mut claims = Vec::new();
        for (node, moved) in &mut self.state.lock().members {
            if let Some((process, check @ Check::Due)) = &mut moved.claimant {
                *check = Check::Running;
                let current = moved.current.iter().flat_map(|current| current.addresses.clone()).collect();
                claims.push(Claim { node: *node, process: process.clone(), current });
            }
        }
        claims
    }

    /// Completes the check on a process that claims to be the member in `record`. Unless it is a copy, it acts as the
    /// member from now on.
    pub(crate) fn end_check(&self, record: &NodeRecord, is_copy: bool) {
        let mut state = self.state.lock();
        let Some(moved) = state.members.get_mut(&record.id) else { return };
        let Some((process, _)) = moved.claimant.take() else { return };
        if is_copy {
            moved.claimant = Some((process, Check::Failed { at: Instant::now() }));
            return;
        }
        // A member that has returned to a recorded address has not moved.
        moved.current = Some(process).filter(|process| !shares_address(record, &process.addresses));
        state.changed.insert(record.id);
    }

    /// Forgets a former member. If it rejoins, its process is checked again.
    pub(crate) fn forget(&self, node: NodeId) {
        self.state.lock().members.remove(&node);
    }

    /// Returns the process that acts as a moved member.
    pub(crate) fn current(&self, node: NodeId) -> Option<Announced> {
        self.state.lock().members.get(&node)?.current.clone()
    }

    /// Returns whether any member has moved to addresses that the membership does not list yet.
    pub(crate) fn is_any(&self) -> bool {
        self.state.lock().members.values().any(|moved| moved.current.is_some())
    }

    /// Returns whether a process is waiting to be checked, or a member's new addresses are waiting to be recorded.
    pub(crate) fn is_pending(&self) -> bool {
        let is_pending = |moved: &Moved| moved.current.is_some() || matches!(moved.claimant, Some((_, Check::Due)));
        self.state.lock().members.values().any(is_pending)
    }

    /// Returns the members whose new addresses the transport needs.
    pub(crate) fn take_changed(&self) -> BTreeSet<NodeId> {
        mem::take(&mut self.state.lock().changed)
    }

    /// Returns the addresses to dial for a member: announced addresses first, then recorded addresses.
    pub(crate) fn addresses(&self, node: NodeId, recorded: Vec<Address>) -> Vec<Address> {
        let mut addresses = self.current(node).map(|current| current.addresses).unwrap_or_default();
        let others: Vec<Address> = recorded.into_iter().filter(|address| !addresses.contains(address)).collect();
        addresses.extend(others);
        addresses
    }

    /// Forgets members that have been removed, or whose new addresses have been recorded.
    pub(crate) fn update(&self, records: &BTreeMap<NodeId, NodeRecord>) {
        self.state.lock().members.retain(|node, moved| {
            let Some(record) = records.get(node) else { return false };
            moved.current.take_if(|current| shares_address(record, &current.addresses));
            moved.current.is_some() || moved.claimant.is_some()
        });
    }
}

/// Formats addresses for records and questions.
pub(crate) fn texts(addresses: &[Address]) -> Vec<String> {
    addresses.iter().map(Address::to_string).collect()
}

/// Returns whether a record lists any of these addresses.
pub(crate) fn shares_address(record: &NodeRecord, addresses: &[Address]) -> bool {
    addresses.iter().any(|address| record.addresses.contains(&address.to_string()))
}

/// Returns the role to use when rewriting a member's record. The record stays untouched while the member is being
/// removed or demoted.
pub(crate) fn same_role(role: MemberRole) -> Option<MemberRole> {
    match role {
        MemberRole::Voter | MemberRole::Promotable => Some(MemberRole::Voter),
        MemberRole::Learner => Some(MemberRole::Learner),
        MemberRole::Retiring | MemberRole::Demoting => None,
    }
}

/// Returns whether `change` still only replaces member addresses or metadata. A member may have been removed or demoted
/// since its new record was built, and the change must not undo that. The record's other fields may have changed, too.
pub(crate) fn is_current(change: &MembershipChange, membership: &Membership) -> bool {
    change.set.iter().all(|record| {
        let Some(node) = membership.node(record.id) else { return false };
        let is_same = node.incarnation == record.incarnation && same_role(node.role) == Some(record.role);
        let has_moved = node.addresses != record.addresses || node.client_address != record.client_address;
        is_same && !(has_moved && node.metadata != record.metadata)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::record;

    const NODE: NodeId = NodeId(2);

    /// Returns the process with this boot nonce at `/memory/AT`.
    fn process(boot_nonce: u64, at: u64) -> Announced {
        Announced { boot_nonce, addresses: vec![Address::memory(at)] }
    }

    fn moved() -> Result<(), Refusal> {
        Err(Refusal::Moved { node: NODE })
    }

    #[test]
    fn c01_a_process_at_a_recorded_address_is_admitted_at_once() {
        let moves = Moves::default();
        for boot_nonce in [1, 2] {
            assert_eq!(moves.admit(&record(2), process(boot_nonce, 2)), Ok(()));
        }
        let both = Announced { boot_nonce: 3, addresses: vec![Address::memory(9), Address::memory(2)] };
        assert_eq!(moves.admit(&record(2), both), Ok(()));
        assert!(moves.begin_checks().is_empty() && !moves.is_any());
    }

    #[test]
    fn c01_a_process_at_another_address_is_checked_first() {
        let moves = Moves::default();
        assert_eq!(moves.admit(&record(2), process(1, 9)), moved());
        let claim = Claim { node: NODE, process: process(1, 9), current: Vec::new() };
        assert_eq!((moves.begin_checks(), moves.begin_checks()), (vec![claim], Vec::new()));
        assert_eq!(moves.admit(&record(2), process(1, 9)), moved(), "the check is not finished");
        moves.end_check(&record(2), false);
        assert_eq!(moves.admit(&record(2), process(1, 9)), Ok(()));
        assert_eq!((moves.take_changed(), moves.take_changed()), ([NODE].into(), BTreeSet::new()));
        let dialed = moves.addresses(NODE, vec![Address::memory(2)]);
        assert_eq!(dialed, [Address::memory(9), Address::memory(2)]);
    }

    #[test]
    fn c01_a_copy_is_refused_and_the_member_is_not() {
        let moves = Moves::default();
        assert_eq!(moves.admit(&record(2), process(7, 9)), moved());
        assert_eq!(moves.begin_checks().len(), 1);
        moves.end_check(&record(2), true);
        assert_eq!(moves.admit(&record(2), process(7, 9)), Err(Refusal::Copied { node: NODE }));
        assert_eq!(moves.admit(&record(2), process(1, 2)), Ok(()));
        assert_eq!(moves.addresses(NODE, vec![Address::memory(2)]), [Address::memory(2)]);
    }

    #[test]
    fn c01_a_process_at_the_recorded_address_is_checked_while_another_one_is_the_member() {
        let moves = Moves::default();
        assert_eq!(moves.admit(&record(2), process(1, 9)), moved());
        moves.begin_checks();
        moves.end_check(&record(2), false);
        assert_eq!(moves.admit(&record(2), process(2, 2)), moved());
        assert_eq!(moves.begin_checks()[0].current, [Address::memory(9)]);
        moves.end_check(&record(2), false);
        assert_eq!((moves.admit(&record(2), process(2, 2)), moves.is_any()), (Ok(()), false));
    }

    #[test]
    fn a_member_whose_new_addresses_are_recorded_has_not_moved() {
        let moves = Moves::default();
        assert_eq!(moves.admit(&record(2), process(1, 9)), moved());
        moves.begin_checks();
        moves.end_check(&record(2), false);
        moves.update(&[(NODE, record(2))].into());
        assert!(moves.is_any());
        let recorded = NodeRecord { addresses: vec!["/memory/9".to_owned()], ..record(2) };
        moves.update(&[(NODE, recorded.clone())].into());
        assert!(!moves.is_any());
        assert_eq!(moves.admit(&recorded, process(2, 9)), Ok(()), "a restart at the new address");
        assert_eq!(moves.admit(&recorded, process(3, 2)), moved(), "a return to the old one");
        moves.update(&BTreeMap::new());
        assert!(moves.begin_checks().is_empty(), "the member was removed");
    }

    #[test]
    fn an_outdated_record_does_not_revert_a_later_change() {
        let membership = Membership::of_voters([1, 2].map(NodeId));
        let is_current_with = |addresses: &[&str], metadata: &'static str| {
            let addresses = addresses.iter().map(|&address| address.to_owned()).collect();
            let record = NodeRecord { addresses, metadata: metadata.into(), ..membership.nodes[0].clone() };
            is_current(&MembershipChange { set: vec![record], remove: Vec::new() }, &membership)
        };
        assert!(is_current_with(&["/memory/7"], "") && is_current_with(&[], "rack 7"));
        assert!(!is_current_with(&["/memory/7"], "rack 7"), "the other part was taken from an earlier membership");
    }

    #[test]
    fn c16_new_address_does_not_bring_a_removed_member_back() {
        let membership = Membership::of_voters([1, 2, 3].map(NodeId));
        let record = NodeRecord { addresses: vec!["/memory/7".to_owned()], ..membership.nodes[2].clone() };
        let change = MembershipChange { set: vec![record], remove: Vec::new() };
        assert!(is_current(&change, &membership));
        let mut leaving = membership.clone();
        leaving.nodes[2].role = MemberRole::Retiring;
        let mut demoted = membership.clone();
        demoted.nodes[2].role = MemberRole::Learner;
        for later in [leaving, demoted, Membership::of_voters([1, 2].map(NodeId))] {
            assert!(!is_current(&change, &later), "{later:?}");
        }
    }
}
