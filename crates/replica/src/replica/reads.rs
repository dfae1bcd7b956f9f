//! Queries. A linearizable query waits until the core confirms a read index and the state machine has applied it.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Index, Input as RaftInput, ReadId, RejectReason, Time};

use super::Replica;
use crate::{
    Consistency, Effect, Reply, RequestError, RequestId, StateEffect,
    internal::probes,
    numbered_queue::{NumberedQueue, pop_front_if},
};

/// Pending queries.
#[derive(Debug)]
pub(super) struct Reads {
    /// Queries that wait for a leader, the oldest first.
    pub(super) waiting: VecDeque<Query>,
    /// Earliest time to ask the core again after it failed to confirm a read.
    pub(super) retry_at: Option<Time>,
    /// Queries in the core, by read ID.
    in_core: NumberedQueue<Query>,
    /// Queries that wait until the state machine has applied an index.
    ready: BTreeMap<Index, Vec<Query>>,
    /// Queries in the state machine's worker, in order, with the lowest index that the state has applied.
    running: VecDeque<(RequestId, Index)>,
    /// Time and read index of the latest confirmed read. All writes that were acknowledged before that time are at or
    /// below the index.
    confirmed: Option<(Time, Index)>,
}

/// Query that needs a read index.
#[derive(Debug)]
pub(super) struct Query {
    request: RequestId,
    /// `None` for a barrier.
    query: Option<Bytes>,
    /// Latest time to find a leader.
    pub(super) deadline: Time,
    /// Whether a valid lease is sufficient.
    is_lease: bool,
    /// Time at which the core was last asked.
    asked_at: Time,
}

impl Default for Reads {
    fn default() -> Reads {
        Reads {
            waiting: VecDeque::new(),
            retry_at: None,
            in_core: NumberedQueue::new(1),
            ready: BTreeMap::new(),
            running: VecDeque::new(),
            confirmed: None,
        }
    }
}

impl Reads {
    /// Allows reads again after the term or leader has changed.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = None;
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.waiting.shrink_to_fit();
        self.in_core.shrink_to_fit();
        self.running.shrink_to_fit();
    }
}

impl Replica {
    pub(super) fn on_query(&mut self, request: RequestId, query: Option<Bytes>, consistency: Consistency) {
        if !self.admit(request, 1, size(&query)) {
            return;
        }
        match consistency {
            // A rebuild may take long, and another node can answer at once (C31).
            _ if self.is_rebuilding() => {
                self.requests.release(size(&query));
                self.reply(request, Err(RequestError::Rejected(self.redirection())));
            }
            Consistency::Linearizable => self.queue_read(request, query, false),
            Consistency::Lease => self.queue_read(request, query, true),
            Consistency::Bounded { max_age } if self.is_fresh(max_age) => self.run_query(request, query),
            Consistency::Bounded { .. } => self.queue_read(request, query, false),
            // A state behind the log's start is no valid past state. It waits for a snapshot (C7).
            Consistency::Stale if self.is_behind_log() => {
                self.requests.release(size(&query));
                let leader = self.raft.leader();
                self.reply(request, Err(RequestError::Rejected(RejectReason::NotLeader { leader })));
            }
            Consistency::Stale => self.run_query(request, query),
        }
    }

    fn queue_read(&mut self, request: RequestId, query: Option<Bytes>, is_lease: bool) {
        let deadline = self.now.plus(self.options.leader_wait);
        self.reads.waiting.push_back(Query { request, query, deadline, is_lease, asked_at: self.now });
    }

    /// Returns whether the current state contains all writes that were acknowledged longer ago than `max_age`.
    /// The age counts from the time at which this replica asked the core.
    fn is_fresh(&self, max_age: Duration) -> bool {
        let is_recent = |(asked_at, index)| self.now.since(asked_at) <= max_age && index <= self.submitted_index();
        !self.is_behind_log() && self.reads.confirmed.is_some_and(is_recent)
    }

    /// Passes waiting queries to the core. Consecutive queries of one kind share a read round.
    pub(super) fn dispatch_reads(&mut self) {
        if self.reads.waiting.is_empty() || self.reads.retry_at.is_some() || self.leadership.leader.is_none() {
            return;
        }
        if self.is_known_below_floor() {
            return;
        }
        self.note_reader();
        let mut first = ReadId(self.reads.in_core.next());
        let mut count = 0;
        let mut is_lease = false;
        while let Some(query) = self.reads.waiting.pop_front() {
            if !self.requests.is_live(query.request) {
                self.requests.release(size(&query.query));
                self.requests.finish(query.request);
                continue;
            }
            if count > 0 && query.is_lease != is_lease {
                self.step_core(RaftInput::Read { first, count, is_lease });
                (first, count) = (ReadId(self.reads.in_core.next()), 0);
            }
            is_lease = query.is_lease;
            self.reads.in_core.push(Query { asked_at: self.now, ..query });
            count += 1;
        }
        if count > 0 {
            self.step_core(RaftInput::Read { first, count, is_lease });
        }
    }

