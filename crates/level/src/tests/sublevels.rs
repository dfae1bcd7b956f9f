//! Sublevels, with typed keys and values.

use super::support::*;

fn db() -> Level {
    Level::new(Arc::new(MemoryKv::new()))
}

async fn keys(db: &Level) -> Vec<Bytes> {
    db.prefix("").keys().collect_all().await.unwrap()
}

#[tokio::test]
async fn sublevels_have_the_keys_of_abstract_level() {
    let db = db();
    let a: Sublevel<String, String> = db.sublevel("a").unwrap();
    let b: Sublevel<String, String> = a.sublevel("b").unwrap();
    let c: Sublevel<String, String> = db.sublevel(["a", "b", "c"]).unwrap();
    for (sublevel, key) in [(&a, "2"), (&b, "3"), (&c, "4")] {
        sublevel.put(key, "x").await.unwrap();
    }
    db.put("1", "x").await.unwrap();
    assert_eq!(keys(&db).await, ["!a!!b!!c!4", "!a!!b!3", "!a!2", "1"]);
    assert_eq!(a.scan(..).keys().collect_all().await.unwrap(), ["!b!!c!4", "!b!3", "2"]);
    assert_eq!(b.scan(..).keys().collect_all().await.unwrap(), ["!c!4", "3"]);
    assert_eq!((b.prefix(), c.path()), (&b"!a!!b!"[..], &["a", "b", "c"].map(str::to_owned)[..]));
    assert_eq!(b.clear(..).await, Ok(2));
    assert_eq!(keys(&db).await, ["!a!2", "1"]);
    let error = db.sublevel::<Bytes, Bytes>("a!b").unwrap_err();
    assert_eq!(error, Error::InvalidName("a!b".to_owned()));
}

#[tokio::test]
async fn keys_and_values_keep_their_types() {
    let db = db();
    let scores: Sublevel<(u32, String), ()> = db.sublevel("scores").unwrap();
    for (score, name) in [(620, "alice"), (30, "bob"), (620, "carol")] {
        scores.put((score, name), ()).await.unwrap();
    }
    let by_score = scores.scan((100, "")..).keys().collect_all().await.unwrap();
    assert_eq!(by_score, [(620, "alice".to_owned()), (620, "carol".to_owned())]);
    assert_eq!(scores.scan(Prefix(30)).keys().collect_all().await.unwrap(), [(30, "bob".to_owned())]);
    assert_eq!(scores.count(Key(&(30, "bob"))).await, Ok(1));
    let last = scores.scan(..).reverse().keys().after((620, "carol")).limit(1).collect_all().await.unwrap();
    assert!(scores.contains_key(&last[0]).await.unwrap());

    let visits: Sublevel<String, Counter> = db.sublevel("visits").unwrap();
    visits.put("a", 5).await.unwrap();
    assert_eq!(visits.increment("a", 2).await, Ok(7));
    assert_eq!(visits.get_many(["a", "b"]).await, Ok(vec![Some(7), None]));
    assert_eq!(visits.compare_and_swap("a", 6, 8).await, Ok(None));
    assert!(visits.put_if_absent("b", 1).await.unwrap().is_some());

    let mistyped: Sublevel<u64, Counter> = db.sublevel("visits").unwrap();
    let mut scan = mistyped.scan(..);
    assert!(matches!(scan.next().await, Some(Err(Error::Codec(_)))));
    assert!(scan.next().await.is_none());
}

#[tokio::test]
async fn snapshots_batches_and_transactions_use_sublevels() {
    let db = db();
    let names: Sublevel<u64, String> = db.sublevel("names").unwrap();
    let ids: Sublevel<String, u64> = db.sublevel("ids").unwrap();
    let mut batch = db.batch();
    batch.sublevel(&names).put(7, "alice").unwrap().put(8, "bob").unwrap();
    batch.sublevel(&ids).put("alice", 7).unwrap().del("bob").unwrap();
    db.write(batch).await.unwrap();
    let snapshot = db.snapshot().await.unwrap().sublevel(&names);

    // Also shows that the future can move to another thread.
    let renamed = tokio::spawn({
        let db = db.clone();
        let names = names.clone();
        let ids = ids.clone();
        async move {
            let names = &names;
            let ids = &ids;
            db.transaction(|txn| async move {
                let names = txn.sublevel(names);
                let ids = txn.sublevel(ids);
                let id = ids.get("alice").await?.unwrap_or_default();
                ids.del("alice")?;
                ids.put("alicia", id)?;
                names.put(id, "alicia")?;
                names.scan(..).await
            })
            .await
        }
    });
    let expected = [(7, "alicia".to_owned()), (8, "bob".to_owned())];
    assert_eq!(renamed.await.unwrap().unwrap(), expected);
    assert_eq!(names.scan(..).collect_all().await.unwrap(), expected);
    assert_eq!(ids.scan(..).values().collect_all().await.unwrap(), [7]);
    assert_eq!(snapshot.get(7).await, Ok(Some("alice".to_owned())));
    assert_eq!(snapshot.scan(8..).keys().collect_all().await, Ok(vec![8]));
    assert_eq!((snapshot.contains_key(7).await, snapshot.contains_key(9).await), (Ok(true), Ok(false)));

    let then = vec![Step::put(names.encode_key(9).unwrap(), names.encode_value("carol").unwrap())];
    db.transact(Transaction { then, ..Transaction::default() }).await.unwrap();
    assert_eq!(names.get(9).await, Ok(Some("carol".to_owned())));
    assert_eq!(names.decode_key(&names.encode_key(9).unwrap()), Ok(9));
    assert!(names.decode_key(&ids.encode_key("alice").unwrap()).is_err());
}

#[tokio::test]
async fn watch_decodes_changes_and_continues_after_undecodable_ones() {
    let db = db();
    let visits: Sublevel<String, Counter> = db.sublevel("visits").unwrap();
    let mut watch = visits.watch(..).await.unwrap();
    let first = visits.put("a", 1).await.unwrap();
    db.put("!visits!a", "x").await.unwrap();
    visits.del("a").await.unwrap();
    let put = SublevelChange::Put { key: "a".to_owned(), value: 1 };
    assert_eq!(watch.next().await, Some(Ok(SublevelChanges { revision: first, changes: vec![put] })));
    assert!(matches!(watch.next().await, Some(Err(Error::Codec(_)))));
    let deleted = watch.next().await.unwrap().unwrap();
    assert_eq!(deleted.changes, [SublevelChange::Deleted { key: "a".to_owned() }]);
    assert!(watch.revision() > first);
    let mut again = visits.watch_after(Key("a"), first).await.unwrap();
    assert!(matches!(again.next().await, Some(Err(Error::Codec(_)))));
}
