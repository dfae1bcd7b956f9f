//! Communication with other members: applied indexes, application requests and metadata.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{Index, NodeId, Status};
use coracle_replica::{Consistency, Input, Reply, RequestError};
use coracle_transport::links::Backoff;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use crate::{
    cluster::{
        applied::{MemberQuestion, decode_answer},
        member_requests::{ANSWER_TIMEOUT, Answering, Handler, MemberRequest, Progress, Recipient},
        metadata::{MetadataError, check},
        request_header::Tag,
    },
    handle::Group,
};

/// Backoff bounds for polling another member.
const APPLIED_POLL_MIN: Duration = Duration::from_millis(5);
const APPLIED_POLL_MAX: Duration = Duration::from_millis(200);
/// Backoff bounds for polling the member for its response.
const RESPONSE_POLL_MIN: Duration = Duration::from_millis(2);
const RESPONSE_POLL_MAX: Duration = Duration::from_millis(100);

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

/// Error from [`Group::ask_member`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberRequestError {
    /// The member is still starting, or its application has not called [`Group::answer_members`]. The request had no
    /// effect.
    #[error("node {member} does not accept requests from other members")]
    Unsupported {
        /// The member.
        member: NodeId,
    },
    /// No response arrived in time. The request may still have been processed, for example just before the member
    /// restarted.
    #[error("request to node {member} timed out: {reason}")]
    TimedOut {
        /// The member.
        member: NodeId,
        /// The last known cause.
        reason: String,
    },
}

impl Group {
    /// Waits until this node has applied every command that any node acknowledged before the call, and returns the
    /// index it has reached. Afterwards, [`Consistency::Stale`] queries see those commands without a network round
    /// trip.
    ///
    /// # Errors
    /// Fails if the node cannot reach a leader that has a quorum.
    pub async fn read_barrier(&self) -> Result<Index, RequestError> {
        let barrier = |request| Input::Barrier { request, consistency: Consistency::Linearizable };
        self.submit(barrier).await.map(|reply| reply.index)
    }

    /// Like [`Group::propose`], but also waits up to `deadline` for `member` to apply the command.
    ///
    /// # Errors
    /// Returns [`AppliedError::Request`] if the proposal fails, and [`AppliedError::TimedOut`] if the command took
    /// effect but the member did not apply it in time.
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
    /// Returns [`AppliedError::TimedOut`] if the member does not apply the entry in time, or does not respond.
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
            let mut backoff = Backoff::new(APPLIED_POLL_MIN, APPLIED_POLL_MAX);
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

    /// Asks another member for its applied index.
    pub(super) async fn ask_applied(&self, member: NodeId) -> Result<Index, String> {
        let state = &self.shared.state;
        let cluster = state.bootstrap.cluster().ok_or("this node does not belong to a cluster")?;
        let question = MemberQuestion { group: state.group(), cluster, member }.encode(Tag::Applied);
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

    /// Installs a handler for requests that other members send with [`Group::ask_member`]. Its futures run on the
    /// current runtime.
    ///
    /// If the handler captures a clone of this node, the node keeps running until [`Group::shutdown`].
    pub fn answer_members<F>(&self, answer: impl Fn(Bytes) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |request: Bytes| -> Answering { Box::pin(answer(request)) });
        self.shared.state.member_requests.set_handler(Recipient::Application, handler, Handle::current());
    }

    /// Sends a request to the application on another member and returns its response. Waits up to `deadline`, capped at
    /// one minute. Requests and responses must each be smaller than 1 MiB.
    ///
    /// A member that restarts in the meantime may process the request twice.
    ///
    /// # Errors
    /// Returns [`MemberRequestError::Unsupported`] if the request definitely had no effect, and
    /// [`MemberRequestError::TimedOut`] if it may have been processed.
    pub async fn ask_member(
        &self,
        member: NodeId,
        request: impl Into<Bytes>,
        deadline: Duration,
    ) -> Result<Bytes, MemberRequestError> {
        self.ask(member, Recipient::Application, request.into(), deadline).await
    }

