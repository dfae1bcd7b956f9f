//! The reader's choice among several clusters' timelines.

use super::*;

#[tokio::test(start_paused = true)]
async fn restore_takes_the_only_timeline_that_had_begun_at_its_target() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let before = now() - SECOND;
    let parent = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    let early = count(&parent, 30).await[15];
    let store = restored_store(archive.replay(Until::Latest).key_values().unwrap());
    let restored = single(&store).archive(archive.clone()).build().await.unwrap();
    restored.db().increment("count", 1000).await.unwrap();
    let (_, during) = tokio::join!(count(&parent, 30), count(&restored, 30));
    let [old, new] = [&parent, &restored].map(|node| node.raft_status().membership.cluster);
    parent.shutdown().await;
    let late = count(&restored, 30).await[10];

    expect_restorable(&archive, early);
    let at = |time| archive.replay(Until::Time(time));
    for replay in [at(during[10].0), archive.replay(Until::Latest)] {
        assert!(matches!(replayed_count(replay.clone()), Err(ArchiveError::Ambiguous { .. })));
        assert!(replayed_count(replay.clone().prefer_cluster(old)).unwrap() < 1000);
        assert!(replayed_count(replay.prefer_cluster(new)).unwrap() > 1000);
    }
    // A timeline that has ended looks like an idle cluster's.
    assert!(matches!(replayed_count(at(late.0)), Err(ArchiveError::Ambiguous { .. })));
    assert!(replayed_count(at(late.0).prefer_cluster(new)).unwrap() > 1000);
    assert!(replayed_count(at(early.0).prefer_cluster(new)).unwrap() < 1000);
    // An idle cluster must not receive another one's keys.
    assert!(matches!(replayed_count(at(late.0).prefer_cluster(old)), Err(ArchiveError::Unreachable { .. })));
    let error = replayed_count(at(before)).unwrap_err().to_string();
    assert_eq!(error.matches(" covers ").count(), 2, "{error}");

    // Without its first segment, a timeline may have begun at any time.
    let first = bucket.names(".log").into_iter().find(|name| name.starts_with(&new.to_string())).unwrap();
    bucket.0.lock().objects.remove(&first);
    assert!(matches!(replayed_count(at(early.0)), Err(ArchiveError::Ambiguous { .. })));
    assert!(matches!(replayed_count(at(early.0).prefer_cluster(new)), Err(ArchiveError::Unreachable { .. })));

    for name in bucket.names(".log").iter().filter(|name| name.starts_with(&old.to_string())) {
        bucket.put(name, b"damaged").unwrap();
    }
    assert!(matches!(replayed_count(at(during[10].0)), Err(ArchiveError::Ambiguous { .. })));
}
