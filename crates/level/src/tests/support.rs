//! A store with fault injection.

pub(super) use std::{
    collections::VecDeque,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
pub(super) use bytes::Bytes;
pub(super) use futures_util::{StreamExt, TryStreamExt};
pub(super) use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) use crate::{
    codec::*,
    handle::*,
    machine::{LevelMachine, LevelOptions},
    store::OrderedWriter,
    *,
};
pub(super) use coracle_kv::*;

#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// Returns the error without committing.
    Before(Error),
    /// Commits, then returns the error.
    After(Error),
    /// Waits for the gate, then commits.
    Gate,
}

/// In-memory store that injects faults and counts calls.
pub(super) struct Faulty {
    pub(super) kv: MemoryKv,
    /// Serves stale reads, and never receives any writes.
    follower: MemoryKv,
    pub(super) faults: Mutex<VecDeque<Fault>>,
    /// Every third commit loses its response, and every fifth its request.
    pub(super) is_lossy: AtomicBool,
    /// Whether the store supports only the first release's operations.
    pub(super) is_old: AtomicBool,
    pub(super) commits: AtomicUsize,
    pub(super) pages: AtomicUsize,
    pub(super) lookups: AtomicUsize,
    pub(super) snapshots: AtomicUsize,
    pub(super) releases: AtomicUsize,
    pub(super) sessions: AtomicUsize,
    /// Number of items after which each watch fails.
    pub(super) watch_items: AtomicUsize,
    pub(super) watches: AtomicUsize,
    /// Whether existence checks fail, as on a node without a leader.
    pub(super) is_leaderless: AtomicBool,
    pub(super) gate: Notify,
    pub(super) at_gate: Notify,
}

impl Faulty {
    fn next_fault(&self) -> Option<Fault> {
        self.faults.lock().pop_front()
    }

    pub(super) fn new(faults: impl IntoIterator<Item = Fault>) -> Arc<Faulty> {
        Faulty::on(MemoryKv::new(), faults)
    }

    pub(super) fn on(kv: MemoryKv, faults: impl IntoIterator<Item = Fault>) -> Arc<Faulty> {
        Arc::new(Faulty {
            kv,
            follower: MemoryKv::new(),
            faults: Mutex::new(faults.into_iter().collect()),
            is_lossy: AtomicBool::new(false),
            is_old: AtomicBool::new(false),
            commits: AtomicUsize::new(0),
            pages: AtomicUsize::new(0),
            lookups: AtomicUsize::new(0),
            snapshots: AtomicUsize::new(0),
            releases: AtomicUsize::new(0),
            sessions: AtomicUsize::new(0),
            watch_items: AtomicUsize::new(usize::MAX),
            watches: AtomicUsize::new(0),
            is_leaderless: AtomicBool::new(false),
            gate: Notify::new(),
            at_gate: Notify::new(),
        })
    }

    fn fault(&self) -> Option<Fault> {
        let count = self.commits.fetch_add(1, Ordering::SeqCst) + 1;
        if self.is_lossy.load(Ordering::SeqCst) {
            return match count {
                count if count % 3 == 0 => Some(Fault::After(unknown())),
                count if count % 5 == 0 => Some(Fault::Before(unknown())),
                _ => None,
            };
        }
        self.faults.lock().pop_front()
    }

    /// Returns the node that answers a read.
    fn node(&self, at: ReadAt) -> &MemoryKv {
        if at == ReadAt::Stale { &self.follower } else { &self.kv }
    }

    fn check_version(&self) -> Result<()> {
        if self.is_old.load(Ordering::SeqCst) { Err(Error::Unsupported("old".to_owned())) } else { Ok(()) }
    }

    /// Executes a write, injecting the next fault.
    async fn write<T>(&self, write: impl Future<Output = Result<T>>) -> Result<T> {
        match self.fault() {
            None => write.await,
            Some(Fault::Before(error)) => Err(error),
            Some(Fault::After(error)) => {
                write.await?;
                Err(error)
            }
            Some(Fault::Gate) => {
                let open = self.gate.notified();
                self.at_gate.notify_one();
                open.await;
                write.await
            }
        }
    }

