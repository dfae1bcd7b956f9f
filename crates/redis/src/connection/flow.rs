//! Commands of a connection that are in flight, and their replies in order.
//!
//! The commands take effect in their order, as in Redis, although many are in flight at a time:
//!
//! - Writes follow each other at once. They share a write to the log and its sync, and each has an entry of its own.
//!   The [`OrderedWriter`](coracle_level::store::OrderedWriter) retries them across elections, exactly once and in
//!   order.
//! - Consecutive reads of keys are one request, and consecutive procedures that only read run at the same time.
//! - A read waits for the writes before it. If another write follows, a read of few keys goes through the log, where it
//!   has its place between the two. With more keys, the write waits for the read.

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_level::{
    Error, ReadAt, Step, Transaction,
    store::{Answer, Call, KvPipeline, Pipeline, WriteRequest},
};
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    blocking::{Blocking, Wait},
    error, execute,
    node::Node,
    resp::Reply,
    work::{self, Procedure, Read, Work, Write, Written},
};

/// Maximum number of commands whose replies were not taken.
const COMMANDS_MAX: usize = 256;
/// Maximum number of procedures that run at the same time. The reply of each may be large.
const PROCEDURES_MAX: usize = 8;
/// Maximum number of keys in a request for several reads. The store permits more.
const KEYS_MAX: usize = 5000;
/// Maximum number of keys that reads get in the log, where an answer of several large values could be too long.
const LOGGED_KEYS_MAX: usize = 8;
/// No further command starts while the replies that are ready have at least this size.
const READY_BYTES_MAX: usize = 1 << 20;

/// See the module.
pub(crate) struct Flow {
    node: Arc<Node>,
    /// Consistency of reads.
    pub(crate) at: ReadAt,
    /// Pipeline of the reads.
    pipeline: Box<dyn Pipeline>,
    /// Pipeline of everything that goes through the log.
    writes: Box<dyn Pipeline>,
    /// Buffer for answers of the pipeline, which is empty between polls.
    answers: Vec<(u64, Result<Answer, Error>)>,
    /// Replies in the order of the commands.
    slots: VecDeque<Slot>,
    /// Number of the first slot.
    first: u64,
    /// Size of the replies that are ready.
    ready_bytes: usize,
    /// Reads that were not sent yet, with the numbers of their slots.
    reads: VecDeque<(u64, Read)>,
    /// Procedures that only read, and that have not started, with the numbers of their slots. They come after `reads`.
    procedures: Vec<(u64, Box<dyn Procedure>)>,
    /// Maximum number of reads in the next request. It falls when an answer would be too large.
    reads_max: usize,
    reads_in_flight: usize,
    writes_in_flight: usize,
    /// Procedures that run, with the replies and the numbers of their slots as the result.
    running: FuturesUnordered<BoxFuture<'static, Vec<(u64, Reply)>>>,
    /// Blocking command, with the number of its slot. No other command is in flight.
    wait: Option<(u64, Wait)>,
}

/// Place of a reply.
enum Slot {
    /// Something else will set the reply.
    Waiting,
    /// Reply with its size.
    Ready(Reply, usize),
    Write(Box<dyn FnOnce(Written) -> Reply + Send>, Option<Box<dyn Procedure>>),
    /// Read that was sent alone, with the number of its keys.
    Read(usize, Box<dyn FnOnce(Vec<Option<Bytes>>) -> Reply + Send>),
    /// Reads that were sent together. The first of them has this slot.
    Reads {
        reads: Vec<(u64, Read)>,
        is_logged: bool,
    },
}

impl Flow {
    pub(crate) fn new(node: Arc<Node>) -> Flow {
        Flow {
            pipeline: pipeline(&node),
            writes: node.writer.pipeline(),
            node,
            at: ReadAt::Linearizable,
            answers: Vec::new(),
            slots: VecDeque::new(),
            first: 0,
            ready_bytes: 0,
            reads: VecDeque::new(),
            procedures: Vec::new(),
            reads_max: COMMANDS_MAX,
            reads_in_flight: 0,
            writes_in_flight: 0,
            running: FuturesUnordered::new(),
            wait: None,
        }
    }

