//! A follower that runs its own procedures, and whose replica a test can hold back.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use coracle_level::{
    Error, KeyRange, Level, ReadAt, Result, Revision, Snapshot,
    auth::UserId,
    procedure::{ELEMENTS, KeyCount, Leadership, LocalReplica, Notice, StateReader, StoredKey},
    store::{self, Answer, Call, ChangeStream, Kv, Pipeline, ScanPage, WatchSpec, WriteRequest},
};
use tokio::{
    sync::{Semaphore, broadcast},
    task::yield_now,
    time::timeout,
};

use crate::{
    common::{Client, DEADLINE, start},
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

/// A revision and its log time.
type Position = (Snapshot, Duration);

struct State {
    newest: Arc<dyn StateReader>,
    /// The position that the replica shows until the next linearizable read.
    lag: Mutex<Option<Position>>,
    /// Whether the next read of an element's row finds the state empty, because a snapshot is replacing it.
    is_install_due: AtomicBool,
    installs: AtomicU64,
    on_read: Mutex<Option<ReadHook>>,
    /// Number of times that a procedure has begun or ended.
    runs: AtomicUsize,
    /// Holds back signals until it is closed. Without it, they are refused.
    gate: Mutex<Option<Arc<Semaphore>>>,
    leadership: Mutex<Leadership>,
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

    /// Starts the leader for term 1, and a follower that forwards its procedures there.
    pub(crate) async fn start_pair() -> [(Follower, SocketAddr); 2] {
        let store = SlowStore::new(UNLIMITED);
        Level::new(Arc::new(store.clone())).put("unrelated", "").await.unwrap();
        let gate = Arc::new(Semaphore::new(UNLIMITED));
        let leader = Follower::start_with(store.clone(), Some(gate.clone())).await;
        leader.0.set_leadership(Leadership { term: 1, is_leader: true });
        let follower = Follower::start_with(store, Some(gate)).await;
        let mut client = Client::connect(follower.1).await;
        let discovered = async {
            while leader.0.state.runs.load(Ordering::Relaxed) == 0 {
                client.ask("LPOP nothing").await;
            }
        };
        timeout(DEADLINE, discovered).await.expect("the follower does not forward");
        [leader, follower]
    }

    async fn start_with(leader: SlowStore, gate: Option<Arc<Semaphore>>) -> (Follower, SocketAddr) {
        let newest = Kv::replica(&leader).unwrap().state();
        let state = Arc::new(State {
            newest,
            lag: Mutex::default(),
            is_install_due: false.into(),
            installs: 0.into(),
            on_read: Mutex::default(),
            runs: 0.into(),
            gate: Mutex::new(gate),
            leadership: Mutex::new(Leadership { term: 1, is_leader: false }),
        });
        let follower = Follower { leader, state };
        (follower.clone(), start(Arc::new(follower)).await)
    }

    pub(crate) fn set_leadership(&self, leadership: Leadership) {
        *self.state.leadership.lock().unwrap() = leadership;
    }

    pub(crate) fn refuse_signals(&self) {
        *self.state.gate.lock().unwrap() = None;
    }

    /// Stops applying entries, although the leader keeps answering.
    pub(crate) async fn fall_behind(&self) {
        self.go_back(self.position().await);
    }

    pub(crate) async fn position(&self) -> Position {
        let snapshot = Level::new(Arc::new(self.leader.clone())).snapshot().await.unwrap();
        (snapshot, self.state.newest.log_time())
    }

    /// Shows an earlier state, as a replica does while it rebuilds.
    pub(crate) fn go_back(&self, position: Position) {
        *self.state.lag.lock().unwrap() = Some(position);
    }

    /// Installs a snapshot during the next read of an element's row.
    pub(crate) fn install_during_row_read(&self) {
        self.state.is_install_due.store(true, Ordering::Relaxed);
    }

    pub(crate) fn installs(&self) -> u64 {
        self.state.installs.load(Ordering::Relaxed)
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

#[async_trait::async_trait]
impl store::Kv for Follower {
    async fn call(&self, call: Call) -> Result<Answer> {
        let gate = self.state.gate.lock().unwrap().clone();
        match &call {
            Call::Update { update: WriteRequest::Signal(_), .. } => match gate {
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
        *self.state.leadership.lock().unwrap()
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
        self.newest.epoch().map(|epoch| epoch + self.installs.load(Ordering::Relaxed))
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
        if key.starts_with(ELEMENTS) && self.is_install_due.swap(false, Ordering::Relaxed) {
            self.installs.fetch_add(1, Ordering::Relaxed);
            return Ok(None);
        }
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

    fn time_resolution(&self) -> Duration {
        self.newest.time_resolution()
    }

    fn subscribe(&self) -> broadcast::Receiver<Arc<[Notice]>> {
        self.newest.subscribe()
    }
}
