//! Transactions that retry after a conflict.

use super::support::*;

fn number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_transactions_lose_no_update() {
    let kv = Faulty::new([]);
    kv.is_lossy.store(true, Ordering::SeqCst);
    let db = level(&kv, LONG);
    let transfers: Vec<_> = (0..8)
        .map(|at| {
            let db = db.clone();
            let account = format!("account/{}", at % 3);
            tokio::spawn(async move {
                let account = &account;
                for _ in 0..10 {
                    let transfer = db.transaction(|txn| async move {
                        let [from, to] = [number(txn.get("bank").await?), number(txn.get(account).await?)];
                        txn.put("bank", (from - 1).to_string());
                        txn.put(account, (to + 1).to_string());
                        Ok(())
                    });
                    transfer.await.unwrap();
                }
            })
        })
        .collect();
    for transfer in transfers {
        transfer.await.unwrap();
    }
    let accounts = db.prefix("account/").values().collect_all().await.unwrap();
    let sum: i64 = accounts.into_iter().map(|value| number(Some(value))).sum();
    assert_eq!((number(db.get("bank").await.unwrap()), sum), (-80, 80));
    drop(db);
    kv.all_released().await;
}

#[tokio::test]
async fn reads_show_one_revision_and_own_writes() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    fill(&db, 3).await;
    let runs = &AtomicUsize::new(0);
    let db = &db;
    let seen = db
        .transaction(|txn| async move {
            let first = txn.get("k000").await?;
            if runs.fetch_add(1, Ordering::SeqCst) == 0 {
                let mut batch = db.batch();
                db.write(batch.put("k000", "9").put("k001", "9").clone()).await?;
            }
            let second = txn.get("k001").await?;
            txn.del("k002");
            txn.put("k0005", "new");
            assert_eq!(txn.get_many(["k002", "k0005"]).await?, [None, Some(copy("new"))]);
            let keys: Vec<_> = txn.scan(..).await?.into_iter().map(|(key, _)| key).collect();
            assert_eq!(keys, ["k000", "k0005", "k001"]);
            Ok((first, second))
        })
        .await;
    assert_eq!((seen, Faulty::count(runs)), (Ok((Some(copy("9")), Some(copy("9")))), 2));
    assert_eq!(db.count(..).await, Ok(3));
}

#[tokio::test]
async fn read_only_transaction_does_not_see_half_of_a_write() {
    let kv = Faulty::new([]);
    let db = &level(&kv, LONG);
    // There is no commit whose conditions could notice the write.
    let seen = db.transaction(|txn| async move {
        let first = txn.get("a").await?;
        if first.is_none() {
            db.write(db.batch().put("a", "new").put("b", "new").clone()).await?;
        }
        Ok([first, txn.get("b").await?])
    });
    assert_eq!(seen.await, Ok([Some(copy("new")), Some(copy("new"))]));
}

#[tokio::test]
async fn new_key_in_a_range_that_was_read_is_a_conflict() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let db = &db;
    let runs = &AtomicUsize::new(0);
    let transaction = db.transaction(|txn| async move {
        let count = txn.scan("a".."b").await?.len();
        if runs.fetch_add(1, Ordering::SeqCst) == 0 {
            db.put("a1", "").await?;
        }
        txn.put("count", count.to_string());
        Ok(())
    });
    transaction.await.unwrap();
    assert_eq!((db.get("count").await.unwrap().unwrap(), Faulty::count(runs)), (copy("1"), 2));
}

#[tokio::test]
async fn rejected_and_read_only_transactions_write_nothing() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let rejected: Result<()> = db
        .transaction(|txn| async move {
            txn.put("a", "1");
            Err(Error::Rejected("no".to_owned()))
        })
        .await;
    assert_eq!(rejected, Err(Error::Rejected("no".to_owned())));
    assert_eq!(db.transaction(|txn| async move { txn.contains_key("a").await }).await, Ok(false));
    assert_eq!(Faulty::count(&kv.commits), 0);
}

#[tokio::test]
async fn transaction_gives_up_at_its_deadline() {
    let kv = Faulty::new([]);
    let db = &level(&kv, SHORT);
    let always = db.transaction(|txn| async move {
        txn.get("a").await?;
        db.increment("a", 1).await?;
        txn.put("b", "1");
        Ok(())
    });
    assert_eq!(always.await, Err(Error::Conflict));
    assert_eq!(db.get("b").await, Ok(None));
}