    pub(super) fn count(counter: &AtomicUsize) -> usize {
        counter.load(Ordering::SeqCst)
    }

    /// Waits until every snapshot is released.
    pub(super) async fn all_released(&self) {
        let released = async {
            while Faulty::count(&self.releases) < Faulty::count(&self.snapshots) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), released).await.expect("a snapshot was not released");
    }
}

#[async_trait]
impl Kv for Faulty {
    async fn call(&self, call: Call) -> Result<Answer> {
        match call {
            Call::GetMany { at, .. } => match self.next_fault() {
                Some(Fault::Before(error) | Fault::After(error)) => Err(error),
                Some(Fault::Gate) | None => self.node(at).call(call).await,
            },
            Call::ContainsMany { .. } if self.is_leaderless.load(Ordering::SeqCst) => Err(unavailable()),
            Call::ContainsMany { .. } => self.kv.call(call).await,
            Call::Page { at, .. } => {
                self.pages.fetch_add(1, Ordering::SeqCst);
                self.node(at).call(call).await
            }
            Call::Commit { .. } => self.write(self.kv.call(call)).await,
            Call::Update { .. } => {
                self.check_version()?;
                self.write(self.kv.call(call)).await
            }
            Call::Lookup { at, .. } => {
                self.lookups.fetch_add(1, Ordering::SeqCst);
                self.check_version()?;
                let answer = self.node(at).call(call).await?;
                if matches!(&answer, Answer::Found(Versioned { value: ReadResponse::Opened(page), .. }) if page.more) {
                    self.snapshots.fetch_add(1, Ordering::SeqCst);
                }
                Ok(answer)
            }
            Call::Snapshot { .. } => {
                self.snapshots.fetch_add(1, Ordering::SeqCst);
                self.kv.call(call).await
            }
            Call::Release(_) => {
                let answer = self.kv.call(call).await?;
                self.releases.fetch_add(1, Ordering::SeqCst);
                Ok(answer)
            }
            Call::OpenSession => {
                self.sessions.fetch_add(1, Ordering::SeqCst);
                self.kv.call(call).await
            }
            Call::CloseSession(_) => {
                self.sessions.fetch_sub(1, Ordering::SeqCst);
                self.kv.call(call).await
            }
            _ => Err(Error::Unsupported("ordered writes and capped reads".to_owned())),
        }
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.watches.fetch_add(1, Ordering::SeqCst);
        if let Err(error) = self.check_version() {
            return ended_watch(error);
        }
        let broken = futures_util::stream::iter([Err(unavailable())]);
        Box::pin(self.kv.watch(spec).take(self.watch_items.load(Ordering::SeqCst)).chain(broken))
    }
}

pub(super) fn unknown() -> Error {
    Error::Unknown("lost".to_owned())
}

pub(super) fn unavailable() -> Error {
    Error::Unavailable("no leader".to_owned())
}

/// Returns a handle that retries almost immediately.
pub(super) fn level(kv: &Arc<Faulty>, deadline: Duration) -> Level {
    let options = HandleOptions {
        deadline,
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(1),
        page_len: 10,
        ..HandleOptions::default()
    };
    Level::with_options(kv.clone(), options)
}

pub(super) const LONG: Duration = Duration::from_secs(30);
pub(super) const SHORT: Duration = Duration::from_millis(30);

pub(super) async fn fill(db: &Level, count: usize) -> Vec<(Bytes, Bytes)> {
    let mut batch = db.batch();
    for at in 0..count {
        batch.put(format!("k{at:03}"), at.to_string());
    }
    db.write(batch).await.unwrap();
    (0..count).map(|at| (copy(format!("k{at:03}")), copy(at.to_string()))).collect()
}
