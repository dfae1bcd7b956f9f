//! Clients of the level state machine.
//!
//! They use counters, which show how often an increment took effect, and registers with unique values. Writes without a
//! session go to separate keys, the cells. Conditional transactions, expiring keys, leases and pins use further keys. A
//! model that replays the log checks them, and all replicas.

mod audit;
mod cells;
mod history;
mod judge;
mod model;
mod record;
mod updates;
mod watchers;

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{Index, Rng, Time};
use coracle_level::{
    Condition, Revision, Transaction,
    handle::Committed,
    machine::{
        internal::ComparisonFeed,
        wire::{
            Command, CommandReply, Op, Query, QueryReply, Txn, decode_answer, decode_command, decode_reply,
            decode_updated, encode_command, encode_query, encode_update,
        },
    },
    store::{IdempotencyKey, ScanSpec, SessionId, SessionLimits, WriteRequest},
};
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine};
use parking_lot::Mutex;

use self::{
    audit::Audit,
    cells::Cells,
    history::History,
    judge::{Judge, Seen},
    record::{Record, written},
    updates::Updates,
    watchers::Watchers,
};
use crate::{
    Bug, Counts, Invariant, Operation, Options, Phase, Progress, Request, Violation, Workload, bugs,
    linearizability::{StoreOp, StoreOutput},
};

/// Number of counters, and of registers.
const KEYS: usize = 3;
/// A key that no client writes or reads, so that only a comparison can notice it.
pub(crate) const STRAY_KEY: &[u8] = b"bogus";

/// Key-value clients with sessions. Each client retries a write with the same sequence number until it gets a response.
pub struct LevelWorkload {
    bug: Option<Bug>,
    clients: Vec<Client>,
    operations: Vec<Pending>,
    unanswered: usize,
    judge: Judge,
    record: Record,
    cells: Cells,
    updates: Updates,
    audit: Arc<Mutex<Audit>>,
    verify: Verify,
    history_only: bool,
}

#[derive(Debug, Default)]
struct Client {
    session: Option<SessionId>,
    is_opening: bool,
    /// Last sequence number.
    sequence: u64,
    /// Sequence numbers of writes without an answer.
    pending: BTreeSet<u64>,
    /// Maximum number of operations at one time.
    window: usize,
    /// Number of operations without an answer.
    active: usize,
}

impl Client {
    /// Returns the sequence number of a new write.
    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.pending.insert(self.sequence);
        self.sequence
    }

    fn once(&self, sequence: u64) -> Option<IdempotencyKey> {
        let floor = self.pending.first().map_or(self.sequence, |first| first - 1);
        self.session.map(|session| IdempotencyKey { session, sequence, floor })
    }
}

#[derive(Debug)]
struct Pending {
    client: usize,
    what: What,
    /// State that was known when the last attempt began, or the first attempt of a write.
    since: Seen,
}

#[derive(Clone, Debug)]
enum What {
    Open,
    Write {
        sequence: u64,
        counter: Option<usize>,
        register: Option<(usize, Bytes)>,
        /// Condition of a transaction that makes the same changes whether it holds or not.
        condition: Option<Condition>,
    },
    Update {
        sequence: u64,
        update: WriteRequest,
    },
    Get,
    Scan,
    /// Read at a pinned revision, on any node.
    GetPinned(Revision),
    /// Operation without a session.
    Cell {
        key: Bytes,
        op: StoreOp,
    },
}

/// Progress of the final write and the final read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verify {
    NotBegun,
    Writing(Operation),
    Written,
    Reading(Operation),
    Done,
}

impl What {
    fn is_command(&self) -> bool {
        !matches!(self, What::Get | What::Scan | What::GetPinned(_) | What::Cell { op: StoreOp::Get, .. })
    }
}

impl LevelWorkload {
    /// Creates a workload with clients generated from `rng`. The options determine the injected bug, the number of
    /// clients, and which responses are checked.
    pub fn new(rng: &mut Rng, options: &Options) -> LevelWorkload {
        let drawn = 1 + rng.below(5) as usize;
        let count = options.clients_max.map_or(drawn, |max| drawn.min(max.max(1)));
        let window = 1 + rng.below(4) as usize;
        let seed = rng.next_u64();
        let watchers = Watchers::new(Rng::new(seed), options.bug);
        let history = History::new(Rng::new(!seed), options.bug);
        LevelWorkload {
            bug: options.bug,
            clients: (0..count).map(|_| Client { window, ..Client::default() }).collect(),
            operations: Vec::new(),
            unanswered: 0,
            judge: Judge::new(KEYS),
            record: Record::default(),
            cells: Cells::default(),
            updates: Updates::default(),
            audit: Arc::new(Mutex::new(Audit::new(watchers, history))),
            verify: Verify::NotBegun,
            history_only: options.history_only,
        }
    }

