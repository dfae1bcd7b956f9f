//! Member-side handling of join requests.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{
    Index, MemberRole, Membership, MembershipChange, NodeId, NodeRecord, Progress, RejectReason, Status,
};
use coracle_replica::{Asked, Input, JoinAnswer, JoinRefusal, JoinRequest, RequestError, Verdict};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::Instant,
};

use crate::{
    bootstrap::reach,
    cluster::shared_state::SharedNodeState,
    inbox::Inbox,
    request::{Origin, Outcome, Request, Waiter},
};

/// Maximum number of membership changes in flight.
const PENDING_MAX: usize = 64;
/// Maximum number of non-voting members that have never responded. At this limit, unknown nodes have to wait.
const SILENT_LEARNERS_MAX: usize = 16;
/// Token bucket capacity: the maximum number of changes proposed in a burst.
const BURST_MAX: u32 = 16;
/// Time to refill one token.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff bounds between changes for the same node. The backoff doubles with each change, and resets after
/// `BACKOFF_MAX` without a change.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(64);
const PENDING: &str = "the membership change is not committed yet";

/// Membership changes requested by joining nodes.
///
/// Each change adds an entry to every member's log, so requests are rate limited, both per node and overall. These
/// limits do not apply to operators. A joining node retries until it is a member, so no task waits for a change here.
pub(crate) struct JoinRequests {
    state: Mutex<State>,
}

struct State {
    pending: BTreeMap<NodeId, oneshot::Receiver<Outcome>>,
    limiter: RateLimiter,
}

/// Rate limits changes with a global token bucket and a per-node backoff.
#[derive(Default)]
struct RateLimiter {
    /// Tokens taken from the bucket and not yet refilled.
    taken: u32,
    refilled_at: Option<Instant>,
    /// Nodes with a recent change. The token bucket limits their number.
    backoffs: BTreeMap<NodeId, Backoff>,
}

#[derive(Clone, Copy)]
struct Backoff {
    until: Instant,
    duration: Duration,
}

impl RateLimiter {
    /// Takes a token for `id`, or returns the reason the change has to wait.
    fn take(&mut self, id: NodeId, now: Instant) -> Result<(), &'static str> {
        self.refill(now);
        self.backoffs.retain(|_, backoff| now < backoff.until + BACKOFF_MAX);
        let duration = match self.backoffs.get(&id) {
            Some(backoff) if now < backoff.until => return Err("this node is requesting membership changes too often"),
            Some(backoff) => (backoff.duration * 2).min(BACKOFF_MAX),
            None => BACKOFF_MIN,
        };
        if self.taken >= BURST_MAX {
            return Err("too many recent join requests");
        }
        self.taken += 1;
        self.backoffs.insert(id, Backoff { until: now + duration, duration });
        Ok(())
    }

    /// Refunds the token for a rejected change, which added no log entry.
    fn give_back(&mut self, id: NodeId, now: Instant) {
        self.taken = self.taken.saturating_sub(1);
        if let Some(backoff) = self.backoffs.get_mut(&id) {
            *backoff = Backoff { until: now, duration: backoff.duration / 2 };
        }
    }

    fn refill(&mut self, now: Instant) {
        let since = *self.refilled_at.get_or_insert(now);
        let tokens = now.duration_since(since).as_secs() / REFILL_INTERVAL.as_secs();
        let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        self.taken = self.taken.saturating_sub(tokens);
        self.refilled_at = Some(if self.taken == 0 { now } else { since + REFILL_INTERVAL * tokens });
    }
}

impl JoinRequests {
    pub(crate) fn new() -> JoinRequests {
        let limiter = RateLimiter::default();
        JoinRequests { state: Mutex::new(State { pending: BTreeMap::new(), limiter }) }
    }

    /// Answers a request. The leader proposes the membership change if one is necessary, unless `turn_away` has an
    /// answer for the node.
    pub(crate) fn answer(
        &self,
        node: &SharedNodeState,
        inbox: &Inbox,
        status: &Status,
        request: JoinRequest,
        turn_away: impl FnOnce(&NodeRecord) -> Option<JoinAnswer>,
    ) -> JoinAnswer {
        let cluster_name = &node.own().cluster_name;
        let Status { id, membership, membership_index: index, leader, .. } = status;
        if request.cluster_name == *cluster_name
            && let Some(refusal) = reach::conflict(membership, &request.record)
        {
            return JoinAnswer::Refused(refusal);
        }
        match request.consider(Asked { id: *id, cluster_name, membership, index: *index, leader: *leader }) {
            Verdict::Answer(JoinAnswer::Accepted { .. }) if !is_recorded(status, request.record.id) => not_yet(PENDING),
            Verdict::Answer(answer) => answer,
            Verdict::Propose(record) if has_too_many_silent_learners(membership, &status.peers, record.id) => {
                not_yet("too many nodes have joined that never answered")
            }
            Verdict::Propose(record) => {
                if let Some(answer) = turn_away(&record) {
                    return answer;
                }
                let is_recorded = is_recorded(status, record.id);
                let rejected = self.propose(inbox, record, Instant::now());
                let accepted = || is_recorded.then(|| JoinAnswer::accepted(membership, *index));
                rejected.or_else(accepted).unwrap_or_else(|| not_yet(PENDING))
            }
        }
    }