    /// Sends a request to another member, and polls for the response.
    pub(crate) async fn ask(
        &self,
        member: NodeId,
        recipient: Recipient,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, MemberRequestError> {
        let state = &self.shared.state;
        let transport = &self.shared.transport;
        let own = state.own();
        let Some(cluster) = state.bootstrap.cluster() else { return Err(MemberRequestError::Unsupported { member }) };
        let question = MemberRequest {
            recipient,
            group: own.group,
            cluster,
            member,
            sender: own.id,
            incarnation: own.incarnation,
            boot_nonce: self.shared.options.replica.boot_nonce,
            number: self.shared.inbox.next_request().0,
            request,
        };
        let question = question.encode();
        let mut reason = "its address is unknown".to_owned();
        let asking = async {
            let mut backoff = Backoff::new(RESPONSE_POLL_MIN, RESPONSE_POLL_MAX);
            let mut may_have_arrived = false;
            loop {
                let addresses = state.possible_addresses(member);
                for address in &addresses {
                    // An error leaves the outcome unknown, so a dead address must not get the request before a live
                    // one. An empty question has no effect, and every version responds to it.
                    if addresses.len() > 1
                        && !may_have_arrived
                        && let Err(error) = transport.ask(address, Bytes::new()).await
                    {
                        reason = error.to_string();
                        continue;
                    }
                    if address.is_plain_text()
                        && addresses[0].is_tls()
                        && let Some(suppressed) = state.moved_log.permit()
                    {
                        tracing::warn!(%address, suppressed, "cannot reach a peer over TLS; falling back to plain text");
                    }
                    reason = match transport.ask(address, question.clone()).await.map(Progress::decode) {
                        Ok(Progress::Answered(answer)) => return Ok(answer),
                        Ok(Progress::Unsupported) if !may_have_arrived => {
                            return Err(MemberRequestError::Unsupported { member });
                        }
                        Ok(Progress::Unsupported) => "it stopped accepting requests and may have restarted".to_owned(),
                        Ok(Progress::Working) => "it is still processing the request".to_owned(),
                        // The member may have started the work, and only its response may be lost.
                        Err(error) => error.to_string(),
                    };
                    may_have_arrived = true;
                }
                sleep(backoff.next_wait()).await;
            }
        };
        match timeout(deadline.min(ANSWER_TIMEOUT), asking).await {
            Ok(answered) => answered,
            Err(_) => Err(MemberRequestError::TimedOut { member, reason }),
        }
    }

    /// Returns this node's view of a member's metadata, which is empty until the member sets it. Returns `None` for an
    /// unknown member.
    pub fn metadata(&self, member: NodeId) -> Option<Bytes> {
        self.shared.status.borrow().membership.node(member).map(|node| node.metadata.clone())
    }

    /// Sets this node's metadata, such as its rack or a service address, and waits up to `deadline` for it to be
    /// committed. The limit is 1 KiB. Any member can read it with [`Group::metadata`], and observers receive the
    /// updated member record.
    ///
    /// Each change is a log entry and takes up to a second, so keep frequently changing data in the replicated state
    /// instead.
    ///
    /// # Errors
    /// Returns [`MetadataError::TimedOut`] if there is no leader. The node keeps retrying until the next call.
    pub async fn set_metadata(&self, metadata: impl Into<Bytes>, deadline: Duration) -> Result<(), MetadataError> {
        let metadata = metadata.into();
        check(&metadata)?;
        let own = &self.shared.state.metadata;
        own.set(metadata.clone());
        let mut status = self.shared.status.clone();
        // A later call replaces the metadata, and then there is nothing to wait for.
        let is_done = |status: &Arc<Status>| {
            let is_committed = status.membership_index <= status.commit_index;
            let record = status.membership.node(status.id).filter(|_| is_committed);
            record.is_some_and(|node| node.metadata == metadata) || own.get().as_ref() != Some(&metadata)
        };
        match timeout(deadline, status.wait_for(is_done)).await.map(|status| status.is_ok()) {
            Ok(true) => Ok(()),
            Ok(false) => Err(MetadataError::Stopped),
            Err(_) => Err(MetadataError::TimedOut { reason: own.problem() }),
        }
    }
}