    /// Sets whether clients also edit values in place.
    pub(crate) fn with_edits(mut self, has_edits: bool) -> LevelWorkload {
        self.updates.has_edits = has_edits;
        self
    }

    fn add(&mut self, client: usize, what: What) -> Operation {
        let operation = Operation(self.operations.len() as u64);
        self.operations.push(Pending { client, what, since: self.judge.seen() });
        self.clients[client].active += 1;
        self.unanswered += 1;
        operation
    }

    fn write(
        &mut self,
        client: usize,
        counter: Option<usize>,
        register: Option<(usize, Bytes)>,
        condition: Option<Condition>,
    ) -> Operation {
        let sequence = self.clients[client].next_sequence();
        if let Some(counter) = counter {
            self.judge.increment_begins(counter);
        }
        let increment = counter.map(|counter| (counter_key(counter), StoreOp::Increment(1)));
        let put = register.clone().map(|(register, value)| (register_key(register), StoreOp::Put(value)));
        let operation = self.add(client, What::Write { sequence, counter, register, condition });
        self.record.begins(operation, increment.into_iter().chain(put));
        operation
    }

    /// Begins an operation without a session, unless the client already has one in progress.
    fn cell(&mut self, client: usize, rng: &mut Rng) -> Option<Operation> {
        let (key, op) = self.cells.begin(client, rng)?;
        let operation = self.add(client, What::Cell { key: key.clone(), op: op.clone() });
        if op != StoreOp::Get {
            self.record.begins(operation, [(key, op)]);
        }
        Some(operation)
    }

    /// Begins an update, or a read at a pinned revision.
    fn update(&mut self, client: usize, rng: &mut Rng) -> Operation {
        if rng.chance(0.25)
            && let Some(revision) = self.updates.pinned(rng)
        {
            return self.add(client, What::GetPinned(revision));
        }
        let update = self.updates.draw(&self.audit.lock().model, rng);
        let update = self.audit.lock().vary(update);
        let sequence = self.clients[client].next_sequence();
        self.add(client, What::Update { sequence, update })
    }

    /// Returns a condition for some of the writes, if the cluster supports it.
    fn condition(&self, rng: &mut Rng) -> Option<Condition> {
        let audit = self.audit.lock();
        let model = &audit.model;
        (model.updates_since().is_some() && rng.chance(0.25)).then(|| updates::condition(model, rng))
    }

    fn any(&mut self, client: usize, rng: &mut Rng) -> Operation {
        if rng.chance(0.25)
            && let Some(operation) = self.cell(client, rng)
        {
            return operation;
        }
        if rng.chance(0.2) {
            return self.update(client, rng);
        }
        let counter = rng.below(KEYS as u64) as usize;
        let register = rng.below(KEYS as u64) as usize;
        match rng.below(8) {
            0..=2 => self.write(client, Some(counter), None, self.condition(rng)),
            3 => {
                let value = self.judge.put_begins(register, rng.below(100) as usize);
                self.write(client, None, Some((register, value)), self.condition(rng))
            }
            4 => {
                let value = self.judge.put_begins(register, 0);
                self.write(client, Some(counter), Some((register, value)), None)
            }
            5 | 6 => self.add(client, What::Get),
            _ => self.add(client, What::Scan),
        }
    }

    /// Begins the final write, and then the read that has to see everything.
    fn verify(&mut self, client: usize) -> Option<Operation> {
        if client != 0 {
            return None;
        }
        match self.verify {
            Verify::NotBegun => {
                let operation = self.write(client, Some(0), None, None);
                self.verify = Verify::Writing(operation);
                Some(operation)
            }
            Verify::Written => {
                let operation = self.add(client, What::Get);
                self.verify = Verify::Reading(operation);
                Some(operation)
            }
            Verify::Writing(_) | Verify::Reading(_) | Verify::Done => None,
        }
    }

    /// Returns the encoded command of an operation, or `None` for a query.
    fn command(&self, operation: Operation) -> Option<Bytes> {
        let Pending { client, what, .. } = &self.operations[operation.0 as usize];
        let client = &self.clients[*client];
        match what {
            What::Open => Some(encode_command(&Command::OpenSession { limits: SessionLimits::default() })),
            What::Write { sequence, counter, register, condition } => {
                let increment = counter.map(|counter| Op::Increment { key: counter_key(counter), by: 1 });
                let put = register.clone().map(|(register, value)| Op::Put { key: register_key(register), value });
                let txn = Txn { ops: increment.into_iter().chain(put).collect() };
                let once = client.once(*sequence);
                let Some(condition) = condition else { return Some(encode_command(&Command::Txn { txn, once })) };
                let then = model::steps(txn);
                let transaction = Transaction { conditions: vec![condition.clone()], otherwise: then.clone(), then };
                Some(encode_update(&WriteRequest::Transaction(transaction), once))
            }
            What::Update { sequence, update } => Some(encode_update(update, client.once(*sequence))),
            What::Cell { key, op } => cells::command(key, op).map(|command| encode_command(&command)),
            What::Get | What::Scan | What::GetPinned(_) => None,
        }
    }

