//! Hooks before and after writes.

use super::support::*;

#[tokio::test]
async fn hooks_run_from_the_sublevel_to_the_store() {
    let kv = Faulty::new([]);
    let log = Arc::new(Mutex::new(Vec::new()));
    let logger = |name: &'static str| {
        let log = log.clone();
        move |written: &Written| log.lock().push((name, written.steps.clone()))
    };
    let db = level(&kv, LONG)
        .before_write(|write, batch| {
            batch.put([b"log/", &write.key()?[..]].concat(), "");
            Ok(())
        })
        .after_write(logger("db"));
    let users: Sublevel<String, i64> = db.sublevel("users").unwrap();
    let users = users
        .before_write(|write, _| {
            let value = write.value()?;
            write.set_value(value.unwrap_or(0) + 1)?;
            write.set_key(write.key()?.to_lowercase())
        })
        .before_write(|write, batch| {
            assert_eq!(write.key()?, "al", "the second hook sees the change of the first one");
            batch.put("!users!count", "12345678");
            Ok(())
        })
        .after_write(logger("users"));
    users.put("AL", 6).await.unwrap();
    assert_eq!(users.get("al").await, Ok(Some(7)));
    let keys = db.prefix("").keys().collect_all().await.unwrap();
    assert_eq!(keys, ["!users!al", "!users!count", "log/!users!al", "log/!users!count"]);

    let log = std::mem::take(&mut *log.lock());
    let lens: Vec<_> = log.iter().map(|(name, steps)| (*name, steps.len())).collect();
    assert_eq!(lens, [("users", 2), ("db", 4)]);
}

#[tokio::test]
async fn hook_rejects_a_write_with_all_others_of_the_batch() {
    let kv = Faulty::new([]);
    let plain = level(&kv, LONG);
    let db = plain.clone().before_write(|write, _| match write.step() {
        Step::Delete(_) => Err(Error::Rejected("the log is append-only".to_owned())),
        _ => Ok(()),
    });
    let mut batch = db.batch();
    batch.put("a", "1").del("b");
    assert_eq!(db.write(batch.clone()).await, Err(Error::Rejected("the log is append-only".to_owned())));
    assert_eq!(db.get("a").await, Ok(None));
    plain.write(batch).await.unwrap();
    assert_eq!(db.clear(..).await, Ok(1), "hooks see single keys only");
}

#[tokio::test]
async fn hook_sees_the_branch_that_was_executed() {
    let kv = Faulty::new([]);
    let written = Arc::new(Mutex::new(Vec::new()));
    let db = level(&kv, LONG).after_write({
        let written = written.clone();
        move |changes| written.lock().push(changes.clone())
    });
    let transaction = Transaction {
        conditions: vec![Condition::exists("a")],
        then: vec![Step::del("a")],
        otherwise: vec![Step::put("a", "1")],
    };
    let outcome = db.transact(transaction).await.unwrap();
    let written = std::mem::take(&mut *written.lock());
    assert_eq!(written.len(), 1);
    assert_eq!((written[0].revision, &written[0].steps[..]), (outcome.revision, &[Step::put("a", "1")][..]));
}

type Cities = Sublevel<String, String>;

/// Returns a sublevel whose hook counts writes and mirrors keys in an index, and rejects the key `bad`.
fn indexed(db: &Level) -> Cities {
    let index: Sublevel<String, ()> = db.sublevel("index").unwrap();
    db.sublevel("cities").unwrap().before_write(move |write, batch| {
        let key: String = write.key()?;
        batch.increment("writes", 1);
        match write.value()? {
            Some(_) => batch.sublevel(&index).put(&key, ())?,
            None => batch.sublevel(&index).del(&key)?,
        };
        if key == "bad" { Err(rejected()) } else { Ok(()) }
    })
}

fn rejected() -> Error {
    Error::Rejected("bad key".to_owned())
}

/// Returns the indexed keys, and the number of writes that the hook has counted.
async fn index(db: &Level) -> (String, i64) {
    let keys = db.sublevel::<String, ()>("index").unwrap().scan(..).keys().collect_all().await.unwrap();
    (keys.concat(), db.increment("writes", 0).await.unwrap())
}

