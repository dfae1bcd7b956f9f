//! A follower that runs its own procedures, and whose replica a test can hold back.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use coracle_level::{
    Error, KeyRange, Level, ReadAt, Result, Revision, Snapshot,
    auth::UserId,
    procedure::{KeyCount, Leadership, LocalReplica, Notice, StateReader, StoredKey},
    store::{self, Answer, Call, ChangeStream, Kv, Pipeline, ScanPage, WatchSpec, WriteRequest},
};
use tokio::{
    sync::{Semaphore, broadcast},
    task::yield_now,
    time::timeout,
};

use crate::{
    common::{DEADLINE, start},
    slow_store::SlowStore,
};

/// More permits than any test needs.
const UNLIMITED: usize = Semaphore::MAX_PERMITS / 2;

type ReadHook = Arc<dyn Fn(&[u8]) + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Follower {
    pub(crate) leader: SlowStore,
    state: Arc<State>,
}

struct State {
    newest: Arc<dyn StateReader>,
    /// The revision and the time that the replica shows until the next linearizable read.
    lag: Mutex<Option<(Snapshot, Duration)>>,
    on_read: Mutex<Option<ReadHook>>,
    /// Number of times that a procedure has begun or ended.
    runs: AtomicUsize,
    /// Holds back signals until it is closed. Without it, they are refused.
    gate: Option<Arc<Semaphore>>,
}

impl Follower {
    pub(crate) async fn start() -> (Follower, SocketAddr) {
        Follower::start_with(SlowStore::new(UNLIMITED), None).await
    }

    /// Starts a follower whose leader has an executor, which the follower discovers once `gate` is closed.
    pub(crate) async fn start_undiscovered(gate: Arc<Semaphore>) -> (Follower, SocketAddr) {
        let leader = SlowStore::new(UNLIMITED);
        // As in a cluster, the port's settings are then read at a revision above 0.
        Level::new(Arc::new(leader.clone())).put("unrelated", "").await.unwrap();
        start(Arc::new(leader.clone())).await;
        Follower::start_with(leader, Some(gate)).await
    }

    async fn start_with(leader: SlowStore, gate: Option<Arc<Semaphore>>) -> (Follower, SocketAddr) {
        let newest = Kv::replica(&leader).unwrap().state();
        let state = Arc::new(State { newest, lag: Mutex::default(), on_read: Mutex::default(), runs: 0.into(), gate });
        let follower = Follower { leader, state };
        (follower.clone(), start(Arc::new(follower)).await)
    }

    /// Stops applying entries, although the leader keeps answering.
    pub(crate) async fn fall_behind(&self) {
        let snapshot = Level::new(Arc::new(self.leader.clone())).snapshot().await.unwrap();
        *self.state.lag.lock().unwrap() = Some((snapshot, self.state.newest.log_time()));
    }

    /// Holds back the leader's writes, and counts them from zero.
    pub(crate) fn hold_writes(&self) {
        self.leader.permits.forget_permits(usize::MAX);
        self.leader.writes.store(0, Ordering::Relaxed);
    }

    pub(crate) fn release_writes(&self) {
        self.leader.permits.add_permits(UNLIMITED);
    }

    pub(crate) async fn wait_for_writes(&self, count: usize) {
        until(|| self.leader.writes.load(Ordering::Relaxed) >= count).await;
    }

    /// Waits until `send` has made a procedure begin.
    pub(crate) async fn wait_for_run(&self, send: impl Future<Output = ()>) {
        let before = self.state.runs.load(Ordering::Relaxed);
        send.await;
        until(|| self.state.runs.load(Ordering::Relaxed) > before).await;
    }

    /// Calls `hook` on the procedure's thread before it reads a key.
    pub(crate) fn on_read(&self, hook: impl Fn(&[u8]) + Send + Sync + 'static) {
        *self.state.on_read.lock().unwrap() = Some(Arc::new(hook));
    }
}

async fn until(holds: impl Fn() -> bool) {
    let reached = async {
        while !holds() {
            yield_now().await;
        }
    };
    timeout(DEADLINE, reached).await.expect("the store waits in vain");
}

impl store::Backend for Follower {
    async fn call(&self, call: Call) -> Result<Answer> {
        match &call {
            Call::Update { update: WriteRequest::Signal(_), .. } => match &self.state.gate {
                Some(gate) => drop(gate.acquire().await),
                None => return Err(Error::Unavailable("the leader has no executor".to_owned())),
            },
            Call::GetMany { at: ReadAt::Linearizable, .. }
            | Call::ContainsMany { at: ReadAt::Linearizable, .. }
            | Call::Lookup { at: ReadAt::Linearizable, .. } => *self.state.lag.lock().unwrap() = None,
            _ => {}
        }
        Kv::call(&self.leader, call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        Kv::watch(&self.leader, spec)
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Some(Arc::new(self.clone()))
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Kv::pipeline(&self.leader)
    }
}

#[async_trait::async_trait]
impl LocalReplica for Follower {
    fn state(&self) -> Arc<dyn StateReader> {
        self.state.clone()
    }

    fn user(&self) -> UserId {
        UserId::PROGRAM
    }

    fn leadership(&self) -> Leadership {
        Leadership { term: 1, is_leader: false }
    }

    async fn wait_for_support(&self) {}
}

impl State {
    fn lag(&self) -> Option<(Revision, Duration)> {
        self.lag.lock().unwrap().as_ref().map(|(snapshot, time)| (snapshot.revision(), *time))
    }

    fn at(&self, pinned: Option<Revision>) -> Option<Revision> {
        pinned.or_else(|| self.lag().map(|(revision, _)| revision))
    }
}

impl StateReader for State {
    fn is_supported(&self) -> bool {
        true
    }

    fn epoch(&self) -> Option<u64> {
        self.runs.fetch_add(1, Ordering::Relaxed);
        self.newest.epoch()
    }

    fn generation(&self) -> u64 {
        self.newest.generation()
    }

    fn applied(&self) -> Revision {
        self.at(None).unwrap_or_else(|| self.newest.applied())
    }

    fn is_quick(&self) -> bool {
        // A hook may block.
        false
    }

    fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<StoredKey>> {
        let hook = self.on_read.lock().unwrap().clone();
        hook.inspect(|hook| hook(key));
        self.newest.get(key, self.at(at))
    }

    fn page(&self, range: &KeyRange, reverse: bool, limit: usize, at: Option<Revision>) -> Result<ScanPage> {
        self.newest.page(range, reverse, limit, self.at(at))
    }

    fn key_count(&self, space: u32) -> Option<KeyCount> {
        self.newest.key_count(space)
    }

    fn log_time(&self) -> Duration {
        self.lag().map_or_else(|| self.newest.log_time(), |(_, time)| time)
    }

    fn probable_time(&self) -> Duration {
        self.lag().map_or_else(|| self.newest.probable_time(), |(_, time)| time)
    }

    fn subscribe(&self) -> broadcast::Receiver<Arc<[Notice]>> {
        self.newest.subscribe()
    }
}
