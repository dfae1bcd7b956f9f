//! Combines the diagnoses of several nodes, for `coracle status` and `coracle health`.

use std::collections::BTreeSet;

use coracle::{
    ProblemKind,
    client::pb::{Problem, ProblemList},
};

use crate::common::text::count;

/// One node's diagnosis.
pub(super) struct Report {
    pub(super) endpoint: String,
    pub(super) node: u64,
    pub(super) list: ProblemList,
}

impl Report {
    fn is_ready(&self) -> bool {
        !self.list.problems.iter().any(|problem| problem.is_critical)
    }
}

/// Returns each problem with the endpoint that reports it. A problem with another member appears only once.
pub(super) fn distinct(reports: &[Report]) -> Vec<(&str, &Problem)> {
    let mut seen = BTreeSet::new();
    let all = reports.iter().flat_map(|report| report.list.problems.iter().map(move |problem| (report, problem)));
    all.filter(|(report, problem)| !is_superseded(reports, report, problem))
        .filter(|(_, problem)| problem.member.is_none() || seen.insert((problem.member, &problem.kind)))
        .map(|(report, problem)| (&*report.endpoint, problem))
        .collect()
}

/// Returns whether a problem concerns another member whose own report is more accurate.
fn is_superseded(reports: &[Report], reporter: &Report, problem: &Problem) -> bool {
    let Some(member) = reports.iter().find(|report| Some(report.node) == problem.member) else { return false };
    let is_repeated = problem.kind == ProblemKind::MemberImpaired.as_str() && !member.list.problems.is_empty();
    // A node that is cut off takes all others for unreachable.
    let is_mistaken =
        problem.kind == ProblemKind::MemberUnreachable.as_str() && member.is_ready() && !reporter.is_ready();
    is_repeated || is_mistaken
}

pub(super) fn line(endpoint: &str, problem: &Problem) -> String {
    let label = if problem.is_critical { "not ready" } else { "warning" };
    match &*problem.next_step {
        "" => format!("{endpoint}: {label}: {}", problem.cause),
        step => format!("{endpoint}: {label}: {}. {step}", problem.cause),
    }
}

/// Returns the most pessimistic count among the nodes that serve, or else among all. A node that is cut off knows
/// nothing about the others.
pub(super) fn least_redundant(reports: &[Report]) -> Option<&ProblemList> {
    let counted = reports.iter().filter(|report| report.list.voters > 0);
    let rank = |report: &&Report| (!report.is_ready(), report.list.failures_tolerated, report.list.healthy_voters);
    counted.min_by_key(rank).map(|report| &report.list)
}

pub(super) fn redundancy(list: &ProblemList) -> String {
    let survival = match list.failures_tolerated {
        0 if 2 * list.healthy_voters <= list.voters => "has no healthy quorum".to_owned(),
        0 => "cannot survive another failure".to_owned(),
        failures => format!("can survive {}", count(failures.into(), "more failure", "more failures")),
    };
    format!(
        "{} of {} healthy; the cluster {survival}",
        list.healthy_voters,
        count(list.voters.into(), "voter", "voters")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: u64, healthy_voters: u32, problems: &[Problem]) -> Report {
        let failures_tolerated = healthy_voters.saturating_sub(3);
        let list = ProblemList { problems: problems.to_vec(), voters: 5, healthy_voters, failures_tolerated };
        Report { endpoint: format!("n{node}"), node, list }
    }

    fn about(member: u64, kind: ProblemKind) -> Problem {
        Problem { member: Some(member), kind: kind.as_str().to_owned(), ..Problem::default() }
    }

    fn critical() -> Problem {
        Problem { is_critical: true, ..Problem::default() }
    }

    #[test]
    fn node_that_is_cut_off_is_listed_once_and_does_not_judge_the_others() {
        let unreachable = |member| about(member, ProblemKind::MemberUnreachable);
        let cut_off = report(3, 1, &[critical(), unreachable(1), unreachable(2)]);
        let reports = [report(1, 4, &[unreachable(3)]), report(2, 4, &[unreachable(3)]), cut_off];

        assert_eq!(distinct(&reports), [("n1", &unreachable(3)), ("n3", &critical())]);
        let summary = redundancy(least_redundant(&reports).unwrap());
        assert_eq!(summary, "4 of 5 voters healthy; the cluster can survive 1 more failure");
    }

    #[test]
    fn own_report_of_a_fault_replaces_the_relayed_one() {
        let reports = [report(1, 4, &[about(2, ProblemKind::MemberImpaired)]), report(2, 4, &[critical()])];
        assert_eq!(distinct(&reports), [("n2", &critical())]);
        assert_eq!(distinct(&reports[..1]).len(), 1);
    }

    #[test]
    fn lost_quorum_is_not_called_lost_redundancy() {
        let summary = |healthy_voters| redundancy(&report(1, healthy_voters, &[]).list);
        assert_eq!(summary(3), "3 of 5 voters healthy; the cluster cannot survive another failure");
        assert_eq!(summary(2), "2 of 5 voters healthy; the cluster has no healthy quorum");
    }
}
