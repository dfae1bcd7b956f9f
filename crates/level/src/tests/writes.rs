//! Write retries and sessions.

use super::support::*;

#[tokio::test]
async fn c22_h47_write_with_a_lost_response_takes_effect_once() {
    let kv = Faulty::new([Fault::After(unknown()), Fault::Before(unknown()), Fault::After(unknown())]);
    let db = level(&kv, LONG);
    assert_eq!(db.increment("n", 5).await, Ok(5));
    assert_eq!(db.increment("n", 1).await, Ok(6));
    assert_eq!(Faulty::count(&kv.commits), 5);
    assert_eq!(Faulty::count(&kv.sessions), 1);
}

#[tokio::test]
async fn temporary_errors_are_retried() {
    let busy = Error::Busy { retry_after: Duration::from_millis(2) };
    let faults = [Fault::Before(Error::NotLeader { leader: None }), Fault::Before(busy), Fault::Before(unavailable())];
    let kv = Faulty::new(faults.clone());
    let db = level(&kv, LONG);
    db.put("a", "1").await.unwrap();
    kv.faults.lock().extend(faults);
    assert_eq!(db.get("a").await.unwrap().unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn deadline_reports_unknown_only_if_a_write_may_have_committed() {
    let kv = Faulty::new(vec![Fault::Before(unavailable()); 10_000]);
    assert_eq!(level(&kv, SHORT).put("a", "1").await, Err(unavailable()));

    let faults = [Fault::After(unknown())].into_iter().chain(vec![Fault::Before(unavailable()); 10_000]);
    let kv = Faulty::new(faults);
    assert!(matches!(level(&kv, SHORT).put("a", "1").await, Err(Error::Unknown(_))));
    assert!(kv.kv.contains_many(ReadAt::Stale, vec![copy("a")]).await.unwrap().value[0]);

    let kv = Faulty::new([Fault::Gate]);
    assert!(matches!(level(&kv, SHORT).put("a", "1").await, Err(Error::Unknown(_))), "there was no response at all");

    let kv = Faulty::new(vec![Fault::Before(unknown()); 10_000]);
    let read = level(&kv, SHORT).get("a").await;
    assert!(matches!(read, Err(Error::Unavailable(_))), "a read has no unknown outcome: {read:?}");
}

#[tokio::test]
async fn unknown_outcome_stays_unknown_after_a_later_rejection() {
    let kv = Faulty::new([Fault::After(unknown()), Fault::Before(Error::Closed)]);
    assert!(matches!(level(&kv, LONG).put("a", "1").await, Err(Error::Unknown(_))));
    let kv = Faulty::new([Fault::Before(Error::Closed)]);
    assert_eq!(level(&kv, LONG).put("a", "1").await, Err(Error::Closed));
}

#[tokio::test]
async fn c22_expired_session_is_reported_and_not_retried() {
    let limits = SessionLimits { sessions_max: 1, ..SessionLimits::default() };
    let kv = Faulty::on(MemoryKv::with_limits(Limits::default(), limits), []);
    let db = level(&kv, LONG);
    db.increment("n", 1).await.unwrap();
    level(&kv, LONG).increment("n", 1).await.unwrap();
    let commits = Faulty::count(&kv.commits);
    assert!(matches!(db.increment("n", 1).await, Err(Error::SessionExpired(_))));
    assert_eq!(Faulty::count(&kv.commits), commits + 1);
    assert_eq!(db.increment("n", 1).await, Ok(3), "the next write opens a new session");
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    db.put("text", "x").await.unwrap();
    assert_eq!(db.increment("text", 1).await, Err(Error::NotAnInteger { key: "text".to_owned() }));
    assert!(matches!(db.put(vec![0; 5000], "").await, Err(Error::LimitExceeded { .. })));
    assert_eq!(Faulty::count(&kv.commits), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c22_concurrent_increments_count_exactly_despite_lost_messages() {
    let kv = Faulty::new([]);
    kv.is_lossy.store(true, Ordering::SeqCst);
    let db = level(&kv, LONG);
    let writers: Vec<_> = (0..40)
        .map(|_| {
            let db = db.clone();
            tokio::spawn(async move {
                let mut sums = Vec::new();
                for _ in 0..25 {
                    sums.push(db.increment("n", 1).await.unwrap());
                }
                sums
            })
        })
        .collect();
    let mut sums = Vec::new();
    for writer in writers {
        sums.extend(writer.await.unwrap());
    }
    sums.sort_unstable();
    assert_eq!(sums, (1..=1000).collect::<Vec<i64>>());
    // A second session opens if 512 writes overtake a delayed one. A third would need over 1,024 writes.
    assert!(Faulty::count(&kv.sessions) <= 2);
}

#[tokio::test]
async fn c22_stuck_write_does_not_block_the_others() {
    let kv = Faulty::new([Fault::Gate]);
    let db = level(&kv, LONG);
    let stuck = tokio::spawn({
        let db = db.clone();
        async move { db.increment("n", 1).await }
    });
    kv.at_gate.notified().await;
    for _ in 0..2000 {
        db.increment("n", 1).await.unwrap();
    }
    assert_eq!(Faulty::count(&kv.sessions), 2);
    kv.gate.notify_waiters();
    assert_eq!(stuck.await.unwrap(), Ok(2001));
}

#[tokio::test]
async fn c22_write_waits_while_all_sessions_are_full() {
    const ROOM: usize = 8 * 512;
    let kv = Faulty::new(vec![Fault::Gate; ROOM]);
    let sessions = Sessions::new(kv.clone());
    let db = Level::with_sessions(&sessions, HandleOptions { deadline: LONG, ..HandleOptions::default() });
    let stuck: Vec<_> = (0..ROOM)
        .map(|_| {
            let db = db.clone();
            tokio::spawn(async move { db.increment("n", 1).await })
        })
        .collect();
    let full = async {
        while Faulty::count(&kv.commits) < ROOM {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG, full).await.unwrap();
    let hurried = Level::with_sessions(&sessions, HandleOptions { deadline: SHORT, ..HandleOptions::default() });
    assert!(matches!(hurried.put("a", "1").await, Err(Error::Busy { .. })));
    let waiting = tokio::spawn(async move { db.increment("n", 1).await });
    kv.gate.notify_waiters();
    for write in stuck.into_iter().chain([waiting]) {
        write.await.unwrap().unwrap();
    }
    assert_eq!(hurried.get("n").await.unwrap().unwrap(), "4097");
}

#[tokio::test]
async fn handles_with_a_pool_share_one_session() {
    let kv = Faulty::new([]);
    let sessions = Sessions::new(kv.clone());
    for _ in 0..100 {
        let db = Level::with_sessions(&sessions, HandleOptions::default());
        db.increment("n", 1).await.unwrap();
        db.close().await.unwrap();
    }
    assert_eq!(Faulty::count(&kv.sessions), 1);
    sessions.close().await.unwrap();
    assert_eq!(Faulty::count(&kv.sessions), 0);
}

#[tokio::test(start_paused = true)]
async fn c22_expired_session_is_replaced_before_an_idle_handle_writes() {
    let limits = SessionLimits { sessions_max: 1, ..SessionLimits::default() };
    let kv = Faulty::on(MemoryKv::with_limits(Limits::default(), limits), []);
    let db = level(&kv, LONG);
    db.increment("n", 1).await.unwrap();
    tokio::time::advance(Duration::from_secs(60)).await;
    level(&kv, LONG).increment("n", 1).await.unwrap();
    let writes: Vec<_> = (0..10)
        .map(|_| {
            let db = db.clone();
            tokio::spawn(async move { db.increment("n", 1).await })
        })
        .collect();
    for write in writes {
        write.await.unwrap().unwrap();
    }
    assert_eq!(db.get("n").await.unwrap().unwrap(), "12");
    assert_eq!(Faulty::count(&kv.sessions), 3, "the writes share the new session");
}

#[tokio::test]
async fn cancelled_write_does_not_block_the_session() {
    let kv = Faulty::new([Fault::Gate]);
    let db = level(&kv, LONG);
    let stuck = tokio::spawn({
        let db = db.clone();
        async move { db.put("a", "1").await }
    });
    kv.at_gate.notified().await;
    stuck.abort();
    assert!(stuck.await.is_err());
    for _ in 0..1100 {
        db.increment("n", 1).await.unwrap();
    }
}

#[tokio::test]
async fn write_after_close_opens_a_new_session() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    db.close().await.unwrap();
    db.put("a", "1").await.unwrap();
    db.close().await.unwrap();
    assert_eq!(Faulty::count(&kv.sessions), 0);
    db.put("a", "2").await.unwrap();
    assert_eq!(Faulty::count(&kv.sessions), 1);
}

#[tokio::test(start_paused = true)]
async fn writes_wait_while_a_session_has_no_room_for_their_replies() {
    const VALUE_BYTES: usize = 250_000;
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    db.put("k", vec![0; VALUE_BYTES]).await.unwrap();
    let read = |db: Level| async move {
        let then = vec![Step::Get(Bytes::from_static(b"k"))];
        db.transact(Transaction { then, ..Transaction::default() }).await
    };
    kv.faults.lock().push_back(Fault::Gate);
    let oldest = tokio::spawn(read(db.clone()));
    kv.at_gate.notified().await;
    // The replies stay cached until the oldest write completes.
    let others = tokio::spawn(async move {
        for _ in 0..(16 << 20) / VALUE_BYTES + 2 {
            read(db.clone()).await.unwrap();
        }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!others.is_finished());
    kv.gate.notify_one();
    // Only the oldest write can raise the floor, so the full session accepts it.
    oldest.await.unwrap().unwrap();
    others.await.unwrap();
}