/// Returns a hook that records the number of steps in each write, and the record.
fn recorder() -> (impl Fn(&Written) + Send + Sync + 'static, Arc<Mutex<Vec<usize>>>) {
    let lens = Arc::new(Mutex::new(Vec::new()));
    let recorded = lens.clone();
    (move |written: &Written| lens.lock().push(written.steps.len()), recorded)
}

#[tokio::test]
async fn sublevel_hooks_run_for_every_kind_of_write() {
    let db = level(&Faulty::new([]), LONG);
    let (after, lens) = recorder();
    let cities = &indexed(&db).after_write(after);
    let lease = db.grant(LONG).await.unwrap();
    cities.put("a", "1").await.unwrap();
    cities.put_with("b", "1", &lease).await.unwrap();
    cities.put_if_absent("c", "1").await.unwrap().unwrap();
    cities.compare_and_swap("c", "1", "2").await.unwrap().unwrap();
    assert_eq!(cities.compare_and_swap("x", "1", "2").await, Ok(None));
    assert_eq!(index(&db).await, ("abc".to_owned(), 4));

    let mut batch = db.batch();
    batch.put("raw", "").sublevel(cities).put("d", "1").unwrap().put_with("e", "1", LONG).unwrap().del("a").unwrap();
    batch.put("!cities!raw", "").increment("own", 100);
    assert_eq!(db.write_if([Condition::exists("x")], batch.clone()).await, Ok(None));
    let committed = db.write_if([Condition::absent("x")], batch).await.unwrap().unwrap();
    assert_eq!(committed.integers[0], 100, "the application's results come first");
    assert_eq!(index(&db).await, ("bcde".to_owned(), 7));

    db.transaction(|txn| async move {
        txn.sublevel(cities).put("f", "1")?;
        txn.sublevel(cities).del("b")
    })
    .await
    .unwrap();
    let mut batch = db.batch();
    batch.sublevel(cities).put("g", "1").unwrap();
    db.transact(batch.into()).await.unwrap();
    assert_eq!(index(&db).await, ("cdefg".to_owned(), 10));
    assert_eq!(*lens.lock(), [1, 1, 1, 1, 3, 2], "a converted batch has no `after_write` hooks");

    let counters: Sublevel<String, crate::codec::Counter> = cities.sublevel("n").unwrap();
    let mut batch = db.batch();
    batch.sublevel(&counters).increment("a", 1).unwrap();
    db.write(batch).await.unwrap();
    assert_eq!((counters.increment("a", 1).await, index(&db).await.1), (Ok(2), 12));
}

#[tokio::test]
async fn rejection_by_a_sublevel_hook_writes_nothing() {
    let db = level(&Faulty::new([]), LONG);
    let cities = &indexed(&db);
    let mut batch = db.batch();
    assert_eq!(batch.sublevel(cities).put("bad", "1").unwrap_err(), rejected());
    assert_eq!(batch, db.batch());
    batch.sublevel(cities).put("a", "1").unwrap();
    assert_eq!(*batch.clear(), db.batch());
    let result = db.transaction(|txn| async move {
        txn.put("raw", "");
        txn.sublevel(cities).put("a", "1")?;
        txn.sublevel(cities).put("bad", "1")
    });
    assert_eq!((result.await, db.count(..).await), (Err(rejected()), Ok(0)));

    cities.put("a", "1").await.unwrap();
    db.put("!cities!bad", "1").await.unwrap();
    assert_eq!((cities.clear(..).await, cities.count(..).await), (Err(rejected()), Ok(2)));
    assert_eq!(index(&db).await, ("a".to_owned(), 1));
}

#[tokio::test]
async fn retries_do_not_repeat_the_writes_that_hooks_add() {
    let kv = Faulty::new([]);
    let db = &level(&kv, LONG);
    let (after, lens) = recorder();
    let cities = &indexed(db).after_write(after);
    let attempts = &AtomicUsize::new(0);
    kv.is_lossy.store(true, Ordering::SeqCst);
    db.transaction(|txn| async move {
        txn.get("contended").await?;
        if attempts.fetch_add(1, Ordering::SeqCst) < 5 {
            db.put("contended", "").await?;
        }
        txn.sublevel(cities).put("a", "1")
    })
    .await
    .unwrap();
    assert_eq!((Faulty::count(attempts), index(db).await), (6, ("a".to_owned(), 1)));
    assert_eq!(*lens.lock(), [1]);
}

