//! Clients: the nodes that they ask, and their timeouts and retries.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Index, Rng, Time};
use coracle_replica::{Consistency, Input, Reply, RequestError, RequestId};

use super::{Checked, Event, World, operator::Operator};
use crate::{Bug, Invariant, Operation, Phase, Progress, Request, Violation, Workload, faults::exponential};

/// Length of a lull, and of the activity between two lulls.
const LULL: Duration = Duration::from_secs(4);

pub(super) struct Clients {
    pub(super) workload: Box<dyn Workload>,
    rng: Rng,
    /// Attempts without an answer, by request.
    attempts: BTreeMap<u64, Attempt>,
    next_request: u64,
    /// Node that each client asks first.
    nodes: Vec<usize>,
    /// Mean time between two operations of a client.
    think: Duration,
    /// Time that a client waits for an answer.
    timeout: Duration,
}

struct Attempt {
    client: usize,
    operation: Operation,
    node: usize,
    /// Committed index at the beginning, if the answer has to include it.
    since: Option<Index>,
}

/// Reason why an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failed {
    /// The request had no effect.
    Rejected,
    /// The request may have an effect, now or later.
    Unknown,
    /// The answer asks for another attempt.
    Answered,
}

impl Clients {
    pub(super) fn new(workload: Box<dyn Workload>, mut rng: Rng) -> Clients {
        let nodes = vec![0; workload.clients()];
        Clients {
            workload,
            attempts: BTreeMap::new(),
            next_request: 1,
            nodes,
            think: rng.duration(Duration::from_millis(10), Duration::from_millis(200)),
            timeout: rng.duration(Duration::from_millis(300), Duration::from_secs(5)),
            rng,
        }
    }

    /// Returns whether every operation has ended.
    pub(super) fn is_idle(&self, phase: Phase) -> bool {
        self.workload.is_idle(phase)
    }

    /// Returns the number of attempts without an answer.
    pub(super) fn waiting(&self) -> usize {
        self.attempts.len()
    }
}

impl World {
    pub(super) fn begin_clients(&mut self) {
        for client in 0..self.clients.nodes.len() {
            self.tick_later(client);
        }
    }

    fn tick_later(&mut self, client: usize) {
        let mean = if self.phase == Phase::Faults { self.clients.think } else { Duration::from_millis(20) };
        let after = exponential(&mut self.clients.rng, mean);
        self.schedule(after, Event::Tick { client });
    }

    pub(super) fn tick(&mut self, client: usize) -> Checked {
        self.tick_later(client);
        let is_lull = self.now.since(Time::ZERO).as_secs() / LULL.as_secs() % 2 == 1;
        if (self.shape.has_lulls || self.shape.has_hibernation) && is_lull && self.phase == Phase::Faults {
            return Ok(());
        }
        let clients = &mut self.clients;
        clients.workload.time(self.now);
        match clients.workload.begin(client, self.phase, &mut clients.rng) {
            Some(operation) => self.attempt(client, operation),
            None => Ok(()),
        }
    }

    /// Sends a request, mostly to the node that the client used last.
    pub(super) fn attempt(&mut self, client: usize, operation: Operation) -> Checked {
        if self.clients.rng.chance(0.2) {
            self.clients.nodes[client] = self.pick_node();
        }
        let clients = &mut self.clients;
        let node = clients.nodes[client];
        let request = clients.next_request;
        clients.next_request += 1;
        clients.workload.time(self.now);
        let what = clients.workload.request(operation);
        let is_fresh = matches!(what, Request::Query(_, Consistency::Linearizable)) && !self.history_only;
        let since = is_fresh.then(|| self.ghost.committed());
        clients.attempts.insert(request, Attempt { client, operation, node, since });
        self.trace.line(self.now, || format!("client {client} asks n{node}: request {request}, {operation:?}"));
        let timeout = clients.timeout;
        let delay = exponential(&mut clients.rng, Duration::from_micros(500));
        self.schedule(delay, Event::Arrive { request, what });
        self.schedule(timeout, Event::Timeout { request });
        Ok(())
    }

    /// Delivers a request to its node. It is rejected if the node is down.
    pub(super) fn arrive(&mut self, request: u64, what: Request) -> Checked {
        let Some(attempt) = self.clients.attempts.get(&request) else { return Ok(()) };
        let node = attempt.node;
        let Some(running) = &mut self.nodes[node].running else {
            self.fail_attempt(request, Failed::Rejected);
            return Ok(());
        };
        let request = RequestId(request);
        running.waiting.insert(request);
        if matches!(what, Request::Query(_, Consistency::Linearizable)) {
            running.queries.insert(request);
        }
        let input = match what {
            Request::Command(command) => Input::Propose { request, command },
            Request::Query(query, _) if self.bug == Some(Bug::StaleRead) => {
                Input::Query { request, query, consistency: Consistency::Stale }
            }
            Request::Query(query, Consistency::Linearizable)
                if self.shape.lease_drift_percent.is_some() && self.clients.rng.chance(0.5) =>
            {
                Input::Query { request, query, consistency: Consistency::Lease }
            }
            Request::Query(query, consistency) => Input::Query { request, query, consistency },
        };
        self.input(node, input);
        Ok(())
    }

