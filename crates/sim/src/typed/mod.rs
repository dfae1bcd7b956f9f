//! A workload for typed state machines, which checks that each command takes effect exactly once.

mod audit;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::NonZeroU16,
    sync::Arc,
};

use bytes::Bytes;
use coracle_core::{Index, NodeId, Rng, Time};
use coracle_level::{
    machine::internal::ComparisonFeed,
    store::{IdempotencyKey, SessionId, SessionLimits},
};
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine, StorageError};
use coracle_typed::{
    Protocol,
    internal::{Encoding, Link},
    wire::{Command, Items, Query, Response},
};

use self::audit::Audit;
use crate::{Counts, Invariant, Operation, Phase, Progress, Request, Violation, Workload};

/// Maximum number of commands in a simulated run.
const RUN_COMMANDS_MAX: u64 = 6;

type Open = Box<dyn Fn() -> Box<dyn StateMachine>>;
type Make<T> = Box<dyn Fn(&mut Rng) -> T>;
type Check<M> = Box<dyn Fn(&[Completed<M>]) -> Result<(), String>>;

/// A workload for a typed state machine. Its clients share a session, send some commands as runs, and retry every
/// request, as the callers of one handle do.
///
/// The simulator checks that each acknowledged command executes exactly once, that a rejected command never executes,
/// that all replicas reach the same state, and that no node stops. Add your own checks with [`TypedWorkload::check`].
/// See the `typed_machine` example.
pub struct TypedWorkload<M: Protocol> {
    open: Open,
    /// Opens the version before a rolling upgrade.
    open_old: Option<Open>,
    commands: Make<M::Command>,
    queries: Option<Make<M::Query>>,
    check: Check<M>,
    clients: usize,
    now: Time,
    /// The state machine that each node opened last.
    links: RefCell<BTreeMap<NodeId, Arc<Link>>>,
    latest: RefCell<Option<Arc<Link>>>,
    audit: Audit,
    allows_suspension: bool,
    session: Option<SessionId>,
    /// The requests in progress, by client. An operation's ID is its client.
    pending: BTreeMap<usize, Pending<M>>,
    /// Number of commands so far, and the sequence numbers of those in progress.
    sequence: u64,
    sequences: BTreeSet<u64>,
    /// The operations whose reply has stayed in the session once.
    stored: BTreeSet<usize>,
    /// Number of final requests so far: a command, and then a query.
    final_requests: usize,
    history: Vec<Completed<M>>,
    milestones: Counts,
}

enum Pending<M: Protocol> {
    Open,
    /// An entry that a node's own task would propose.
    Chore(Bytes),
    /// A command, or a run if there are several.
    Commands(Vec<M::Command>, u64, Encoding),
    Query(M::Query),
}

/// A request that the state machine has executed.
#[non_exhaustive]
pub enum Completed<M: Protocol> {
    /// A command and its reply.
    Command(M::Command, M::Reply),
    /// A query and its answer.
    Query(M::Query, M::Answer),
}

