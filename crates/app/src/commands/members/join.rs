//! `coracle join`: adds a node to the cluster, and waits until it is a voter.

use std::time::Duration;

use clap::Args;
use coracle::{
    client::{Client, ClusterError, Refusal, RefusalKind, pb},
    level::internal::Backoff,
    transport::Address,
};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{aborted::AbortReason, list::is_from_leader};
use crate::{
    commands::progress,
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        node_state::id,
        out, parse,
    },
};

const JOIN_HELP: &str = "\
Start the node with `coracle serve ADDRESS --standby`, before or after running this command.
The command waits until the node has caught up and become a voter. If it does not catch up in time, the change is aborted and the node stays a learner.
The command is safe to repeat, and also promotes an existing learner to voter.

Examples:
  coracle join /ip4/10.0.0.4/tcp/9490
  coracle join /ip4/10.0.0.4/tcp/9490 --learner
  coracle join /ip4/10.0.0.4/tcp/9490 --timeout 10m";

#[derive(Debug, Args)]
#[command(after_help = JOIN_HELP)]
pub(crate) struct JoinArgs {
    /// Peer address of the new node, such as /ip4/10.0.0.4/tcp/9490
    #[arg(value_name = "ADDRESS", value_parser = parse::address)]
    pub(crate) address: Address,
    /// Add the node as a learner, which replicates the log but does not vote
    #[arg(long)]
    pub(crate) learner: bool,
}

/// Default timeout. A new node has to catch up.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// Pauses between attempts to add a node that is not responding yet.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Interval between requests for the node's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

pub(crate) async fn join(cluster: &ClusterArgs, args: JoinArgs) -> Outcome {
    let timeout = cluster.timeout_or(TIMEOUT_DEFAULT);
    let client = connect::client_within(cluster, timeout)?;
    let deadline = Instant::now() + timeout;
    let progress = progress::bar("{spinner} {msg}");
    let node = request_join(&client, &args, deadline, &progress).await?;
    let mut seen = Seen::Nothing;
    let watched = watch(&client, node, args.learner, &mut seen, &progress);
    let end = timeout_at(deadline, watched).await;
    progress.finish_and_clear();
    crate::commands::scope::warn_of_other_groups(&client).await;
    match end {
        Ok(End::Joined { is_voter }) => {
            let member = json!({ "id": id(node), "role": role(!is_voter) });
            out::result(cluster, member, joined(node, is_voter, args.learner))
        }
        Ok(End::Aborted(reason)) => Err(aborted(node, reason, &args)),
        Ok(End::Removed) => {
            let text = format!("node {} was removed before it became a {}", id(node), role(args.learner));
            Err(Failure::new(Code::Refused, text)
                .hint("A concurrent `coracle leave` removed it. Run this command again to add it back."))
        }
        Err(_) => Err(timed_out(node, &seen, timeout)),
    }
}

fn role(learner: bool) -> &'static str {
    if learner { "learner" } else { "voter" }
}

fn joined(node: u64, is_voter: bool, learner: bool) -> String {
    let note = if is_voter && learner { "; --learner does not demote an existing voter" } else { "" };
    format!("node {} is a {}{note}", id(node), role(!is_voter))
}

/// Asks the cluster to add the node, retrying while the node is unreachable: it may still be starting.
async fn request_join(client: &Client, args: &JoinArgs, deadline: Instant, progress: &ProgressBar) -> Outcome<u64> {
    let mut backoff = Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
    loop {
        match client.join(&args.address.to_string(), args.learner).await {
            Err(ClusterError::Refused(refusal))
                if refusal.kind == RefusalKind::Unreachable
                    && !is_wrong_port(&refusal)
                    && Instant::now() + RETRY_PAUSE_MAX < deadline =>
            {
                progress.set_message(crate::common::text::printable(refusal.reason));
                progress.tick();
                sleep(backoff.next_pause()).await;
            }
            joined => return Ok(joined?),
        }
    }
}

/// The membership change's outcome.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The node is a member. It is a voter or will be one, or it is a learner.
    Joined { is_voter: bool },
    /// The leader aborted the promotion, and the node stays a learner.
    Aborted(AbortReason),
    /// The node is no longer a member.
    Removed,
}

/// The node's latest progress.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Nothing,
    /// The node has the log up to `index`, and the leader up to `last`.
    CaughtUp {
        index: u64,
        last: u64,
    },
}

/// Waits until the node has joined, or will not join.
async fn watch(client: &Client, node: u64, learner: bool, seen: &mut Seen, progress: &ProgressBar) -> End {
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        // There is no response during a leader change.
        if let Ok(members) = client.members().await
            && is_from_leader(&members)
            && let Some(end) = end_of_change(&members, node, learner, seen)
        {
            return end;
        }
        if let Seen::CaughtUp { index, last } = seen {
            progress.set_message(format!("node {} has caught up to index {index} of {last}", id(node)));
        }
        progress.tick();
        sleep_until(next).await;
    }
}

