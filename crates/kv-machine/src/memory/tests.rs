use std::{
    task::{Context, Waker},
    time::Duration,
};

use coracle_kv::*;
use futures_util::{FutureExt, StreamExt};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn put(name: &'static str, value: &'static str, expiry: Expiry) -> Step {
    Step::Put { key: key(name), value: key(value), expiry }
}

async fn transact(kv: &MemoryKv, conditions: Vec<Condition>, then: Vec<Step>, otherwise: Vec<Step>) -> Result<Outcome> {
    match kv.update(WriteRequest::Transaction(Transaction { conditions, then, otherwise }), None).await? {
        WriteResponse::Transaction(outcome) => Ok(outcome),
        other => panic!("expected a transaction's outcome, got {other:?}"),
    }
}

async fn grant(kv: &MemoryKv, ttl: Duration) -> LeaseId {
    match kv.update(WriteRequest::Grant(ttl), None).await {
        Ok(WriteResponse::Granted(lease)) => lease,
        other => panic!("expected a lease, got {other:?}"),
    }
}

async fn value(kv: &MemoryKv, at: ReadAt, name: &'static str) -> Result<Option<Bytes>> {
    let mut read = kv.get_many(at, vec![key(name)]).await?;
    Ok(read.value.remove(0).map(|value| value.value))
}

/// Returns the changes that have arrived, as text.
fn arrived(watch: &mut ChangeStream) -> Vec<String> {
    let text = |change: Change| match change {
        Change::Put { key, value } => format!("{}={}", key.escape_ascii(), value.value.escape_ascii()),
        Change::Deleted { key } => format!("-{}", key.escape_ascii()),
        Change::Expired { key } => format!("x{}", key.escape_ascii()),
        _ => crate::unknown_variant(),
    };
    let mut all = Vec::new();
    while let Some(Some(changes)) = watch.next().now_or_never() {
        all.extend(changes.unwrap().changes.into_iter().map(text));
    }
    all
}

fn watch(kv: &MemoryKv, range: KeyRange) -> ChangeStream {
    kv.watch(WatchSpec { range, after: None, values: true })
}

#[tokio::test]
async fn conditions_select_the_steps() {
    let kv = MemoryKv::new();
    let insert = |value| {
        transact(
            &kv,
            vec![Condition::Absent(key("a"))],
            vec![put("a", value, Expiry::Never)],
            vec![Step::Get(key("a"))],
        )
    };
    let first = insert("1").await.unwrap();
    assert_eq!((first.held, first.results), (true, vec![StepResult::Done]));
    let second = insert("2").await.unwrap();
    assert_eq!((second.held, second.revision), (false, first.revision), "nothing changed");
    assert!(matches!(&second.results[..], [StepResult::Value(Some(found))] if found.value == "1"));
    let swap = |from, to| {
        transact(&kv, vec![Condition::ValueIs(key("a"), key(from))], vec![put("a", to, Expiry::Never)], vec![])
    };
    assert!(swap("1", "3").await.unwrap().held && !swap("1", "4").await.unwrap().held);
    assert_eq!(value(&kv, ReadAt::Linearizable, "a").await.unwrap().unwrap(), "3");
}

