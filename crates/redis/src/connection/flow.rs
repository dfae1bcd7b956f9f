//! Pipelines a connection's commands, and returns their replies in order.
//!
//! As in Redis, commands take effect in request order, even though many are in flight at once:
//!
//! - Direct writes are pipelined behind each other, and so are procedures. Each has its own log entry, but they share a
//!   log write and sync. The [`OrderedWriter`](coracle_level::store::OrderedWriter) retries them across elections,
//!   exactly once and in order.
//! - A procedure waits for earlier direct requests. While it is in flight, later commands also run as procedures.
//! - Consecutive direct reads are merged into one request, and consecutive queries share a read barrier.
//! - A read waits for earlier writes. If another write follows, a few reads go through the log, which orders them
//!   between the two writes. With more reads, the write waits instead.
//!
//! Only one kind of request is in flight at a time. Any other command waits for the flow to drain:
//!
//! ```text
//! ┌─────────┐ ─ direct write ─────▶ WRITING    more direct writes join, and reads of up to 8 keys between them
//! │ nothing │ ─ write procedure ──▶ INVOKING   more procedures join, and up to 8 short queries between them
//! │   in    │ ─ reads or queries ─▶ READING    one merged read, or one batch of queries; later ones queue up
//! │ flight  │ ─ blocking command ─▶ BLOCKED    nothing else starts
//! └─────────┘                          │
//!      ▲                               │
//!      └──── last answer arrives ──────┘  from any of the four states
//! ```

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use coracle_level::{
    Error, ReadAt, Step, StepResult, Transaction,
    store::{Answer, Call, KvPipeline, Pipeline, WriteRequest},
};
use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::Instant;

use crate::{
    command::direct::{Direct, Read, Write, Written},
    cpu, error,
    node::Node,
    procedure::{Invocation, Outcome, Wait, outcome_cost},
    resp::Reply,
};

/// Maximum number of commands whose replies have not been popped.
const COMMANDS_MAX: usize = 256;
/// Maximum number of keys in a merged read request. The store permits more.
const KEYS_MAX: usize = 5000;
/// Maximum number of keys or queries to read through the log, where a response with several large values could exceed
/// the size limit.
const LOGGED_KEYS_MAX: usize = 8;
/// No further command starts while the ready replies total at least this size.
const READY_BYTES_MAX: usize = 1 << 20;

/// A command, classified by how it is routed.
pub(super) enum Work {
    /// The reply does not depend on the store.
    Reply(Reply),
    Direct(Direct),
    /// A procedure that can be pipelined. A read-only procedure is called a query.
    Procedure(Invocation),
    Blocking(Invocation),
}

/// Queries with their slot numbers.
type Queries = VecDeque<(u64, Invocation)>;
/// Query outcomes, and the queries that have not run yet.
type Queried = (Vec<(u64, Result<Outcome, Error>)>, Queries);

/// A connection's in-flight commands, each with a slot for its reply.
pub(crate) struct Flow {
    node: Arc<Node>,
    /// Read consistency level.
    pub(crate) at: ReadAt,
    /// Pipeline for direct reads that bypass the log.
    pipeline: Box<dyn Pipeline>,
    /// Pipeline for everything that goes through the log.
    writes: Box<dyn Pipeline>,
    /// Pipeline answers. They stay between polls only while the task moves to a blocking thread to decode them.
    answers: Vec<(u64, Result<Answer, Error>)>,
    /// Reply slots, in request order.
    slots: VecDeque<Slot>,
    /// Slot number at the front of `slots`.
    first: u64,
    /// Total size of all ready replies.
    ready_bytes: usize,
    /// Unsent reads, with their slot numbers.
    reads: VecDeque<(u64, Read)>,
    /// Queries that have not started. They come after `reads`.
    queries: Queries,
    /// Maximum number of reads in the next request. It shrinks when an answer would be too large.
    reads_max: usize,
    reads_in_flight: usize,
    writes_in_flight: usize,
    /// The subset of `writes_in_flight` that are procedures.
    procedures_in_flight: usize,
    /// Queries that are running. They count as one read in flight.
    running: Option<BoxFuture<'static, Queried>>,
    /// The blocking command, with its slot number. No other command is in flight.
    wait: Option<(u64, Wait)>,
}

