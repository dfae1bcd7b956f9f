//! The other groups in a node's process, which tools must not overlook.

use std::sync::atomic::Ordering;

use coracle_core::{GroupId, NodeId, Status};

use crate::{
    cluster::shared_state::{MembershipState, SharedNodeState},
    handle::Group,
    observe::diagnosis::{Problem, ProblemKind},
};

/// Maximum number of groups that a message names.
const NAMED_MAX: usize = 5;

/// A view of the groups that run beside a node. A node's companion is part of the node, and does not count.
#[derive(Debug)]
pub struct OtherGroups<'a>(&'a Group);

impl<'a> OtherGroups<'a> {
    /// Returns `None` unless [`Groups`](crate::Groups) has started the node.
    pub fn of(node: &'a Group) -> Option<OtherGroups<'a>> {
        node.shared.is_one_of_several.then_some(OtherGroups(node))
    }

    /// Returns the number of other running groups.
    pub fn count(&self) -> usize {
        self.select(|_, _| true).len()
    }

    /// Records that operators can administer the node's own group through a server.
    pub fn mark_own_as_served(&self) {
        self.0.shared.state.is_served.store(true, Ordering::Relaxed);
    }

    /// Names the groups without a server that have this member, if there are any.
    pub fn unserved_with(&self, member: NodeId) -> Option<String> {
        name(&self.select(|state, status| {
            !state.is_served.load(Ordering::Relaxed) && status.membership.node(member).is_some()
        }))
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let leaderless =
            self.select(|state, status| state.membership() == MembershipState::Member && status.leader.is_none());
        let cause = format!("this process has no leader in {}", name(&leaderless)?);
        let step = "Start the missing nodes, and call `Node::diagnose` on that group in the application.";
        Some(Problem::warning(ProblemKind::OtherGroup, cause, step))
    }

    fn select(&self, is_wanted: impl Fn(&SharedNodeState, &Status) -> bool) -> Vec<GroupId> {
        let own = self.0.shared.state.group();
        let process = self.0.shared.process.upgrade();
        let others = process.map(|process| process.host.select(|state| state.group() != own)).unwrap_or_default();
        let states = others.into_iter().map(|hosted| hosted.state);
        states.filter(|it| it.status().is_some_and(|status| is_wanted(it, &status))).map(|it| it.group()).collect()
    }
}

fn name(groups: &[GroupId]) -> Option<String> {
    let named = Vec::from_iter(groups.iter().take(NAMED_MAX).map(GroupId::to_string)).join(", ");
    match groups.len() {
        0 => None,
        1 => Some(format!("group {named}")),
        2..=NAMED_MAX => Some(format!("groups {named}")),
        count => Some(format!("groups {named} and {} more", count - NAMED_MAX)),
    }
}