impl<M: Protocol> TypedWorkload<M> {
    /// Creates a workload with three clients. `open` returns a node's state machine, such as
    /// `Typed::new(Counter::default())`, and `commands` generates the commands.
    pub fn new<S: StateMachine + 'static>(
        open: impl Fn() -> S + 'static,
        commands: impl Fn(&mut Rng) -> M::Command + 'static,
    ) -> TypedWorkload<M> {
        TypedWorkload {
            open: Box::new(move || Box::new(open())),
            open_old: None,
            commands: Box::new(commands),
            queries: None,
            check: Box::new(|_| Ok(())),
            clients: 3,
            now: Time::ZERO,
            links: RefCell::default(),
            latest: RefCell::default(),
            audit: Audit::default(),
            allows_suspension: false,
            session: None,
            pending: BTreeMap::new(),
            sequence: 0,
            sequences: BTreeSet::new(),
            stored: BTreeSet::new(),
            final_requests: 0,
            history: Vec::new(),
            milestones: Counts::default(),
        }
    }

    /// Sets the number of clients.
    pub fn clients(mut self, count: usize) -> TypedWorkload<M> {
        self.clients = count;
        self
    }

    /// Sets the query generator. By default, clients send only commands.
    pub fn queries(mut self, make: impl Fn(&mut Rng) -> M::Query + 'static) -> TypedWorkload<M> {
        self.queries = Some(Box::new(make));
        self
    }

    /// Simulates a rolling upgrade: the initial nodes start with the state machine from `open_old`, and each switches
    /// to the new one when it first restarts. Commands that the cluster rejects for their version are dropped.
    pub fn upgrading_from<S: StateMachine + 'static>(mut self, open_old: impl Fn() -> S + 'static) -> TypedWorkload<M> {
        self.open_old = Some(Box::new(move || Box::new(open_old())));
        self
    }

    /// Lets the old release suspend its replicas until they are upgraded. By default, a suspension fails the run.
    pub fn allowing_suspension(self) -> TypedWorkload<M> {
        TypedWorkload { allows_suspension: true, ..self }
    }

    /// Sets a function that checks a run's history and describes any error. Requests are listed in the order in which
    /// they completed. If there are queries, the last request is one that began after all commands had completed.
    pub fn check(mut self, check: impl Fn(&[Completed<M>]) -> Result<(), String> + 'static) -> TypedWorkload<M> {
        self.check = Box::new(check);
        self
    }

    /// Returns an entry that a node's own task would propose.
    fn chore(&self, rng: &mut Rng) -> Option<Bytes> {
        let entry = |(node, link): (&NodeId, &Arc<Link>)| {
            link.chore(*node).map(|chore| chore.encode()).or_else(|| link.initial_entry())
        };
        let due: Vec<_> = self.links.borrow().iter().filter_map(entry).collect();
        // A node that is down stays due, and must not hide the others.
        due.get(rng.below(due.len().max(1) as u64) as usize).cloned()
    }

    fn next_request(&mut self, is_query: bool, rng: &mut Rng) -> Pending<M> {
        if let Some(queries) = self.queries.as_ref().filter(|_| is_query) {
            return Pending::Query(queries(rng));
        }
        self.sequence += 1;
        self.sequences.insert(self.sequence);
        let is_checked = self.links.borrow().values().any(|link| link.encoding() == Encoding::Lossless);
        let encoding = if is_checked { Encoding::Lossless } else { Encoding::Legacy };
        let has_runs = self.links.borrow().values().any(|link| link.has_runs());
        let count = if has_runs && rng.chance(0.4) { 2 + rng.below(RUN_COMMANDS_MAX - 1) } else { 1 };
        let mut commands: Vec<_> = (0..count).map(|_| (self.commands)(rng)).collect();
        let version = M::required_version(&commands[0]);
        commands.retain(|command| M::required_version(command) == version);
        Pending::Commands(commands, self.sequence, encoding)
    }

    /// Handles the response to a command or a run that was committed at `index`.
    fn entry_answered(
        &mut self,
        commands: Vec<M::Command>,
        sent: (u64, Encoding),
        index: Index,
        response: Option<Response<'_>>,
    ) -> Result<Progress, Violation> {
        let mut responses = match response {
            Some(Response::Done(responses)) if commands.len() > 1 => {
                self.milestones.count("typed: run answered");
                Items(responses).into_iter().map(Response::decode).collect()
            }
            _ => vec![response; commands.len()],
        }
        .into_iter();
        let mut progress = Progress::Retry;
        for command in commands {
            progress = self.command_answered(command, sent, index, responses.next().flatten())?;
        }
        Ok(progress)
    }

    fn command_answered(
        &mut self,
        command: M::Command,
        (sequence, encoding): (u64, Encoding),
        index: Index,
        response: Option<Response<'_>>,
    ) -> Result<Progress, Violation> {
        self.sequences.remove(&sequence);
        let executed_at = match response {
            Some(Response::Unsupported { .. }) => {
                self.milestones.count("typed: version rejected");
                self.audit.reject(sequence);
                return Ok(Progress::Done { is_command: true, is_repeated: false });
            }
            Some(Response::Skipped) => {
                self.milestones.count("typed: command skipped");
                return Ok(Progress::Done { is_command: true, is_repeated: false });
            }
            Some(Response::Done(reply)) => {
                let reply =
                    encoding.decode(reply).map_err(|why| invalid(format!("cannot deserialize a reply: {why}")))?;
                self.history.push(Completed::Command(command, reply));
                self.audit.acknowledge(sequence)?
            }
            Some(Response::Stored) => return Err(invalid("a reply is too large to simulate".to_owned())),
            Some(Response::SessionExpired) => {
                return Err(Violation::new(Invariant::ExactlyOnce, "the clients' session was lost".to_owned()));
            }
            _ => return Err(invalid(format!("the command at index {index} or its reply does not survive serde"))),
        };
        Ok(Progress::Done { is_command: true, is_repeated: executed_at != index })
    }
}

/// Returns the entry for one command, or for a run.
fn encode(once: IdempotencyKey, version: u32, encoding: Encoding, payloads: &[Vec<u8>]) -> Bytes {
    let Some(count) = NonZeroU16::new(payloads.len() as u16).filter(|count| count.get() > 1) else {
        return Command::Apply { once: Some(once), version, encoding, payload: &payloads[0] }.encode();
    };
    let mut commands = Vec::new();
    payloads.iter().for_each(|payload| Items::put(&mut commands, |out| out.extend_from_slice(payload)));
    Command::Run { count, once, version, commands: Items(&commands) }.encode()
}

fn invalid(what: String) -> Violation {
    Violation::new(Invariant::Model, what)
}

impl<M: Protocol> Workload for TypedWorkload<M> {
    fn open(&self, _: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        Ok((self.open)())
    }

    fn open_on(&self, id: NodeId, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        let is_initial = self.now == Time::ZERO && !self.links.borrow().contains_key(&id);
        let mut machine = match &self.open_old {
            Some(open_old) if is_initial => open_old(),
            _ => self.open(kv)?,
        };
        let untyped = || StorageError::Invalid("TypedWorkload requires a typed state machine".to_owned());
        let link = Link::of(&mut *machine).ok_or_else(untyped)?;
        self.audit.watch(&link);
        self.latest.replace(Some(link.clone()));
        self.links.borrow_mut().insert(id, link);
        Ok(machine)
    }

