//! `coracle leave`: removes a member, and waits until the removal is complete.

use std::time::Duration;

use clap::Args;
use coracle::client::{Client, pb};
use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout};

use super::{aborted::AbortReason, ids, list::is_from_leader};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::id,
    out, parse,
};

const LEAVE_HELP: &str = "\
The command waits until the removal is committed. You can remove the leader too: it transfers leadership first.
The removed node keeps running but serves no data, so stop it afterwards.
`coracle join` adds it back, with the same ID if it still has its data directory and as a new node otherwise.

Example:
  coracle leave 7f3a          A name or a unique ID prefix from `coracle members`";

#[derive(Debug, Args)]
#[command(after_help = LEAVE_HELP)]
pub(crate) struct LeaveArgs {
    /// Member name, ID or unique ID prefix
    #[arg(value_name = "ID", value_parser = parse::member)]
    pub(crate) id: String,
}

/// Default timeout. It is longer than the time after which a leader aborts a change without progress.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// Polling interval for the member list.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn leave(cluster: &ClusterArgs, args: LeaveArgs) -> Outcome {
    let time_max = cluster.timeout_or(TIMEOUT_DEFAULT);
    let client = connect::client_within(cluster, time_max)?;
    let members = client.members().await?.members;
    let node = ids::find_in(&client, &members, &args.id).await?;
    client.leave(node).await.map_err(|error| with_hint(error.into(), node, &members))?;
    crate::commands::scope::warn_of_other_groups(&client).await;
    match timeout(time_max, watch(&client, node)).await {
        Ok(End::Removed) => {
            out::result(cluster, json!({ "id": id(node) }), format_args!("node {} has left the cluster", id(node)))
        }
        Ok(End::Aborted(reason)) => Err(aborted(node, reason)),
        Err(_) => Err(timed_out(node, time_max)),
    }
}

/// Adds a hint to a failure if the node is the last voter. Removing it would destroy the cluster, so that is always
/// rejected.
fn with_hint(failure: Failure, node: u64, members: &[pb::Member]) -> Failure {
    let is_last = !members.iter().any(|member| member.node_id != node && member.role() == Some(pb::MemberRole::Voter));
    if failure.code != Code::Refused || !is_last {
        return failure;
    }
    failure.hint(
        "This is the last voter; add another with `coracle join` first. To delete the whole cluster, stop the node and delete its data.",
    )
}

fn aborted(node: u64, reason: AbortReason) -> Failure {
    let node = id(node);
    let text = format!("membership change aborted, node {node} stays a voter: {}", reason.text());
    Failure::new(Code::Refused, text).hint(format!("{}. Then retry `coracle leave {node}`.", reason.remedy()))
}

fn timed_out(node: u64, time_max: Duration) -> Failure {
    let text = format!("node {} has still not been removed after {time_max:?}", id(node));
    Failure::new(Code::Unavailable, text).hint(
        "A majority of the remaining voters and all promotable members must be up; check with `coracle members`. The change is still in progress. Retry if the leader aborts it after --promotion-timeout.",
    )
}

/// The membership change's outcome.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Removed,
    /// The leader aborted the change, and the node stays a voter.
    Aborted(AbortReason),
}

/// Observations from leaders' responses.
#[derive(Debug, Default)]
struct Seen {
    /// Last term in which the node was retiring.
    retiring: Option<u64>,
    /// Term and last log index in the first response without the node.
    absent: Option<(u64, u64)>,
}

/// Waits until the node's removal is committed, or the change is aborted.
async fn watch(client: &Client, node: u64) -> End {
    let mut seen = Seen::default();
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        // A leader that removes itself transfers leadership, and there is no response in the meantime.
        if let Ok(members) = client.members().await
            && is_from_leader(&members)
            && let Some(end) = end_of_change(&members, node, &mut seen)
        {
            return end;
        }
        sleep_until(next).await;
    }
}

