//! The reader's choice among several clusters' timelines.

use super::*;

/// Returns a cluster that has counted to 60, and a later one that has counted beyond 1000. Also returns a time before
/// the second one began, and one at which both were running.
async fn side_by_side(archive: &Archive, is_restored: bool) -> ([Node; 2], [SystemTime; 2]) {
    let first = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    let early = count(&first, 30).await[15].0;
    let store =
        if is_restored { restored_store(archive.replay(Until::Latest).key_values().unwrap()) } else { memory_store() };
    let second = single(&store).archive(archive.clone()).build().await.unwrap();
    second.db().increment("count", 1000).await.unwrap();
    let (_, during) = tokio::join!(count(&first, 30), count(&second, 30));
    ([first, second], [early, during[10].0])
}

#[track_caller]
fn expect_ambiguous(replay: Replay) {
    let result = replayed_count(replay);
    assert!(matches!(result, Err(ArchiveError::Ambiguous { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn c40_restore_takes_the_only_timeline_that_covers_its_target() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let at = |time| archive.replay(Until::Time(time));
    let before = now() - SECOND;
    let ([parent, restored], [early, during]) = side_by_side(&archive, true).await;
    let [old, new] = [&parent, &restored].map(|node| node.group().raft_status().membership.cluster);
    parent.shutdown().await;
    let record = count(&restored, 400).await;

    assert!(replayed_count(at(early)).unwrap() < 1000);
    for replay in [at(during), archive.replay(Until::Latest)] {
        expect_ambiguous(replay.clone());
        assert!(replayed_count(replay.clone().prefer_cluster(old)).unwrap() < 1000);
        assert!(replayed_count(replay.prefer_cluster(new)).unwrap() > 1000);
    }
    // For a few minutes, a timeline that has ended looks like an idle cluster's.
    expect_ambiguous(at(record[10].0));
    expect_restorable(&archive, record[350]);
    assert!(replayed_count(at(early).prefer_cluster(new)).unwrap() < 1000);
    // A cluster whose archive is behind must not receive another one's keys.
    assert!(matches!(replayed_count(at(record[350].0).prefer_cluster(old)), Err(ArchiveError::Unreachable { .. })));
    let error = replayed_count(at(before)).unwrap_err().to_string();
    assert_eq!(error.matches(" covers ").count(), 2, "{error}");

    for name in bucket.names(".log").iter().filter(|name| name.starts_with(&old.to_string())) {
        bucket.put(name, b"damaged").unwrap();
    }
    expect_ambiguous(at(during));
}

#[tokio::test(start_paused = true)]
async fn c40_lost_cluster_is_not_passed_over_for_its_parent_or_an_unrelated_one() {
    for is_restored in [true, false] {
        let archive = Bucket::default().archive();
        let ([first, second], _) = side_by_side(&archive, is_restored).await;
        second.shutdown().await;
        sleep(HOUR).await;
        let time = count(&first, 20).await[5].0;
        first.shutdown().await;
        [Until::Time(time), Until::Latest].into_iter().for_each(|target| expect_ambiguous(archive.replay(target)));
    }
}

#[tokio::test(start_paused = true)]
async fn c40_latest_state_is_a_restored_clusters_but_not_an_empty_replacements() {
    for is_restored in [true, false] {
        let archive = Bucket::default().archive();
        let lost = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
        count(&lost, 5).await;
        lost.shutdown().await;
        sleep(HOUR).await;
        let backup = archive.replay(Until::Latest).key_values().unwrap();
        let store = if is_restored { restored_store(backup) } else { memory_store() };
        let next = single(&store).archive(archive.clone()).build().await.unwrap();
        let state = count(&next, 20).await[5];
        next.shutdown().await;
        expect_restorable(&archive, state);
        match is_restored {
            true => assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 25),
            false => expect_ambiguous(archive.replay(Until::Latest)),
        }
    }
}
