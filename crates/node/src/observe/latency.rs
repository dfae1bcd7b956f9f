//! Request latencies to peers, measured only while the traffic is being observed.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use coracle_core::{AppendResult, Body, EntryBatch, Message, NodeId, Time};

use crate::observe::observation::kind;

/// Maximum number of outstanding requests. Beyond that, all are forgotten, since most must have been lost.
const REQUESTS_MAX: usize = 4096;
/// Maximum plausible latency. An older request's response was lost, or arrived while the traffic was not being
/// observed.
const LATENCY_MAX: Duration = Duration::from_secs(10);

/// Send times of outstanding requests, keyed by recipient, message kind and a number that the response echoes.
#[derive(Debug, Default)]
pub(crate) struct Latencies(BTreeMap<(NodeId, usize, u64), Time>);

impl Latencies {
    /// Records an outgoing message if it is a request.
    pub(crate) fn sent(&mut self, message: &Message, now: Time) {
        let Some(number) = number(message) else { return };
        if self.0.len() >= REQUESTS_MAX {
            self.0.clear();
        }
        self.0.insert((message.to, kind(&message.body), number), now);
    }

    /// Returns the time since the latest request that this message answers. Forgets all requests that it answers.
    pub(crate) fn received(&mut self, message: &Message, now: Time) -> Option<Duration> {
        let answered = answered(message)?;
        // Each response kind directly follows its request kind.
        let key = |number| (message.from, kind(&message.body) - 1, number);
        let requests = self.0.range(key(*answered.start())..=key(*answered.end()));
        let requests: Vec<_> = requests.map(|(request, _)| *request).collect();
        let mut sent_at = None;
        for request in requests {
            sent_at = self.0.remove(&request);
        }
        sent_at.map(|sent_at| now.since(sent_at)).filter(|latency| *latency <= LATENCY_MAX)
    }

    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.0.retain(|(to, ..), _| *to != peer);
    }
}

/// Returns the number that a response echoes for this request, or `None` if it expects no response.
fn number(message: &Message) -> Option<u64> {
    Some(match &message.body {
        Body::PreVote { next_term, .. } => next_term.0,
        Body::RequestVote { .. } => message.term.0,
        Body::AppendEntries { prev_log_index, entries, .. } => {
            prev_log_index.0 + entries.iter().map(EntryBatch::len).sum::<usize>() as u64
        }
        Body::Heartbeat { round, .. } if *round > 0 => *round,
        Body::ReadIndex { sequence, .. } | Body::Propose { sequence, .. } => *sequence,
        Body::InstallSnapshot(piece) => piece.offset + piece.data.len() as u64,
        Body::FetchEntries { first, .. } => first.0,
        _ => return None,
    })
}

/// Returns the request numbers that a response may answer, or `None` for a request. The range is never empty, whatever
/// a peer sends.
fn answered(message: &Message) -> Option<RangeInclusive<u64>> {
    let only = |number: u64| number..=number;
    Some(match &message.body {
        Body::PreVoteResponse { next_term, .. } => only(next_term.0),
        Body::RequestVoteResponse { .. } => only(message.term.0),
        Body::AppendEntriesResponse { result: AppendResult::Matched { index }, .. } => 0..=index.0,
        // All later requests are rejected, too.
        Body::AppendEntriesResponse { result: AppendResult::Rejected { prev_log_index, .. }, .. } => {
            prev_log_index.0..=u64::MAX
        }
        Body::HeartbeatResponse { round, .. } => only(*round),
        Body::ReadIndexResponse { sequence, .. } => only(*sequence),
        Body::InstallSnapshotResponse { done: true, .. } => 0..=u64::MAX,
        Body::InstallSnapshotResponse { offset, .. } => 0..=*offset,
        Body::FetchEntriesResponse { first, .. } => only(first.0),
        Body::ProposeResponse { sequence, outcomes, .. } => {
            *sequence..=sequence.saturating_add(outcomes.len().checked_sub(1)? as u64)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use coracle_core::{EntryBatches, Index, Term};

    use super::*;

    fn message(from: u64, to: u64, body: Body) -> Message {
        Message { from: NodeId(from), to: NodeId(to), term: Term(1), body }
    }

    fn at(millis: u64) -> Time {
        Time::ZERO.plus(Duration::from_millis(millis))
    }

    fn append(prev_log_index: u64) -> Message {
        let prev_log_index = Index(prev_log_index);
        let leader_commit = Index(0);
        let entries = EntryBatches::new();
        message(1, 2, Body::AppendEntries { prev_log_index, prev_log_term: Term(1), leader_commit, entries })
    }

    fn matched(index: u64) -> Message {
        let result = AppendResult::Matched { index: Index(index) };
        message(2, 1, Body::AppendEntriesResponse { result, needs_snapshot: false })
    }

    #[test]
    fn a_response_has_the_time_since_its_request() {
        let mut latencies = Latencies::default();
        let heartbeat = |round| Body::Heartbeat { round, leader_commit: Index(0) };
        latencies.sent(&message(1, 2, heartbeat(7)), at(0));
        latencies.sent(&message(1, 3, heartbeat(7)), at(5));
        let answer = message(2, 1, Body::HeartbeatResponse { round: 7, promise: 0 });
        assert_eq!(latencies.received(&answer, at(20)), Some(Duration::from_millis(20)));
        assert_eq!(latencies.received(&answer, at(30)), None, "a second response");
        assert_eq!(latencies.received(&message(3, 1, heartbeat(7)), at(30)), None, "a request");
        latencies.remove(NodeId(3));
        assert!(latencies.0.is_empty());
    }

    #[test]
    fn one_response_answers_all_earlier_entries() {
        let mut latencies = Latencies::default();
        for (index, millis) in [(5, 0), (6, 10), (9, 20)] {
            latencies.sent(&append(index), at(millis));
        }
        assert_eq!(latencies.received(&matched(4), at(30)), None);
        assert_eq!(latencies.received(&matched(8), at(30)), Some(Duration::from_millis(20)));
        assert_eq!(latencies.received(&matched(9), at(30)), Some(Duration::from_millis(10)));
    }

    #[test]
    fn lost_requests_and_invalid_responses_do_no_harm() {
        let mut latencies = Latencies::default();
        for index in 0..10_000 {
            latencies.sent(&append(index), at(0));
            assert!(latencies.0.len() <= REQUESTS_MAX);
        }
        assert_eq!(latencies.received(&matched(u64::MAX), at(10_001)), None, "the response is too late");
        let endless = Body::ProposeResponse { nonce: 1, sequence: u64::MAX, outcomes: Vec::new() };
        assert_eq!(latencies.received(&message(2, 1, endless), at(1)), None);
    }
}