    /// Checks C21: a node answers each request once.
    pub(super) fn reply(&mut self, node: usize, request: RequestId, result: Result<Reply, RequestError>) -> Checked {
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        if !running.waiting.remove(&request) && !running.cancelled.remove(&request) {
            let what = format!("n{node} answers request {}, which has no pending attempt: {result:?}", request.0);
            return Err(Violation::new(Invariant::Liveness, what));
        }
        running.queries.remove(&request);
        let is_leader = running.replica.raft().is_leader();
        self.trace.line(self.now, || format!("n{node} answers request {}: {result:?}", request.0));
        self.check_availability(node, &result)?;
        if Operator::has_sent(request) {
            self.operator_answered(node, request, &result)?;
        } else {
            self.answer(request.0, result)?;
        }
        if self.nodes[node].is_crash_due_after_reply {
            self.nodes[node].is_crash_due_after_reply = false;
            return if is_leader { self.crash(node) } else { Ok(()) };
        }
        Ok(())
    }

    fn answer(&mut self, request: u64, result: Result<Reply, RequestError>) -> Checked {
        // A lost answer looks like a timeout to the client.
        let is_lost = self.phase == Phase::Faults && self.clients.rng.chance(self.faults.network.drop);
        if is_lost || !self.clients.attempts.contains_key(&request) {
            return Ok(());
        }
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let is_unknown = error == RequestError::Unknown;
                self.report.unknown += u64::from(is_unknown);
                self.fail_attempt(request, if is_unknown { Failed::Unknown } else { Failed::Rejected });
                return Ok(());
            }
        };
        let Some(attempt) = self.clients.attempts.get(&request) else { return Ok(()) };
        if let Some(since) = attempt.since.filter(|since| *since > reply.index) {
            let what =
                format!("a read returned the state at {}, but {since} was committed before it began", reply.index);
            return Err(Violation::new(Invariant::ReadFreshness, what));
        }
        self.clients.workload.time(self.now);
        match self.clients.workload.answered(attempt.operation, &reply)? {
            Progress::Retry => self.fail_attempt(request, Failed::Answered),
            Progress::Done { is_command, is_repeated } => {
                self.clients.attempts.remove(&request);
                self.report.acknowledged += u64::from(is_command);
                self.report.answered += u64::from(!is_command);
                self.report.answered_from_session += u64::from(is_repeated);
            }
        }
        Ok(())
    }

    /// Ends a failed attempt. The client retries, on another node if this one failed, unless the workload ends the
    /// operation.
    fn fail_attempt(&mut self, request: u64, failed: Failed) {
        let clients = &mut self.clients;
        let Some(Attempt { client, operation, .. }) = clients.attempts.remove(&request) else { return };
        if failed == Failed::Unknown && clients.workload.ends_unknown(operation) {
            self.report.left_open += 1;
            return;
        }
        if failed != Failed::Answered {
            self.clients.nodes[client] = self.pick_node();
        }
        let backoff = self.clients.rng.duration(Duration::from_millis(1), Duration::from_millis(200));
        self.schedule(backoff, Event::Retry { client, operation });
    }

    /// Picks a node for a client: a member, or sometimes any node while faults happen.
    fn pick_node(&mut self) -> usize {
        let members = self.members();
        let rng = &mut self.clients.rng;
        if members.is_empty() || (self.phase == Phase::Faults && rng.chance(0.1)) {
            return rng.below(self.nodes.len() as u64) as usize;
        }
        members[rng.below(members.len() as u64) as usize]
    }

    pub(super) fn time_out(&mut self, request: u64) -> Checked {
        let Some(attempt) = self.clients.attempts.get(&request) else { return Ok(()) };
        let node = attempt.node;
        self.trace.line(self.now, || format!("request {request} to n{node} has timed out"));
        self.report.unknown += 1;
        if self.clients.rng.chance(0.5) {
            self.input(node, Input::Cancel { request: RequestId(request) });
        }
        self.fail_attempt(request, Failed::Unknown);
        Ok(())
    }

    /// Ends the attempts at a node that has crashed. Half of the clients notice the crash.
    pub(super) fn disconnect(&mut self, node: usize) {
        let clients = &self.clients.attempts;
        let cut: Vec<u64> =
            clients.iter().filter(|(_, attempt)| attempt.node == node).map(|(request, _)| *request).collect();
        for request in cut {
            if self.clients.rng.chance(0.5) {
                self.report.unknown += 1;
                self.fail_attempt(request, Failed::Unknown);
            }
        }
    }
}
