//! Locks and elections, under a paused clock.

mod elections;
mod failures;
mod link;

use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use self::link::{Link, Trouble};
use super::support::*;

/// The default TTL.
const TTL: Duration = Duration::from_secs(10);
const MOMENT: Duration = Duration::from_millis(1);

fn store() -> Level {
    Level::new(Arc::new(MemoryKv::new()))
}

/// Runs all other tasks until they are idle.
async fn settle() {
    sleep(MOMENT).await;
}

/// Starts a task that waits for the lock, and returns once it is in the queue.
async fn enqueue(lock: Lock) -> JoinHandle<Result<LockGuard>> {
    let waiter = tokio::spawn(async move { lock.lock().await });
    settle().await;
    waiter
}

/// Returns a waiter's guard, which it must acquire within `time`.
async fn acquired(waiter: JoinHandle<Result<LockGuard>>, time: Duration) -> LockGuard {
    timeout(time, waiter).await.expect("the waiter acquires the lock in time").unwrap().unwrap()
}

async fn holds(db: &Level, condition: Condition) -> bool {
    db.write_if([condition], db.batch()).await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_order_with_increasing_tokens() {
    let db = store();
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    let own = Lock::new(&db, "a");
    let shared = Lock::new(&db, "a").with_lease(&lease);
    let mut guard = own.lock().await.unwrap();
    let mut waiters = VecDeque::new();
    for at in 0..20 {
        waiters.push_back(enqueue(if at % 3 == 0 { own.clone() } else { shared.clone() }).await);
    }
    while let Some(next) = waiters.pop_front() {
        sleep(2 * TTL).await;
        assert!(guard.is_held() && !next.is_finished() && !waiters.iter().any(JoinHandle::is_finished));
        let token = guard.token();
        if waiters.len() % 2 == 0 {
            guard.unlock().await.unwrap();
        } else {
            drop(guard);
        }
        guard = acquired(next, MOMENT).await;
        assert!(guard.token() > token);
    }
    guard.unlock().await.unwrap();
    assert_eq!(db.count(..).await, Ok(0), "a free lock has no keys");
    assert!(lease.status().await.unwrap().is_some(), "unlocking leaves a shared lease alone");
}

#[tokio::test(start_paused = true)]
async fn release_wakes_one_waiter_at_a_cost_that_is_independent_of_the_queue() {
    let mut totals = Vec::new();
    for len in [2, 200] {
        let db = store();
        let guard = Lock::new(&db, "a").lock().await.unwrap();
        let mut links = Vec::new();
        let mut waiters = VecDeque::new();
        for _ in 0..len {
            let (link, db) = Link::to(&db);
            waiters.push_back(enqueue(Lock::new(&db, "a")).await);
            links.push(link);
        }
        let joins: Vec<usize> = links.iter().map(|link| link.take_cost()).collect();
        guard.unlock().await.unwrap();
        let _guard = acquired(waiters.pop_front().unwrap(), MOMENT).await;
        settle().await;
        assert!(links[1..].iter().all(|link| link.take_cost() == 0));
        totals.push((joins.into_iter().max(), links[0].take_cost()));
    }
    assert_eq!(totals[0], totals[1]);
}

#[tokio::test(start_paused = true)]
async fn try_lock_neither_waits_nor_writes_while_the_lock_is_busy() {
    let db = store();
    let lock = Lock::new(&db, "a").with_value("me");
    assert_eq!(lock.holder().await, Ok(None));
    let guard = lock.try_lock().await.unwrap().unwrap();
    let holder = lock.holder().await.unwrap().unwrap();
    assert_eq!((holder.token, holder.value), (guard.token(), "me".into()));
    assert!(lock.try_lock().await.unwrap().is_none());
    assert_eq!(db.get_with(ReadAt::Linearizable, "b").await.unwrap().revision, guard.token());

    // The waiter cannot claim the lock yet, but it is next.
    let (link, remote) = Link::to(&db);
    let waiter = enqueue(Lock::new(&remote, "a")).await;
    link.set_cut(true);
    guard.unlock().await.unwrap();
    assert!(lock.try_lock().await.unwrap().is_none());
    link.set_cut(false);
    acquired(waiter, TTL).await.unlock().await.unwrap();
    assert!(lock.try_lock().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn waiter_that_gives_up_neither_blocks_nor_admits_its_successor() {
    let db = store();
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    for lock in [Lock::new(&db, "own"), Lock::new(&db, "shared").with_lease(&lease)] {
        let guard = lock.lock().await.unwrap();
        let keys = db.count(..).await;
        assert!(timeout(TTL, lock.lock()).await.is_err());
        settle().await;
        assert_eq!(db.count(..).await, keys);

        let quitter = enqueue(lock.clone()).await;
        let successor = enqueue(lock.clone()).await;
        quitter.abort();
        sleep(TTL).await;
        assert!(!successor.is_finished() && holds(&db, guard.condition()).await);
        drop(guard);
        acquired(successor, MOMENT).await.unlock().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn similar_names_and_neighboring_keys_do_not_interfere() {
    let db = store();
    let names =
        ["", "a", "ab", "a/", "a/b", "a/0", "a/#", "a/##", "a/#0", "a/##0", "a/#0000000000000001", "a/#.token", "a/#/"];
    db.put("a/0", "data").await.unwrap();
    let mut guards = Vec::new();
    for name in names.iter().rev() {
        guards.push(Lock::new(&db, name).try_lock().await.unwrap().expect(name));
    }
    for name in names {
        guards.pop().unwrap().unlock().await.unwrap();
        guards.insert(0, Lock::new(&db, name).try_lock().await.unwrap().expect(name));
    }
    assert_eq!(db.count(..).await, Ok(1 + 3 * names.len() as u64));
}

#[tokio::test(start_paused = true)]
async fn keys_keep_their_layout_and_bypass_hooks() {
    let db = store().before_write(|_, _| Err(Error::Rejected("read-only".to_owned())));
    let locks: Sublevel = db.reading_at(ReadAt::Stale).sublevel("locks").unwrap();
    let _guard = Lock::in_sublevel(&locks, "a").with_value("me").lock().await.unwrap();
    let entries = db.prefix("").collect_all().await.unwrap();
    let expected =
        [("!locks!a/#.token", "0000000000000002"), ("!locks!a/#0000000000000002", "me"), ("!locks!a/#holder", "me")];
    assert_eq!(entries, expected.map(|(key, value)| (copy(key), copy(value))));
    assert!(Lock::new(&db, "a").try_lock().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn guard_is_released_when_dropped_outside_the_runtime() {
    let lock = Lock::new(&store(), "a");
    let guard = lock.lock().await.unwrap();
    std::thread::spawn(move || drop(guard)).join().unwrap();
    acquired(enqueue(lock).await, MOMENT).await.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_options_fail_without_waiting() {
    let db = store();
    let lock = Lock::new(&db, "a");
    let _guard = lock.lock().await.unwrap();
    let revoked = db.grant(TTL).await.unwrap();
    revoked.clone().revoke().await.unwrap();
    for (lock, message) in [
        (lock.clone().with_ttl(Duration::ZERO), "TTL too short"),
        (lock.clone().with_value(vec![0; 2 << 20]), "value too large"),
        (lock.clone().with_lease(&revoked), "not found or expired"),
        (Lock::new(&db, "a".repeat(5000)), "key too large"),
    ] {
        let error = timeout(MOMENT, lock.lock()).await.unwrap().unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}
