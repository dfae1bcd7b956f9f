//! Workers for a group's storage work: reading the log, running the state machine, and storing snapshots.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use coracle_core::{Index, InstallSnapshot, NodeId, Term};
use coracle_replica::{
    Completion, LogWorker, QueryWork, RequestId, SnapshotWorker, StateEffect, StateHealth, StateWorker, Work,
};
use coracle_storage::{
    MachineKind,
    internal::{panic_message, panics},
};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    inbox::{ArchiveStep, Inbox, Item, QueryStep, RefreshStep},
    io::{
        external::ExternalLink,
        pool::{Pool, Worker, redact_if},
    },
};

pub(crate) enum LogWork {
    Read { request: u64, from: Index, to: Index, bytes_max: usize },
    Scrub { from: Index, to: Index, bytes_max: usize },
}

impl LogWork {
    pub(crate) fn run(self, worker: &LogWorker) -> Completion {
        match self {
            LogWork::Read { request, from, to, bytes_max } => worker.read(request, from, to, bytes_max),
            LogWork::Scrub { from, to, bytes_max } => worker.scrub(from, to, bytes_max),
        }
    }
}

/// Reads the log while another thread writes it.
pub(crate) struct LogReader(pub(crate) LogWorker);

impl Worker<LogWork> for LogReader {
    fn work(&mut self, items: Vec<LogWork>, done: &mut dyn FnMut(Completion)) {
        for work in items {
            done(panics::redact(|| work.run(&self.0)));
        }
    }
}

/// Work for the state machine, carried out in order.
pub(crate) enum StateWork {
    Replica(StateEffect),
    /// Makes an external state load a newer one. The result arrives as [`RefreshStep::Loaded`].
    Refresh,
    /// Pins the state for the archive. The result arrives as [`ArchiveStep::Pinned`].
    Pin,
}

impl From<StateEffect> for StateWork {
    fn from(effect: StateEffect) -> StateWork {
        StateWork::Replica(effect)
    }
}

pub(crate) struct StateRunner {
    pub(crate) worker: StateWorker,
    /// Threads that write snapshots, so that later work does not wait for them.
    pub(crate) snapshots: Pool,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) token: TaskTrackerToken,
    /// Whether the state machine has failed, in which case it must not be flushed (C18).
    pub(crate) has_failed: bool,
    /// `None` if the state is in the node's store.
    pub(crate) external: Option<Arc<ExternalLink>>,
}

impl StateRunner {
    /// Returns `None` if another thread completes the work, or if it has no completion.
    pub(crate) fn run(&mut self, work: StateWork) -> Option<Completion> {
        let (activity, range) = match &work {
            StateWork::Replica(effect) => match effect {
                StateEffect::Apply { entries } => ("applying", entries.first().zip(entries.last())),
                StateEffect::Query { .. } | StateEffect::Barrier { .. } => ("answering a query", None),
                StateEffect::Check => ("checking its state", None),
                StateEffect::Reset(_) => ("replacing its state", None),
                StateEffect::Flush => ("flushing", None),
                StateEffect::TakeSnapshot { .. } => ("taking a snapshot", None),
                StateEffect::InstallSnapshot { .. } => ("installing a snapshot", None),
            },
            StateWork::Refresh => ("refreshing its state", None),
            StateWork::Pin => ("taking a snapshot", None),
        };
        let range = range.map(|(first, last)| (first.first(), last.last()));
        let holds_keys = self.holds_keys();
        catch_unwind(AssertUnwindSafe(|| redact_if(holds_keys, || self.carry_out(work)))).unwrap_or_else(|payload| {
            self.has_failed = true;
            let place = match range {
                Some((first, last)) if first == last => format!("index {first}"),
                Some((first, last)) => format!("indexes {first} to {last}"),
                None => format!("at index {}", self.worker.machine().applied().applied),
            };
            let what = format!("the state machine panicked while {activity} {place}: {}", panic_message(&*payload));
            Some(self.worker.application_failed(what))
        })
    }

    /// Returns whether the machine is the key-value store, whose panic messages are withheld. An application's own
    /// machine keeps its messages.
    fn holds_keys(&mut self) -> bool {
        self.worker.machine().kind() == MachineKind::KeyValue
    }

