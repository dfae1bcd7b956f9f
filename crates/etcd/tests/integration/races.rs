//! Races in locks and watches, on a paused clock, which advances only once every task waits.

use std::{future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use coracle_etcd::{Login, Server, SingleNode};
use coracle_level::MemoryKv;
use coracle_level::{
    Error, KeyRange, Level, Result,
    auth::{UserChange, UserCommand, UserId, UserRole, UserTable, Users},
    history::{Event, HistoryCommand, Retention},
    store::{self, Answer, Call, ChangeStream, Kv, ReadRequest, WatchSpec},
};
use coracle_listener::{
    Account, Budget,
    history::{Encoding, Hub, Interest},
};
use futures_util::{FutureExt, future::BoxFuture};
use http_body_util::BodyExt;
use tokio::time::{sleep, timeout};
use tonic::{body::Body, codegen::http::Request};

/// Time that passes only if nothing else can happen.
const IDLE: Duration = Duration::from_secs(1);

fn request(path: &str, json: String) -> Request<Body> {
    Request::post(format!("/v3/{path}")).body(Body::new(json)).unwrap()
}

/// A `Lock` call, which makes progress only while it is awaited, and is canceled when dropped. Yields whether it won.
type LockCall<'a> = BoxFuture<'a, bool>;

/// A lock that lease 1 holds, and that lease 2 contends for.
struct HeldLock {
    db: Level,
    server: Server,
}

impl HeldLock {
    async fn new() -> HeldLock {
        let kv = Arc::new(MemoryKv::new());
        let lock = HeldLock { db: Level::new(kv.clone()), server: Server::new(kv, Arc::new(SingleNode)) };
        for lease in [1, 2, 3] {
            assert!(lock.call("lease/grant", format!(r#"{{"ID": {lease}, "TTL": 600}}"#)).await);
        }
        assert!(lock.lock(1).await);
        lock
    }

    async fn call(&self, path: &str, json: String) -> bool {
        self.server.respond(request(path, json), None).await.status().is_success()
    }

    fn lock(&self, lease: u64) -> LockCall<'_> {
        self.call("lock/lock", format!(r#"{{"name": "bG9jaw==", "lease": {lease}}}"#)).boxed()
    }

    /// Returns a call that waits for the lock.
    async fn contend(&self) -> LockCall<'_> {
        let mut call = self.lock(2);
        timeout(IDLE, &mut call).await.unwrap_err();
        call
    }

    async fn revoke(&self, lease: u64) {
        assert!(self.call("lease/revoke", format!(r#"{{"ID": {lease}}}"#)).await);
    }

    /// Cancels a call. Returns whether the contender still has its key.
    async fn cancel(&self, call: LockCall<'_>) -> bool {
        drop(call);
        sleep(IDLE).await;
        self.db.get("lock/2").await.unwrap().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn contender_whose_lease_is_revoked_while_it_waits_does_not_get_the_lock() {
    let lock = HeldLock::new().await;
    let call = lock.contend().await;
    lock.revoke(2).await;
    lock.revoke(1).await;
    assert!(!call.await);
}

#[tokio::test(start_paused = true)]
async fn contender_withdraws_only_when_its_latest_call_is_canceled() {
    let lock = HeldLock::new().await;
    let first = lock.contend().await;
    let retry = lock.contend().await;
    assert!(lock.cancel(first).await);
    assert!(!lock.cancel(retry).await);
}

#[tokio::test(start_paused = true)]
async fn canceled_duplicate_call_does_not_release_the_lock_that_the_first_call_won() {
    let lock = HeldLock::new().await;
    let first = lock.contend().await;
    let duplicate = lock.contend().await;
    lock.revoke(1).await;
    assert!(first.await);
    assert!(lock.cancel(duplicate).await);
}

#[tokio::test(start_paused = true)]
async fn canceled_retry_withdraws_although_its_predecessor_has_left() {
    let lock = HeldLock::new().await;
    let mut predecessor = lock.lock(3);
    timeout(IDLE, &mut predecessor).await.unwrap_err();
    let _first = lock.contend().await;
    let retry = lock.contend().await;
    lock.revoke(3).await;
    assert!(!lock.cancel(retry).await);
}

/// A store whose user changes wake nobody, as if the notification were still on its way.
#[derive(Clone)]
struct LateNotice {
    kv: Arc<dyn Kv>,
    /// Whether this is an anonymous client's store, which may read events only until there are users.
    is_anonymous: bool,
}

#[async_trait::async_trait]
impl store::Kv for LateNotice {
    async fn call(&self, call: Call) -> Result<Answer> {
        let reads_events = matches!(call, Call::Lookup { lookup: ReadRequest::Events(_), .. });
        if self.is_anonymous && reads_events && !self.table().is_empty() {
            return Err(Error::PermissionDenied("authentication required".to_owned()));
        }
        self.kv.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.kv.watch(spec)
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        Some(Arc::new(self.clone()))
    }
}

#[async_trait]
impl Users for LateNotice {
    fn table(&self) -> Arc<UserTable> {
        self.kv.users().unwrap().table()
    }

    fn version(&self) -> u64 {
        self.kv.users().unwrap().version()
    }

    async fn changed(&self, _: u64) {
        pending().await
    }

    async fn administer(&self, command: UserCommand) -> Result<()> {
        self.kv.users().unwrap().administer(command).await
    }

    fn store_of(&self, _: UserId) -> Arc<dyn Kv> {
        Arc::new(LateNotice { is_anonymous: true, ..self.clone() })
    }
}

#[async_trait]
impl Login for LateNotice {
    async fn log_in(&self, _: Option<&str>) -> Result<(UserId, Arc<dyn Kv>)> {
        Ok((UserId::ANYONE, self.store_of(UserId::ANYONE)))
    }

    /// With an account, watchers share events that are read without permission checks.
    fn account(&self) -> Option<Account> {
        Some(Budget::default().account("test", None))
    }

    async fn authenticate(&self, _: &str, _: &str) -> Result<Option<String>> {
        Ok(None)
    }
}

#[tokio::test(start_paused = true)]
async fn watcher_gets_no_event_that_follows_the_loss_of_its_access() {
    let store = Arc::new(LateNotice { kv: Arc::new(MemoryKv::new()), is_anonymous: false });
    let server = Server::new(store.clone(), Arc::new(SingleNode));
    let watch = request("watch", r#"{"create_request": {"key": "aw=="}}"#.to_owned());
    let mut responses = server.respond(watch, Some(&*store)).await.into_body();
    let mut next = async || {
        let frame = timeout(IDLE, responses.frame()).await.unwrap().unwrap().unwrap();
        String::from_utf8(frame.into_data().unwrap().to_vec()).unwrap()
    };
    assert!(next().await.contains("created"));
    let change = UserChange { roles: Some(vec![UserRole::Admin]), has_certificate: Some(true), ..Default::default() };
    store.administer(UserCommand::Set { name: "root".to_owned(), change }).await.unwrap();
    Level::new(store.kv.clone()).put("k", "secret").await.unwrap();
    let response = next().await;
    assert!(response.contains("permission denied") && !response.contains("events"), "{response}");
}

struct SlowStore(Arc<dyn Kv>);

#[async_trait::async_trait]
impl store::Kv for SlowStore {
    async fn call(&self, call: Call) -> Result<Answer> {
        sleep(IDLE).await;
        self.0.call(call).await
    }
}

#[derive(Default)]
struct NoEncoding;

impl Encoding for NoEncoding {
    type Event = ();

    fn encode(&mut self, _: Event) -> ((), usize) {
        ((), 0)
    }
}

#[tokio::test(start_paused = true)]
async fn watcher_that_arrives_during_a_read_for_other_keys_does_not_skip_its_events() {
    let kv = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    db.change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
    let from = db.put("late", "").await.unwrap();
    let through = db.put("early", "").await.unwrap();
    let hub = Hub::<NoEncoding>::new(Arc::new(SlowStore(kv)), Budget::default().account("test", None), false);
    let interest = |key| Interest { range: KeyRange::key(key), has_values: true, has_previous: false };
    let _early = hub.advance(interest("early"), from, through);
    sleep(IDLE / 2).await;
    assert_eq!(hub.advance(interest("late"), from, through).await.unwrap().from, from);
}
