//! Compares a stopped node with the other survivors of its cluster, before it is recovered.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use coracle::{
    StoppedNode,
    client::{ClientOptions, pb},
    core::{ClusterId, Index, Membership, NodeId, Term},
    internal::store_beside,
    level::Error,
};
use tokio::time::sleep;

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    parse, program, text,
};

/// Time after which no member still reports a leader that was lost before this command.
const LOST_LEADER_TIME: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_millis(250);

/// The term and index of a node's last log entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogEnd {
    main: (Term, Index),
    /// Zero unless the node has a key-value store beside an application's state machine.
    store: (Term, Index),
}

/// The other surviving nodes.
type LogEnds = BTreeMap<NodeId, LogEnd>;

/// The facts about this node that the decision needs.
pub(super) struct Survey {
    own: NodeId,
    end: LogEnd,
    /// Whether the log has no damage. Otherwise this node cannot vote.
    is_complete: bool,
    /// Whether this node is known to have lost acknowledged writes, and refuses to start.
    has_lost_writes: bool,
    members: Membership,
}

/// Checks that the cluster cannot continue, and that no other node is a better source. Returns the other members' last
/// log positions.
pub(super) async fn check_others(cluster: &ClusterArgs, options: &ClientOptions, survey: &Survey) -> Outcome<LogEnds> {
    let waited_enough = Instant::now() + LOST_LEADER_TIME;
    loop {
        match ask_others(cluster, options, survey).await {
            Err(failure) if failure.code == Code::Refused && Instant::now() < waited_enough => sleep(INTERVAL).await,
            others => {
                let others = others?;
                return survey.check(&others).map(|()| others);
            }
        }
    }
}

/// Asks the other members for their last log positions.
async fn ask_others(cluster: &ClusterArgs, options: &ClientOptions, survey: &Survey) -> Outcome<LogEnds> {
    let recorded = survey.members.nodes.iter().filter(|node| node.id != survey.own).map(|node| &node.client_address);
    let mut endpoints = cluster.endpoints.clone();
    endpoints.extend(recorded.filter(|address| parse::endpoint(address).is_ok()).cloned());
    endpoints.sort();
    endpoints.dedup();
    let client = connect::connect(&endpoints, options.clone())?;
    let mut others = BTreeMap::new();
    for view in client.statuses().await {
        let status = match view.status {
            Ok(status) => status,
            Err(error @ (Error::Unauthenticated(_) | Error::PermissionDenied(_))) => return Err(error.into()),
            Err(_) => continue,
        };
        let id = NodeId(status.node_id);
        if let Some(other) = status.cluster_id.filter(|cluster| *cluster != survey.members.cluster.0) {
            survey.check_address(&view.endpoint, ClusterId(other))?;
        }
        if status.cluster_id != Some(survey.members.cluster.0) || id == survey.own || !status.stopped.is_empty() {
            continue;
        }
        if let Some(leader) = status.leader_id {
            let text = format!("the cluster needs no recovery: node {} is its leader", NodeId(leader));
            let show = format!("coracle members --endpoints {}", view.endpoint);
            let verb = if survey.has_lost_writes { "Replace" } else { "Restart" };
            let advice = format!("{verb} this node. To check the cluster:");
            return Err(Failure::new(Code::Refused, text).steps(&advice, [show]));
        }
        let end = client.log_end(&view.endpoint).await.map_err(|error| error.to_string());
        let end = end.and_then(LogEnd::from_response).map_err(|error| {
            let text = format!("could not get the last log entry from node {id}: {error}");
            Failure::new(Code::Unavailable, text).hint("Upgrade that node to this version, or stop it, and then retry.")
        })?;
        others.insert(id, end);
    }
    Ok(others)
}

impl LogEnd {
    fn from_response(response: pb::LogEndResponse) -> Result<LogEnd, String> {
        let store = response.store_term.zip(response.store_index);
        if store.is_none() && program::machine().is_some() {
            return Err("it does not report its key-value store".to_owned());
        }
        let (store_term, store_index) = store.unwrap_or_default();
        Ok(LogEnd { main: (Term(response.term), Index(response.index)), store: (Term(store_term), Index(store_index)) })
    }

