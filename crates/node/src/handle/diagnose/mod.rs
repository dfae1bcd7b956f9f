//! Combines a node's own symptoms with its members' reports into one diagnosis.

mod checks;
mod members;

use coracle_core::{Membership, NodeId, Status};

pub(crate) use self::checks::Checks;
use crate::{
    cluster::{member_report::MemberReport, shared_state::MembershipState},
    handle::{Group, other_groups::OtherGroups, ping::Ping},
    observe::diagnosis::{Diagnosis, Problem, ProblemKind},
};

/// Maximum number of entries by which a ready node may trail an earlier commit index.
const LAG_ENTRIES_MAX: u64 = 1000;

impl Group {
    /// Checks this node and its cluster, and returns their problems, each with a cause and a next step.
    ///
    /// The checks write nothing: they ask each member, and try a read. It is linearizable unless the group may
    /// hibernate, or it has just succeeded on a slow link, where it would delay clients' reads. They take a few round
    /// trips, or up to about 10 s if the read or a member hangs. For a health endpoint, call this in a loop, and answer
    /// from [`Group::last_diagnosis`].
    pub async fn diagnose(&self) -> Diagnosis {
        self.run_checks().await;
        self.last_diagnosis()
    }

    /// Returns the node's current problems at once, using the checks of the latest [`Group::diagnose`] call. Without
    /// a call in the last 30 s, it misses failing reads and most faults of other members.
    pub fn last_diagnosis(&self) -> Diagnosis {
        let state = &self.shared.state;
        let status = self.raft_status();
        let own_report = state.report(&status);
        let mut faults = Vec::from_iter(self.stop_problem());
        faults.extend(state.faults(&status));
        let mut diagnosis = Diagnosis::default();
        diagnosis.extend(state.warnings());
        diagnosis.extend(OtherGroups::of(self).and_then(|others| others.problem()));

        let peer_formats = state.peer_formats();
        let required_format = status.membership.format.max(state.bootstrap.formats.floor());
        let mut checks = self.shared.checks.lock();
        checks.expire();
        let leader_report = match status.leader {
            Some(leader) if leader == status.id => Some(&own_report),
            Some(leader) => checks.members.get(&leader).and_then(|check| check.report.as_ref()),
            None => None,
        };
        let lag_of = |member| leader_report?.lagging.iter().find(|(id, _)| *id == member).map(|(_, lag)| *lag);
        let lag = checks.earlier_commit().0.saturating_sub(status.applied_index.0);
        if lag > LAG_ENTRIES_MAX && state.suspension.get().is_none() {
            let step = "Wait for it to catch up before you restart another node.";
            faults.push(Problem::critical(ProblemKind::Behind, "this node is far behind the leader", step));
        } else if let Some(lag) = lag_of(status.id)
            // A fault in this node's storage explains the lag, and the network is not to blame.
            && faults.iter().all(|fault| fault.kind == ProblemKind::ReadsFailing)
        {
            faults.push(Problem { kind: ProblemKind::Behind, ..members::lagging("this node", lag) });
        }
        for member in status.membership.nodes.iter().map(|node| node.id).filter(|id| *id != status.id) {
            let check = checks.members.get(&member);
            let fault = members::fault(member, check, lag_of(member));
            let is_too_old = peer_formats.get(&member).is_some_and(|formats| formats.max < required_format);
            faults.extend(fault.map(|fault| if is_too_old { members::too_old(member) } else { fault }));
            diagnosis.extend(check.and_then(|it| it.ping()).into_iter().flat_map(|ping| members::timing(member, ping)));
        }
        let is_reachable = |id: &NodeId| !checks.members.get(id).is_some_and(checks::MemberCheck::is_unreachable);
        let outage = self.outage(&status, leader_report, status.membership.voters().filter(is_reachable).count());
        drop(checks);

        let is_healthy = |id: NodeId| faults.iter().all(|fault| fault.member.unwrap_or(status.id) != id);
        let voters = || status.membership.nodes.iter().map(|node| node.id).filter(|id| status.membership.is_voter(*id));
        diagnosis.voters = voters().count();
        diagnosis.healthy_voters = voters().filter(|id| is_healthy(*id)).count();
        if status.leader.is_some() && outage.is_none() {
            diagnosis.failures_tolerated = failures_tolerated(&status.membership, is_healthy);
        }
        diagnosis.extend(faults.into_iter().chain(outage));
        diagnosis
    }

    /// Returns the fastest of the pings that recent [`Group::diagnose`] calls have sent to a member, unless it missed
    /// the last one.
    pub fn recent_ping(&self, member: NodeId) -> Option<Ping> {
        self.shared.checks.lock().members.get(&member)?.ping()
    }

    fn stop_problem(&self) -> Option<Problem> {
        let cause = match &*self.shared.stopped.borrow() {
            Some(reason) => format!("this node has stopped: {}", reason.summary()),
            None if self.is_running() => return None,
            None => "this node is shutting down".to_owned(),
        };
        Some(Problem::critical(ProblemKind::Stopped, cause, "Unless this was intended, check its log and restart it."))
    }

    /// Returns the reason why no write can commit, as far as this node can tell.
    fn outage(&self, status: &Status, leader: Option<&MemberReport>, reachable_voters: usize) -> Option<Problem> {
        if status.leader.is_some() {
            let cause = format!("the leader has committed no entry in {} s", leader?.commit_stall?);
            let step = "Start any voter that is down, and check the voters' disks. If they work, check that the leader's network carries packets of full size (MTU).";
            return Some(Problem::critical(ProblemKind::CommitStalled, cause, step));
        }
        let state = &self.shared.state;
        let voters = status.membership.voters().count();
        let (cause, step) = match state.membership() {
            // These nodes do not look for a leader.
            _ if self.withdrawal().is_some() || !self.is_running() => return None,
            MembershipState::Removed => return None,
            MembershipState::Joining => return Some(state.joining()),
            MembershipState::Member if 2 * reachable_voters <= voters => (
                format!("this node has no leader, and reaches only {reachable_voters} of {voters} voters"),
                "Start the missing nodes, or check the network: a majority of the voters must be up and connected.",
            ),
            MembershipState::Member => (
                "this node has no leader, and is waiting for an election".to_owned(),
                "If this lasts, check the network and certificates between the voters, and their disks.",
            ),
        };
        Some(Problem::critical(ProblemKind::NoLeader, cause, step))
    }
}

/// Returns the number of healthy voters that each half of the configuration can lose.
fn failures_tolerated(membership: &Membership, is_healthy: impl Fn(NodeId) -> bool) -> usize {
    let halves = [membership.voters().collect(), membership.outgoing.clone()];
    let spare =
        |half: &Vec<NodeId>| half.iter().filter(|id| is_healthy(**id)).count().saturating_sub(half.len() / 2 + 1);
    halves.iter().filter(|half| !half.is_empty()).map(spare).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_voter_counts_in_both_halves_of_a_joint_configuration() {
        let voters = |count| Membership::of_voters((1..=count).map(NodeId));
        let without_first = |id: NodeId| id.0 > 1;
        assert_eq!([1, 2, 3, 4, 5].map(|count| failures_tolerated(&voters(count), |_| true)), [0, 0, 1, 1, 2]);
        assert_eq!([1, 3, 4, 5].map(|count| failures_tolerated(&voters(count), without_first)), [0, 0, 0, 1]);
        let growing = Membership { outgoing: voters(3).voters().collect(), ..voters(5) };
        assert_eq!(failures_tolerated(&growing, without_first), 0);
    }
}
