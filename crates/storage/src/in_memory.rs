//! State machines in memory.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_core::{EntryBatch, EntryKind, Index, LogTime, Term};

use crate::{
    Applied, ExpiringKeys, MachineCall, MachineRoles, Result, SnapshotReader, SnapshotSource, StateMachine,
    StorageError, Timed,
};

/// A command's position in the log. It is the same on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntryContext {
    /// Index of the command's entry.
    pub index: Index,
    /// Term of the command's entry.
    pub term: Term,
    /// The log time at this command. Up to [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION) more may actually have
    /// elapsed.
    pub time: LogTime,
}

impl EntryContext {
    /// Creates a context, for testing state machines.
    pub fn new(index: Index, term: Term, time: LogTime) -> EntryContext {
        EntryContext { index, term, time }
    }
}

/// An in-memory state machine. Wrap it in [`InMemory`] to get a [`StateMachine`].
///
/// Commands are neither retried nor deduplicated, so one that is proposed again after an unknown outcome may take
/// effect twice. A typed state machine handles that, but cannot open the data that a `Machine` has written.
pub trait Machine: Send + 'static {
    /// Executes a command and returns the reply. The result must depend only on the state and the command.
    fn apply(&mut self, command: &[u8]) -> Bytes;

    /// Executes a command that may depend on its log position or log time. [`InMemory`] always applies commands through
    /// this method.
    ///
    /// By default, it calls [`apply`](Machine::apply).
    fn apply_at(&mut self, context: &EntryContext, command: &[u8]) -> Bytes {
        let _ = context;
        self.apply(command)
    }

    /// Answers a query without changing the state.
    fn query(&self, query: &[u8]) -> Bytes;

    /// Encodes the whole state.
    fn save(&self) -> Bytes;

    /// Replaces the state with one encoded by [`save`](Machine::save).
    ///
    /// # Errors
    /// Fails with a description of what is wrong with the bytes.
    fn load(&mut self, state: &[u8]) -> std::result::Result<(), String>;
}

/// Turns a [`Machine`] into a [`StateMachine`].
///
/// The machine runs on a worker thread, so a slow call delays later commands and queries, but never a heartbeat.
#[derive(Debug)]
pub struct InMemory<M> {
    machine: M,
    time: LogTime,
    applied: Index,
    saved: Index,
    is_inline: bool,
}

impl<M: Machine> InMemory<M> {
    /// Creates a state machine with `machine` as its initial state.
    pub fn new(machine: M) -> InMemory<M> {
        InMemory { machine, time: LogTime::ZERO, applied: Index::ZERO, saved: Index::ZERO, is_inline: false }
    }

    /// Runs the machine on the task that sends heartbeats, which saves two thread switches per batch.
    ///
    /// Use this only if every call, including [`save`](Machine::save), returns within a few milliseconds. A call that
    /// outlasts the election timeout costs the leader its term.
    #[must_use]
    pub fn inline(self) -> InMemory<M> {
        InMemory { is_inline: true, ..self }
    }

    fn apply_run(&mut self, run: &EntryBatch, replies: &mut Vec<Bytes>) {
        for (index, entry) in run.iter() {
            if entry.kind == EntryKind::Command {
                let context = EntryContext { index, term: run.term(), time: self.time };
                replies.push(self.machine.apply_at(&context, &entry.data));
            } else if let Some(time) = entry.log_time() {
                self.time = time;
            }
        }
        self.applied = run.last();
    }

    /// Encodes the state with its time.
    fn save(&self) -> Bytes {
        let state = self.machine.save();
        if self.time == LogTime::ZERO && !state.starts_with(&TIME_MARK) {
            return state;
        }
        let mut out = BytesMut::with_capacity(TIMED_HEADER + state.len());
        out.put_slice(&TIME_MARK);
        out.put_u64(self.time.as_millis());
        out.put_slice(&state);
        out.freeze()
    }
}

/// First bytes of a snapshot with a time. The time in milliseconds (u64, big-endian) and the state follow.
/// Snapshots of groups without a time have only the state, as in cluster format 1.
const TIME_MARK: [u8; 16] = *b"\xff\xfecoracle time\x00\x01";
/// Size of the mark and the time.
const TIMED_HEADER: usize = TIME_MARK.len() + 8;

/// Splits a snapshot into its time and the state.
fn split_time(snapshot: &[u8]) -> (LogTime, &[u8]) {
    let timed = snapshot.strip_prefix(&TIME_MARK).and_then(<[u8]>::split_first_chunk);
    timed.map_or((LogTime::ZERO, snapshot), |(time, state)| (LogTime::from_millis(u64::from_be_bytes(*time)), state))
}

impl<M: Machine> StateMachine for InMemory<M> {
    fn applied(&self) -> Applied {
        Applied { applied: self.applied, flushed: self.saved }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        replies.reserve(entries.iter().map(EntryBatch::len).sum());
        entries.iter().for_each(|run| self.apply_run(run, replies));
        Ok(())
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        Ok(self.machine.query(query))
    }

