//! One diagnosis and one replica comparison for both groups.

use coracle_core::{MemberRole, NodeId};
use coracle_level::machine::{Comparison, Verdict};
use coracle_node::{Diagnosis, Problem, ProblemKind};
use coracle_typed::internal::StoreRecord;

use super::{CombinedStore, FORMAT, StoreState};
use crate::Node;

impl CombinedStore {
    /// Adds the store's problems to the main group's diagnosis.
    pub(crate) fn complete_diagnosis(&self, main: &Node, diagnosis: &mut Diagnosis) {
        diagnosis.extend(self.incompleteness(main));
        let Some(store) = self.node().map(Node::last_diagnosis) else { return };
        diagnosis.healthy_voters = diagnosis.healthy_voters.min(store.healthy_voters);
        diagnosis.failures_tolerated = diagnosis.failures_tolerated.min(store.failures_tolerated);
        let subject = |problem: &Problem| (problem.kind, problem.member, problem.severity);
        for mut problem in store.problems {
            if diagnosis.problems.iter().all(|known| subject(known) != subject(&problem)) {
                problem.cause = format!("in the key-value store, {}", problem.cause);
                diagnosis.extend([problem]);
            }
        }
    }

    /// Returns the problem if the store does not exist yet, or lacks one of the main group's voters.
    fn incompleteness(&self, main: &Node) -> Option<Problem> {
        let kind = ProblemKind::StoreIncomplete;
        let status = main.group().raft_status();
        let voters = || status.membership.nodes.iter().filter(|node| node.role == MemberRole::Voter).map(|it| it.id);
        let list = |ids: Vec<NodeId>| Vec::from_iter(ids.iter().map(NodeId::to_string)).join(", ");
        let enable = "Start every member with `key_value_store(true)`.";
        let joining = || {
            let step = "Wait for the store's leader to add it. If no member has the store's data, restore a backup or recover this node.";
            Problem::critical(kind, "this node has not joined the key-value store yet", step)
        };
        let record = self.link.status().borrow().store.clone();
        match (self.state(), record) {
            (StoreState::Running(store), _) => {
                let store = store.group().raft_status();
                let missing: Vec<NodeId> = voters().filter(|id| !store.membership.is_voter(*id)).collect();
                match missing[..] {
                    [] => None,
                    _ if missing.contains(&status.id) => Some(joining()),
                    _ => Some(Problem::warning(kind, format!("the key-value store lacks {}", list(missing)), enable)),
                }
            }
            (StoreState::NotCreated, _) if status.format() < FORMAT => {
                let cause = format!("the key-value store needs cluster format {FORMAT}");
                Some(Problem::warning(kind, cause, "Upgrade all members, and remove any format hold."))
            }
            (StoreState::NotCreated, StoreRecord::Offered(offers)) => {
                let missing = list(voters().filter(|id| !offers.contains(id)).collect());
                let awaited = if missing.is_empty() { "the leader" } else { &missing };
                Some(Problem::warning(kind, format!("the key-value store is waiting for {awaited}"), enable))
            }
            _ => Some(joining()),
        }
    }
}

/// Returns the worse of two comparisons, with the main group's revision and both groups' suspects.
pub(crate) fn merge_comparisons(main: Comparison, store: Comparison) -> Comparison {
    let severity = |comparison: &Comparison| (!comparison.suspects.is_empty(), comparison.verdict != Verdict::Agreed);
    let revision = main.revision;
    let (mut worse, other) = if severity(&store) > severity(&main) { (store, main) } else { (main, store) };
    worse.revision = revision;
    worse.suspects.extend(other.suspects);
    worse.suspects.sort_unstable();
    worse.suspects.dedup();
    worse
}