#[tokio::test(start_paused = true)]
async fn keys_expire_by_their_time_to_live_and_with_their_lease() {
    let kv = MemoryKv::new();
    let lease = grant(&kv, 2 * SECOND).await;
    let steps = vec![
        put("ttl", "1", Expiry::After(SECOND)),
        put("leased", "1", Expiry::Lease(lease)),
        put("renewed", "1", Expiry::After(SECOND)),
        put("stays", "1", Expiry::Never),
    ];
    transact(&kv, vec![], steps, vec![]).await.unwrap();
    let keys = ["ttl", "leased", "renewed", "stays", "none"].map(key).to_vec();
    let ReadResponse::TimesToLive(left) =
        kv.lookup(ReadAt::Stale, ReadRequest::TimesToLive(keys.clone())).await.unwrap().value
    else {
        panic!("expected times to live")
    };
    assert!(left[0].unwrap().unwrap() >= SECOND && left[1].unwrap().unwrap() >= 2 * SECOND);
    assert_eq!(left[3..], [Some(None), None]);
    kv.commit(Txn { ops: vec![coracle_kv::Op::Put { key: key("renewed"), value: key("2") }] }, None).await.unwrap();

    tokio::time::advance(SECOND / 2).await;
    let kept = kv.update(WriteRequest::KeepAlive(vec![lease, LeaseId(999)]), None).await;
    assert_eq!(kept, Ok(WriteResponse::KeptAlive(vec![true, false])));
    tokio::time::advance(SECOND).await;
    let present = |kv: &MemoryKv| kv.contains_many(ReadAt::Stale, keys.clone()).now_or_never().unwrap().unwrap().value;
    assert_eq!(present(&kv), [false, true, true, true, false]);
    let status = kv.lookup(ReadAt::Stale, ReadRequest::Lease(lease)).await.unwrap().value;
    assert!(
        matches!(status, ReadResponse::Lease(Some(LeaseStatus { ttl, keys, .. })) if ttl == 2 * SECOND && keys == ["leased"])
    );
    tokio::time::advance(2 * SECOND).await;
    assert_eq!(present(&kv), [false, false, true, true, false]);
    assert_eq!(kv.lookup(ReadAt::Stale, ReadRequest::Lease(lease)).await.unwrap().value, ReadResponse::Lease(None));
    let late = transact(&kv, vec![], vec![put("late", "1", Expiry::Lease(lease))], vec![]).await;
    assert_eq!(late, Err(Error::LeaseExpired(lease)));
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_key_expires_with_it() {
    let kv = MemoryKv::new();
    transact(&kv, vec![], vec![put("a", "1", Expiry::After(SECOND))], vec![]).await.unwrap();
    let deadline = async |name| {
        let found = kv.lookup(ReadAt::Stale, ReadRequest::Deadlines(vec![key(name)])).await.unwrap().value;
        let ReadResponse::Deadlines { now, keys } = found else { panic!("expected deadlines: {found:?}") };
        let deadline = keys[0].unwrap().unwrap();
        assert!(deadline > now);
        deadline
    };
    let first = deadline("a").await;
    tokio::time::advance(SECOND / 2).await;
    transact(&kv, vec![], vec![put("b", "1", Expiry::At(first))], vec![]).await.unwrap();
    assert_eq!([deadline("a").await, deadline("b").await], [first; 2]);
    tokio::time::advance(SECOND).await;
    let left = kv.contains_many(ReadAt::Stale, vec![key("a"), key("b")]).await.unwrap().value;
    assert_eq!(left, [false, false]);
}

#[tokio::test(start_paused = true)]
async fn watch_reports_changes_and_expirations_in_order() {
    let kv = MemoryKv::new();
    let mut all = watch(&kv, KeyRange::all());
    let mut one = watch(&kv, KeyRange::key("b"));
    let start = all.next().await.unwrap().unwrap();
    assert_eq!(start, Changes { revision: Revision(0), changes: vec![] });
    transact(&kv, vec![], vec![put("a", "1", Expiry::After(SECOND)), put("b", "1", Expiry::Never)], vec![])
        .await
        .unwrap();
    transact(&kv, vec![], vec![Step::Clear { range: KeyRange::key("b"), limit: None, reverse: false }], vec![])
        .await
        .unwrap();
    assert_eq!(arrived(&mut all), ["a=1", "b=1", "-b"]);
    assert_eq!(arrived(&mut one), ["b=1", "-b"]);
    // Nothing else uses the store, so the watch itself lets the key expire.
    let expired = all.next().await.unwrap().unwrap();
    assert_eq!(expired.changes, [Change::Expired { key: key("a") }]);
    let mut later = kv.watch(WatchSpec { range: KeyRange::all(), after: Some(Revision(1)), values: false });
    assert_eq!(arrived(&mut later).last().unwrap(), "xa");
    drop(kv);
    assert_eq!(all.next().await, Some(Err(Error::Closed)));
    assert_eq!(all.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn pin_keeps_a_revision_until_its_deadline() {
    let kv = MemoryKv::new();
    transact(&kv, vec![], vec![put("a", "old", Expiry::Never)], vec![]).await.unwrap();
    let pin = |revision| kv.update(WriteRequest::Pin { hold: SECOND, revision }, None);
    let Ok(WriteResponse::Pinned(pinned)) = pin(None).await else { panic!("expected a pin") };
    transact(&kv, vec![], vec![put("a", "new", Expiry::Never)], vec![]).await.unwrap();
    tokio::time::advance(SECOND / 2).await;
    assert_eq!(pin(Some(pinned)).await, Ok(WriteResponse::Pinned(pinned)));
    tokio::time::advance(SECOND).await;
    assert_eq!(value(&kv, ReadAt::Revision(pinned), "a").await.unwrap().unwrap(), "old");
    tokio::time::advance(SECOND).await;
    assert_eq!(value(&kv, ReadAt::Revision(pinned), "a").await, Err(Error::SnapshotGone(pinned)));
    assert_eq!(pin(Some(pinned)).await, Err(Error::SnapshotGone(pinned)));
}

#[tokio::test]
async fn opened_scan_pins_its_revision_only_if_pages_follow() {
    let kv = MemoryKv::new();
    transact(&kv, vec![], vec![put("a", "1", Expiry::Never), put("b", "1", Expiry::Never)], vec![]).await.unwrap();
    for (limit, more) in [(1, true), (2, false)] {
        let KeyRange { from, to } = KeyRange::all();
        let scan = ScanSpec { from, to, reverse: false, limit, values: true };
        let opened = kv.lookup(ReadAt::Linearizable, ReadRequest::Open { scan, hold: SECOND }).await.unwrap();
        assert!(matches!(opened.value, ReadResponse::Opened(page) if page.more == more));
        let read = value(&kv, ReadAt::Revision(opened.revision), "b").await;
        assert_eq!(read.is_ok(), more);
        kv.release(opened.revision).await.unwrap();
    }
    let count = kv.lookup(ReadAt::Stale, ReadRequest::Count(KeyRange::prefix("b"))).await.unwrap();
    assert_eq!(count.value, ReadResponse::Count(1));
}

#[tokio::test]
async fn repeated_update_returns_its_first_result() {
    let kv = MemoryKv::new();
    let session = kv.open_session().await.unwrap();
    let once = Some(IdempotencyKey { session, sequence: 1, floor: 0 });
    let then = vec![Step::Increment(key("n"), 1)];
    let update = WriteRequest::Transaction(Transaction { then, ..Transaction::default() });
    let first = kv.update(update.clone(), once).await;
    assert!(matches!(&first, Ok(WriteResponse::Transaction(outcome)) if outcome.results == [StepResult::Integer(1)]));
    assert_eq!(kv.update(update, once).await, first);
    assert_eq!(value(&kv, ReadAt::Linearizable, "n").await.unwrap().unwrap(), "1");
}

#[test]
fn each_pipelined_call_gets_one_answer_and_few_come_at_once() {
    let mut pipeline = KvPipeline::new(Arc::new(MemoryKv::new()));
    for number in 0..20 {
        pipeline.push(number, Call::ContainsMany { at: ReadAt::Linearizable, keys: vec![Bytes::from("k")] });
    }
    pipeline.submit();
    let mut answers = Vec::new();
    let mut cx = Context::from_waker(Waker::noop());
    for expected in [16, 20] {
        assert!(pipeline.poll_answers(&mut cx, &mut answers).is_ready());
        assert_eq!(answers.len(), expected);
    }
    assert!(pipeline.poll_answers(&mut cx, &mut answers).is_pending());
    answers.sort_by_key(|(number, _)| *number);
    assert!(answers.iter().map(|(number, _)| *number).eq(0..20));
    assert!(answers.iter().all(|(_, answer)| matches!(answer, Ok(Answer::Contained(read)) if read.value == [false])));
}
