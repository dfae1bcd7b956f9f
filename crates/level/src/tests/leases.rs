//! Leases and their renewal.

use super::support::*;

const TTL: Duration = Duration::from_secs(3);

/// Advances time in steps, so that background tasks can run.
async fn pass(time: Duration) {
    let end = tokio::time::Instant::now() + time;
    while tokio::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lease_lives_as_long_as_it_is_kept_alive() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    db.put_with("a", "1", &lease).await.unwrap();
    let id = lease.id();
    pass(10 * TTL).await;
    assert_eq!(lease.status().await.unwrap().unwrap().keys, ["a"]);
    assert!(tokio::time::timeout(TTL, lease.lost()).await.is_err());
    assert!(db.lease(id).await.unwrap().is_some());
    drop(lease);
    pass(2 * TTL).await;
    assert_eq!((db.get("a").await, db.lease(id).await.unwrap().is_none()), (Ok(None), true));
    assert_eq!(db.put_with("a", "1", id).await, Err(Error::LeaseExpired(id)));
}

#[tokio::test(start_paused = true)]
async fn snapshot_returns_the_times_to_live_of_its_keys() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    db.put_with("a", "1", TTL).await.unwrap();
    db.put("b", "1").await.unwrap();
    let snapshot = db.snapshot().await.unwrap();
    db.del("a").await.unwrap();
    let times = snapshot.times_to_live(["a", "b", "c"]).await.unwrap();
    assert!(times[0].flatten().is_some_and(|left| !left.is_zero() && left <= 2 * TTL), "{times:?}");
    assert_eq!(times[1..], [Some(None), None]);
}

#[tokio::test(start_paused = true)]
async fn lost_lease_is_reported() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let idle = db.grant(TTL).await.unwrap();
    let revoked = db.grant(10 * TTL).await.unwrap().with_keep_alive();
    db.put_with("a", "1", &revoked).await.unwrap();
    idle.keep_alive().await.unwrap();
    let start = tokio::time::Instant::now();
    idle.lost().await;
    assert!(start.elapsed() <= TTL);
    assert_eq!(db.lease(revoked.id()).await.unwrap().unwrap().revoke().await, Ok(1));
    revoked.lost().await;
    assert!(start.elapsed() < 10 * TTL, "the next renewal has failed");
    pass(TTL).await;
    assert_eq!(idle.keep_alive().await, Err(Error::LeaseExpired(idle.id())));
}

#[tokio::test(start_paused = true)]
async fn renewals_of_many_leases_share_requests() {
    // The first requests are larger than this, and fail.
    let limits = Limits { batch_ops_max: 100, ..Limits::default() };
    let kv = Faulty::on(MemoryKv::with_limits(limits, SessionLimits::default()), []);
    let db = level(&kv, LONG);
    let mut leases = Vec::new();
    for _ in 0..500 {
        leases.push(db.grant(TTL).await.unwrap().with_keep_alive());
    }
    let before = Faulty::count(&kv.commits);
    pass(2 * TTL).await;
    let requests = Faulty::count(&kv.commits) - before;
    assert!((20..=50).contains(&requests), "{requests} requests");
    for lease in &leases {
        assert!(lease.status().await.unwrap().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_survives_failed_requests() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    kv.faults.lock().extend([Fault::Before(unavailable()), Fault::Before(unknown()), Fault::After(unknown())]);
    pass(3 * TTL).await;
    assert!(lease.status().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_keep_the_store_open() {
    let kv = Faulty::new([]);
    let lease = level(&kv, LONG).grant(TTL).await.unwrap().with_keep_alive();
    pass(2 * TTL).await;
    drop(lease);
    assert_eq!(Arc::strong_count(&kv), 1);
}

#[tokio::test(start_paused = true)]
async fn lease_with_little_time_left_is_renewed_in_time() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let lease = db.grant(TTL).await.unwrap();
    pass(TTL - TTL / 5).await;
    let lease = lease.with_keep_alive();
    pass(2 * TTL).await;
    assert!(lease.status().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn late_response_to_a_renewal_counts() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let lease = db.grant(TTL).await.unwrap().with_keep_alive();
    let start = tokio::time::Instant::now();
    kv.faults.lock().extend([Fault::Gate].into_iter().chain((0..100).map(|_| Fault::Before(unavailable()))));
    kv.at_gate.notified().await;
    // Retries start during this time, and fail.
    pass(TTL / 2).await;
    kv.gate.notify_one();
    lease.lost().await;
    assert!(start.elapsed() > TTL + TTL / 4, "{:?}", start.elapsed());
}