    /// Describes a log in which this node is ahead of `own`, if there is one.
    fn lead_over(&self, own: &LogEnd) -> Option<String> {
        let logs = [("log", self.main, own.main), ("log of keys and users", self.store, own.store)];
        let (log, (term, index), (own_term, own_index)) = logs.into_iter().find(|(_, theirs, own)| theirs > own)?;
        Some(format!(
            "a more recent {log}: it ends at index {index} in term {term}, while this node's ends at index {own_index} in term {own_term}"
        ))
    }
}

impl Survey {
    pub(super) fn of(node: &mut StoppedNode) -> Survey {
        let store = store_beside(node).map(|store| store.end()).unwrap_or_default();
        Survey {
            own: node.identity().node,
            end: LogEnd { main: node.end(), store },
            is_complete: node.log().damaged.is_empty(),
            has_lost_writes: node.lost_writes().is_some(),
            members: node.membership().cloned().unwrap_or_else(|| Membership::of_voters([])),
        }
    }

    /// Returns this node's first peer address.
    pub(super) fn address(&self) -> Option<String> {
        self.members.node(self.own)?.addresses.first().cloned()
    }

    /// Checks that the node at a member's address has not moved to another cluster. Recovering every survivor would
    /// create one cluster each.
    fn check_address(&self, endpoint: &str, other: ClusterId) -> Outcome {
        if self.members.nodes.iter().all(|node| node.client_address != endpoint) {
            return Ok(());
        }
        let text = format!("the node at {endpoint} now belongs to cluster {other}, possibly after a recovery");
        Err(Failure::new(Code::Configuration, text).hint(
            "To add this node to that cluster, start it with an empty directory and --join. To recover its data anyway, stop the other node and retry.",
        ))
    }

    /// Checks that the cluster cannot continue, and that no other node is a better source.
    fn check(&self, others: &LogEnds) -> Outcome {
        let can_vote = self.is_complete && !self.has_lost_writes;
        let is_left = |id: &NodeId| others.contains_key(id) || (*id == self.own && can_vote);
        let has_majority = |voters: &[NodeId]| 2 * voters.iter().filter(|id| is_left(id)).count() > voters.len();
        let voters: Vec<NodeId> = self.members.voters().collect();
        if has_majority(&voters) && (!self.members.is_joint() || has_majority(&self.members.outgoing)) {
            let left = voters.iter().filter(|id| is_left(id)).count();
            let text = format!("{left} of {} voters are left, which is a majority", voters.len());
            return Err(Failure::new(Code::Refused, text).hint(
                "Restart this node, and the cluster will continue without data loss. If that is not possible, stop the other nodes and retry.",
            ));
        }
        let Some((id, other, lead)) =
            others.iter().find_map(|(id, other)| Some((id, other, other.lead_over(&self.end)?)))
        else {
            return Ok(());
        };
        let hint = match self.end.lead_over(other) {
            None => "Restart this node and recover that one instead. If its data is unusable, stop it and retry.",
            Some(_) => {
                "This node is ahead in the other log, so recovering either one may lose acknowledged writes. \
                 Bring a majority back if you can. Otherwise stop both nodes, and recover the one whose writes matter more."
            }
        };
        Err(Failure::new(Code::Refused, format!("node {id} has {lead}")).hint(hint))
    }

    pub(super) fn table(&self, others: &LogEnds) -> String {
        let row = |id: NodeId, addresses: &[String]| {
            let (state, end) = match others.get(&id) {
                _ if id == self.own => ("this node", Some(self.end.main)),
                Some(other) => ("running", Some(other.main)),
                None => ("no response", None),
            };
            let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
            let term = end.map(|(term, _)| term.0);
            let index = end.map(|(_, index)| index.0);
            [id.to_string(), addresses.join(","), number(term), number(index), state.to_owned()]
        };
        let mut rows = vec![["ID", "PEERS", "LAST TERM", "LAST INDEX", "STATE"].map(str::to_owned)];
        rows.extend(self.members.nodes.iter().map(|node| row(node.id, &node.addresses)));
        text::columns(&rows)
    }