    fn carry_out(&mut self, work: StateWork) -> Option<Completion> {
        let item = match work {
            StateWork::Replica(effect) => return self.carry_out_effect(effect),
            StateWork::Refresh => {
                let loaded = self.worker.machine().external().map_or(Ok(None), |external| external.refresh());
                Item::Refresh(Box::new(RefreshStep::Loaded(loaded)))
            }
            StateWork::Pin => Item::Archive(Box::new(ArchiveStep::Pinned(self.worker.pin()))),
        };
        self.inbox.push([item]);
        None
    }

    fn carry_out_effect(&mut self, effect: StateEffect) -> Option<Completion> {
        if let StateEffect::Query { request, query } = &effect
            && self.external.is_some()
        {
            return self.worker.suspension().or_else(|| self.query_external(*request, query));
        }
        let work = match effect {
            StateEffect::Query { request, query } => match self.worker.begin_query(request, query) {
                QueryWork::Done(completion) => Work::Done(completion),
                QueryWork::Long(query) => {
                    self.inbox.push([Item::LongQuery(Box::new(QueryStep::Begun(query)))]);
                    return None;
                }
            },
            // An external state consumes the snapshot as a stream, so a retry has to start from the stored snapshot.
            StateEffect::InstallSnapshot { meta } => loop {
                let work = self.worker.run(StateEffect::InstallSnapshot { meta: meta.clone() });
                if !self.external.as_ref().is_some_and(|external| external.take_reinstall()) {
                    break work;
                }
            },
            effect => self.worker.run(effect),
        };
        match work {
            Work::Done(completion) => {
                self.has_failed |= matches!(completion, Completion::Failed { .. }) && !self.is_fenced();
                Some(completion)
            }
            Work::Snapshot(job) => {
                let holds_keys = self.holds_keys();
                self.snapshots.run(job, holds_keys, self.inbox.clone(), self.token.clone());
                None
            }
        }
    }

    /// Returns whether the state is waiting to be rebuilt. The worker refuses all other work until then.
    fn is_fenced(&self) -> bool {
        self.worker.health().is_some_and(StateHealth::is_fenced)
    }

    /// Passes a query to an external state. An error only affects the caller, because a query changes nothing.
    fn query_external(&mut self, request: RequestId, query: &[u8]) -> Option<Completion> {
        match self.worker.machine().query(query) {
            Ok(answer) => Some(Completion::Answered { request, answer }),
            Err(error) => {
                self.inbox.push([Item::QueryFailed { request, error: error.to_string() }]);
                None
            }
        }
    }
}

impl Worker<StateWork> for StateRunner {
    fn work(&mut self, items: Vec<StateWork>, done: &mut dyn FnMut(Completion)) {
        for work in items {
            if self.has_failed {
                return;
            }
            if let Some(completion) = self.run(work) {
                done(completion);
            }
        }
    }

    /// Flushes the state, so that the next start has fewer entries to replay.
    fn finish(&mut self) {
        let is_unusable =
            self.has_failed || self.is_fenced() || self.worker.suspension().is_some() || self.inbox.has_crashed();
        let holds_keys = self.holds_keys();
        let machine = self.worker.machine();
        if is_unusable || !machine.is_durable() {
            return;
        }
        if let Err(error) = redact_if(holds_keys, || machine.flush()) {
            tracing::warn!(%error, "cannot flush the state at shutdown; the next start will recover it from the log");
        }
    }
}

pub(crate) enum SnapshotWork {
    Read { peer: NodeId, content: u64, offset: u64, len: usize },
    Scrub { content: u64, offset: u64, len: usize },
    Prune { content: u64 },
    Store { from: NodeId, term: Term, piece: Box<InstallSnapshot> },
}

/// Reads and stores snapshot chunks.
pub(crate) struct SnapshotAccess(pub(crate) SnapshotWorker);

impl Worker<SnapshotWork> for SnapshotAccess {
    fn work(&mut self, items: Vec<SnapshotWork>, done: &mut dyn FnMut(Completion)) {
        for work in items {
            done(panics::redact(|| match work {
                SnapshotWork::Read { peer, content, offset, len } => self.0.read(peer, content, offset, len),
                SnapshotWork::Scrub { content, offset, len } => self.0.scrub(content, offset, len),
                SnapshotWork::Prune { content } => self.0.prune(content),
                SnapshotWork::Store { from, term, piece } => self.0.store(from, term, *piece),
            }));
        }
    }
}