/// A placeholder for one command's reply.
enum Slot {
    /// The reply will be set later, through `finish`.
    Waiting,
    /// Reply with its size.
    Ready(Reply, usize),
    Write(Box<dyn FnOnce(Written) -> Reply + Send>),
    Procedure,
    /// A read that was sent alone, with its key count.
    Read(usize, fn(Vec<Option<Bytes>>) -> Reply),
    /// Reads that were merged into one request. Stored in the first read's slot.
    Reads {
        reads: Vec<(u64, Read)>,
        is_logged: bool,
    },
}

impl Flow {
    pub(crate) fn new(node: Arc<Node>) -> Flow {
        Flow {
            pipeline: pipeline(&node),
            writes: node.caller.writer.pipeline(),
            node,
            at: ReadAt::Linearizable,
            answers: Vec::new(),
            slots: VecDeque::new(),
            first: 0,
            ready_bytes: 0,
            reads: VecDeque::new(),
            queries: VecDeque::new(),
            reads_max: COMMANDS_MAX,
            reads_in_flight: 0,
            writes_in_flight: 0,
            procedures_in_flight: 0,
            running: None,
            wait: None,
        }
    }

    /// Switches to a node with different permissions. No command may be in flight.
    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        self.pipeline = pipeline(&node);
        self.writes = node.caller.writer.pipeline();
        self.node = node;
    }

    pub(crate) fn has_room(&self) -> bool {
        self.slots.len() < COMMANDS_MAX && self.ready_bytes < READY_BYTES_MAX
    }

    pub(super) fn ready_bytes(&self) -> usize {
        self.ready_bytes
    }

    /// Returns the memory held by ready replies and by any blocking command.
    pub(crate) fn held_bytes(&self) -> usize {
        self.ready_bytes + self.wait.as_ref().map_or(0, |(_, wait)| wait.bytes())
    }

    /// Returns whether all commands have a reply.
    pub(crate) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.queries.is_empty() && !self.is_in_flight() && self.wait.is_none()
    }

    fn is_in_flight(&self) -> bool {
        self.reads_in_flight + self.writes_in_flight > 0
    }

    /// Returns the number of commands whose replies have not been popped.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether all replies have been popped.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Queues the reply for a command that is already complete.
    pub(crate) fn reply(&mut self, reply: Reply) {
        let number = self.add(Slot::Waiting);
        self.finish(number, reply);
    }

    /// Sets the reply to a command in flight.
    fn finish(&mut self, number: u64, reply: Reply) {
        let bytes = reply.bytes();
        self.ready_bytes += bytes;
        *self.slot(number) = Slot::Ready(reply, bytes);
    }

    /// Returns whether the next command may run as a direct request, which cannot be pipelined behind a procedure.
    pub(super) fn accepts_direct(&self) -> bool {
        self.procedures_in_flight == 0 && self.queries.is_empty() && self.running.is_none()
    }

    /// Starts a command. Hands the work back if it must wait for earlier commands, or if it is a procedure that cannot
    /// be pipelined and that the caller must run alone.
    pub(super) fn start(&mut self, work: Work) -> Option<Work> {
        match work {
            // An undecoded answer may be a failure, which rejects the commands behind it.
            work if self.wait.is_some() || !self.answers.is_empty() => return Some(work),
            Work::Reply(reply) => self.reply(reply),
            // Check permissions here, because one denied key would fail every read in a merged request.
            Work::Direct(Direct::Read(read)) => match self.node.caller.access.check_keys(&read.keys) {
                Ok(()) => {
                    let number = self.add(Slot::Waiting);
                    self.reads.push_back((number, read));
                }
                Err(error) => self.reply(error::from_store(&error)),
            },
            Work::Direct(Direct::Write(write)) if self.can_write() => self.write(write),
            Work::Procedure(query) if query.is_read => {
                let number = self.add(Slot::Waiting);
                self.queries.push_back((number, query));
            }
            Work::Procedure(procedure) if self.can_invoke() => {
                let number = self.add(Slot::Waiting);
                self.queries.push_back((number, procedure));
                while let Some((number, procedure)) = self.queries.pop_front() {
                    *self.slot(number) = Slot::Procedure;
                    self.writes.push(number, procedure.call());
                    self.writes_in_flight += 1;
                    self.procedures_in_flight += 1;
                }
            }
            Work::Blocking(procedure) if self.is_idle() => {
                let number = self.add(Slot::Waiting);
                self.wait = Some((number, Wait::new(self.node.caller.clone(), self.at, procedure)));
            }
            work => return Some(work),
        }
        None
    }

    /// Returns whether a direct write can be pipelined behind the earlier commands.
    fn can_write(&self) -> bool {
        let keys: usize = self.reads.iter().map(|(_, read)| read.keys.len()).sum();
        let can_log_reads = keys == 0
            || keys <= LOGGED_KEYS_MAX && self.pipeline.supports_order() && self.node.caller.access.is_writer();
        self.reads_in_flight == 0 && can_log_reads
    }

    /// Returns whether a procedure can be pipelined behind the earlier commands.
    fn can_invoke(&self) -> bool {
        let has_direct = self.writes_in_flight > self.procedures_in_flight || !self.reads.is_empty();
        let is_next = !has_direct && self.reads_in_flight == 0 && self.queries.len() <= LOGGED_KEYS_MAX;
        // The reads before it would run on the executor, and their replies may have to go through the log.
        let has_long_read = || self.queries.iter().any(|(_, query)| !query.is_short_read());
        is_next && !has_long_read() && self.node.caller.has_executor() && self.node.caller.access.is_writer()
    }

    /// Interrupts the blocking command, and returns whether there was one. `disconnected` is the time at which the
    /// client closed the connection, if it has.
    pub(crate) fn stop_waiting(&mut self, disconnected: Option<Instant>) -> bool {
        let Some((_, wait)) = &mut self.wait else { return false };
        wait.stop(disconnected);
        true
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    fn add(&mut self, slot: Slot) -> u64 {
        self.slots.push_back(slot);
        self.first + self.slots.len() as u64 - 1
    }

    fn slot(&mut self, number: u64) -> &mut Slot {
        &mut self.slots[(number - self.first) as usize]
    }

    fn write(&mut self, write: Write) {
        while !self.reads.is_empty() {
            self.send_reads(true);
        }
        let number = self.add(Slot::Write(write.reply));
        self.writes.push(number, write.call);
        self.writes_in_flight += 1;
    }

    fn run_queries(&mut self) {
        let caller = self.node.caller.clone();
        let at = self.at;
        let mut queries = mem::take(&mut self.queries);
        self.reads_in_flight += 1;
        self.running = Some(Box::pin(async move { (caller.query(at, &mut queries, READY_BYTES_MAX).await, queries) }));
    }

    /// Sends the queued reads as one request, which is a log entry if `is_logged`.
    fn send_reads(&mut self, is_logged: bool) {
        let mut keys = 0;
        let fits = |(_, read): &&(u64, Read)| {
            keys += read.keys.len();
            keys <= KEYS_MAX
        };
        let count = self.reads.iter().take(self.reads_max).take_while(fits).count().max(1);
        if count == 1 && !is_logged {
            return self.send_read();
        }
        let reads: Vec<_> = self.reads.drain(..count.min(self.reads.len())).collect();
        let Some((number, _)) = reads.first() else { return };
        let number = *number;
        let keys = reads.iter().flat_map(|(_, read)| read.keys.iter().cloned());
        let call = if is_logged {
            let transaction = Transaction { then: keys.map(Step::Get).collect(), ..Transaction::default() };
            Call::Update { update: WriteRequest::Transaction(transaction), once: None }
        } else {
            Call::GetMany { at: self.at, keys: keys.collect() }
        };
        *(if is_logged { &mut self.writes_in_flight } else { &mut self.reads_in_flight }) += 1;
        *self.slot(number) = Slot::Reads { reads, is_logged };
        (if is_logged { &mut self.writes } else { &mut self.pipeline }).push(number, call);
    }

    /// Sends the first queued read alone, which avoids copying its keys. This is the common case: most clients do not
    /// pipeline.
    fn send_read(&mut self) {
        let Some((number, Read { keys, reply })) = self.reads.pop_front() else { return };
        *self.slot(number) = Slot::Read(keys.len(), reply);
        self.reads_in_flight += 1;
        self.pipeline.push(number, Call::GetMany { at: self.at, keys });
    }

    /// Submits everything that may start now.
    pub(crate) fn submit(&mut self) {
        if self.writes_in_flight == 0 && self.reads_in_flight == 0 {
            // Running reads and queries concurrently could expose other clients' writes out of order.
            if let Err(error) = self.node.check_pipeline() {
                // The failed write may still take effect, after a read that has missed it.
                let reads = mem::take(&mut self.reads).into_iter().map(|(number, _)| number);
                let queries = mem::take(&mut self.queries).into_iter().map(|(number, _)| number);
                reads.chain(queries).for_each(|number| self.finish(number, self.node.fail(&error)));
            } else if !self.reads.is_empty() {
                self.send_reads(false);
            } else if !self.queries.is_empty() && self.ready_bytes < READY_BYTES_MAX {
                self.run_queries();
            }
        }
        if self.writes_in_flight > 0 {
            self.writes.submit();
        }
        self.pipeline.submit();
    }

    /// Collects the results that have arrived. Returns `Pending` if there are none.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut progress = Poll::Pending;
        let has_written = self.writes_in_flight > 0 && self.writes.poll_answers(cx, &mut self.answers).is_ready();
        let has_read = self.reads_in_flight > 0 && self.pipeline.poll_answers(cx, &mut self.answers).is_ready();
        if has_written || has_read || !self.answers.is_empty() {
            let cost: usize =
                self.answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).map(outcome_cost).sum();
            if cost > cpu::BUDGET {
                ready!(cpu::poll_offloaded(cx));
            }
            progress = Poll::Ready(());
            let mut answers = mem::take(&mut self.answers);
            answers.drain(..).for_each(|(number, answer)| self.complete(number, answer));
            self.answers = answers;
        }
        if let Some(Poll::Ready((outcomes, mut rest))) = self.running.as_mut().map(|running| running.poll_unpin(cx)) {
            (progress, self.running) = (Poll::Ready(()), None);
            self.reads_in_flight -= 1;
            rest.append(&mut self.queries);
            self.queries = rest;
            for (number, outcome) in outcomes {
                self.finish(number, outcome.map_or_else(|error| error::from_store(&error), Outcome::into_reply));
            }
        }
        if let Some((number, wait)) = &mut self.wait
            && let Poll::Ready(reply) = wait.poll(cx)
        {
            progress = Poll::Ready(());
            let number = *number;
            self.wait = None;
            match reply {
                Some(reply) => self.finish(number, reply.unwrap_or_else(|error| self.node.fail(&error))),
                // The connection closes after the replies to the commands before this one.
                None => self.slots.truncate((number - self.first) as usize),
            }
        }
        progress
    }

    fn complete(&mut self, number: u64, answer: Result<Answer, Error>) {
        match mem::replace(self.slot(number), Slot::Waiting) {
            Slot::Write(reply) => {
                self.writes_in_flight -= 1;
                self.finish(
                    number,
                    answer.and_then(Written::try_from).map_or_else(|error| self.node.fail(&error), reply),
                );
            }
            Slot::Procedure => {
                self.writes_in_flight -= 1;
                self.procedures_in_flight -= 1;
                let outcome = answer.and_then(|answer| self.node.caller.outcome(answer));
                self.finish(number, outcome.map_or_else(|error| self.node.fail(&error), Outcome::into_reply));
            }
            Slot::Read(keys, reply) => {
                self.reads_in_flight -= 1;
                self.raise_reads_max();
                let values = answer.map_err(error::without_effect).and_then(|answer| values(answer, keys));
                self.finish(number, values.map_or_else(|error| error::from_store(&error), reply));
            }
            Slot::Reads { reads, is_logged } => {
                *(if is_logged { &mut self.writes_in_flight } else { &mut self.reads_in_flight }) -= 1;
                let keys: usize = reads.iter().map(|(_, read)| read.keys.len()).sum();
                match answer.map_err(error::without_effect).and_then(|answer| values(answer, keys)) {
                    Err(Error::LimitExceeded { .. }) if !is_logged && reads.len() > 1 => {
                        self.reads_max = reads.len() / 2;
                        reads.into_iter().rev().for_each(|read| self.reads.push_front(read));
                    }
                    Err(error) if is_logged => {
                        let reply = self.node.fail(&error);
                        reads.into_iter().for_each(|(number, _)| self.finish(number, reply.clone()));
                    }
                    values => self.finish_reads(reads, values),
                }
            }
            // Each call has one answer.
            slot => *self.slot(number) = slot,
        }
    }

    fn finish_reads(&mut self, reads: Vec<(u64, Read)>, values: Result<Vec<Option<Bytes>>, Error>) {
        self.raise_reads_max();
        let mut values = values.map(Vec::into_iter);
        for (number, Read { keys, reply }) in reads {
            let reply = match &mut values {
                Ok(values) => reply(values.take(keys.len()).collect()),
                Err(error) => error::from_store(error),
            };
            self.finish(number, reply);
        }
    }

    /// Raises the merge limit again, gradually, because values tend to have similar sizes.
    fn raise_reads_max(&mut self) {
        self.reads_max = (2 * self.reads_max).min(COMMANDS_MAX);
    }

    /// Returns the next reply, if its command is complete.
    pub(crate) fn pop(&mut self) -> Option<Reply> {
        match self.slots.pop_front()? {
            Slot::Ready(reply, bytes) => {
                self.first += 1;
                self.ready_bytes -= bytes;
                Some(reply)
            }
            slot => {
                self.slots.push_front(slot);
                None
            }
        }
    }
}