    pub(super) fn explain(&self, others: &LogEnds) -> String {
        let (term, index) = self.end.main;
        let damage = if self.is_complete { "" } else { " The next entry is damaged." };
        let mut lines = vec![
            format!("\nThe new cluster will contain everything up to index {index} in term {term}.{damage}"),
            "- This node's latest writes will take effect, even if they were never acknowledged.".to_owned(),
        ];
        if self.members.nodes.iter().any(|node| node.id != self.own && !others.contains_key(&node.id)) {
            let of_missing = [
                "- Writes held only by unreachable nodes will be lost, even if they were acknowledged.",
                "- If such a node still has its data, start it first so that the logs can be compared. If it is running, add its client address to --endpoints.",
                "- Never restart those nodes with their old data afterwards: a majority of them would revive the old cluster alongside the new one.",
            ];
            lines.extend(of_missing.map(str::to_owned));
        }
        if self.members.node(self.own).is_none() {
            lines.push("- This node was removed from its cluster and may be missing many later writes.".to_owned());
        }
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(term: u64, index: u64, store_index: u64) -> LogEnd {
        LogEnd { main: (Term(term), Index(index)), store: (Term(1), Index(store_index)) }
    }

    /// Returns the survey on node 1, whose log ends at index 9 in term 2, and whose store's ends at index 5.
    fn survey(voters: &[u64], is_complete: bool) -> Survey {
        let members = Membership::of_voters(voters.iter().map(|id| NodeId(*id)));
        Survey { own: NodeId(1), end: end(2, 9, 5), is_complete, has_lost_writes: false, members }
    }

    fn check(voters: &[u64], is_complete: bool, others: &[(u64, u64, u64)]) -> Outcome {
        let survey = survey(voters, is_complete);
        let remaining = |(id, term, index): &(u64, u64, u64)| (NodeId(*id), end(*term, *index, 5));
        let others = others.iter().map(remaining).collect();
        assert_eq!(survey.table(&others).lines().count(), voters.len() + 1);
        survey.check(&others)
    }

    #[test]
    fn only_a_cluster_without_a_majority_is_recovered() {
        for (voters, others) in [(&[1, 2, 3, 4, 5][..], &[(2, 2, 9)][..]), (&[1, 2], &[]), (&[1, 2, 3], &[])] {
            check(voters, true, others).unwrap();
        }
        for (voters, others) in [(&[1, 2, 3][..], &[(3, 1, 5)][..]), (&[1, 2], &[(2, 2, 9)]), (&[1], &[])] {
            let failure = check(voters, true, others).unwrap_err().to_string();
            assert!(failure.contains("which is a majority"), "{failure}");
        }
        // A node with damaged entries does not vote.
        check(&[1], false, &[]).unwrap();
        check(&[1, 2], false, &[(2, 2, 9)]).unwrap();
    }

    #[test]
    fn possible_loss_is_explained_if_nodes_are_missing() {
        let explain = |members: &[u64]| survey(members, false).explain(&BTreeMap::new());
        assert!(explain(&[1]).contains("is damaged") && !explain(&[1]).contains("will be lost"));
        assert!(explain(&[1, 2]).contains("will be lost") && !explain(&[1, 2]).contains("was removed"));
        assert!(explain(&[2, 3]).contains("was removed"));
    }

    #[test]
    fn node_with_the_latest_entries_is_recovered() {
        let voters = [1, 2, 3, 4, 5];
        check(&voters, true, &[(2, 1, 100)]).unwrap();
        for later in [(2, 2, 10), (2, 3, 1)] {
            let failure = check(&voters, true, &[later]).unwrap_err().to_string();
            assert!(failure.contains("more recent log") && failure.contains("0000000000000002"), "{failure}");
        }
    }

    #[test]
    fn node_that_is_behind_in_either_log_is_refused() {
        let check = |other| survey(&[1, 2, 3, 4, 5], true).check(&BTreeMap::from([(NodeId(2), other)]));
        check(end(2, 8, 4)).unwrap();
        for (other, log, hint) in [
            (end(2, 9, 6), "log of keys and users: it ends at index 6", "recover that one"),
            (end(2, 8, 6), "log of keys and users: it ends at index 6", "ahead in the other log"),
            (end(2, 10, 4), "log: it ends at index 10", "ahead in the other log"),
        ] {
            let failure = check(other).unwrap_err().to_string();
            assert!(failure.contains(log) && failure.contains(hint), "{failure}");
        }
    }
}