    fn end_operation(&mut self, operation: Operation) {
        let client = self.operations[operation.0 as usize].client;
        self.clients[client].active -= 1;
        self.unanswered -= 1;
        self.verify = match self.verify {
            Verify::Writing(last) if last == operation => Verify::Written,
            Verify::Reading(last) if last == operation => Verify::Done,
            other => other,
        };
    }

    /// Returns the result of a check, or ignores it if only the history is checked.
    fn apply_judgement(&self, judgement: Result<(), Violation>) -> Result<(), Violation> {
        if self.history_only { Ok(()) } else { judgement }
    }

    /// Handles the reply to a command that the entry at `executed` has executed.
    fn replied(&mut self, operation: Operation, reply: &Reply, executed: Index) -> Result<(), Violation> {
        let Pending { client, what, since } = &self.operations[operation.0 as usize];
        let client = &mut self.clients[*client];
        let invalid = |error| wrong(format!("the reply to {what:?} is invalid: {error}"));
        let committed = |integers| Committed { revision: Revision(executed.0), integers };
        let decoded = match what {
            What::Update { sequence, .. } => {
                client.pending.remove(sequence);
                // Errors are valid replies, and the audit has checked them.
                if let Ok(updated) = decode_updated(&reply.data) {
                    self.updates.remember(&updated);
                }
                let judgement = self.judge.written(since, None, None, &committed(Vec::new()));
                return self.apply_judgement(judgement);
            }
            What::Write { condition: Some(_), .. } => {
                let updated = decode_updated(&reply.data).map_err(invalid)?;
                CommandReply::Committed(committed(model::integers(&updated)))
            }
            _ => decode_reply(&reply.data).map_err(invalid)?,
        };
        match (decoded, what) {
            (CommandReply::SessionOpened(session), What::Open) => {
                client.session = Some(session);
                client.is_opening = false;
                Ok(())
            }
            (CommandReply::Committed(committed), What::Write { sequence, counter, register, .. }) => {
                client.pending.remove(sequence);
                let judgement = self.judge.written(since, *counter, register.as_ref(), &committed);
                self.record.ends(operation, |asked| written(asked, &committed));
                self.apply_judgement(judgement)
            }
            (CommandReply::Committed(committed), What::Cell { .. }) => {
                self.record.ends(operation, |asked| written(asked, &committed));
                Ok(())
            }
            (other, what) => Err(wrong(format!("unexpected reply to {what:?}: {other:?}"))),
        }
    }

    /// Returns the keys that an operation reads.
    fn asked(&self, operation: Operation) -> Vec<Bytes> {
        match &self.operations[operation.0 as usize].what {
            What::Cell { key, .. } => vec![key.clone()],
            _ => keys().collect(),
        }
    }

    fn read(&mut self, operation: Operation, reply: &Reply) -> Result<(), Violation> {
        let Pending { what, since, .. } = &self.operations[operation.0 as usize];
        let asked = self.asked(operation);
        let is_last = matches!(self.verify, Verify::Reading(last) if last == operation);
        let answer =
            decode_answer(&reply.data).map_err(|error| wrong(format!("the answer to {what:?} is invalid: {error}")))?;
        match answer {
            QueryReply::Values(read) => {
                let value = |key: &Bytes| {
                    let place = asked.iter().position(|asked| asked == key)?;
                    read.value.get(place)?.as_ref().map(|value| value.value.clone())
                };
                self.record.ends(operation, |asked| StoreOutput::Value(value(&asked.key)));
                let is_cell = matches!(what, What::Cell { .. });
                let judgement = if is_cell { Ok(()) } else { self.judge.got(since, &read, is_last) };
                self.apply_judgement(judgement)
            }
            QueryReply::Page(read) => {
                let entry = |key: &Bytes| read.value.entries.iter().find(|(found, _)| found == key);
                let value = |key: &Bytes| entry(key).map(|(_, value)| value.clone());
                self.record.ends(operation, |asked| StoreOutput::Value(value(&asked.key)));
                let judgement = self.judge.scanned(since, &read);
                self.apply_judgement(judgement)
            }
            other => Err(wrong(format!("unexpected answer to {what:?}: {other:?}"))),
        }
    }
}

