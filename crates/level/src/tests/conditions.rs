//! Conditional writes, ranges and expiring keys.

use super::support::*;

#[tokio::test]
async fn conditional_write_with_a_lost_response_reports_its_success() {
    let kv = Faulty::new([Fault::After(unknown()), Fault::Before(unavailable()), Fault::After(unknown())]);
    let db = level(&kv, LONG);
    let revision = db.put_if_absent("a", "1").await.unwrap();
    assert_eq!(db.get_with(ReadAt::Linearizable, "a").await.unwrap().value.map(|value| value.modified), revision);
    assert_eq!(db.put_if_absent("a", "2").await, Ok(None));
    assert!(db.compare_and_swap("a", "1", "3").await.unwrap() > revision);
    assert_eq!(db.compare_and_swap("a", "1", "4").await, Ok(None));
    assert_eq!(db.compare_and_swap("b", "1", "4").await, Ok(None), "an absent key has no value");
    assert_eq!(db.get("a").await.unwrap().unwrap(), "3");
}

#[tokio::test]
async fn batch_is_written_only_if_all_conditions_hold() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let revision = db.put("a", "1").await.unwrap();
    let batch = || {
        let mut batch = db.batch();
        batch.increment("n", 2).increment("n", 3).del_range("a".."b").put("c", "1");
        batch
    };
    let conditions = [
        Condition::exists("a"),
        Condition::absent("b"),
        Condition::value_is("a", "1"),
        Condition::revision_is("a", revision),
        Condition::unchanged("a".."c", revision),
    ];
    assert_eq!(db.write_if([Condition::absent("a")].into_iter().chain(conditions.clone()), batch()).await, Ok(None));
    assert_eq!(db.write_if(conditions, batch()).await.unwrap().unwrap().integers, [2, 5]);
    assert_eq!(db.prefix("").keys().collect_all().await.unwrap(), ["c", "n"]);
    assert_eq!(db.write(batch()).await.unwrap().integers, [7, 10]);

    let transaction = Transaction {
        conditions: vec![Condition::exists("a")],
        then: Vec::new(),
        otherwise: vec![Step::get("c"), Step::del("c"), Step::get("c")],
    };
    let outcome = db.transact(transaction).await.unwrap();
    assert!(!outcome.succeeded());
    assert!(matches!(
        &outcome.results[..],
        [StepResult::Value(Some(_)), StepResult::Removed(1), StepResult::Value(None)]
    ));
}

#[tokio::test]
async fn clear_respects_range_limit_order_and_snapshot() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    fill(&db, 35).await;
    assert_eq!(db.clear("k030"..).await, Ok(5));
    assert_eq!(db.clear(..).limit(3).await, Ok(3));
    assert_eq!(db.clear(..).limit(3).reverse().await, Ok(3));
    assert_eq!(db.clear(..).limit(0).await, Ok(0));
    assert_eq!(db.count(..).await, Ok(24));
    assert_eq!(db.count(Prefix("k01")).await, Ok(10));
    let snapshot = db.snapshot().await.unwrap();
    db.put("new", "1").await.unwrap();
    assert_eq!(db.clear(..).at(&snapshot).limit(4).reverse().await, Ok(4));
    assert_eq!(db.clear(..).at(&snapshot).await, Ok(24), "the snapshot still has the keys that were removed");
    assert_eq!(db.prefix("").keys().collect_all().await.unwrap(), ["new"]);
}

#[tokio::test(start_paused = true)]
async fn key_expires_unless_it_is_written_again() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let second = Duration::from_secs(1);
    db.put_with("a", "1", 10 * second).await.unwrap();
    db.put_with("b", "1", 10 * second).await.unwrap();
    db.put("b", "2").await.unwrap();
    let ttl = db.time_to_live("a").await.unwrap().unwrap();
    assert!(ttl >= 10 * second && ttl < 11 * second, "{ttl:?}");
    assert_eq!(db.time_to_live("b").await, Ok(None));
    assert_eq!(db.time_to_live("c").await, Ok(None));
    tokio::time::advance(11 * second).await;
    assert_eq!(db.get_many(["a", "b"]).await.unwrap(), [None, Some(copy("2"))]);
}

#[tokio::test]
async fn old_store_rejects_new_operations_and_executes_the_others() {
    let kv = Faulty::new([]);
    kv.is_old.store(true, Ordering::SeqCst);
    let db = level(&kv, LONG).before_write(|_, batch| {
        batch.increment("writes", 1);
        Ok(())
    });
    db.put("a", "1").await.unwrap();
    for error in [
        db.put_if_absent("b", "1").await.unwrap_err(),
        db.clear(..).await.unwrap_err(),
        db.put_with("a", "1", LONG).await.unwrap_err(),
        db.time_to_live("a").await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::Unsupported(_)), "{error}");
    }
    assert_eq!(db.get_many(["a", "writes"]).await.unwrap(), [Some(copy("1")), Some(copy("1"))]);
    assert_eq!(db.count(..).await, Ok(2));
}
