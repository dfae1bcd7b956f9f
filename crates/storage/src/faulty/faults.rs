//! Selection of faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::Rng;
use parking_lot::{Condvar, Mutex};

use crate::StorageError;

/// Location in the errors of a full store.
const PLACE: &str = "the faulty store";

/// A kind of operation. Each kind is counted separately and has its own faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// A log write.
    LogWrite,
    /// A log read, including recovery.
    LogRead,
    /// A key-value write.
    KvWrite,
    /// A key-value read.
    KvRead,
    /// A key-value flush.
    KvFlush,
    /// A snapshot chunk write.
    SnapshotWrite,
    /// A snapshot commit, which includes a sync.
    SnapshotCommit,
    /// A read from a complete snapshot.
    SnapshotRead,
}

impl Op {
    fn name(self) -> &'static str {
        match self {
            Op::LogWrite => "write the log",
            Op::LogRead => "read the log",
            Op::KvWrite => "write key-value data",
            Op::KvRead => "read key-value data",
            Op::KvFlush => "flush key-value data",
            Op::SnapshotWrite => "write a snapshot",
            Op::SnapshotCommit => "sync a snapshot",
            Op::SnapshotRead => "read a snapshot",
        }
    }

    /// Returns whether this operation fails while there is no space.
    /// Key-value writes do not, since a state machine cannot retry them.
    fn needs_space(self) -> bool {
        matches!(self, Op::LogWrite | Op::SnapshotWrite | Op::SnapshotCommit)
    }
}

/// A fault to inject into an operation. After any error except [`Fault::Full`], the log rejects all further writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// I/O error. Nothing was written.
    Error,
    /// I/O error after everything was written, like a failed sync.
    ErrorAfter,
    /// Out-of-space I/O error. Nothing was written.
    NoSpace,
    /// [`StorageError::Full`]: there is no space, and nothing was written.
    Full,
    /// The operation is delayed by this long, or until [`Faults::mend`] is called.
    Delay(Duration),
    /// I/O error after a partial write that the storage contract allows: the first batches of a log write, or the first
    /// bytes of a snapshot chunk. Other operations write nothing.
    Torn,
    /// Like `Torn`, but half of the next batch's entries or key-value changes are written too, which the storage
    /// contract forbids.
    TornWithin,
    /// The operation panics with this message.
    Panic(&'static str),
}

/// Controls which faults a store injects. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Faults {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    script: Mutex<Script>,
    changed: Condvar,
}

#[derive(Debug)]
struct Script {
    rng: Rng,
    /// Faults by the number of the operation among those of its kind. The first operation has number 0.
    rules: Vec<(Op, Range<u64>, Fault)>,
    chances: Vec<(Op, f64, Fault)>,
    held: BTreeSet<Op>,
    is_full: bool,
    is_losing: bool,
    counts: BTreeMap<Op, u64>,
    injected: u64,
    /// Number of calls of `mend`.
    mended: u64,
}

impl Faults {
    /// Creates a controller with no faults enabled. Random choices are derived from `seed`.
    pub fn new(seed: u64) -> Faults {
        let script = Script {
            rng: Rng::new(seed),
            rules: Vec::new(),
            chances: Vec::new(),
            held: BTreeSet::new(),
            is_full: false,
            is_losing: false,
            counts: BTreeMap::new(),
            injected: 0,
            mended: 0,
        };
        Faults { shared: Arc::new(Shared { script: Mutex::new(script), changed: Condvar::new() }) }
    }

    /// Injects `fault` into the `n`th upcoming operation of this kind, counting from 1.
    pub fn nth(&self, op: Op, n: u64, fault: Fault) {
        self.range(op, n.saturating_sub(1), 1, fault);
    }

    /// Skips `skip` operations of this kind, then injects `fault` into the next `count`.
    pub fn range(&self, op: Op, skip: u64, count: u64, fault: Fault) {
        let script = &mut *self.shared.script.lock();
        let first = script.counts.get(&op).copied().unwrap_or(0).saturating_add(skip);
        script.rules.push((op, first..first.saturating_add(count), fault));
    }

    /// Injects `fault` into each operation of this kind with the given probability.
    pub fn chance(&self, op: Op, probability: f64, fault: Fault) {
        self.shared.script.lock().chances.push((op, probability, fault));
    }