fn pipeline(node: &Node) -> Box<dyn Pipeline> {
    let kv = node.caller.db.kv();
    kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone())))
}

/// Extracts the values for `keys` keys from the answer to a direct or logged read.
fn values(answer: Answer, keys: usize) -> Result<Vec<Option<Bytes>>, Error> {
    let values: Vec<Option<Bytes>> = match answer {
        Answer::Values(read) => {
            // `collect` would shrink the store's list in place, which is slower than allocating a new one.
            let mut values = Vec::with_capacity(keys);
            values.extend(read.value.into_iter().map(|value| value.map(|value| value.value)));
            values
        }
        answer => {
            let value = |result| if let StepResult::Value(Some(found)) = result { Some(found.value) } else { None };
            Written::try_from(answer)?.results.into_iter().map(value).collect()
        }
    };
    if values.len() == keys { Ok(values) } else { Err(Error::Protocol("unexpected number of values".to_owned())) }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, thread};

    use coracle_level::MemoryKv;
    use coracle_level::{Revision, store::WriteResponse};

    use super::*;
    use crate::Options;

    /// Returns a flow that has received a procedure's outcome, but has not decoded it.
    fn with_outcome(bytes: usize) -> Flow {
        let mut flow = Flow::new(Arc::new(Node::new(Arc::new(MemoryKv::new()), Options::default())));
        let number = flow.add(Slot::Procedure);
        (flow.writes_in_flight, flow.procedures_in_flight) = (1, 1);
        flow.answers.push((number, Ok(Answer::Updated(WriteResponse::Completed(Revision(1), vec![0; bytes].into())))));
        flow
    }

    #[tokio::test]
    async fn c34_only_huge_outcomes_are_decoded_on_a_blocking_thread() {
        let runtime = thread::current().id();
        for bytes in [cpu::BUDGET, cpu::BUDGET + 1] {
            let mut flow = with_outcome(bytes);
            let scheduler = flow.node.budget.scheduler().clone();
            let task = async move {
                // A stalled socket write polls the flow twice in one turn.
                poll_fn(|cx| if flow.poll(cx).is_ready() { Poll::Ready(()) } else { flow.poll(cx) }).await;
                assert_eq!(thread::current().id() != runtime, bytes > cpu::BUDGET);
                assert!(flow.pop().is_some());
            };
            scheduler.run(Box::pin(task)).await;
        }
    }

    #[tokio::test]
    async fn no_command_starts_before_earlier_answers_are_decoded() {
        let mut flow = with_outcome(1);
        let work = flow.start(Work::Reply(Reply::NullArray)).expect("the command has to wait");
        poll_fn(|cx| flow.poll(cx)).await;
        assert!(flow.start(work).is_none());
    }
}