/// Returns the outcome, if the response shows one. Updates `seen`.
fn end_of_change(members: &pb::MembersResponse, node: u64, learner: bool, seen: &mut Seen) -> Option<End> {
    let Some(member) = members.members.iter().find(|member| member.node_id == node) else {
        return (*seen != Seen::Nothing).then_some(End::Removed);
    };
    *seen = Seen::CaughtUp { index: member.match_index.unwrap_or(0), last: members.last_index };
    match member.role() {
        Some(pb::MemberRole::Promotable) => learner.then_some(End::Joined { is_voter: true }),
        Some(pb::MemberRole::Learner) if learner => Some(End::Joined { is_voter: false }),
        Some(pb::MemberRole::Learner) => Some(End::Aborted(AbortReason::find(members, node))),
        _ => Some(End::Joined { is_voter: true }),
    }
}

fn aborted(node: u64, reason: AbortReason, args: &JoinArgs) -> Failure {
    let node = id(node);
    let text = format!("membership change aborted, node {node} stays a learner: {}", reason.text());
    let address = &args.address;
    Failure::new(Code::Refused, text).hint(format!(
        "{}. Then retry `coracle join {address}`, or remove the node with `coracle leave {node}`.",
        reason.remedy()
    ))
}

fn timed_out(node: u64, seen: &Seen, timeout: Duration) -> Failure {
    let progress = match seen {
        Seen::CaughtUp { index, last } => format!("it has caught up to index {index} of {last}"),
        Seen::Nothing => "no leader reported its progress".to_owned(),
    };
    let text = format!("node {} is still not a voter after {timeout:?}: {progress}", id(node));
    Failure::new(Code::Unavailable, text)
        .hint("The node is a member and keeps catching up. Follow its progress with `coracle members`, or retry with a longer --timeout.")
}

/// Returns whether a join was refused because the address is not a peer port, so that retrying is pointless. Released
/// nodes send no code for this case, so their phrases are part of the protocol.
fn is_wrong_port(refusal: &Refusal) -> bool {
    ["does not speak", "speaks another protocol"].iter().any(|phrase| refusal.reason.contains(phrase))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(role: Option<&str>, learner: bool) -> (Option<End>, Seen) {
        end_after(Seen::Nothing, role, learner)
    }

    fn end_after(mut seen: Seen, role: Option<&str>, learner: bool) -> (Option<End>, Seen) {
        let member =
            |role: &str| pb::Member { node_id: 4, role: role.to_owned(), match_index: Some(5), ..Default::default() };
        let members = role.map(member).into_iter().collect();
        let response = pb::MembersResponse { last_index: 9, members, ..Default::default() };
        (end_of_change(&response, 4, learner, &mut seen), seen)
    }

    #[test]
    fn join_waits_until_the_node_votes_or_the_change_ends() {
        assert_eq!(end(Some("promotable"), false), (None, Seen::CaughtUp { index: 5, last: 9 }));
        assert_eq!(end(Some("voter"), false).0, Some(End::Joined { is_voter: true }));
        assert_eq!(end(Some("learner"), false).0, Some(End::Aborted(AbortReason::Unknown)));
        assert_eq!(end(None, false), (None, Seen::Nothing));
        assert_eq!(end_after(Seen::CaughtUp { index: 1, last: 9 }, None, false).0, Some(End::Removed));
    }

    #[test]
    fn join_of_a_learner_ends_at_once() {
        for (role, is_voter) in [("learner", false), ("promotable", true), ("voter", true)] {
            assert_eq!(end(Some(role), true).0, Some(End::Joined { is_voter }), "{role}");
        }
    }

    #[test]
    fn join_as_learner_reports_an_existing_voter() {
        assert_eq!(joined(4, true, false), "node 0000000000000004 is a voter");
        assert_eq!(joined(4, false, true), "node 0000000000000004 is a learner");
        assert!(joined(4, true, true).starts_with("node 0000000000000004 is a voter; "));
    }

    #[test]
    fn failed_change_has_a_hint() {
        let address = "/memory/4".parse().unwrap();
        let failure = aborted(4, AbortReason::Stalled(4), &JoinArgs { address, learner: false });
        let text = failure.to_string();
        assert!(failure.code == Code::Refused && text.contains("coracle leave 0000000000000004"), "{text}");
        assert!(text.contains("made no progress") && text.contains("coracle join /memory/4"), "{text}");
        let failure = timed_out(4, &Seen::CaughtUp { index: 5, last: 9 }, Duration::from_secs(60));
        let text = failure.to_string();
        assert!(failure.code == Code::Unavailable && text.contains("index 5 of 9"), "{text}");
    }
}
