//! A workload for typed state machines, which checks that each command takes effect exactly once.

mod audit;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use bytes::Bytes;
use coracle_core::{Index, NodeId, Rng, Time};
use coracle_level::store::{IdempotencyKey, SessionId, SessionLimits};
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine, StorageError};
use coracle_typed::{
    Protocol,
    internal::{Link, decode, encode_checked},
    wire::{Command, Query, Response},
};

use self::audit::Audit;
use crate::{Counts, Invariant, Operation, Phase, Progress, Request, Violation, Workload};

type Open = Box<dyn Fn() -> Box<dyn StateMachine>>;
type Make<T> = Box<dyn Fn(&mut Rng) -> T>;
type Check<M> = Box<dyn Fn(&[Completed<M>]) -> Result<(), String>>;

/// A workload for a typed state machine. Its clients share a session and retry every request, as the callers of one
/// handle do.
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
    audit: Audit,
    session: Option<SessionId>,
    /// The requests in progress, by client. An operation's ID is its client.
    pending: BTreeMap<usize, Pending<M>>,
    /// Number of commands so far, and the sequence numbers of those in progress.
    sequence: u64,
    sequences: BTreeSet<u64>,
    /// Number of final requests so far: a command, and then a query.
    final_requests: usize,
    history: Vec<Completed<M>>,
    milestones: Counts,
}

enum Pending<M: Protocol> {
    Open,
    Announce(NodeId, u32),
    Command(M::Command, u64),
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
            audit: Audit::default(),
            session: None,
            pending: BTreeMap::new(),
            sequence: 0,
            sequences: BTreeSet::new(),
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

    /// Sets a function that checks a run's history and describes any error. Requests are listed in the order in which
    /// they completed. If there are queries, the last request is one that began after all commands had completed.
    pub fn check(mut self, check: impl Fn(&[Completed<M>]) -> Result<(), String> + 'static) -> TypedWorkload<M> {
        self.check = Box::new(check);
        self
    }

    /// Returns the announcement that a node's own task would propose, unless one is in progress.
    fn announcement(&self) -> Option<Pending<M>> {
        if self.pending.values().any(|pending| matches!(pending, Pending::Announce(..))) {
            return None;
        }
        let links = self.links.borrow();
        let mut due = links.iter().filter(|(node, link)| {
            let versions = link.versions();
            versions.borrow().must_announce(**node, link.supported())
        });
        // A node that is down stays due, and must not hide the others.
        let turn = self.sequence as usize % due.clone().count().max(1);
        due.nth(turn).map(|(node, link)| Pending::Announce(*node, link.supported()))
    }

    fn next_request(&mut self, is_query: bool, rng: &mut Rng) -> Pending<M> {
        if let Some(queries) = self.queries.as_ref().filter(|_| is_query) {
            return Pending::Query(queries(rng));
        }
        self.sequence += 1;
        self.sequences.insert(self.sequence);
        Pending::Command((self.commands)(rng), self.sequence)
    }

    /// Handles the response to a command that was committed at `index`.
    fn command_answered(
        &mut self,
        command: M::Command,
        sequence: u64,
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
            Some(Response::Done(reply)) => {
                let reply = decode(reply).map_err(|why| invalid(format!("cannot deserialize a reply: {why}")))?;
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

fn invalid(what: String) -> Violation {
    Violation::new(Invariant::Model, what)
}

impl<M: Protocol> Workload for TypedWorkload<M> {
    fn open(&self, _: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        Ok((self.open)())
    }

    fn open_on(&self, id: NodeId, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        let is_initial = self.now == Time::ZERO && !self.links.borrow().contains_key(&id);
        let machine = match &self.open_old {
            Some(open_old) if is_initial => open_old(),
            _ => self.open(kv)?,
        };
        let untyped = || StorageError::Invalid("TypedWorkload requires a typed state machine".to_owned());
        let link = Link::of(&*machine).ok_or_else(untyped)?;
        self.audit.watch(&link);
        self.links.borrow_mut().insert(id, link);
        Ok(machine)
    }

    fn clients(&self) -> usize {
        self.clients
    }

    fn time(&mut self, now: Time) {
        self.now = now;
    }

    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation> {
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
            let announcement = rng.chance(0.2).then(|| self.announcement()).flatten();
            announcement.unwrap_or_else(|| self.next_request(rng.chance(0.3), rng))
        };
        self.pending.insert(client, pending);
        Some(Operation(client as u64))
    }

    fn request(&mut self, operation: Operation) -> Request {
        // A value that cannot be serialized is sent empty, and its response fails the run.
        Request::Command(match &self.pending[&(operation.0 as usize)] {
            Pending::Open => Command::Open(SessionLimits::default()).encode(),
            Pending::Announce(node, version) => Command::Announce(*node, *version).encode(),
            Pending::Command(command, sequence) => {
                let floor = self.sequences.first().map_or(0, |lowest| lowest - 1);
                let once = IdempotencyKey { session: self.session.unwrap_or(SessionId(0)), sequence: *sequence, floor };
                let payload = &encode_checked(command).unwrap_or_default();
                Command::Apply { once, version: M::required_version(command), payload }.encode()
            }
            Pending::Query(query) => {
                let query: Bytes = Query::Ask(&encode_checked(query).unwrap_or_default()).encode();
                return Request::Query(query, Consistency::Linearizable);
            }
        })
    }

    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation> {
        let response = Response::decode(&reply.data);
        if response == Some(Response::SessionFull) {
            return Ok(Progress::Retry);
        }
        let pending = self.pending.remove(&(operation.0 as usize));
        let is_command = !matches!(pending, Some(Pending::Query(_)));
        match (pending, response) {
            (Some(Pending::Open), _) => self.session = Some(SessionId(reply.index.0)),
            (Some(Pending::Command(command, sequence)), _) => {
                return self.command_answered(command, sequence, reply.index, response);
            }
            (Some(Pending::Query(query)), Some(Response::Done(answer))) => {
                let answer = decode::<(u64, _)>(answer);
                let (_, answer) = answer.map_err(|why| invalid(format!("cannot deserialize an answer: {why}")))?;
                self.history.push(Completed::Query(query, answer));
            }
            // An old node need not understand a new query.
            (Some(Pending::Query(_)), Some(Response::Undecodable)) if self.open_old.is_some() => {}
            (Some(Pending::Query(_)), _) => {
                return Err(invalid("a query or its answer does not survive serde".to_owned()));
            }
            (Some(Pending::Announce(..)) | None, _) => {}
        }
        Ok(Progress::Done { is_command, is_repeated: false })
    }

    fn check_machines(&self) -> Result<(), Violation> {
        self.audit.check()
    }

    fn milestones(&self) -> Counts {
        let mut milestones = self.milestones.clone();
        if self.links.borrow().values().any(|link| link.versions().borrow().state > 1) {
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
