//! Requests between members: application requests, and admin calls that a follower forwards to the leader.
//!
//! A process must answer a question immediately, so the first question only starts the work. The sender then polls with
//! the same question until the result is ready.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::Instant};

use crate::cluster::{request_header::Tag, shared_state::SharedNodeState};

/// Timeout for answering a request.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Retention time for an answer, in case the sender did not receive it.
const ANSWER_KEPT: Duration = Duration::from_secs(10);
/// Maximum number of requests in progress.
const REQUESTS_MAX: usize = 64;
/// Total size of retained answers above which new requests wait.
const ANSWERS_BYTES_MAX: usize = 16 << 20;
/// Approximate memory overhead per answer.
const ANSWER_OVERHEAD: usize = 128;

pub(crate) type Answering = Pin<Box<dyn Future<Output = Bytes> + Send>>;
pub(crate) type Handler = Arc<dyn Fn(Bytes) -> Answering + Send + Sync>;
/// A request's sender, the sender's boot nonce, and the request number.
type RequestKey = (NodeId, u64, u64);

/// The component that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    Application,
    Node,
}

impl Recipient {
    fn tag(self) -> Tag {
        match self {
            Recipient::Application => Tag::Application,
            Recipient::Node => Tag::Node,
        }
    }
}

/// Incoming requests and their handlers.
#[derive(Default)]
pub(crate) struct MemberRequests(Mutex<State>);

#[derive(Default)]
struct State {
    application: Option<(Handler, Handle)>,
    node: Option<(Handler, Handle)>,
    received: BTreeMap<RequestKey, Received>,
}

struct Received {
    /// `None` while the application is processing the request.
    answer: Option<Bytes>,
    forget_at: Instant,
}

impl State {
    fn handler(&mut self, recipient: Recipient) -> &mut Option<(Handler, Handle)> {
        match recipient {
            Recipient::Application => &mut self.application,
            Recipient::Node => &mut self.node,
        }
    }

    /// Returns whether the limits permit another request. An answer is never evicted, because its request could then be
    /// processed twice.
    fn has_room(&self) -> bool {
        let mut in_progress = 0;
        let mut bytes = 0;
        for received in self.received.values() {
            match &received.answer {
                None => in_progress += 1,
                Some(answer) => bytes += ANSWER_OVERHEAD + answer.len(),
            }
        }
        in_progress < REQUESTS_MAX && bytes < ANSWERS_BYTES_MAX
    }
}

impl MemberRequests {
    pub(crate) fn set_handler(&self, recipient: Recipient, handler: Handler, runtime: Handle) {
        *self.0.lock().handler(recipient) = Some((handler, runtime));
    }
}

impl SharedNodeState {
    /// Starts processing a member's request, or returns the answer if it is ready.
    pub(crate) fn answer_member(self: &Arc<SharedNodeState>, request: MemberRequest) -> Bytes {
        let MemberRequest { recipient, cluster, member, sender, incarnation, boot_nonce, number, request, .. } =
            request;
        if member != self.own().id || Some(cluster) != self.bootstrap.cluster() {
            return Progress::Unsupported.encode();
        }
        let is_from_member = self.peer(sender).is_some_and(|record| record.incarnation == incarnation);
        let key = (sender, boot_nonce, number);
        let now = Instant::now();
        let mut state = self.member_requests.0.lock();
        state.received.retain(|_, received| received.forget_at > now);
        // This comes before the membership check, because the request may have removed its sender.
        if let Some(received) = state.received.get(&key) {
            return received.answer.clone().map_or(Progress::Working, Progress::Answered).encode();
        }
        let Some((handler, runtime)) = state.handler(recipient).clone().filter(|_| is_from_member) else {
            return Progress::Unsupported.encode();
        };
        // The sender retries a request that exceeds a limit, just as if it were in progress.
        if state.has_room() {
            state.received.insert(key, Received { answer: None, forget_at: now + 2 * ANSWER_TIMEOUT });
            drop(state);
            let node = self.clone();
            let answering = handler(request);
            runtime.spawn(async move {
                let answer = answering.await;
                if let Some(received) = node.member_requests.0.lock().received.get_mut(&key) {
                    *received = Received { answer: Some(answer), forget_at: Instant::now() + ANSWER_KEPT };
                }
            });
        }
        Progress::Working.encode()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberRequest {
    pub(crate) recipient: Recipient,
    pub(crate) group: GroupId,
    pub(crate) cluster: ClusterId,
    /// The member that should answer.
    pub(crate) member: NodeId,
    pub(crate) sender: NodeId,
    pub(crate) incarnation: Incarnation,
    /// Random number that the sender picked at startup.
    pub(crate) boot_nonce: u64,
    /// Request counter since that startup.
    pub(crate) number: u64,
    pub(crate) request: Bytes,
}

impl MemberRequest {
    pub(crate) fn encode(self) -> Bytes {
        let MemberRequest { recipient, group, cluster, member, sender, incarnation, boot_nonce, number, request } =
            self;
        recipient.tag().encode(&[group.0, cluster.0, member.0, sender.0, incarnation.0, boot_nonce, number], &request)
    }

    pub(crate) fn decode(bytes: Bytes) -> Option<MemberRequest> {
        [Recipient::Application, Recipient::Node].into_iter().find_map(|recipient| {
            let ([group, cluster, member, sender, incarnation, boot_nonce, number], request) =
                recipient.tag().decode(&bytes)?;
            Some(MemberRequest {
                recipient,
                group: GroupId(group),
                cluster: ClusterId(cluster),
                member: NodeId(member),
                sender: NodeId(sender),
                incarnation: Incarnation(incarnation),
                boot_nonce,
                number,
                request: bytes.slice_ref(request),
            })
        })
    }
}

/// Response to a [`MemberRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The node has no handler. Older versions without member requests send the same empty response.
    Unsupported,
    Working,
    Answered(Bytes),
}

impl Progress {
    const WORKING: u8 = 0;
    const ANSWERED: u8 = 1;