    pub(super) fn on_read_ready(&mut self, first: ReadId, count: u32, index: Index) {
        for offset in 0..u64::from(count) {
            if let Some(query) = self.reads.in_core.take(first.0.saturating_add(offset)) {
                let known = self.reads.confirmed.get_or_insert((query.asked_at, index));
                *known = (known.0.max(query.asked_at), known.1.max(index));
                self.reads.ready.entry(index).or_default().push(query);
            }
        }
        self.run_ready_queries();
    }

    pub(super) fn on_read_failed(&mut self, first: ReadId, count: u32, reason: RejectReason) {
        let mut returned = Vec::new();
        for offset in 0..u64::from(count) {
            let Some(query) = self.reads.in_core.take(first.0.saturating_add(offset)) else { continue };
            if matches!(reason, RejectReason::NotLeader { .. }) && self.now < query.deadline {
                returned.push(query);
            } else {
                self.fail_query(query, RequestError::Rejected(reason));
            }
        }
        if !returned.is_empty() {
            probes::READ_RETURNED.reach();
            self.reads.retry_at = Some(self.now.plus(self.options.raft.heartbeat_interval));
        }
        for query in returned.into_iter().rev() {
            self.reads.waiting.push_front(query);
        }
    }

    /// Submits queries to the state machine once their index was submitted. Its worker keeps the order.
    pub(super) fn run_ready_queries(&mut self) {
        let handed = self.submitted_index();
        while let Some(ready) = self.reads.ready.first_entry().filter(|ready| *ready.key() <= handed) {
            for query in ready.remove() {
                self.run_query(query.request, query.query);
            }
        }
    }

    fn run_query(&mut self, request: RequestId, query: Option<Bytes>) {
        self.requests.release(size(&query));
        if !self.requests.is_live(request) {
            self.requests.finish(request);
            return;
        }
        self.reads.running.push_back((request, self.submitted_index()));
        self.effects.late.push_back(Effect::State(match query {
            Some(query) => StateEffect::Query { request, query },
            None => StateEffect::Barrier { request },
        }));
    }

    pub(super) fn on_answered(&mut self, request: RequestId, answer: Bytes) {
        let at = self.reads.running.iter().position(|(asked, _)| *asked == request);
        if let Some((_, index)) = at.and_then(|at| self.reads.running.remove(at)) {
            self.reply(request, Ok(Reply { data: answer, index }));
        }
    }

    fn fail_query(&mut self, query: Query, error: RequestError) {
        self.requests.release(size(&query.query));
        self.reply(query.request, Err(error));
    }

    /// Rejects queries that found no leader in time.
    pub(super) fn expire_reads(&mut self) {
        let now = self.now;
        if self.reads.retry_at.is_some_and(|at| at <= now) {
            self.reads.retry_at = None;
        }
        while let Some(query) = pop_front_if(&mut self.reads.waiting, |query| query.deadline <= now) {
            let reason = self.no_leader_reason();
            self.fail_query(query, RequestError::Rejected(reason));
        }
        self.expire_ready();
    }

    /// Rejects queries whose entries do not arrive. This happens to a removed member that got a read index from its
    /// last leader and then no more entries.
    fn expire_ready(&mut self) {
        if self.leadership.leader.is_some() || self.reads.ready.is_empty() {
            return;
        }
        let now = self.now;
        let mut expired = Vec::new();
        self.reads.ready.retain(|_, queries| {
            expired.extend(queries.extract_if(.., |query| query.deadline <= now));
            !queries.is_empty()
        });
        for query in expired {
            self.fail_query(query, RequestError::Rejected(RejectReason::NoQuorum));
        }
    }

    /// Returns the earliest deadline of queries that wait for entries without a leader.
    pub(super) fn ready_deadline(&self) -> Option<Time> {
        if self.leadership.leader.is_some() {
            return None;
        }
        self.reads.ready.values().flatten().map(|query| query.deadline).min()
    }

    /// Rejects all queries. A query never has an effect, so none has an unknown outcome.
    pub(super) fn reject_reads(&mut self, error: &RequestError) {
        while let Some(query) = self.reads.waiting.pop_front().or_else(|| self.reads.in_core.pop_front()) {
            self.fail_query(query, error.clone());
        }
        for query in std::mem::take(&mut self.reads.ready).into_values().flatten() {
            self.fail_query(query, error.clone());
        }
        while let Some((request, _)) = self.reads.running.pop_front() {
            self.reply(request, Err(error.clone()));
        }
    }
}

/// Returns the size that a query or a barrier counts toward the byte limit.
fn size(query: &Option<Bytes>) -> usize {
    query.as_ref().map_or(0, Bytes::len)
}
