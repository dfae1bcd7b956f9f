//! The examples of `docs/guides/key-value.md`. Each code block there is a part of this file, so that it compiles and runs.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::*;

const SECOND: Duration = Duration::from_secs(1);

fn store() -> Arc<MemoryKv> {
    Arc::new(MemoryKv::new())
}

#[test]
fn blocks_of_the_manual_are_in_this_file() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    if !docs.is_dir() {
        // The published package has no manual.
        return;
    }
    let manual = fs::read_to_string(docs.join("guides/key-value.md")).unwrap();
    let blocks: Vec<&str> = manual.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(blocks.len() > 20);
    for block in blocks {
        let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("    {line}\n") };
        let code: String = block.lines().map(indented).collect();
        assert!(include_str!("manual.rs").contains(&code), "this block is not in manual.rs:\n{block}");
    }
}

#[tokio::test]
async fn handle() -> Result<()> {
    let db = Level::new(Arc::new(MemoryKv::new()));
    db.put("boat", "coracle").await?;
    assert_eq!(db.get("boat").await?.unwrap(), "coracle");
    Ok(())
}

#[tokio::test]
async fn single_keys() -> Result<()> {
    let db = Level::new(store());
    let revision = db.put("fruit/apple", "red").await?;
    let read = db.get_with(ReadAt::Linearizable, "fruit/apple").await?;
    assert_eq!(read.value.unwrap().modified, revision);

    assert_eq!(db.get_many(["fruit/apple", "fruit/pear"]).await?, [Some("red".into()), None]);
    assert_eq!(db.contains_many(["fruit/apple", "fruit/pear"]).await?, [true, false]);
    assert_eq!(db.increment("fruits", 1).await?, 1);
    db.del("fruit/apple").await?;
    Ok(())
}

#[tokio::test]
async fn batches() -> Result<()> {
    let db = Level::new(store());
    let mut batch = db.batch();
    batch.put("fruit/pear", "green").increment("fruits", 1).del("fruit/apple").del_range("cache/".."cache0");
    db.write(batch).await?;
    Ok(())
}

#[tokio::test]
async fn conditional_writes() -> Result<()> {
    let db = Level::new(store());
    let url = "https://example.org";
    if db.put_if_absent("code/x7", url).await?.is_none() {
        println!("the code is taken");
    }
    db.compare_and_swap("code/x7", url, "https://example.com").await?;

    let mut batch = db.batch();
    batch.put("owner", "a").increment("changes", 1);
    let written = db.write_if([Condition::absent("owner"), Condition::exists("code/x7")], batch).await?;
    assert!(written.is_some());

    let outcome = db
        .transact(Transaction {
            conditions: vec![Condition::value_is("owner", "b")],
            then: vec![Step::del("owner")],
            otherwise: vec![Step::get("owner")],
        })
        .await?;
    assert!(!outcome.held && matches!(&outcome.results[..], [StepResult::Value(Some(_))]));
    Ok(())
}

#[tokio::test]
async fn transactions() -> Result<()> {
    let db = Level::new(store());
    db.put("stock", "3").await?;
    let left = db
        .transaction(|txn| async move {
            let stock = txn.get("stock").await?.and_then(|stock| str::from_utf8(&stock).ok()?.parse::<u32>().ok());
            let left = stock.and_then(|stock| stock.checked_sub(1));
            let left = left.ok_or_else(|| Error::Rejected("out of stock".to_owned()))?;
            txn.put("stock", left.to_string());
            txn.put(format!("order/{left}"), "");
            Ok(left)
        })
        .await?;
    assert_eq!(left, 2);
    Ok(())
}

#[tokio::test]
async fn scans() -> Result<()> {
    let db = Level::new(store());
    db.put("fruit/fig", "blue").await?;
    let mut fruits = db.scan("fruit/a".."fruit/q");
    while let Some(entry) = fruits.next().await {
        let (key, value) = entry?;
        println!("{} is {}", key.escape_ascii(), value.escape_ascii());
    }

    let last_three = db.prefix("fruit/").reverse().limit(3).collect_all().await?;
    let keys = db.prefix("fruit/").keys().collect_all().await?;
    let values = db.prefix("fruit/").values().collect_all().await?;
    assert_eq!((last_three.len(), keys.len(), values.len()), (1, 1, 1));
    Ok(())
}

#[tokio::test]
async fn pages() -> Result<()> {
    let db = Level::new(store());
    let mut page = db.prefix("fruit/").limit(50).collect_all().await?;
    while let Some((last, _)) = page.last() {
        page = db.prefix("fruit/").limit(50).after(last).collect_all().await?;
    }
    Ok(())
}

#[tokio::test]
async fn seeks() -> Result<()> {
    let db = Level::new(store());
    db.put("a/1", "").await?;
    db.put("a/2", "").await?;
    db.put("b/1", "").await?;
    let mut folders = Vec::new();
    let mut keys = db.scan("a"..).keys();
    while let Some(key) = keys.next().await {
        let folder = key?.split(|byte| *byte == b'/').next().unwrap_or_default().to_vec();
        keys.seek([&folder[..], b"0"].concat());
        folders.push(folder);
    }
    assert_eq!(folders, [b"a", b"b"]);
    Ok(())
}

#[tokio::test]
async fn ranges() -> Result<()> {
    let db = Level::new(store());
    let sessions = db.count(Prefix("session/")).await?;
    assert_eq!(db.clear(Prefix("session/")).await?, sessions);
    db.clear("log/"..).limit(100).reverse().await?;
    Ok(())
}

