//! Tests that send single requests at chosen times.

use coracle_level::{
    MemoryKv, Prefix,
    store::{self, Answer, Call, ChangeStream, WatchSpec},
};
use tokio::time::timeout;

use super::*;

/// Database that takes 400 ms to read many keys.
struct SlowKv(Arc<dyn Kv>);

#[async_trait::async_trait]
impl store::Kv for SlowKv {
    async fn call(&self, call: Call) -> coracle_level::Result<Answer> {
        if matches!(call, Call::Page { .. } | Call::Snapshot { .. }) {
            sleep(Duration::from_millis(400)).await;
        }
        self.0.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.0.watch(spec)
    }
}

fn node(id: &str, incarnation: u64) -> Node {
    Node { id: id.to_owned(), incarnation: Incarnation(incarnation) }
}

async fn join(kv: &Arc<dyn Kv>, node: &Node) -> LevelSession {
    let mut session = LevelSession::new(kv.clone(), &Options::default());
    let join = Request::Join { node: node.clone(), is_back: false };
    assert_eq!(send(&mut session, join).await, Outcome::Done);
    session
}

async fn send(session: &mut LevelSession, request: Request) -> Outcome {
    session.call(&request).await.unwrap().outcome
}

/// Applies the changes that the database has reported.
async fn read_changes(session: &mut LevelSession) {
    while timeout(Duration::from_millis(1), session.changed()).await.is_ok() {}
}

#[tokio::test(start_paused = true)]
async fn claim_lasts_as_long_as_the_registration_of_its_node() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let dead = node("dead", 1);
    let a = node("a", 2);
    let b = node("b", 3);
    Level::new(kv.clone()).put(Keys::new("default").death(dead.incarnation), &dead.id).await.unwrap();
    let mut first = join(&kv, &a).await;
    let mut second = join(&kv, &b).await;
    let claim = |node: &Node| Request::Claim { node: node.clone(), sequence: 0 };
    assert_eq!(send(&mut first, claim(&a)).await, Outcome::Claimed(dead.clone()));
    // The heartbeats are late, so the leases expire. No process has declared a death yet.
    sleep(Duration::from_millis(1200)).await;
    read_changes(&mut second).await;
    assert_eq!(second.view.silent.len(), 2);
    assert_eq!(send(&mut second, claim(&b)).await, Outcome::Done);
    assert_eq!(send(&mut first, Request::Leave(a.clone())).await, Outcome::Done);
    read_changes(&mut second).await;
    assert_eq!(send(&mut second, claim(&b)).await, Outcome::Claimed(dead));
    assert_eq!(send(&mut first, claim(&a)).await, Outcome::Unknown);
}

#[tokio::test]
async fn repeated_claim_does_not_take_a_death_from_another_node() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let a = node("a", 1);
    let b = node("b", 2);
    let dead = node("dead", 3);
    let mut first = join(&kv, &a).await;
    let mut second = join(&kv, &b).await;
    first.db.put(first.keys.death(dead.incarnation), &dead.id).await.unwrap();
    read_changes(&mut second).await;
    let claim = |node: &Node| Request::Claim { node: node.clone(), sequence: 0 };
    assert_eq!(send(&mut second, claim(&b)).await, Outcome::Claimed(dead.clone()));
    // This node's first attempt was lost.
    first.last_claim = Some((claim_value(&a, 0), dead.incarnation));
    read_changes(&mut first).await;
    assert_eq!(send(&mut first, claim(&a)).await, Outcome::Done);
}

#[tokio::test(start_paused = true)]
async fn death_is_dropped_at_the_limit_together_with_its_claim() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    let keys = Keys::new("default");
    let old = (10..).map(Incarnation).take(DEATHS_MAX);
    for key in [Keys::death, Keys::claim] {
        let mut batch = db.batch();
        for death in old.clone() {
            batch.put(key(&keys, death), "old");
        }
        db.write(batch).await.unwrap();
    }
    let crashing = node("a", 1);
    let other = node("b", 2);
    let mut session = join(&kv, &other).await;
    drop(join(&kv, &crashing).await);
    for _ in 0..10 {
        sleep(Duration::from_millis(250)).await;
        send(&mut session, Request::Beat(other.clone())).await;
        send(&mut session, Request::Poll).await;
        read_changes(&mut session).await;
    }
    assert!(session.view.deaths.contains_key(&crashing.incarnation));
    assert_eq!(db.count(Prefix("!presence!!default!death/")).await, Ok(DEATHS_MAX as u64));
    assert_eq!(db.count(Prefix("!presence!!default!claim/")).await, Ok(DEATHS_MAX as u64 - 1));
}

#[tokio::test(start_paused = true)]
async fn confirmed_death_leaves_no_key_after_an_hour() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let mut session = LevelSession::new(kv.clone(), &Options::default());
    send(&mut session, Request::Confirm(Incarnation(1))).await;
    let db = Level::new(kv);
    assert_eq!(db.count(Prefix("!presence!")).await, Ok(1));
    sleep(Duration::from_secs(3601)).await;
    assert_eq!(db.count(Prefix("!presence!")).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn lease_lasts_while_the_keys_are_loaded() {
    let kv: Arc<dyn Kv> = Arc::new(SlowKv(Arc::new(MemoryKv::new())));
    let node = node("a", 1);
    let mut session = join(&kv, &node).await;
    // Simulate a database restart.
    session.watch = None;
    let started = Instant::now();
    assert_eq!(send(&mut session, Request::Beat(node)).await, Outcome::Done);
    assert_eq!(started.elapsed(), Duration::ZERO, "the heartbeat has waited for the keys");
    sleep(Duration::from_millis(400)).await;
    assert_eq!(send(&mut session, Request::Poll).await, Outcome::Done);
    assert!(started.elapsed() > Duration::from_millis(1100));
    let lease = session.lease.as_ref().unwrap();
    assert!(lease.status().await.unwrap().is_some(), "the lease has ended");
}