#[tokio::test]
async fn inherited_hooks_run_once_for_each_write() {
    let plain = level(&Faulty::new([]), LONG);
    let (after, lens) = recorder();
    let count = |name: &'static str| {
        move |_: &mut PendingWrite<'_>, batch: &mut WriteBatch| {
            batch.increment(name, 1);
            Ok(())
        }
    };
    let db = plain.clone().before_write(count("db")).after_write(after);
    let parent: Sublevel = db.sublevel("parent").unwrap().before_write(count("parent"));
    let sibling: Sublevel = parent.sublevel("sibling").unwrap().before_write(count("sibling"));
    let child: &Sublevel = &parent
        .sublevel("child")
        .unwrap()
        .before_write(move |_, batch| batch.sublevel(&sibling).put("a", "").map(drop));

    child.put("a", "").await.unwrap();
    for sender in [&db, &plain] {
        let mut batch = sender.batch();
        batch.sublevel(child).put("a", "").unwrap();
        sender.write(batch).await.unwrap();
        sender.transaction(|txn| async move { txn.sublevel(child).put("a", "") }).await.unwrap();
    }
    // Five writes, each with two puts, three increments for the sublevels, and one more for each of those steps.
    let counts = plain.get_many(["sibling", "parent", "db"]).await.unwrap();
    assert_eq!(counts, ["5", "10", "25"].map(|count| Some(copy(count))));
    assert_eq!(*lens.lock(), [10; 5]);
}

#[tokio::test]
async fn recursive_hooks_stop_at_a_limit() {
    for (writes, limit) in [(1, "hook_depth_max"), (20, "batch_ops_max")] {
        let db = level(&Faulty::new([]), LONG);
        let cell = Arc::new(std::sync::OnceLock::<Sublevel<u32, ()>>::new());
        let own = Arc::downgrade(&cell);
        let sublevel = db.sublevel::<u32, ()>("countdown").unwrap().before_write(move |write, batch| {
            let (own, Some(next)) = (own.upgrade().unwrap(), write.key()?.checked_sub(1)) else { return Ok(()) };
            (0..writes).try_for_each(|_| batch.sublevel(own.get().unwrap()).put(next, ()).map(drop))
        });
        let countdown = cell.get_or_init(|| sublevel);
        let error = countdown.put(17, ()).await.unwrap_err();
        assert!(matches!(&error, Error::LimitExceeded { limit: name, .. } if name == limit), "{error}");
        assert_eq!(db.count(..).await, Ok(0));
        if writes == 1 {
            assert_eq!(db.batch().sublevel(countdown).put(17, ()).unwrap_err(), error);
            countdown.put(16, ()).await.unwrap();
            assert_eq!(db.count(..).await, Ok(17));
        }
    }
}

#[tokio::test]
async fn clearing_a_sublevel_runs_its_hooks_for_each_key() {
    let db = level(&Faulty::new([]), LONG);
    let (after, lens) = recorder();
    let cities = indexed(&db);
    for key in ["a", "b", "c", "d", "e", "f", "g"] {
        cities.put(key, "1").await.unwrap();
    }
    let cities = cities.after_write(after);
    assert_eq!(cities.clear(..).limit(2).await, Ok(2));
    assert_eq!(cities.clear(.."g").limit(1).reverse().await, Ok(1));
    assert_eq!(cities.clear(Key("c")).at(&db.snapshot().await.unwrap()).await, Ok(1));
    assert_eq!((index(&db).await, cities.count(..).await), (("deg".to_owned(), 11), Ok(3)));
    assert_eq!(cities.clear(..).limit(10).await, Ok(3));
    assert_eq!((index(&db).await, cities.clear(..).await), ((String::new(), 14), Ok(0)));
    assert_eq!(*lens.lock(), [1; 5]);
}

#[tokio::test]
async fn clear_with_hooks_starts_over_after_a_concurrent_write() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let cities = indexed(&db);
    cities.put("a", "1").await.unwrap();
    kv.faults.lock().push_back(Fault::Gate);
    let clear = tokio::spawn(cities.clear(..).into_future());
    kv.at_gate.notified().await;
    cities.put("b", "1").await.unwrap();
    kv.gate.notify_one();
    assert_eq!((clear.await.unwrap(), index(&db).await), (Ok(2), (String::new(), 4)));
}
