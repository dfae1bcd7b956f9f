//! Waits until a state machine has applied an entry: on this node, or on another member.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::{ClusterId, GroupId, Index, NodeId};
use coracle_replica::{Consistency, Input, Reply, RequestError, RequestId};
use coracle_transport::links::Backoff;
use tokio::time::{sleep, timeout};

use crate::Node;

/// Marks the requests that are read barriers. The counter of the other requests never gets this far.
pub(crate) const BARRIER: u64 = 1 << 62;

/// Backoff bounds for polling another member.
const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Returns whether a query is a read barrier, which the state machine does not receive.
pub(crate) fn is_barrier(request: RequestId) -> bool {
    request.0 & BARRIER != 0
}

/// Error from waiting for a member to apply an entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppliedError {
    /// The command was not acknowledged.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The entry is committed, but the member did not apply it in time.
    #[error("timed out waiting for node {member} to apply index {index}: {reason}")]
    TimedOut {
        /// The member.
        member: NodeId,
        /// The entry's index.
        index: Index,
        /// The member's last known state.
        reason: String,
    },
}

impl Node {
    /// Waits until this node has applied every command that any node acknowledged before the call, and returns the index it has reached.
    /// Afterwards, [`Consistency::Stale`] queries see those commands without a network round trip.
    ///
    /// # Errors
    /// Fails if the node cannot reach a leader that has a quorum.
    pub async fn read_barrier(&self) -> Result<Index, RequestError> {
        let id = RequestId(self.next_request().0 | BARRIER);
        let barrier = Input::Query { request: id, query: Bytes::new(), consistency: Consistency::Linearizable };
        self.submit_as(id, barrier).await.map(|reply| reply.index)
    }

    /// Like [`Node::propose`], but also waits up to `deadline` for `member` to apply the command.
    ///
    /// # Errors
    /// Returns [`AppliedError::Request`] if the proposal fails, and [`AppliedError::TimedOut`] if the command took effect but the member did not apply it in time.
    pub async fn propose_applied_on(
        &self,
        member: NodeId,
        command: impl Into<Bytes>,
        deadline: Duration,
    ) -> Result<Reply, AppliedError> {
        let reply = self.propose(command).await?;
        self.wait_until_applied(member, reply.index, deadline).await?;
        Ok(reply)
    }

    /// Waits up to `deadline` for `member`, which may be this node, to apply the entry at `index`.
    /// Other members are polled, using a new connection each time.
    ///
    /// # Errors
    /// Returns [`AppliedError::TimedOut`] if the member does not apply the entry in time, does not respond, or runs version 0.1.0.
    pub async fn wait_until_applied(
        &self,
        member: NodeId,
        index: Index,
        deadline: Duration,
    ) -> Result<(), AppliedError> {
        let mut reason = "no response yet".to_owned();
        let applied = async {
            if member == self.id() {
                reason = "its state machine is behind".to_owned();
                let mut status = self.shared.status.clone();
                let has_applied = status.wait_for(|status| status.applied_index >= index).await.is_ok();
                if !has_applied {
                    reason = "it has stopped".to_owned();
                }
                return has_applied;
            }
            let mut backoff = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
            loop {
                match self.ask_applied(member).await {
                    Ok(applied) if applied >= index => return true,
                    Ok(applied) => reason = format!("its applied index is {applied}"),
                    Err(error) => reason = error,
                }
                sleep(backoff.next_wait()).await;
            }
        };
        match timeout(deadline, applied).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(AppliedError::TimedOut { member, index, reason }),
        }
    }

    /// Asks another member for the last index that it has applied.
    async fn ask_applied(&self, member: NodeId) -> Result<Index, String> {
        let state = &self.shared.state;
        let cluster = state.bootstrap.cluster().ok_or("this node does not belong to a cluster")?;
        let question = AppliedQuestion { group: state.group(), cluster, member }.encode();
        let mut reason = "it is not a member".to_owned();
        for address in state.possible_addresses(member) {
            match self.shared.transport.ask(&address, question.clone()).await {
                Ok(answer) => match decode_answer(&answer) {
                    Some(applied) => return Ok(applied),
                    None => reason = "it is not ready, or its version does not support this request".to_owned(),
                },
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }
}

/// Question for the last index that a member has applied. Its first byte distinguishes it from the questions of a bootstrap, which begin with their version.
/// Versions without this question send an empty answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedQuestion {
    pub(crate) group: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) member: NodeId,
}

impl AppliedQuestion {
    const MARK: u8 = 0xa1;
    const LEN: usize = 25;

    fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(Self::LEN);
        out.put_u8(Self::MARK);
        [self.group.0, self.cluster.0, self.member.0].into_iter().for_each(|number| out.put_u64_le(number));
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<AppliedQuestion> {
        if bytes.len() != Self::LEN || bytes.get_u8() != Self::MARK {
            return None;
        }
        let (group, cluster, member) = (bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le());
        Some(AppliedQuestion { group: GroupId(group), cluster: ClusterId(cluster), member: NodeId(member) })
    }
}

pub(crate) fn encode_answer(applied: Index) -> Bytes {
    Bytes::copy_from_slice(&applied.0.to_le_bytes())
}

fn decode_answer(answer: &[u8]) -> Option<Index> {
    answer.try_into().ok().map(|bytes| Index(u64::from_le_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use coracle_replica::{Inquiry, Wire};

    use super::*;

    #[test]
    fn a_question_for_the_applied_index_is_no_question_of_a_bootstrap() {
        let question = AppliedQuestion { group: GroupId(1), cluster: ClusterId(2), member: NodeId(3) };
        let bytes = question.encode();
        assert_eq!(AppliedQuestion::decode(&bytes), Some(question));
        assert!(Inquiry::decode(&bytes).is_err());
        for len in 0..bytes.len() {
            assert_eq!(AppliedQuestion::decode(&bytes[..len]), None);
        }
        let mut other = bytes.to_vec();
        other[0] = 2;
        assert_eq!(AppliedQuestion::decode(&other), None);
    }

    #[test]
    fn an_answer_with_another_length_is_ignored() {
        assert_eq!(decode_answer(&encode_answer(Index(7))), Some(Index(7)));
        assert_eq!((decode_answer(&[]), decode_answer(&[0; 9])), (None, None));
    }
}
