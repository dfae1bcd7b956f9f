//! Wraps a state machine without repeating its methods.

use bytes::Bytes;
use coracle_core::{EntryBatch, Index};

use crate::{
    Applied, Health, MachineCall, MachineRoles, Queried, Rebuild, Rebuildable, Result, SnapshotReader, SnapshotSource,
    StateMachine, Streamed,
};

/// Code that runs around another state machine's calls, for example to measure or audit them.
///
/// Every method passes the call to `inner` by default, and so does [`Intercepted`] with the methods that are not listed
/// here, including those that later releases add. Errors have the same effect as in [`StateMachine`].
///
/// The exception is an incoming snapshot. The node stores it as a file first, so that it passes through
/// [`Interceptor::install`], unless the interceptor [allows streaming](Interceptor::allows_streamed_snapshots).
///
/// ```
/// use bytes::Bytes;
/// use coracle_core::EntryBatch;
/// use coracle_storage::{Intercepted, Interceptor, Result, StateMachine};
///
/// struct Timing;
///
/// impl Interceptor for Timing {
///     fn apply(&mut self, inner: &mut dyn StateMachine, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
///         let started = std::time::Instant::now();
///         inner.apply(entries, replies)?;
///         println!("applied in {:?}", started.elapsed());
///         Ok(())
///     }
///
///     fn allows_streamed_snapshots(&self) -> bool {
///         true
///     }
/// }
///
/// fn timed(machine: Box<dyn StateMachine>) -> impl StateMachine {
///     Intercepted::new(machine, Timing)
/// }
/// ```
#[expect(clippy::missing_errors_doc, reason = "the errors are those of `StateMachine`")]
pub trait Interceptor: Send {
    /// Intercepts [`StateMachine::apply`], and must be as deterministic.
    fn apply(&mut self, inner: &mut dyn StateMachine, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        inner.apply(entries, replies)
    }

    /// Intercepts both [`StateMachine::query`] and [`StateMachine::begin_query`].
    fn query(&mut self, inner: &mut dyn StateMachine, query: &[u8]) -> Result<Queried> {
        inner.begin_query(query)
    }

    /// Intercepts [`StateMachine::snapshot`].
    fn snapshot(&mut self, inner: &mut dyn StateMachine) -> Result<Box<dyn SnapshotSource>> {
        inner.snapshot()
    }

    /// Intercepts [`StateMachine::install`].
    fn install(&mut self, inner: &mut dyn StateMachine, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        inner.install(index, snapshot)
    }

    /// Intercepts [`MachineRoles::state_hash`].
    fn state_hash(&mut self, inner: &mut dyn StateMachine) -> Option<u64> {
        inner.state_hash()
    }

    /// Intercepts [`Rebuildable::set_aside`].
    fn set_aside(&mut self, inner: &mut dyn StateMachine, reason: &str, required: Index) -> Result<()> {
        inner.set_aside(reason, required)
    }

    /// Returns whether a snapshot may stream directly into `inner`, which bypasses [`Interceptor::install`].
    ///
    /// Keep `false` if you override `install`, or change the contents of snapshots. The key-value store on `file:`
    /// storage then needs disk space for a snapshot file beside its data, and cannot recover from a full disk.
    fn allows_streamed_snapshots(&self) -> bool {
        false
    }

    /// Returns whether the interceptor's own work is always fast and never blocks. Only then may the state machine run
    /// on the thread that sends heartbeats.
    fn never_blocks(&self) -> bool {
        false
    }
}

/// A state machine with an [`Interceptor`] around it. A node treats it like the state machine inside.
pub struct Intercepted<I> {
    inner: Box<dyn StateMachine>,
    interceptor: I,
}

impl<I: Interceptor> Intercepted<I> {
    /// Wraps `inner`.
    pub fn new(inner: Box<dyn StateMachine>, interceptor: I) -> Intercepted<I> {
        Intercepted { inner, interceptor }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<I: Interceptor> StateMachine for Intercepted<I> {
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.interceptor.apply(&mut *self.inner, entries, replies)
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.begin_query(query)?.finish()
    }

    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        self.interceptor.query(&mut *self.inner, query)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.interceptor.snapshot(&mut *self.inner)
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        self.interceptor.install(&mut *self.inner, index, snapshot)
    }

    fn is_quick(&self, call: MachineCall<'_>) -> bool {
        self.interceptor.never_blocks() && self.inner.is_quick(call)
    }

    fn applied(&self) -> Applied {
        self.inner.applied()
    }

    fn flush(&mut self) -> Result<Index> {
        self.inner.flush()
    }

    fn is_durable(&self) -> bool {
        self.inner.is_durable()
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl<I: Interceptor> MachineRoles for Intercepted<I> {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        self.inner.roles()
    }

    fn state_hash(&mut self) -> Option<u64> {
        self.interceptor.state_hash(&mut *self.inner)
    }

    fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        Some(self)
    }

    fn streamed(&mut self) -> Option<&mut dyn Streamed> {
        self.inner.streamed().filter(|_| self.interceptor.allows_streamed_snapshots())
    }
}

impl<I: Interceptor> Rebuildable for Intercepted<I> {
    fn rebuild(&mut self) -> Rebuild {
        self.inner.rebuild()
    }

    fn maintain(&mut self) -> Result<Health> {
        self.inner.maintain()
    }

    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        self.interceptor.set_aside(&mut *self.inner, reason, required)
    }
}