#[tokio::test]
async fn snapshots() -> Result<()> {
    let db = Level::new(store());
    db.put("boat", "coracle").await?;
    let snapshot = db.snapshot().await?;
    db.put("boat", "kayak").await?;
    assert_eq!(snapshot.get("boat").await?.unwrap(), "coracle");
    assert_eq!(snapshot.prefix("").collect_all().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn pins() -> Result<()> {
    let db = Level::new(store());
    let pinned = db.pin(Duration::from_secs(3600)).await?;
    let revision = pinned.revision();

    let pinned = db.pinned(revision);
    let export = pinned.prefix("").collect_all().await?;
    pinned.release().await?;
    assert!(export.is_empty());
    Ok(())
}

#[tokio::test]
async fn expiry() -> Result<()> {
    let db = Level::new(store());
    db.put_with("token/x7", "alice", 60 * SECOND).await?;
    assert!(db.time_to_live("token/x7").await?.unwrap() > 50 * SECOND);
    Ok(())
}

#[tokio::test]
async fn leases() -> Result<()> {
    let db = Level::new(store());
    let lease = db.grant(10 * SECOND).await?.with_keep_alive();
    let mut lock = db.batch();
    lock.put_with("lock", "worker 1", &lease);
    if db.write_if([Condition::absent("lock")], lock).await?.is_some() {
        tokio::select! {
            () = work() => {}
            () = lease.lost() => println!("another worker may have the lock now"),
        }
    }
    lease.revoke().await?;
    Ok(())
}

async fn work() {}

#[tokio::test]
async fn watches() -> Result<()> {
    let db = Level::new(store());
    let mut watch = db.watch(Prefix("job/")).await?;
    db.put("job/1", "new").await?;
    let changes = watch.next().await.unwrap()?;
    for change in &changes.changes {
        match change {
            Change::Put { key, value } => println!("{key:?} is {:?}", value.value),
            Change::Deleted { key } | Change::Expired { key } => println!("{key:?} is gone"),
        }
    }

    let after = watch.revision();
    let mut continued = db.watch_after(Prefix("job/"), after).await?;
    db.del("job/1").await?;
    assert!(continued.next().await.unwrap()?.revision > after);
    Ok(())
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct User {
    city: String,
}

#[tokio::test]
async fn sublevels() -> Result<()> {
    let db = Level::new(store());
    let users: Sublevel<String, Json<User>> = db.sublevel("users")?;
    users.put("alice", User { city: "Bern".to_owned() }).await?;
    assert_eq!(users.get("alice").await?.unwrap().city, "Bern");
    assert_eq!(db.prefix("").keys().collect_all().await?, ["!users!alice"]);

    let logins: Sublevel<(String, u64), ()> = users.sublevel("logins")?;
    logins.put(("alice", 1_700_000_000), ()).await?;
    let of_alice = logins.scan(Prefix("alice")).reverse().limit(10).keys().collect_all().await?;
    assert_eq!(of_alice, [("alice".to_owned(), 1_700_000_000)]);
    Ok(())
}

#[tokio::test]
async fn several_sublevels() -> Result<()> {
    let db = Level::new(store());
    let names: Sublevel<u64, String> = db.sublevel("names")?;
    let ids: Sublevel<String, u64> = db.sublevel("ids")?;

    let mut batch = db.batch();
    batch.sublevel(&names).put(7, "alice")?;
    batch.sublevel(&ids).put("alice", 7)?;
    db.write(batch).await?;

    let snapshot = db.snapshot().await?;
    let id = snapshot.sublevel(&ids).get("alice").await?.unwrap();
    assert_eq!(snapshot.sublevel(&names).get(id).await?.unwrap(), "alice");

    let names = &names;
    db.transaction(|txn| async move { txn.sublevel(names).put(8, "bob") }).await?;
    Ok(())
}

#[tokio::test]
async fn hooks() -> Result<()> {
    let db = Level::new(store());
    let by_city: Sublevel<(String, String), ()> = db.sublevel("by-city")?;
    let users: Sublevel<String, Json<User>> = db.sublevel("users")?;
    let users = users.before_write(move |write, batch| {
        if let Some(user) = write.value()? {
            batch.sublevel(&by_city).put((user.city, write.key()?), ())?;
        }
        Ok(())
    });
    users.put("alice", User { city: "Bern".to_owned() }).await?;
    assert_eq!(db.count(..).await?, 2);
    Ok(())
}

#[tokio::test]
async fn local_events() -> Result<()> {
    let db = Level::new(store());
    let log = Arc::new(Mutex::new(Vec::new()));
    let db = db.after_write({
        let log = log.clone();
        move |written| log.lock().unwrap().push(written.revision)
    });
    let revision = db.put("boat", "coracle").await?;
    assert_eq!(*log.lock().unwrap(), [revision]);
    Ok(())
}

#[tokio::test]
async fn consistency() -> Result<()> {
    let db = Level::new(store());
    let nearby = db.reading_at(ReadAt::Stale);
    db.put("boat", "coracle").await?;
    assert_eq!(nearby.get("boat").await?.unwrap(), "coracle");
    Ok(())
}

#[tokio::test]
async fn sessions() -> Result<()> {
    let kv = store();
    let sessions = Sessions::new(kv);
    let db = Level::with_sessions(&sessions, HandleOptions { deadline: 2 * SECOND, ..HandleOptions::default() });
    db.put("boat", "coracle").await?;
    Ok(())
}

#[tokio::test]
async fn errors() -> Result<()> {
    let db = Level::new(store());
    match db.put("boat", "coracle").await {
        Ok(revision) => println!("written at revision {revision}"),
        Err(error) if error.has_unknown_outcome() => println!("read the key before you write it again: {error}"),
        Err(error) if error.is_retryable() => println!("nothing was written, retry later: {error}"),
        Err(error) => println!("nothing was written: {error}"),
    }
    Ok(())
}