    /// Proposes the change, unless one for the node is in progress. Returns an answer if the change is refused or has
    /// to wait.
    fn propose(&self, inbox: &Inbox, record: NodeRecord, now: Instant) -> Option<JoinAnswer> {
        let mut state = self.state.lock();
        let id = record.id;
        match state.pending.get_mut(&id).map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return None,
            Some(Ok(Err(RequestError::Rejected(reason)))) => {
                state.pending.remove(&id);
                state.limiter.give_back(id, now);
                if let RejectReason::Membership { why } = reason {
                    return Some(JoinAnswer::Refused(JoinRefusal::Membership { why: why.to_owned() }));
                }
            }
            // The earlier change was rolled back, was a different change, or has an unknown outcome, so propose again.
            Some(_) | None => {}
        }
        state.pending.retain(|_, outcome| matches!(outcome.try_recv(), Err(TryRecvError::Empty)));
        if state.pending.len() >= PENDING_MAX {
            return Some(not_yet("too many nodes are joining at the same time"));
        }
        if let Err(reason) = state.limiter.take(id, now) {
            return Some(not_yet(reason));
        }
        let (waiter, mut outcome) = oneshot::channel();
        let change = MembershipChange { set: vec![record], remove: Vec::new() };
        let input = Input::ChangeMembership { request: inbox.next_request(), change };
        inbox.push_requests([Request { origin: Origin::Client, input, waiter: Waiter::One(waiter) }]);
        // A full inbox rejects the request at once.
        if !matches!(outcome.try_recv(), Err(TryRecvError::Empty)) {
            state.limiter.give_back(id, now);
            return Some(not_yet("the leader is busy"));
        }
        state.pending.insert(id, outcome);
        None
    }
}

/// Returns whether the cluster will look for the node by itself. Only then may the node record that it has joined,
/// because it forgets the members' addresses if it restarts with an empty log. A voter may be needed for the commit.
pub(super) fn is_recorded(status: &Status, id: NodeId) -> bool {
    let is_committed = status.membership_index <= status.commit_index;
    status.membership.is_voter(id) || is_committed && status.membership.node(id).is_some()
}

/// Returns whether the unknown node `id` has to wait because too many non-voting members have never responded.
fn has_too_many_silent_learners(membership: &Membership, peers: &[Progress], id: NodeId) -> bool {
    let is_learner = |node: &&NodeRecord| matches!(node.role, MemberRole::Learner | MemberRole::Promotable);
    let has_answered = |id| peers.iter().any(|peer| peer.id == id && peer.match_index > Index::ZERO);
    let silent = membership.nodes.iter().filter(is_learner).filter(|node| !has_answered(node.id)).count();
    membership.node(id).is_none() && silent >= SILENT_LEARNERS_MAX
}