    /// Uses a node with other rights from now on. No command is in flight.
    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        self.pipeline = pipeline(&node);
        self.writes = node.writer.pipeline();
        self.node = node;
    }

    /// Returns whether another command can start.
    pub(crate) fn has_room(&self) -> bool {
        self.slots.len() < COMMANDS_MAX && self.ready_bytes < READY_BYTES_MAX
    }

    /// Returns the size of the replies that are ready, and of a blocking command.
    pub(crate) fn held_bytes(&self) -> usize {
        self.ready_bytes + self.wait.as_ref().map_or(0, |(_, wait)| wait.bytes())
    }

    /// Returns whether all commands have a reply.
    pub(crate) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.procedures.is_empty() && !self.is_in_flight() && self.wait.is_none()
    }

    /// Returns whether the store has to answer a request.
    fn is_in_flight(&self) -> bool {
        self.reads_in_flight + self.writes_in_flight > 0
    }

    /// Returns the number of commands whose replies were not taken.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether all replies were taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Adds the reply to a command that is complete.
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

    /// Starts a command. Returns its work if it has to wait: for those before it, or, if it is a procedure with writes,
    /// for the caller to run it alone.
    pub(crate) fn start(&mut self, work: Work) -> Option<Work> {
        match work {
            work if self.wait.is_some() => return Some(work),
            Work::Reply(reply) => self.reply(reply),
            Work::Read(read) if self.procedures.is_empty() => match self.node.check_keys(&read.keys) {
                Ok(()) => {
                    let number = self.add(Slot::Waiting);
                    self.reads.push_back((number, read));
                }
                Err(error) => self.reply(error::from_store(&error)),
            },
            Work::Write(write) if self.can_write() => self.write(write),
            Work::Procedure(procedure) if procedure.is_read() && self.procedures.len() < PROCEDURES_MAX => {
                let number = self.add(Slot::Waiting);
                self.procedures.push((number, procedure));
            }
            work => return Some(work),
        }
        None
    }

    /// Returns whether a write can follow the commands so far at once.
    fn can_write(&self) -> bool {
        let keys: usize = self.reads.iter().map(|(_, read)| read.keys.len()).sum();
        let can_log_reads =
            keys == 0 || keys <= LOGGED_KEYS_MAX && self.pipeline.supports_order() && self.node.is_writer();
        self.reads_in_flight == 0 && self.procedures.is_empty() && can_log_reads
    }

    /// Starts a blocking command. No other command is in flight.
    pub(crate) fn wait(&mut self, command: Box<dyn Blocking>) {
        let number = self.add(Slot::Waiting);
        self.wait = Some((number, Wait::new(self.node.clone(), command)));
    }

    /// Ends the wait of a blocking command, if there is one. Returns whether this was the case.
    /// `disconnected` is the time at which the client closed the connection, if it has.
    pub(crate) fn stop_waiting(&mut self, disconnected: Option<Instant>) -> bool {
        let Some((_, wait)) = &mut self.wait else { return false };
        wait.stop(disconnected);
        true
    }

    /// Returns whether a blocking command is in progress.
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
        let Write { change, reply, diagnosis } = write;
        let number = self.add(Slot::Write(reply, diagnosis));
        self.writes.push(number, change.into_call());
        self.writes_in_flight += 1;
    }

    /// Runs procedures that only read.
    fn run(&mut self, procedures: Vec<(u64, Box<dyn Procedure>)>) {
        let (node, at) = (self.node.clone(), self.at);
        let (numbers, procedures): (Vec<u64>, Vec<Box<dyn Procedure>>) = procedures.into_iter().unzip();
        self.reads_in_flight += 1;
        self.running.push(Box::pin(async move {
            let replies = execute::run_reads(&node, at, &procedures).await;
            numbers.into_iter().zip(replies).collect::<Vec<_>>()
        }));
    }

    /// Sends the waiting reads, as one request. With `is_logged`, they are an entry in the log.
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

    /// Sends the first waiting read alone, which needs no copies of its keys. Most clients wait for each reply.
    fn send_read(&mut self) {
        let Some((number, Read { keys, reply })) = self.reads.pop_front() else { return };
        *self.slot(number) = Slot::Read(keys.len(), reply);
        self.reads_in_flight += 1;
        self.pipeline.push(number, Call::GetMany { at: self.at, keys });
    }

    /// Submits everything that may start now.
    pub(crate) fn submit(&mut self) {
        if self.writes_in_flight == 0 && self.reads_in_flight == 0 {
            // Both kinds at the same time could show the writes of other clients in another order.
            if let Err(error) = self.node.check_pipeline() {
                // The failed write may still take effect, after a read that has missed it.
                let reads = mem::take(&mut self.reads).into_iter().map(|(number, _)| number);
                let procedures = mem::take(&mut self.procedures).into_iter().map(|(number, _)| number);
                reads.chain(procedures).for_each(|number| self.finish(number, self.node.fail(&error)));
            } else if !self.reads.is_empty() {
                self.send_reads(false);
            } else if !self.procedures.is_empty() {
                let procedures = mem::take(&mut self.procedures);
                self.run(procedures);
            }
        }
        if self.writes_in_flight > 0 {
            self.writes.submit();
        }
        self.pipeline.submit();
    }

    /// Takes the results that have arrived. Returns `Pending` if there are none.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut progress = Poll::Pending;
        let has_written = self.writes_in_flight > 0 && self.writes.poll_answers(cx, &mut self.answers).is_ready();
        let has_read = self.reads_in_flight > 0 && self.pipeline.poll_answers(cx, &mut self.answers).is_ready();
        if has_written || has_read {
            progress = Poll::Ready(());
            let mut answers = mem::take(&mut self.answers);
            answers.drain(..).for_each(|(number, answer)| self.complete(number, answer));
            self.answers = answers;
        }
        // Most connections run no procedure, and polling an empty set takes as long as a lock.
        while !self.running.is_empty()
            && let Poll::Ready(Some(replies)) = self.running.poll_next_unpin(cx)
        {
            progress = Poll::Ready(());
            self.reads_in_flight -= 1;
            replies.into_iter().for_each(|(number, reply)| self.finish(number, reply));
        }
        if let Some((number, wait)) = &mut self.wait
            && let Poll::Ready(reply) = wait.poll(cx)
        {
            progress = Poll::Ready(());
            let number = *number;
            self.wait = None;
            match reply {
                Some(reply) => self.finish(number, reply),
                // The connection closes after the replies to the commands before this one.
                None => self.slots.truncate((number - self.first) as usize),
            }
        }
        progress
    }

    fn complete(&mut self, number: u64, answer: Result<Answer, Error>) {
        match mem::replace(self.slot(number), Slot::Waiting) {
            Slot::Write(reply, diagnosis) => {
                self.writes_in_flight -= 1;
                match (answer.and_then(work::written), diagnosis) {
                    (Err(Error::NotAnInteger { .. }), Some(diagnosis)) => self.run(vec![(number, diagnosis)]),
                    (Ok(written), _) => self.finish(number, reply(written)),
                    (Err(error), _) => self.finish(number, self.node.fail(&error)),
                }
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

    /// Allows more reads in a request again, in steps: values are mostly of similar size.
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
    let kv = node.db.kv();
    kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone())))
}

/// Returns the values of this many keys that reads have found, as a request of their own or through the log.
fn values(answer: Answer, keys: usize) -> Result<Vec<Option<Bytes>>, Error> {
    let values: Vec<Option<Bytes>> = match answer {
        Answer::Values(read) => {
            // `collect` would shrink the store's list in place, which takes longer than a new one.
            let mut values = Vec::with_capacity(keys);
            values.extend(read.value.into_iter().map(|value| value.map(|value| value.value)));
            values
        }
        answer => work::written(answer)?.results.into_iter().map(execute::value).collect(),
    };
    if values.len() == keys { Ok(values) } else { Err(work::mismatched()) }
}
