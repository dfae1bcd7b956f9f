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