pub(crate) fn not_yet(reason: &str) -> JoinAnswer {
    JoinAnswer::NotYet { reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{ClusterId, Config, Raft, Recovered, Time};
    use coracle_replica::{JoinRole, Reply};

    use super::*;
    use crate::{
        inbox::Item,
        tests::{node_state, open_inbox, record},
    };

    /// Drains the inbox and returns the requests' waiters.
    fn take_waiters(inbox: &Inbox) -> Vec<Waiter> {
        let mut items = Vec::new();
        inbox.take(&mut items);
        let waiter = |item| match item {
            Item::Request(Request { waiter, .. }) => waiter,
            _ => panic!("expected only requests"),
        };
        items.into_iter().map(waiter).collect()
    }

    fn committed() -> Outcome {
        Ok(Reply { data: Bytes::new(), index: Index(1) })
    }

    /// Returns whether a change for `id` is proposed at `now`, and commits it at once.
    fn is_proposed(requests: &JoinRequests, inbox: &Inbox, id: u64, now: Instant) -> bool {
        let answer = requests.propose(inbox, record(id), now);
        let mut waiters = take_waiters(inbox);
        assert_eq!(answer.is_none(), waiters.len() == 1, "{answer:?}");
        if let Some(waiter) = waiters.pop() {
            waiter.complete(committed());
        }
        answer.is_none()
    }

    #[test]
    fn repeated_requests_of_one_node_back_off_exponentially() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let start = Instant::now();
        let after = |tenths: u64| start + Duration::from_millis(tenths * 100);
        let proposed: Vec<u64> =
            (0..1_300).filter(|tenths| is_proposed(&requests, &inbox, 1, after(*tenths))).collect();
        assert_eq!(proposed, [0, 10, 30, 70, 150, 310, 630, 1_270]);
        // Each node has its own backoff, which resets after a pause.
        assert!(is_proposed(&requests, &inbox, 2, after(1_299)));
        let later = after(1_270) + BACKOFF_MAX * 2;
        assert!(is_proposed(&requests, &inbox, 1, later));
        assert!(is_proposed(&requests, &inbox, 1, later + BACKOFF_MIN));
    }

    #[test]
    fn requests_of_many_nodes_are_limited_to_a_burst_and_one_more_each_second() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let start = Instant::now();
        let after = |id: u64| start + Duration::from_millis(id);
        let proposed = (0..10_000).filter(|id| is_proposed(&requests, &inbox, *id, after(*id))).count();
        assert_eq!(proposed, BURST_MAX as usize + 9);
        assert!(requests.state.lock().limiter.backoffs.len() <= proposed);
    }

    #[test]
    fn unknown_nodes_wait_while_too_many_learners_have_never_answered() {
        let role = |id| if id == 0 { MemberRole::Voter } else { MemberRole::Promotable };
        let nodes = (0..=SILENT_LEARNERS_MAX as u64).map(|id| NodeRecord { role: role(id), ..record(id) }).collect();
        let membership = Membership::new(ClusterId(1), nodes);
        let progress = |id, match_index| Progress {
            id: NodeId(id),
            match_index: Index(match_index),
            next_index: Index(match_index + 1),
            is_active: true,
            is_installing: false,
        };
        let mut peers: Vec<Progress> = (1..=SILENT_LEARNERS_MAX as u64).map(|id| progress(id, 0)).collect();
        assert!(has_too_many_silent_learners(&membership, &peers, NodeId(99)));
        assert!(!has_too_many_silent_learners(&membership, &peers, NodeId(3)), "a member may change its addresses");
        peers[0] = progress(1, 7);
        assert!(!has_too_many_silent_learners(&membership, &peers, NodeId(99)), "one learner has answered");
    }

    #[test]
    fn a_repeated_request_is_proposed_once_until_the_change_has_ended() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let now = Instant::now();
        assert_eq!(requests.propose(&inbox, record(1), now), None);
        assert_eq!(requests.propose(&inbox, record(1), now), None);
        let mut waiters = take_waiters(&inbox);
        assert_eq!(waiters.len(), 1);
        waiters.remove(0).complete(Err(RequestError::Rejected(RejectReason::ChangeInProgress)));
        assert_eq!(requests.propose(&inbox, record(1), now), None);
        assert_eq!(take_waiters(&inbox).len(), 1, "a rejected change does not count, and is proposed again");
    }

    #[test]
    fn the_reason_of_an_invalid_membership_reaches_the_joining_node() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let now = Instant::now();
        assert_eq!(requests.propose(&inbox, record(1), now), None);
        let why = "so";
        take_waiters(&inbox).remove(0).complete(Err(RequestError::Rejected(RejectReason::Membership { why })));
        let refusal = JoinRefusal::Membership { why: why.to_owned() };
        assert_eq!(requests.propose(&inbox, record(1), now), Some(JoinAnswer::Refused(refusal)));
    }

    /// A node that restarts with an empty log knows no member to ask again.
    #[test]
    fn c02_a_node_is_accepted_only_once_a_committed_membership_lists_it() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let node = node_state(1, 1, Some(5));
        let founded = Recovered::founded(Membership::new(ClusterId(5), vec![record(1)]));
        let mut status = Raft::new(Config::new(NodeId(1), 0), founded, Time::ZERO).unwrap().status();
        (status.leader, status.commit_index) = (Some(NodeId(1)), Index(1));
        let is_accepted = |status: &Status| {
            let group = node.group();
            let cluster_name = node.own().cluster_name.clone();
            let request = JoinRequest { group, record: record(2), role: JoinRole::Voter, cluster_name };
            matches!(requests.answer(&node, &inbox, status, request, |_| None), JoinAnswer::Accepted { .. })
        };
        assert!(!is_accepted(&status), "the change may still be rejected");
        assert_eq!(take_waiters(&inbox).len(), 1);
        status.membership.nodes.push(NodeRecord { role: MemberRole::Promotable, ..record(2) });
        status.membership_index = Index(2);
        assert!(!is_accepted(&status), "the entry may still be replaced");
        status.commit_index = Index(2);
        assert!(is_accepted(&status));
    }

    #[test]
    fn completed_changes_make_room_for_others() {
        let requests = JoinRequests::new();
        let inbox = open_inbox();
        let mut now = Instant::now();
        for id in 0..PENDING_MAX as u64 {
            now += REFILL_INTERVAL;
            assert_eq!(requests.propose(&inbox, record(id), now), None);
        }
        now += REFILL_INTERVAL;
        assert!(matches!(requests.propose(&inbox, record(1000), now), Some(JoinAnswer::NotYet { .. })));
        take_waiters(&inbox).into_iter().for_each(|waiter| waiter.complete(committed()));
        assert_eq!(requests.propose(&inbox, record(1000), now), None);
    }
}