/// Returns the outcome, if the response shows one. Updates `seen`.
///
/// A new membership takes effect before it is committed. Until then the cluster may still need the removed node, which
/// must not be stopped.
fn end_of_change(members: &pb::MembersResponse, node: u64, seen: &mut Seen) -> Option<End> {
    let find = |id| members.members.iter().find(|member| member.node_id == id);
    let Some(member) = find(node) else {
        // This leader has not joined the key-value store beside its typed state machine, which may still need the node.
        if find(members.node_id).is_some_and(|leader| leader.role() == Some(pb::MemberRole::Promotable)) {
            return None;
        }
        let since = seen.absent.filter(|(term, _)| *term == members.term);
        let (_, index) = *seen.absent.insert(since.unwrap_or((members.term, members.last_index)));
        return (members.commit_index >= index).then_some(End::Removed);
    };
    seen.absent = None;
    match (member.role(), seen.retiring) {
        (Some(pb::MemberRole::Retiring), _) => seen.retiring = Some(members.term),
        // An older leader may not have the change.
        (Some(pb::MemberRole::Voter), Some(term)) if members.term >= term => {
            return Some(End::Aborted(AbortReason::find(members, node)));
        }
        _ => {}
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(role: Option<&str>, term: u64, last_index: u64, commit_index: u64) -> pb::MembersResponse {
        let member = |role: &str| pb::Member { node_id: 4, role: role.to_owned(), ..Default::default() };
        let members = role.map(member).into_iter().collect();
        pb::MembersResponse { term, last_index, commit_index, members, ..Default::default() }
    }

    #[test]
    fn leave_ends_when_the_removal_is_committed() {
        let mut seen = Seen::default();
        assert_eq!(end_of_change(&members(Some("retiring"), 1, 5, 5), 4, &mut seen), None);
        assert_eq!(end_of_change(&members(None, 1, 7, 6), 4, &mut seen), None, "the removal is not committed");
        assert_eq!(end_of_change(&members(None, 2, 8, 7), 4, &mut seen), None, "a new leader has to commit it again");
        assert_eq!(end_of_change(&members(None, 2, 9, 8), 4, &mut seen), Some(End::Removed));
    }

    #[test]
    fn c38_leave_ignores_a_leader_that_has_not_joined_the_store() {
        let from_leader = |role| pb::MembersResponse { node_id: 4, ..members(Some(role), 1, 5, 5) };
        assert_eq!(end_of_change(&from_leader("promotable"), 3, &mut Seen::default()), None);
        assert_eq!(end_of_change(&from_leader("voter"), 3, &mut Seen::default()), Some(End::Removed));
    }

    #[test]
    fn leave_reports_an_aborted_change() {
        let mut seen = Seen::default();
        assert_eq!(
            end_of_change(&members(Some("voter"), 1, 5, 5), 4, &mut seen),
            None,
            "an older leader has no change"
        );
        assert_eq!(end_of_change(&members(Some("retiring"), 2, 5, 5), 4, &mut seen), None);
        assert_eq!(end_of_change(&members(Some("voter"), 1, 5, 5), 4, &mut seen), None);
        let mut end = members(Some("voter"), 2, 6, 6);
        assert_eq!(end_of_change(&end, 4, &mut seen), Some(End::Aborted(AbortReason::Unknown)));
        let reason = "no-majority".to_owned();
        end.called_off.push(pb::CalledOff { index: 6, nodes: vec![4], reason, blamed: None });
        assert_eq!(end_of_change(&end, 4, &mut seen), Some(End::Aborted(AbortReason::NoMajority)));
    }

    #[test]
    fn removal_of_the_last_voter_has_a_hint() {
        let member = |node_id, role: &str| pb::Member { node_id, role: role.to_owned(), ..Default::default() };
        let text = |code, members: &[pb::Member]| with_hint(Failure::new(code, "no"), 4, members).to_string();
        let last = [member(4, "voter"), member(5, "learner")];
        assert!(text(Code::Refused, &last).contains("coracle join"));
        assert_eq!(text(Code::Unavailable, &last), "no");
        assert_eq!(text(Code::Refused, &[member(4, "voter"), member(5, "voter")]), "no");
    }

    #[test]
    fn failed_change_has_a_hint() {
        let failure = aborted(4, AbortReason::NoMajority);
        let text = failure.to_string();
        assert!(failure.code == Code::Refused && text.contains("coracle leave 0000000000000004"), "{text}");
        assert!(text.contains("no majority") && text.contains("coracle members"), "{text}");
        let failure = timed_out(4, Duration::from_secs(10));
        assert!(failure.code == Code::Unavailable && failure.to_string().contains("promotable"), "{failure}");
    }
}
