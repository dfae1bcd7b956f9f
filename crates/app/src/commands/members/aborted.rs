//! Aborted membership changes: the reasons, and the next steps.

use coracle::client::pb;
use serde_json::{Value as Json, json};

use crate::common::node_state::id;

/// Reason for which a leader aborted a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AbortReason {
    /// This node did not respond.
    Silent(u64),
    /// This node responded, but its log made no progress.
    Stalled(u64),
    /// This node cannot keep up with the write load.
    TooSlow(u64),
    /// A majority of the new voters could not be reached.
    NoMajority,
    /// The leader that aborted the change no longer leads, or sends a reason that this version does not know.
    Unknown,
}

impl AbortReason {
    /// Returns why the last change to `node` was aborted, if the leader still remembers.
    pub(super) fn find(members: &pb::MembersResponse, node: u64) -> AbortReason {
        let last = members.called_off.iter().rev().find(|it| it.nodes.contains(&node));
        match last.map(|it| (it.reason.as_str(), it.blamed)) {
            Some(("silent", Some(blamed))) => AbortReason::Silent(blamed),
            Some(("stalled", Some(blamed))) => AbortReason::Stalled(blamed),
            Some(("too-slow", Some(blamed))) => AbortReason::TooSlow(blamed),
            Some(("no-majority", _)) => AbortReason::NoMajority,
            _ => AbortReason::Unknown,
        }
    }

    pub(super) fn text(self) -> String {
        match self {
            AbortReason::Silent(node) => {
                format!("node {} did not respond within --promotion-timeout", id(node))
            }
            AbortReason::Stalled(node) => {
                format!("node {} is responding, but its log made no progress within --promotion-timeout", id(node))
            }
            AbortReason::TooSlow(node) => format!("node {} cannot keep up with the write load", id(node)),
            AbortReason::NoMajority => "no majority of the new voters responded within --promotion-timeout".to_owned(),
            AbortReason::Unknown => "the change did not complete in time".to_owned(),
        }
    }

    /// Returns the steps that are necessary before the command can succeed.
    pub(super) fn remedy(self) -> String {
        match self {
            AbortReason::Silent(node) => {
                format!("Check that node {} is running and that its peers can reach its address", id(node))
            }
            AbortReason::Stalled(node) => {
                format!("Check node {}'s logs for the cause, such as a stalled or full disk", id(node))
            }
            AbortReason::TooSlow(node) => {
                format!("Give node {} a faster disk or network, or wait for the write load to drop", id(node))
            }
            AbortReason::NoMajority => {
                "Start the members that `coracle members` shows as silent, or remove one of them with `coracle leave`"
                    .to_owned()
            }
            AbortReason::Unknown => {
                "Check `coracle members` for silent or lagging members, and the previous leader's logs for the cause"
                    .to_owned()
            }
        }
    }
}

pub(super) fn as_json(called_off: &pb::CalledOff) -> Json {
    json!({
        "index": called_off.index,
        "nodes": called_off.nodes.iter().copied().map(id).collect::<Vec<_>>(),
        "reason": called_off.reason,
        "blamed": called_off.blamed.map(id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abort_reason_is_that_of_the_nodes_last_change() {
        let aborted = |node, reason: &str, blamed| pb::CalledOff {
            index: 7,
            nodes: vec![node],
            reason: reason.to_owned(),
            blamed,
        };
        let members = pb::MembersResponse {
            called_off: vec![
                aborted(4, "silent", Some(4)),
                aborted(4, "stalled", Some(4)),
                aborted(5, "no-majority", None),
            ],
            ..Default::default()
        };
        assert_eq!(AbortReason::find(&members, 4), AbortReason::Stalled(4));
        assert_eq!(AbortReason::find(&members, 5), AbortReason::NoMajority);
        assert_eq!(AbortReason::find(&members, 6), AbortReason::Unknown);
    }
}
