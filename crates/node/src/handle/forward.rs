//! Runs administrative operations on the leader, from any node and across elections.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{MembershipChange, NodeId, RejectReason, Status};
use coracle_replica::{JoinRefusal, JoinRole, RequestError, Wire};
use coracle_transport::links::Backoff;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::{member_requests::Recipient, shared_state::MembershipState},
    handle::{Group, MemberRequestError},
};

/// Minimum time for which an operation waits for a leader. Slow elections extend it.
const ELECTION_WAIT_MIN: Duration = Duration::from_secs(10);
/// Minimum time for which an operation is retried while the leader is busy with another change or transfer.
const BUSY_WAIT_MIN: Duration = Duration::from_secs(3);
/// Timeout for one attempt. A transfer gives each target up to the maximum election timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Backoff bounds between attempts.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(200);

/// An operation that only the leader can perform. All are safe to retry. New variants go last, because their position
/// is their wire tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Answered with the node ID and the index of a membership that includes the node.
    Join { address: String, role: JoinRole },
    /// Answered with the change's index. With `is_repeat`, an earlier attempt may already have removed the nodes.
    Change { change: MembershipChange, is_repeat: bool },
    /// Answered with the new leader. Without a target, any leader but `from` will do.
    Transfer { to: Option<NodeId>, from: NodeId },
    /// Answered with the member's promotion result, if there is one yet.
    Promotion { id: NodeId },
    /// Replaces the archive record if it is still `old`.
    ArchiveRecord { old: Bytes, new: Bytes },
}

impl Wire for Operation {}

/// The reason an [`Operation`] failed. New variants go last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Failure {
    /// The operation had no effect.
    Rejected(#[serde(with = "rejection")] RejectReason),
    /// The operation may or may not take effect.
    Unknown,
    /// The node to add did not respond, for this reason.
    Unreachable(String),
    Refused(JoinRefusal),
    /// No voter can take over.
    Nobody,
    /// The transfer target did not take over.
    NotTakenOver,
    /// A third node became leader during the transfer.
    OtherLeader,
    NotMember(NodeId),
    /// The transfer target has this role.
    NotVoter(NodeId, String),
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        match error {
            RequestError::Rejected(reason) => Failure::Rejected(reason),
            _ => Failure::Unknown,
        }
    }
}

/// The leader's response to an [`Operation`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Answer<T>(pub(crate) Result<T, Failure>);

impl<T: Serialize + DeserializeOwned> Wire for Answer<T> {}

/// Retry state of one call.
pub(crate) struct Attempts {
    /// Deadline for retrying while there is no leader.
    until: Instant,
    /// Deadline for retrying while the leader is busy. Set on the first such rejection.
    busy_until: Option<Instant>,
    busy_wait: Duration,
    backoff: Backoff,
    /// Whether an attempt has had an unknown outcome.
    pub(crate) may_have_effect: bool,
}

impl Attempts {
    pub(crate) fn new(node: &Group) -> Attempts {
        let election = node.shared.options.replica.raft.election_timeout_max.min(Duration::from_secs(3600));
        Attempts {
            until: Instant::now() + ELECTION_WAIT_MIN.max(10 * election),
            busy_until: None,
            busy_wait: BUSY_WAIT_MIN.max(3 * election),
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX),
            may_have_effect: false,
        }
    }

    /// Waits before the next attempt, or returns the call's final error.
    pub(crate) async fn retry(&mut self, node: &Group, failure: Failure) -> Result<(), Failure> {
        self.may_have_effect |= failure == Failure::Unknown;
        let now = Instant::now();
        let until = match &failure {
            // The error names a leader only if it runs an older version.
            Failure::Rejected(RejectReason::NotLeader { leader: Some(_) }) => now,
            Failure::Rejected(RejectReason::NotLeader { .. } | RejectReason::NoQuorum | RejectReason::Stopped)
            | Failure::Unknown => self.until,
            Failure::Rejected(RejectReason::ChangeInProgress | RejectReason::Busy) | Failure::OtherLeader => {
                *self.busy_until.get_or_insert(now + self.busy_wait)
            }
            _ => return Err(failure),
        };
        if now < until && node.is_running() && !node.is_removed() {
            sleep(self.backoff.next_wait()).await;
            return Ok(());
        }
        Err(match failure {
            _ if self.may_have_effect => Failure::Unknown,
            _ if !node.is_running() => Failure::Rejected(RejectReason::Stopped),
            // The leader has stopped, not this node.
            Failure::Rejected(RejectReason::Stopped) => no_leader(),
            failure => failure,
        })
    }
}

impl Group {
    /// Makes one attempt at `operation`: runs `local` if this node is the leader, and asks the leader otherwise.
    pub(crate) async fn on_leader<T: Serialize + DeserializeOwned>(
        &self,
        operation: &Operation,
        local: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        if !self.is_running() {
            return Err(Failure::Rejected(RejectReason::Stopped));
        }
        let leader = self.raft_status().leader.ok_or_else(no_leader)?;
        let result = if leader == self.id() {
            timeout(ATTEMPT_TIMEOUT, local).await.unwrap_or(Err(Failure::Unknown))
        } else {
            let mut status = self.shared.status.clone();
            let asked = tokio::select! {
                biased;
                asked = self.ask(leader, Recipient::Node, operation.encode(), ATTEMPT_TIMEOUT) => asked,
                // A deposed leader may never respond.
                _ = status.wait_for(|status| status.leader != Some(leader)) => return Err(Failure::Unknown),
            };
            match asked {
                Ok(answer) if !answer.is_empty() => Answer::decode(&answer).map_or(Err(Failure::Unknown), |it| it.0),
                Err(MemberRequestError::TimedOut { .. }) => Err(Failure::Unknown),
                // The leader does not respond to removed nodes either.
                _ if self.is_removed() => Err(no_leader()),
                _ => return Err(Failure::Rejected(RejectReason::NotLeader { leader: Some(leader) })),
            }
        };
        match result {
            Err(Failure::Rejected(RejectReason::NotLeader { .. })) => Err(no_leader()),
            result => result,
        }
    }

