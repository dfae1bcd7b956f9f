//! Watches that resume after failures.

use super::support::*;

#[tokio::test]
async fn broken_watch_continues_without_gaps_or_duplicates() {
    let kv = Faulty::new([]);
    kv.watch_items.store(7, Ordering::SeqCst);
    let db = level(&kv, LONG);
    db.put("k/before", "").await.unwrap();
    let mut watch = db.watch(Prefix("k/")).await.unwrap();
    let writer = tokio::spawn({
        let db = db.clone();
        async move {
            for at in 0..200 {
                db.put(format!("k/{at}"), "").await.unwrap();
                db.put(format!("other/{at}"), "").await.unwrap();
            }
        }
    });
    for at in 0..200 {
        let changes = watch.next().await.unwrap().unwrap();
        assert_eq!(changes.changes.iter().map(Change::key).collect::<Vec<_>>(), [format!("k/{at}").as_bytes()]);
        assert_eq!(watch.revision(), changes.revision);
    }
    writer.await.unwrap();
    assert!(Faulty::count(&kv.watches) > 20);
}

#[tokio::test]
async fn watch_reports_progress_only_on_request() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let revision = db.put("a", "1").await.unwrap();
    let mut watch = db.watch_after("a".."b", revision).await.unwrap().with_progress();
    assert_eq!(watch.next().await, Some(Ok(Changes { revision, changes: Vec::new() })));
    let spec = WatchSpec { range: Key("a").into(), after: Some(revision), values: false };
    let mut watch = db.watch_with(spec).await.unwrap();
    db.put("a", "2").await.unwrap();
    let changes = watch.next().await.unwrap().unwrap().changes;
    assert!(matches!(&changes[..], [Change::Put { value, .. }] if value.value.is_empty() && value.version == 2));
}

#[tokio::test]
async fn watch_ends_if_it_cannot_continue() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let revision = db.put("a", "1").await.unwrap();
    for _ in 0..20 {
        db.put("a", vec![0; 1 << 20]).await.unwrap();
    }
    let compacted = db.watch_after(.., revision).await;
    assert!(matches!(compacted, Err(Error::Compacted { after, .. }) if after == revision), "{compacted:?}");

    kv.is_old.store(true, Ordering::SeqCst);
    assert!(matches!(db.watch(..).await, Err(Error::Unsupported(_))));
}

#[tokio::test(start_paused = true)]
async fn outage_is_reported_once_and_loses_no_change() {
    // Either no node accepts the watch, or a node without a leader accepts it and then ends it.
    for (items, is_leaderless) in [(0, false), (1, true)] {
        let kv = Faulty::new([]);
        kv.watch_items.store(1, Ordering::SeqCst);
        let db = level(&kv, SHORT);
        let mut watch = db.watch(..).await.unwrap();
        let mut next_event = async || tokio::time::timeout(Duration::from_secs(2), watch.next_event()).await.ok();
        assert_eq!(next_event().await, None, "reopening a stream is not an outage");

        kv.watch_items.store(items, Ordering::SeqCst);
        kv.is_leaderless.store(is_leaderless, Ordering::SeqCst);
        assert!(matches!(next_event().await, Some(Some(Ok(WatchEvent::Disconnected(Error::Unavailable(_)))))));
        let revision = db.put("missed", "").await.unwrap();
        assert_eq!(next_event().await, None);

        kv.watch_items.store(usize::MAX, Ordering::SeqCst);
        kv.is_leaderless.store(false, Ordering::SeqCst);
        let events = [next_event().await, next_event().await].map(|event| event.unwrap().unwrap().unwrap());
        assert!(events.contains(&WatchEvent::Reconnected), "{events:?}");
        assert!(events.iter().any(|event| matches!(event, WatchEvent::Changes(got) if got.revision == revision)));
    }
}
