//! Store whose writes are slow.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use coracle_level::{
    Error, MemoryKv, Result,
    procedure::LocalReplica,
    store::{self, Answer, Call, ChangeStream, Kv, KvPipeline, Pipeline, WatchSpec},
};
use tokio::{
    sync::{Mutex, Semaphore},
    task::yield_now,
};

/// Store whose writes take effect in their order, but later than reads that begin after them.
#[derive(Clone)]
pub(crate) struct SlowStore(Arc<State>);

pub(crate) struct State {
    kv: Arc<dyn Kv>,
    /// Held by the write whose turn it is.
    turn: Mutex<()>,
    /// Each write needs a permit.
    pub(crate) permits: Semaphore,
    pub(crate) writes: AtomicUsize,
    pub(crate) reads: AtomicUsize,
    /// Rejects transactions with conditions, like a cluster with nodes of the first version.
    pub(crate) is_first_version: AtomicBool,
}

impl Deref for SlowStore {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl SlowStore {
    pub(crate) fn new(permits: usize) -> SlowStore {
        SlowStore(Arc::new(State {
            kv: Arc::new(MemoryKv::new()),
            turn: Mutex::new(()),
            permits: Semaphore::new(permits),
            writes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            is_first_version: AtomicBool::new(false),
        }))
    }

    async fn write<T>(&self, write: impl Future<Output = T>) -> T {
        self.writes.fetch_add(1, Ordering::Relaxed);
        let _turn = self.turn.lock().await;
        self.permits.acquire().await.unwrap().forget();
        for _ in 0..3 {
            yield_now().await;
        }
        write.await
    }
}

#[async_trait::async_trait]
impl store::Kv for SlowStore {
    async fn call(&self, call: Call) -> Result<Answer> {
        match call {
            Call::GetMany { .. } => _ = self.reads.fetch_add(1, Ordering::Relaxed),
            Call::Update { .. } if self.is_first_version.load(Ordering::Relaxed) => {
                return Err(Error::Unsupported("the cluster has format 1".to_owned()));
            }
            Call::Commit { .. } | Call::Update { .. } => return self.write(self.kv.call(call)).await,
            _ => {}
        }
        self.kv.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.kv.watch(spec)
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        self.kv.replica().filter(|_| !self.is_first_version.load(Ordering::Relaxed))
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        let pipeline = Box::new(InOrder(KvPipeline::new(Arc::new(self.clone()))));
        if self.is_first_version.load(Ordering::Relaxed) { None } else { Some(pipeline) }
    }
}

/// Pipeline of a store that neither loses nor reorders writes.
struct InOrder(KvPipeline);

impl Pipeline for InOrder {
    fn push(&mut self, number: u64, call: Call) {
        self.0.push(number, if let Call::After { write, .. } = call { *write } else { call });
    }

    fn supports_order(&self) -> bool {
        true
    }

    fn submit(&mut self) {}

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        self.0.poll_answers(cx, answers)
    }
}
