//! Store whose writes are slow.

use std::{
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Answer, Call, ChangeStream, Committed, Error, IdempotencyKey, Kv, KvPipeline, MemoryKv, Op, Pipeline, ReadAt,
    ReadRequest, ReadResponse, Result, Revision, ScanPage, ScanSpec, SessionId, Txn, Value, Versioned, WatchSpec,
    WriteRequest, WriteResponse,
};
use tokio::{
    sync::{Mutex, Semaphore},
    task::yield_now,
};

/// Store whose writes take effect in their order, but later than reads that begin after them.
#[derive(Clone)]
pub(crate) struct SlowStore(Arc<State>);

pub(crate) struct State {
    kv: MemoryKv,
    /// Held by the write whose turn it is.
    turn: Mutex<()>,
    /// Each write needs a permit.
    pub(crate) permits: Semaphore,
    pub(crate) writes: AtomicUsize,
    pub(crate) reads: AtomicUsize,
    /// Key that another client increments before each read.
    pub(crate) counter: OnceLock<Bytes>,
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
            kv: MemoryKv::new(),
            turn: Mutex::new(()),
            permits: Semaphore::new(permits),
            writes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            counter: OnceLock::new(),
            is_first_version: AtomicBool::new(false),
        }))
    }

    async fn count(&self) {
        if let Some(key) = self.counter.get() {
            let increment = Op::Increment { key: key.clone(), by: 1 };
            self.kv.commit(Txn { ops: vec![increment] }, None).await.unwrap();
        }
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

#[async_trait]
impl Kv for SlowStore {
    async fn get_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.count().await;
        self.kv.get_many(at, keys).await
    }

    async fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<bool>>> {
        self.kv.contains_many(at, keys).await
    }

    async fn page(&self, at: ReadAt, scan: ScanSpec) -> Result<Versioned<ScanPage>> {
        self.count().await;
        self.kv.page(at, scan).await
    }

    async fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> Result<Committed> {
        self.write(self.kv.commit(txn, once)).await
    }

    async fn snapshot(&self, hold: Duration) -> Result<Revision> {
        self.kv.snapshot(hold).await
    }

    async fn release(&self, revision: Revision) -> Result<()> {
        self.kv.release(revision).await
    }

    async fn open_session(&self) -> Result<SessionId> {
        self.kv.open_session().await
    }

    async fn close_session(&self, session: SessionId) -> Result<()> {
        self.kv.close_session(session).await
    }

    async fn update(&self, update: WriteRequest, once: Option<IdempotencyKey>) -> Result<WriteResponse> {
        if self.is_first_version.load(Ordering::Relaxed) {
            return Err(Error::Unsupported("the cluster has format 1".to_owned()));
        }
        self.write(self.kv.update(update, once)).await
    }

    async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        self.kv.lookup(at, lookup).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.kv.watch(spec)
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
