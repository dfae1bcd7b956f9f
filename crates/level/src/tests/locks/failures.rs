//! Locks whose clients are cut off, or whose requests are lost or late.

use super::*;

#[tokio::test(start_paused = true)]
async fn holder_that_is_cut_off_learns_of_the_loss_first_and_is_fenced() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let lock = Lock::new(&db, "a");
    let old = Lock::new(&remote, "a").lock().await.unwrap();
    let waiter = enqueue(lock.clone()).await;
    assert!(timeout(3 * TTL, old.lost()).await.is_err());
    assert!(holds(&db, old.condition()).await && holds(&db, lock.condition(old.token())).await);

    link.set_cut(true);
    timeout(TTL, old.lost()).await.unwrap();
    assert!(!old.is_held() && !waiter.is_finished());
    let new = acquired(waiter, Duration::from_secs(1)).await;
    link.set_cut(false);
    assert!(new.token() > old.token() && !holds(&remote, old.condition()).await);
    old.unlock().await.unwrap();
    assert!(new.is_held() && holds(&db, new.condition()).await);
}

#[tokio::test(start_paused = true)]
async fn holder_notices_a_forced_release() {
    let db = store();
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    let lock = Lock::new(&db, "a");
    let first = lock.clone().with_lease(&lease).lock().await.unwrap();
    let second = enqueue(lock.clone()).await;
    let third = enqueue(lock.clone()).await;
    db.lease(lease.id()).await.unwrap().unwrap().revoke().await.unwrap();
    let second = acquired(second, MOMENT).await;
    timeout(MOMENT, first.lost()).await.unwrap();

    db.del("a/#holder").await.unwrap();
    let third = acquired(third, MOMENT).await;
    assert!(!second.is_held() && third.is_held());
}

#[tokio::test(start_paused = true)]
async fn waiter_whose_ticket_expires_rejoins_at_the_back() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let guard = Lock::new(&db, "a").lock().await.unwrap();
    let expired = enqueue(Lock::new(&remote, "a")).await;
    let next = enqueue(Lock::new(&db, "a")).await;
    link.set_cut(true);
    guard.unlock().await.unwrap();
    let guard = acquired(next, 2 * TTL).await;
    sleep(3 * TTL).await;
    link.set_cut(false);
    sleep(TTL).await;
    assert!(!expired.is_finished());
    guard.unlock().await.unwrap();
    assert!(holds(&db, acquired(expired, MOMENT).await.condition()).await);
}

#[tokio::test(start_paused = true)]
async fn waiter_fails_when_its_shared_lease_expires() {
    let db = store();
    let guard = Lock::new(&db, "a").lock().await.unwrap();
    let lease = db.grant(TTL).await.unwrap();
    let waiter = enqueue(Lock::new(&db, "a").with_lease(&lease)).await;
    let result = timeout(2 * TTL, waiter).await.unwrap().unwrap();
    assert_eq!(result.unwrap_err(), Error::LeaseExpired(lease.id()));
    assert!(holds(&db, guard.condition()).await);
}

#[tokio::test(start_paused = true)]
async fn claim_that_is_answered_after_its_lease_expired_returns_no_guard() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let ttl = Duration::from_secs(1);
    link.troubles.lock().push_back(Trouble::LateResponse(5 * ttl));
    let late = enqueue(Lock::new(&remote, "a").with_ttl(ttl)).await;
    link.set_cut(true);
    let guard = acquired(enqueue(Lock::new(&db, "a")).await, 2 * ttl).await;
    link.set_cut(false);
    assert!(matches!(late.await.unwrap(), Err(Error::LeaseExpired(_))));
    assert!(holds(&db, guard.condition()).await);
}

#[tokio::test(start_paused = true)]
async fn writes_with_unknown_outcomes_keep_the_place_in_the_queue() {
    // The late request arrives after the handle's deadline, and after its replacement.
    for trouble in [Trouble::Forgotten, Trouble::LateRequest(2 * TTL), Trouble::LateResponse(2 * TTL)] {
        let db = store();
        let (link, remote) = Link::to(&db);
        let guard = Lock::new(&db, "a").lock().await.unwrap();
        link.troubles.lock().push_back(trouble);
        let troubled = enqueue(Lock::new(&remote, "a")).await;
        let next = enqueue(Lock::new(&db, "a")).await;
        sleep(3 * TTL).await;
        link.troubles.lock().push_back(trouble);
        guard.unlock().await.unwrap();
        let guard = acquired(troubled, 2 * TTL).await;
        sleep(3 * TTL).await;
        assert!(holds(&db, guard.condition()).await && !next.is_finished(), "{trouble:?}");
        guard.unlock().await.unwrap();
        acquired(next, MOMENT).await.unlock().await.unwrap();
        assert_eq!(db.count(..).await, Ok(0));
    }
}

#[tokio::test(start_paused = true)]
async fn contender_that_arrives_late_with_an_early_ticket_waits_for_the_holder() {
    let db = store();
    let (link, remote) = Link::to(&db);
    link.troubles.lock().push_back(Trouble::LateRequest(TTL / 10));
    let late = enqueue(Lock::new(&remote, "a")).await;
    let guard = Lock::new(&db, "a").lock().await.unwrap();
    let last = enqueue(Lock::new(&db, "a")).await;
    sleep(TTL).await;
    assert!(!late.is_finished());
    let token = guard.token();
    guard.unlock().await.unwrap();
    let guard = acquired(late, MOMENT).await;
    assert!(guard.token() > token);
    guard.unlock().await.unwrap();
    acquired(last, MOMENT).await.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_of_a_cancelled_waiter_is_never_applied_later() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let lease = remote.grant(TTL).await.unwrap().with_keep_alive();
    let _guard = Lock::new(&db, "busy").lock().await.unwrap();
    for name in ["free", "busy"] {
        for lock in [Lock::new(&remote, name), Lock::new(&remote, name).with_lease(&lease)] {
            for trouble in [Trouble::LateRequest(TTL / 10), Trouble::LateResponse(TTL / 10)] {
                link.troubles.lock().push_back(trouble);
                assert!(timeout(MOMENT, lock.lock()).await.is_err());
                sleep(TTL / 5).await;
                assert_eq!(db.count(..).await, Ok(3), "{name}, {trouble:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_is_retried_while_a_shared_lease_lives() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let lease = remote.grant(100 * TTL).await.unwrap().with_keep_alive();
    let guard = Lock::new(&remote, "a").with_lease(&lease).lock().await.unwrap();
    let waiter = enqueue(Lock::new(&db, "a")).await;
    link.set_cut(true);
    assert!(guard.unlock().await.is_err());
    sleep(5 * TTL).await;
    link.set_cut(false);
    acquired(waiter, TTL).await.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiter_recovers_from_compacted_history() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let guard = Lock::new(&db, "a").lock().await.unwrap();
    let waiter = enqueue(Lock::new(&remote, "a")).await;
    link.set_cut(true);
    settle().await;
    guard.unlock().await.unwrap();
    *link.history_start.lock() = db.put("b", "").await.unwrap();
    link.set_cut(false);
    acquired(waiter, TTL / 5).await.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unreachable_store_fails_the_first_request_at_the_deadline() {
    let (link, remote) = Link::to(&store());
    link.set_cut(true);
    let start = Instant::now();
    assert_eq!(Lock::new(&remote, "a").lock().await.unwrap_err(), unavailable());
    assert!(start.elapsed() <= HandleOptions::default().deadline);
}
