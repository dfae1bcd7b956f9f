//! Wraps a state machine without repeating its methods.

use std::{any::Any, sync::Arc};

use bytes::Bytes;
use coracle_core::{EntryBatch, Index, LogTime};

use crate::{
    Applied, Capabilities, ExternalMachine, FlushJob, MachineKind, Queried, Rebuild, Result, SnapshotReader,
    SnapshotSource, StateMachine,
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

    /// Intercepts [`StateMachine::state_hash`].
    fn state_hash(&mut self, inner: &mut dyn StateMachine) -> Option<u64> {
        inner.state_hash()
    }

    /// Intercepts [`StateMachine::set_aside`].
    fn set_aside(&mut self, inner: &mut dyn StateMachine, reason: &str, required: Index) -> Result<()> {
        inner.set_aside(reason, required)
    }

    /// Returns whether a snapshot may stream directly into `inner`, which bypasses [`Interceptor::install`].
    ///
    /// Keep `false` if you override `install`, or change the contents of snapshots.
    ///
    /// Without streaming, the key-value store on `file:` storage
    /// needs disk space for a snapshot file beside its data, and cannot discard its data to recover from a full disk.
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

    fn state_hash(&mut self) -> Option<u64> {
        self.interceptor.state_hash(&mut *self.inner)
    }

    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        self.interceptor.set_aside(&mut *self.inner, reason, required)
    }

    fn never_blocks(&self) -> bool {
        self.interceptor.never_blocks() && self.inner.never_blocks()
    }

    fn is_quick(&self, bytes: usize) -> bool {
        self.interceptor.never_blocks() && self.inner.is_quick(bytes)
    }

    fn applied(&self) -> Applied {
        self.inner.applied()
    }

    fn log_time(&self) -> Option<LogTime> {
        self.inner.log_time()
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.inner.next_deadline()
    }

    fn is_overdue(&self) -> bool {
        self.inner.is_overdue()
    }

    fn set_current_time(&mut self, time: Option<LogTime>) {
        self.inner.set_current_time(time);
    }

    fn flush(&mut self) -> Result<Index> {
        self.inner.flush()
    }

    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        self.inner.begin_flush()
    }

    fn is_durable(&self) -> bool {
        self.inner.is_durable()
    }

    fn size_hint(&self) -> Option<u64> {
        self.inner.size_hint()
    }

    fn kind(&self) -> MachineKind {
        self.inner.kind()
    }

    fn is_quick_query(&self, query: &[u8]) -> bool {
        self.inner.is_quick_query(query)
    }

    fn is_quick_apply(&self, entries: &[EntryBatch]) -> bool {
        self.inner.is_quick_apply(entries)
    }

    fn rebuild(&self) -> Rebuild {
        self.inner.rebuild()
    }

    fn wrong_since(&self) -> Index {
        self.inner.wrong_since()
    }

    fn check_health(&self) -> Result<()> {
        self.inner.check_health()
    }

    fn maintain(&mut self) -> Result<()> {
        self.inner.maintain()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn receiver(&self) -> Option<Arc<dyn crate::SnapshotReceiver>> {
        self.inner.receiver().filter(|_| self.interceptor.allows_streamed_snapshots())
    }

    fn install_received(&mut self, index: Index) -> Result<()> {
        self.inner.install_received(index)
    }

    fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
        self.inner.external()
    }

    fn store_link(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.inner.store_link()
    }

    fn typed_link(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.inner.typed_link()
    }
}