    /// Simulates a full disk until [`Faults::free`] is called: log and snapshot writes run out of space.
    pub fn fill(&self) {
        self.shared.script.lock().is_full = true;
    }

    /// Stops simulating a full disk.
    pub fn free(&self) {
        self.shared.script.lock().is_full = false;
    }

    /// Blocks operations of this kind until [`Faults::release`].
    pub fn hold(&self, op: Op) {
        self.shared.script.lock().held.insert(op);
    }

    /// Unblocks operations of this kind.
    pub fn release(&self, op: Op) {
        self.shared.script.lock().held.remove(&op);
        self.shared.changed.notify_all();
    }

    /// Sets whether the disk acknowledges log writes that have only reached its cache. The next [power
    /// cut](super::FaultyStore::power_cut) loses them. Repairs, compactions and the first write after this mode is
    /// disabled go straight to disk and flush the cache.
    pub fn lose_log_writes(&self, is_losing: bool) {
        self.shared.script.lock().is_losing = is_losing;
    }

    /// Removes all faults, and unblocks operations that are held or delayed.
    pub fn mend(&self) {
        let script = &mut *self.shared.script.lock();
        script.rules.clear();
        script.chances.clear();
        script.held.clear();
        (script.is_full, script.is_losing) = (false, false);
        script.mended += 1;
        self.shared.changed.notify_all();
    }

    /// Returns how many operations of this kind were started.
    pub fn count(&self, op: Op) -> u64 {
        self.shared.script.lock().counts.get(&op).copied().unwrap_or(0)
    }

    /// Returns how many faults have been injected.
    pub fn injected(&self) -> u64 {
        self.shared.script.lock().injected
    }

    pub(super) fn is_losing(&self) -> bool {
        self.shared.script.lock().is_losing
    }

    /// Draws a number below `bound` from the seed. Returns 0 if `bound` is 0.
    pub(super) fn below(&self, bound: usize) -> usize {
        self.shared.script.lock().rng.below(bound.max(1) as u64) as usize
    }

    /// Starts an operation. Waits while it is held or delayed, and returns any other fault that applies.
    pub(super) fn begin(&self, op: Op) -> Option<Fault> {
        let mut script = self.shared.script.lock();
        let count = script.counts.entry(op).or_default();
        let number = *count;
        *count += 1;
        while script.held.contains(&op) {
            self.shared.changed.wait(&mut script);
        }
        let fault = script.draw(op, number)?;
        script.injected += 1;
        drop(script);
        match fault {
            Fault::Delay(duration) => {
                self.delay(duration);
                None
            }
            Fault::Panic(message) => std::panic::panic_any(message.to_owned()),
            fault => Some(fault),
        }
    }

    /// Runs an operation of `bytes` bytes that has no partial effect.
    pub(super) fn operate<T>(&self, op: Op, bytes: u64, act: impl FnOnce() -> crate::Result<T>) -> crate::Result<T> {
        match self.begin(op) {
            None => act(),
            Some(Fault::ErrorAfter) => {
                act()?;
                Err(error(op, Fault::ErrorAfter, bytes))
            }
            Some(fault) => Err(error(op, fault, bytes)),
        }
    }

    fn delay(&self, duration: Duration) {
        let end = Instant::now() + duration;
        let mut script = self.shared.script.lock();
        let mended = script.mended;
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())
            && script.mended == mended
        {
            self.shared.changed.wait_for(&mut script, left);
        }
    }
}

impl Script {
    fn draw(&mut self, op: Op, number: u64) -> Option<Fault> {
        if self.is_full && op.needs_space() {
            return Some(Fault::Full);
        }
        if let Some((_, _, fault)) = self.rules.iter().find(|(of, range, _)| *of == op && range.contains(&number)) {
            return Some(*fault);
        }
        let Script { rng, chances, .. } = self;
        let drawn = chances.iter().find(|(of, probability, _)| *of == op && rng.chance(*probability));
        drawn.map(|(_, _, fault)| *fault)
    }
}

/// Returns the error of an operation of `bytes` bytes for a fault.
pub(super) fn error(op: Op, fault: Fault, bytes: u64) -> StorageError {
    match fault {
        Fault::Full => StorageError::Full { place: PLACE.to_owned(), needed: bytes },
        Fault::NoSpace => StorageError::io(op.name(), io::Error::from(io::ErrorKind::StorageFull)),
        _ => StorageError::io(op.name(), io::Error::other("injected fault")),
    }
}
