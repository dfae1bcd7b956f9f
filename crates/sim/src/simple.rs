//! Workload that is built from a state machine, generators of requests, and a check of the answers.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{Index, Rng, Time};
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine};

use crate::{Invariant, Operation, Phase, Progress, Request, Violation, Workload};

/// Creates a node's state machine from the ordered map on its disk.
type Open = Box<dyn Fn(Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>>>;
/// Creates a request.
type Make = Box<dyn Fn(&mut Rng) -> Bytes>;
/// Checks all answers of a run.
type Check = Box<dyn Fn(&[Answer]) -> Result<(), String>>;

/// A workload for your own state machine. Each client waits for a response before sending its next request.
///
/// Commands with an unknown outcome are not retried, because without sessions a retry might execute twice. Queries are
/// retried until they succeed. The simulator always checks that reads see all earlier acknowledged writes. Add your own
/// checks with [`SimpleWorkload::check`].
pub struct SimpleWorkload {
    open: Open,
    commands: Make,
    queries: Make,
    check: Check,
    clients: usize,
    pause: Duration,
    now: Time,
    /// Time before which no client begins a request.
    paused_until: Time,
    asked: Vec<Asked>,
    busy: BTreeSet<usize>,
    answers: Vec<Answer>,
    /// Highest index in any answer.
    seen: Index,
    /// Final command, and the query after it.
    last: [Option<Operation>; 2],
}

struct Asked {
    client: usize,
    request: Bytes,
    is_command: bool,
    floor: Index,
    is_open: bool,
}

/// A request and its response. A run lists them in the order that clients received the responses.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Answer {
    /// Client number.
    pub client: usize,
    /// Command or query.
    pub request: Bytes,
    /// Whether the request is a command.
    pub is_command: bool,
    /// The state machine's reply.
    pub reply: Bytes,
    /// Index of the committed command. For a query, a lower bound on the index that the state machine had applied.
    pub index: Index,
}

impl SimpleWorkload {
    /// Creates a workload for the state machine that `open` returns. By default it has one client, sends empty
    /// requests, and accepts every response.
    pub fn new<M: StateMachine + 'static>(open: impl Fn(Arc<dyn KvStore>) -> M + 'static) -> SimpleWorkload {
        SimpleWorkload::try_new(move |kv| Ok(open(kv)))
    }

    /// Like [`SimpleWorkload::new`], for a state machine that reads from disk when opened and so may fail.
    pub fn try_new<M: StateMachine + 'static>(
        open: impl Fn(Arc<dyn KvStore>) -> coracle_storage::Result<M> + 'static,
    ) -> SimpleWorkload {
        SimpleWorkload {
            open: Box::new(move |kv| Ok(Box::new(open(kv)?))),
            commands: Box::new(|_| Bytes::new()),
            queries: Box::new(|_| Bytes::new()),
            check: Box::new(|_| Ok(())),
            clients: 1,
            pause: Duration::ZERO,
            now: Time::ZERO,
            paused_until: Time::ZERO,
            asked: Vec::new(),
            busy: BTreeSet::new(),
            answers: Vec::new(),
            seen: Index::ZERO,
            last: [None; 2],
        }
    }

    /// Sets the number of clients.
    pub fn clients(mut self, count: usize) -> SimpleWorkload {
        self.clients = count;
        self
    }

    /// Sets the minimum time between two requests, to test deadlines in a group that is mostly idle.
    pub fn pause(mut self, pause: Duration) -> SimpleWorkload {
        self.pause = pause;
        self
    }

    /// Sets the command generator.
    pub fn commands(mut self, make: impl Fn(&mut Rng) -> Bytes + 'static) -> SimpleWorkload {
        self.commands = Box::new(make);
        self
    }

    /// Sets the query generator.
    pub fn queries(mut self, make: impl Fn(&mut Rng) -> Bytes + 'static) -> SimpleWorkload {
        self.queries = Box::new(make);
        self
    }

    /// Sets a function that checks all responses from a run and describes any error. The last two responses are for a
    /// command and a subsequent query, both sent after faults have stopped.
    pub fn check(mut self, check: impl Fn(&[Answer]) -> Result<(), String> + 'static) -> SimpleWorkload {
        self.check = Box::new(check);
        self
    }

    fn ask(&mut self, client: usize, is_command: bool, rng: &mut Rng) -> Operation {
        let request = if is_command { (self.commands)(rng) } else { (self.queries)(rng) };
        let operation = Operation(self.asked.len() as u64);
        self.asked.push(Asked { client, request, is_command, floor: self.seen, is_open: true });
        self.busy.insert(client);
        operation
    }

    /// Sends the final command, and then the final query.
    fn ask_last(&mut self, client: usize, rng: &mut Rng) -> Option<Operation> {
        let next = self.last.iter().position(Option::is_none)?;
        let operation = self.ask(client, next == 0, rng);
        self.last[next] = Some(operation);
        Some(operation)
    }

    fn end(&mut self, operation: Operation) {
        let asked = &mut self.asked[operation.0 as usize];
        asked.is_open = false;
        self.busy.remove(&asked.client);
    }
}

impl Workload for SimpleWorkload {
    fn open(&self, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        (self.open)(kv)
    }

    fn clients(&self) -> usize {
        self.clients
    }

    fn time(&mut self, now: Time) {
        self.now = now;
    }

    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation> {
        if self.busy.contains(&client) {
            return None;
        }
        match phase {
            Phase::Faults if self.now < self.paused_until => None,
            Phase::Faults => {
                self.paused_until = self.now.plus(self.pause);
                let is_command = rng.chance(0.5);
                Some(self.ask(client, is_command, rng))
            }
            Phase::Drain => None,
            Phase::Verify => (client == 0).then(|| self.ask_last(client, rng)).flatten(),
        }
    }

    fn request(&mut self, operation: Operation) -> Request {
        let asked = &mut self.asked[operation.0 as usize];
        if asked.is_command {
            return Request::Command(asked.request.clone());
        }
        asked.floor = self.seen;
        Request::Query(asked.request.clone(), Consistency::Linearizable)
    }

    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation> {
        let Asked { client, request, is_command, floor, .. } = &self.asked[operation.0 as usize];
        if reply.index < *floor {
            let what =
                format!("the answer to {request:?} has the state at {}, but {floor} was seen before", reply.index);
            return Err(Violation::new(Invariant::ReadFreshness, what));
        }
        let client = *client;
        let request = request.clone();
        let is_command = *is_command;
        self.seen = self.seen.max(reply.index);
        self.answers.push(Answer { client, request, is_command, reply: reply.data.clone(), index: reply.index });
        self.end(operation);
        Ok(Progress::Done { is_command, is_repeated: false })
    }

    fn ends_unknown(&mut self, operation: Operation) -> bool {
        let is_left = self.asked[operation.0 as usize].is_command;
        if is_left {
            self.end(operation);
            if self.last[0] == Some(operation) {
                // The final command has to be acknowledged, so another one follows.
                self.last[0] = None;
            }
        }
        is_left
    }

    fn is_idle(&self, phase: Phase) -> bool {
        let has_verified = self.last.iter().all(Option::is_some);
        self.busy.is_empty() && (phase != Phase::Verify || has_verified)
    }

    fn finish(&self) -> Result<(), Violation> {
        (self.check)(&self.answers).map_err(|what| Violation::new(Invariant::Linearizability, what))
    }
}

impl fmt::Debug for SimpleWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimpleWorkload").field("answers", &self.answers.len()).finish_non_exhaustive()
    }
}
