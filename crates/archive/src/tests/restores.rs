//! Restores after elections, outages and gaps.

use coracle::{core::Index, level::KeyRange};

use futures_util::future::try_join_all;

use super::*;

#[tokio::test(start_paused = true)]
async fn c40_every_second_is_restorable_through_elections_and_an_outage() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let cluster = TestCluster::start_with(3, move |_, builder| short_log(builder).archive(archive.clone())).await;
    sleep(5 * SECOND).await;
    let mut record = Vec::new();
    for round in 0..4 {
        let leader = cluster.leader().await;
        record.extend(count(&cluster.node(leader), 4).await);
        bucket.set_down(round == 2);
        record.extend(count(&cluster.node(leader), 10).await);
        cluster.crash(leader).await;
        bucket.set_down(false);
        cluster.leader().await;
        cluster.restart(leader).await;
    }
    count(&cluster.node(0), 1).await;
    sleep(11 * SECOND).await;

    let archive = bucket.archive();
    let [timeline] = &archive.timelines().unwrap()[..] else { panic!("{:?}", archive.timelines()) };
    assert_eq!(timeline.ranges.len(), 1);
    record.into_iter().skip(1).step_by(5).for_each(|state| expect_restorable(&archive, state));
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 57);
    assert!(archive.verify(&std::env::temp_dir()).unwrap()[0].is_replayed);
    assert_eq!(bucket.names(".base").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn restore_undoes_a_clear_and_rejects_targets_outside_the_archive() {
    let bucket = Bucket::default();
    let before = now() - SECOND;
    let cluster = start(1, bucket.archive()).await;
    sleep(5 * SECOND).await;
    let db = cluster.node(0).db();
    count(&cluster.node(0), 3).await;
    let revision = db.put("boat", "coracle").await.unwrap();
    db.clear(KeyRange::all()).await.unwrap();
    sleep(MINUTE).await;

    let archive = bucket.archive();
    let progress = Arc::new(Mutex::new(Vec::new()));
    let replay = archive.replay(Until::Index(Index(revision.0))).on_progress({
        let progress = progress.clone();
        move |done, total| progress.lock().push((done, total))
    });
    let backup = replay.key_values().unwrap();
    let progress = progress.lock().clone();
    assert!(progress.is_sorted() && matches!(progress[..], [(0, _), .., (done, total)] if done == total));
    let end = backup.end();
    let restored = single(&restored_store(backup)).build().await.unwrap();
    assert_eq!(restored.db().get("boat").await.unwrap().unwrap(), "coracle");
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 0);
    let range = archive.timelines().unwrap().remove(0).ranges.remove(0);
    assert_eq!(end, *range.end());
    for point in [range.start(), range.end()] {
        archive.replay(Until::Time(point.time.unwrap())).key_values().unwrap();
    }
    for target in [Until::Time(before), Until::Time(now() + SECOND), Until::Index(range.end().index.next())] {
        let error = archive.replay(target).key_values().unwrap_err().to_string();
        assert!(error.ends_with(&format!("covers {} to {}", range.start(), range.end())), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn c40_long_outage_bounds_the_log_and_leaves_a_gap_that_no_restore_crosses() {
    let bucket = Bucket::default();
    let node = short_log(single(&memory_store())).archive(bucket.archive()).build().await.unwrap();
    let before = count(&node, 20).await;
    assert_eq!(warnings(&node), "");
    bucket.set_down(true);
    let during = count(&node, 400).await;
    assert!(warnings(&node).contains("s behind: cannot write to the archive: the bucket is down"));
    assert!(node.archive_status().unwrap().lag >= 399 * SECOND);
    assert!(node.metrics().to_string().contains("\ncoracle_archive_lag_seconds "));
    assert!(node.status().last_index.0 - node.status().base_index.0 < 200);
    bucket.set_down(false);
    let after = count(&node, 40).await;
    assert_eq!(warnings(&node), "");

    let archive = bucket.archive();
    assert_eq!(archive.verify(&std::env::temp_dir()).unwrap()[0].timeline.ranges.len(), 2);
    let findings = archive.check(None, &std::env::temp_dir()).unwrap().remove(0);
    let ranges = &findings.timeline.ranges;
    assert_eq!(findings.gaps, [ranges[0].end().index.next()..=ranges[1].start().index.prev()]);
    expect_restorable(&archive, before[10]);
    expect_restorable(&archive, after[20]);
    let refused = replayed_count(archive.replay(Until::Time(during[200].0)));
    assert!(matches!(refused, Err(ArchiveError::Unreachable { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn c40_follower_keeps_the_times_of_an_outage() {
    let bucket = Bucket::default();
    let cluster = start(3, bucket.archive()).await;
    let leader = cluster.leader().await;
    count(&cluster.node(leader), 8).await;
    bucket.set_down(true);
    let during = count(&cluster.node(leader), 90).await;
    cluster.crash(leader).await;
    bucket.set_down(false);
    sleep(30 * SECOND).await;
    expect_restorable(&bucket.archive(), during[15]);
}

#[tokio::test(start_paused = true)]
async fn c40_times_survive_a_restart_of_all_nodes_and_cover_idle_periods() {
    let bucket = Bucket::default();
    let store = memory_store();
    let node = single(&store).archive(bucket.archive()).build().await.unwrap();
    sleep(MINUTE).await;
    bucket.set_down(true);
    let record = count(&node, 30).await;
    node.shutdown().await;
    sleep(HOUR).await;
    let down = now();
    sleep(HOUR).await;
    bucket.set_down(false);
    let _node = single(&store).archive(bucket.archive()).build().await.unwrap();
    sleep(HOUR).await;
    for state in [record[5], record[25], (down, 30), (now() - 80 * SECOND, 30)] {
        expect_restorable(&bucket.archive(), state);
    }
}

#[tokio::test(start_paused = true)]
async fn c40_late_upload_from_a_former_leader_starts_no_timeline() {
    let bucket = Bucket::default();
    let cluster = start(3, bucket.archive()).await;
    let leader = cluster.leader().await;
    count(&cluster.node(leader), 5).await;
    bucket.set_down(true);
    count(&cluster.node(leader), 15).await;
    cluster.crash(leader).await;
    bucket.set_down(false);
    let successor = cluster.node(cluster.leader().await);
    count(&successor, 5).await;
    bucket.deliver_delayed();
    sleep(2 * MINUTE).await;
    assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 25);
    assert_eq!(warnings(&successor), "");
}

#[tokio::test(start_paused = true)]
async fn idle_cluster_uploads_less_than_one_object_a_minute() {
    let bucket = Bucket::default();
    let cluster = start(5, bucket.archive()).await;
    cluster.node(0).db().put_with("key", "value", 2 * HOUR).await.unwrap();
    sleep(MINUTE).await;
    let before = bucket.0.lock().uploads;
    sleep(HOUR).await;
    let uploads = bucket.0.lock().uploads - before;
    assert!((40..=60).contains(&uploads), "{uploads}");
}

#[tokio::test(start_paused = true)]
async fn archive_does_not_keep_its_node_running() {
    let node = single(&memory_store()).archive(Bucket::default().archive()).build().await.unwrap();
    count(&node, 15).await;
    let weak = node.group().downgrade();
    drop(node);
    sleep(2 * SECOND).await;
    assert!(weak.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
async fn busy_leader_uploads_before_its_followers_have_to_compact() {
    let bucket = Bucket::default();
    let node = single(&memory_store()).archive(bucket.archive()).build().await.unwrap();
    sleep(MINUTE).await;
    // The first write is uploaded at once, so the next upload is not due for 10 s.
    count(&node, 2).await;
    for _ in 0..51 {
        try_join_all((0..1000).map(|_| node.propose(""))).await.unwrap();
    }
    sleep(3 * SECOND).await;
    assert!(node.archive_status().unwrap().restorable.unwrap().0 >= 50_000);
}