    /// Returns the status if this node is the leader.
    pub(crate) fn leader_status(&self) -> Result<Arc<Status>, Failure> {
        let status = self.raft_status();
        if status.leader == Some(status.id) { Ok(status) } else { Err(no_leader()) }
    }

    /// Waits up to an election timeout for this node's status to satisfy `is_reached`.
    pub(crate) async fn await_status(&self, is_reached: impl Fn(&Status) -> bool) {
        let mut status = self.shared.status.clone();
        let limit = self.shared.options.replica.raft.election_timeout_max;
        let _ = timeout(limit, status.wait_for(|status| is_reached(status))).await;
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.shared.state.membership() == MembershipState::Removed
    }
}

pub(crate) fn no_leader() -> Failure {
    Failure::Rejected(RejectReason::NotLeader { leader: None })
}

/// Describes a `NotLeader` error, which a caller sees only if its request could not be forwarded.
pub(crate) fn describe_not_leader(leader: Option<NodeId>) -> String {
    match leader {
        Some(leader) => format!(
            "this node is not the leader, and leader {leader} does not accept forwarded requests; upgrade it, or make the call there"
        ),
        None => "no leader is available: this node cannot reach a quorum, or is no longer a member".to_owned(),
    }
}

/// Wire format for [`RejectReason`], which contains static strings.
mod rejection {
    use coracle_core::RejectReason;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// The core's reasons for rejecting a membership.
    const INVALID: [&str; 6] = [
        "a node is listed more than once",
        "a node to remove is not a member",
        "a node must be a voter or a learner",
        "at least one voter must remain",
        "a member with this ID has a different incarnation",
        "the node records exceed 256 KiB",
    ];

    #[derive(Serialize, Deserialize)]
    enum Rejection {
        NotLeader,
        Busy,
        NoSpace,
        Stopped,
        NoQuorum,
        ChangeInProgress,
        Invalid(String),
    }

    pub(super) fn serialize<S: Serializer>(reason: &RejectReason, serializer: S) -> Result<S::Ok, S::Error> {
        let rejection = match reason {
            RejectReason::NotLeader { .. } => Rejection::NotLeader,
            RejectReason::Busy => Rejection::Busy,
            RejectReason::NoSpace => Rejection::NoSpace,
            RejectReason::Stopped => Rejection::Stopped,
            RejectReason::NoQuorum => Rejection::NoQuorum,
            RejectReason::ChangeInProgress => Rejection::ChangeInProgress,
            RejectReason::Membership { why } => Rejection::Invalid((*why).to_owned()),
            other => Rejection::Invalid(other.to_string()),
        };
        rejection.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RejectReason, D::Error> {
        Ok(match Rejection::deserialize(deserializer)? {
            Rejection::NotLeader => RejectReason::NotLeader { leader: None },
            Rejection::Busy => RejectReason::Busy,
            Rejection::NoSpace => RejectReason::NoSpace,
            Rejection::Stopped => RejectReason::Stopped,
            Rejection::NoQuorum => RejectReason::NoQuorum,
            Rejection::ChangeInProgress => RejectReason::ChangeInProgress,
            Rejection::Invalid(text) => {
                let known = INVALID.into_iter().find(|why| *why == text);
                RejectReason::Membership { why: known.unwrap_or("the leader rejected it") }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::Index;

    use super::*;
    use crate::tests::record;

    #[test]
    fn operations_and_answers_keep_their_bytes() {
        let transfer = Operation::Transfer { to: None, from: NodeId(7) };
        assert_eq!(transfer.encode()[1..], [2, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        let busy = Answer::<Index>(Err(Failure::Rejected(RejectReason::ChangeInProgress)));
        assert_eq!(busy.encode()[1..], [1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0]);
    }

    #[test]
    fn mutated_operations_and_answers_never_decode_as_the_original() {
        let change = MembershipChange { set: vec![record(3)], remove: vec![NodeId(4)] };
        let operation = Operation::Change { change, is_repeat: true };
        let failure = Failure::Rejected(RejectReason::Membership { why: "at least one voter must remain" });
        let is_operation = |bytes: &[u8]| Operation::decode(bytes).is_ok_and(|decoded| decoded == operation);
        let is_answer = |bytes: &[u8]| Answer::<Index>::decode(bytes).is_ok_and(|it| it.0 == Err(failure.clone()));
        type Check<'a> = &'a dyn Fn(&[u8]) -> bool;
        let cases: [(_, Check<'_>); 2] =
            [(operation.encode(), &is_operation), (Answer::<Index>(Err(failure.clone())).encode(), &is_answer)];
        for (bytes, is_original) in cases {
            assert!(is_original(&bytes));
            for at in 0..bytes.len() {
                assert!(!is_original(&bytes[..at]));
                for flipped in 1..=u8::MAX {
                    let mut mutated = bytes.to_vec();
                    mutated[at] ^= flipped;
                    assert!(!is_original(&mutated), "byte {at}");
                }
            }
        }
    }
}