    fn flush(&mut self) -> Result<Index> {
        Ok(self.saved)
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        Ok(Box::new(self.save()))
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(snapshot, &mut bytes)
            .map_err(|error| StorageError::io("read the snapshot", error))?;
        let (time, state) = split_time(&bytes);
        self.machine.load(state).map_err(|what| StorageError::damaged("the snapshot", what))?;
        self.time = time;
        self.applied = index;
        self.saved = index;
        Ok(())
    }

    fn is_quick(&self, _: MachineCall<'_>) -> bool {
        self.is_inline
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl<M: Machine> MachineRoles for InMemory<M> {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn state_hash(&mut self) -> Option<u64> {
        Some(u64::from(crc32fast::hash(&self.save())))
    }

    fn timed(&mut self) -> Option<&mut dyn Timed> {
        Some(self)
    }
}

impl<M: Machine> Timed for InMemory<M> {
    fn log_time(&self) -> LogTime {
        self.time
    }

    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    fn is_overdue(&self) -> bool {
        false
    }

    fn set_current_time(&mut self, _: Option<LogTime>) {}

    fn expiring_keys(&self) -> Option<Arc<dyn ExpiringKeys>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, time::Duration};

    use coracle_core::{Entry, TIME_RESOLUTION};

    use super::*;

    /// State machine that admits one command per second. Its state is the latest time to wait for.
    #[derive(Default)]
    struct Gate {
        opens_at: LogTime,
        saved: Option<Bytes>,
    }

    impl Machine for Gate {
        fn apply(&mut self, _: &[u8]) -> Bytes {
            unreachable!("apply_at replaces it")
        }

        fn apply_at(&mut self, context: &EntryContext, _: &[u8]) -> Bytes {
            if context.time < self.opens_at {
                return "wait".into();
            }
            self.opens_at = context.time.after(TIME_RESOLUTION + Duration::from_secs(1));
            format!("admitted at {}, term {}", context.index, context.term).into()
        }

        fn query(&self, _: &[u8]) -> Bytes {
            Bytes::new()
        }

        fn save(&self) -> Bytes {
            self.saved.clone().unwrap_or_else(|| self.opens_at.as_millis().to_string().into())
        }

        fn load(&mut self, state: &[u8]) -> std::result::Result<(), String> {
            let text = std::str::from_utf8(state).map_err(|_| "not a text")?;
            self.opens_at = LogTime::from_millis(text.parse().map_err(|_| format!("not a number: {text}"))?);
            Ok(())
        }
    }

    fn at(millis: u64) -> Entry {
        Entry::time(LogTime::from_millis(millis))
    }

    fn apply(machine: &mut InMemory<Gate>, entries: impl IntoIterator<Item = Entry>) -> VecDeque<Bytes> {
        let mut replies = Vec::new();
        let run = EntryBatch::new(machine.applied.next(), Term(3), entries.into_iter().collect::<Vec<_>>());
        machine.apply(&[run], &mut replies).unwrap();
        replies.into()
    }

    fn snapshot(machine: &mut InMemory<Gate>) -> Vec<u8> {
        let mut source = machine.snapshot().unwrap();
        std::iter::from_fn(|| source.read(5).unwrap()).flatten().collect()
    }

    /// Example of a state machine that depends on the time.
    #[test]
    fn commands_get_the_time_of_the_last_time_entry() {
        let mut gate = InMemory::new(Gate::default());
        let call = || Entry::command("enter");
        let replies = apply(&mut gate, [at(500), call(), call(), at(1599), call(), at(1600), call()]);
        assert_eq!(replies, ["admitted at 2, term 3", "wait", "wait", "admitted at 7, term 3"]);
    }

    #[test]
    fn snapshot_keeps_the_time() {
        let mut gate = InMemory::new(Gate::default());
        apply(&mut gate, [at(500), Entry::command("enter")]);
        let saved = snapshot(&mut gate);
        let mut restarted = InMemory::new(Gate::default());
        restarted.install(Index(2), &mut &*saved).unwrap();
        assert_eq!((restarted.log_time(), restarted.state_hash()), (gate.log_time(), gate.state_hash()));
        assert_eq!(apply(&mut restarted, [Entry::command("enter")]), ["wait"]);
    }

    #[test]
    fn snapshots_without_a_time_are_those_of_earlier_versions() {
        let mut gate = InMemory::new(Gate::default());
        apply(&mut gate, [Entry::noop(), Entry::command("enter")]);
        assert_eq!(snapshot(&mut gate), b"1100");
        gate.install(Index(9), &mut &b"77"[..]).unwrap();
        assert_eq!((gate.log_time(), gate.machine.opens_at), (LogTime::ZERO, LogTime::from_millis(77)));
    }

    /// Clients may choose the beginning of a state.
    #[test]
    fn state_that_begins_with_the_mark_is_not_taken_for_a_time() {
        let state = [&TIME_MARK[..], b"12345678"].concat();
        let mut gate = InMemory::new(Gate { saved: Some(state.clone().into()), ..Gate::default() });
        assert_eq!(split_time(&snapshot(&mut gate)), (LogTime::ZERO, &state[..]));
    }
}