    fn comparisons(&self) -> Option<ComparisonFeed> {
        self.latest.borrow().as_ref().map(|link| link.comparisons().clone())
    }

    fn allows_suspension(&self) -> bool {
        self.allows_suspension
    }

    /// The last client stands for the nodes' own tasks, which work even while all others wait for a skip.
    fn clients(&self) -> usize {
        self.clients + 1
    }

    fn time(&mut self, now: Time) {
        self.now = now;
    }

    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation> {
        if client == self.clients {
            let is_needed = phase == Phase::Faults || !self.pending.is_empty();
            let chore = self.chore(rng).filter(|_| is_needed && !self.pending.contains_key(&client))?;
            self.pending.insert(client, Pending::Chore(chore));
            return Some(Operation(client as u64));
        }
        let must_wait = self.session.is_none() || phase == Phase::Verify;
        if phase == Phase::Drain || self.pending.contains_key(&client) || (must_wait && !self.pending.is_empty()) {
            return None;
        }
        let pending = if self.session.is_none() {
            Pending::Open
        } else if phase == Phase::Verify {
            if self.final_requests == 2 {
                return None;
            }
            self.final_requests += 1;
            self.next_request(self.final_requests == 2, rng)
        } else {
            self.next_request(rng.chance(0.3), rng)
        };
        self.pending.insert(client, pending);
        Some(Operation(client as u64))
    }

    fn request(&mut self, operation: Operation) -> Request {
        Request::Command(match &self.pending[&(operation.0 as usize)] {
            Pending::Open => Command::Open(SessionLimits::default()).encode(),
            Pending::Chore(command) => command.clone(),
            Pending::Commands(commands, sequence, encoding) => {
                let floor = self.sequences.first().map_or(0, |lowest| lowest - 1);
                let once = IdempotencyKey { session: self.session.unwrap_or(SessionId(0)), sequence: *sequence, floor };
                // A command that does not round-trip is sent empty, and its response fails the run.
                let payloads: Result<Vec<_>, _> = commands.iter().map(|it| encoding.encode_checked(it)).collect();
                let Ok(payloads) = payloads else { return Request::Command(Bytes::new()) };
                encode(once, M::required_version(&commands[0]), *encoding, &payloads)
            }
            Pending::Query(query) => {
                let query: Bytes = Query::Ask(&Encoding::Lossless.encode_checked(query).unwrap_or_default()).encode();
                return Request::Query(query, Consistency::Linearizable);
            }
        })
    }

    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation> {
        let response = Response::decode(&reply.data);
        // A batch returns only so many replies, and a retry gets the session's copy unless that is large itself.
        let is_first_stored = response == Some(Response::Stored) && self.stored.insert(operation.0 as usize);
        if is_first_stored || matches!(response, Some(Response::SessionFull | Response::Unconfirmed)) {
            return Ok(Progress::Retry);
        }
        let pending = self.pending.remove(&(operation.0 as usize));
        let is_command = !matches!(pending, Some(Pending::Query(_)));
        match (pending, response) {
            (Some(Pending::Open), _) => self.session = Some(SessionId(reply.index.0)),
            (Some(Pending::Commands(commands, sequence, encoding)), _) => {
                return self.entry_answered(commands, (sequence, encoding), reply.index, response);
            }
            (Some(Pending::Query(query)), Some(Response::Done(answer))) => {
                let answer = Encoding::Lossless.decode::<(u64, _)>(answer);
                let (_, answer) = answer.map_err(|why| invalid(format!("cannot deserialize an answer: {why}")))?;
                self.history.push(Completed::Query(query, answer));
            }
            // An old node need not understand a new query.
            (Some(Pending::Query(_)), Some(Response::Invalid(_))) if self.open_old.is_some() => {}
            (Some(Pending::Query(_)), Some(Response::Panicked(what))) => {
                return Err(Violation::new(Invariant::NoPanic, what.to_owned()));
            }
            (Some(Pending::Query(_)), _) => {
                return Err(invalid("a query or its answer does not survive serde".to_owned()));
            }
            (Some(Pending::Chore(_)) | None, _) => {}
        }
        Ok(Progress::Done { is_command, is_repeated: false })
    }

    fn check_machines(&self) -> Result<(), Violation> {
        self.audit.check()
    }

    fn milestones(&self) -> Counts {
        let mut milestones = self.milestones.clone();
        if self.links.borrow().values().any(|link| link.status().borrow().versions.state > 1) {
            milestones.count("typed: state migrated");
        }
        milestones
    }

    fn is_idle(&self, phase: Phase) -> bool {
        self.pending.is_empty() && (phase != Phase::Verify || self.final_requests == 2)
    }

    fn finish(&self) -> Result<(), Violation> {
        self.audit.check()?;
        (self.check)(&self.history).map_err(|what| Violation::new(Invariant::Linearizability, what))
    }
}

impl<M: Protocol> fmt::Debug for TypedWorkload<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedWorkload").field("completed", &self.history.len()).finish_non_exhaustive()
    }
}