    fn encode(self) -> Bytes {
        match self {
            Progress::Unsupported => Bytes::new(),
            Progress::Working => Bytes::from_static(&[Self::WORKING]),
            Progress::Answered(answer) => {
                let mut out = BytesMut::with_capacity(1 + answer.len());
                out.put_u8(Self::ANSWERED);
                out.put_slice(&answer);
                out.freeze()
            }
        }
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Progress {
        match bytes.first() {
            Some(&Self::WORKING) => Progress::Working,
            Some(&Self::ANSWERED) => {
                bytes.advance(1);
                Progress::Answered(bytes)
            }
            _ => Progress::Unsupported,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use coracle_replica::{Inquiry, Wire};
    use tokio::task::yield_now;

    use super::*;
    use crate::{
        cluster::metadata::Announcement,
        tests::{node_state, record},
    };

    /// Returns a request from node 2 to node 1.
    fn request(number: u64) -> MemberRequest {
        MemberRequest {
            recipient: Recipient::Application,
            group: GroupId(1),
            cluster: ClusterId(5),
            member: NodeId(1),
            sender: NodeId(2),
            incarnation: Incarnation(2),
            boot_nonce: 2,
            number,
            request: Bytes::from_static(b"question"),
        }
    }

    /// Returns the state of node 1, which answers with the number of requests so far.
    fn counting_node() -> Arc<SharedNodeState> {
        let state = Arc::new(node_state(1, 1, Some(5)));
        state.set_peers([1, 2].map(|id| (NodeId(id), record(id))).into());
        let count = AtomicUsize::new(0);
        let handler: Handler = Arc::new(move |request: Bytes| -> Answering {
            assert_eq!(request, "question");
            let answer = count.fetch_add(1, Ordering::SeqCst) + 1;
            Box::pin(async move { Bytes::from(answer.to_string()) })
        });
        state.member_requests.set_handler(Recipient::Application, handler, Handle::current());
        state
    }

    async fn answer(state: &Arc<SharedNodeState>, request: &MemberRequest) -> Progress {
        loop {
            match Progress::decode(state.answer_member(request.clone())) {
                Progress::Working => yield_now().await,
                answered => return answered,
            }
        }
    }

    #[test]
    fn a_member_request_is_no_other_question() {
        let bytes = request(7).encode();
        assert_eq!(MemberRequest::decode(bytes.clone()), Some(request(7)));
        assert!(Inquiry::decode(&bytes).is_err() && Announcement::decode(bytes.clone()).is_none());
        assert!((0..57).all(|len| MemberRequest::decode(bytes.slice(..len)).is_none()));
        for progress in [Progress::Unsupported, Progress::Working, Progress::Answered(Bytes::from_static(b"x"))] {
            assert_eq!(Progress::decode(progress.clone().encode()), progress);
        }
    }

    #[tokio::test]
    async fn repeated_member_request_is_processed_once() {
        let state = counting_node();
        for (number, expected) in [(1, "1"), (1, "1"), (2, "2"), (1, "1")] {
            assert_eq!(answer(&state, &request(number)).await, Progress::Answered(expected.into()));
        }
        // The sender may not have received the answer, so other requests must not evict it.
        for number in 3..=3 * REQUESTS_MAX as u64 {
            assert_eq!(answer(&state, &request(number)).await, Progress::Answered(number.to_string().into()));
        }
        assert_eq!(answer(&state, &request(1)).await, Progress::Answered("1".into()));
    }

    #[tokio::test]
    async fn only_members_get_answers() {
        let state = counting_node();
        for refused in [
            MemberRequest { sender: NodeId(3), ..request(1) },
            MemberRequest { incarnation: Incarnation(9), ..request(1) },
            MemberRequest { cluster: ClusterId(6), ..request(1) },
            MemberRequest { member: NodeId(2), ..request(1) },
            MemberRequest { recipient: Recipient::Node, ..request(1) },
        ] {
            assert_eq!(answer(&state, &refused).await, Progress::Unsupported);
        }
        assert_eq!(answer(&state, &request(1)).await, Progress::Answered("1".into()), "the others were not processed");
    }

    #[tokio::test]
    async fn number_of_member_requests_is_limited() {
        let state = counting_node();
        for number in 0..=REQUESTS_MAX as u64 {
            assert_eq!(state.answer_member(request(number)), Progress::Working.encode());
        }
        assert_eq!(state.member_requests.0.lock().received.len(), REQUESTS_MAX);
        // A completed request frees a slot.
        let next = Progress::Answered((REQUESTS_MAX + 1).to_string().into());
        assert_eq!(answer(&state, &request(1000)).await, next);
    }

    #[tokio::test]
    async fn member_requests_wait_while_the_kept_answers_are_too_large() {
        let state = counting_node();
        let handler: Handler =
            Arc::new(|_: Bytes| -> Answering { Box::pin(async { Bytes::from(vec![0; ANSWERS_BYTES_MAX]) }) });
        state.member_requests.set_handler(Recipient::Application, handler, Handle::current());
        answer(&state, &request(1)).await;
        assert_eq!(state.answer_member(request(2)), Progress::Working.encode());
        assert_eq!(state.member_requests.0.lock().received.len(), 1, "the second request does not wait");
        // Expire the retained answers.
        state.member_requests.0.lock().received.values_mut().for_each(|received| received.forget_at = Instant::now());
        answer(&state, &request(2)).await;
        assert_eq!(state.member_requests.0.lock().received.len(), 1);
    }
}