impl Workload for LevelWorkload {
    fn open(&self, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        let machine = audit::open(kv, &self.audit, self.bug)?;
        Ok(if self.bug == Some(Bug::SkipSessionCheck) { bugs::tamper(machine, without_once) } else { machine })
    }

    fn comparisons(&self) -> Option<ComparisonFeed> {
        self.audit.lock().comparisons.clone()
    }

    fn clients(&self) -> usize {
        self.clients.len()
    }

    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation> {
        let this = &mut self.clients[client];
        if phase == Phase::Drain || this.active >= this.window {
            return None;
        }
        if this.session.is_none() {
            let begins = !this.is_opening && (phase == Phase::Faults || client == 0);
            this.is_opening |= begins;
            return begins.then(|| self.add(client, What::Open));
        }
        match phase {
            Phase::Verify => self.verify(client),
            Phase::Faults | Phase::Drain => Some(self.any(client, rng)),
        }
    }

    fn request(&mut self, operation: Operation) -> Request {
        if let Some(command) = self.command(operation) {
            return Request::Command(command);
        }
        if let What::GetPinned(revision) = self.operations[operation.0 as usize].what {
            let query = Query::GetMany { at: Some(revision), keys: updates::keys() };
            return Request::Query(encode_query(&query), Consistency::Stale);
        }
        let keys = self.asked(operation);
        self.record.begins_to_read(operation, keys.iter().cloned());
        let pending = &mut self.operations[operation.0 as usize];
        pending.since = self.judge.seen();
        let query = match pending.what {
            What::Scan => Query::Page { at: None, scan: everything() },
            _ => Query::GetMany { at: None, keys },
        };
        Request::Query(encode_query(&query), Consistency::Linearizable)
    }

    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation> {
        let what = &self.operations[operation.0 as usize].what;
        let is_command = what.is_command();
        let is_pinned = matches!(what, What::GetPinned(_));
        let mut is_repeated = false;
        if is_command {
            let executed = self.audit.lock().check_client(reply);
            is_repeated = executed != reply.index;
            self.replied(operation, reply, executed)?;
        } else if !is_pinned {
            // The audit has checked the answers at pinned revisions.
            self.read(operation, reply)?;
        }
        self.check_machines()?;
        let Pending { client, what, .. } = &self.operations[operation.0 as usize];
        if matches!(what, What::Cell { .. }) {
            self.cells.end(*client);
        }
        self.end_operation(operation);
        Ok(Progress::Done { is_command, is_repeated })
    }

    fn check_machines(&self) -> Result<(), Violation> {
        match self.audit.lock().difference() {
            Some(difference) => self.apply_judgement(Err(Violation::new(Invariant::Model, difference.as_str()))),
            None => Ok(()),
        }
    }

    fn milestones(&self) -> Counts {
        self.audit.lock().milestones()
    }

    fn time(&mut self, now: Time) {
        self.record.time(now);
    }

    fn ends_unknown(&mut self, operation: Operation) -> bool {
        let Pending { client, what: What::Cell { key, op }, .. } = &self.operations[operation.0 as usize] else {
            return false;
        };
        if *op == StoreOp::Get {
            return false;
        }
        self.cells.end_unknown(*client, key);
        self.end_operation(operation);
        true
    }

    fn is_idle(&self, phase: Phase) -> bool {
        self.unanswered == 0 && (phase != Phase::Verify || self.verify == Verify::Done)
    }

    fn finish(&self) -> Result<(), Violation> {
        self.record.finish()?;
        self.apply_judgement(self.judge.finish())
    }
}

/// Returns the keys of all counters, and then of all registers.
fn keys() -> impl Iterator<Item = Bytes> {
    (0..KEYS).map(counter_key).chain((0..KEYS).map(register_key))
}

fn counter_key(counter: usize) -> Bytes {
    format!("counter {counter}").into()
}

fn register_key(register: usize) -> Bytes {
    format!("register {register}").into()
}

/// Returns a scan of all counters and registers. The cells come before them, and a long run has many.
fn everything() -> ScanSpec {
    ScanSpec {
        from: Bound::Included("counter".into()),
        to: Bound::Unbounded,
        reverse: false,
        limit: 1000,
        values: true,
    }
}

/// Returns the command without its idempotency key.
fn without_once(_: &mut dyn StateMachine, _: Index, command: &Bytes) -> Option<Bytes> {
    match decode_command(command) {
        Ok(Command::Txn { txn, once: Some(_) }) => Some(encode_command(&Command::Txn { txn, once: None })),
        _ => None,
    }
}

fn wrong(what: String) -> Violation {
    Violation::new(Invariant::ExactlyOnce, what)
}
