//! The leader's checks of objects that it has uploaded.

use super::*;

async fn busy(bucket: &Bucket) -> Node {
    let node = single(&memory_store()).archive(bucket.archive()).build().await.unwrap();
    count(&node, 35).await;
    node
}

#[tokio::test(start_paused = true)]
async fn c40_next_upload_notices_a_lost_or_truncated_object_and_takes_a_snapshot() {
    for extension in [".part", ".base", ".log"] {
        for is_truncated in [false, true].into_iter().filter(|is_truncated| !is_truncated || extension != ".base") {
            let bucket = Bucket::default();
            let node = busy(&bucket).await;
            let name = bucket.names(extension).pop().unwrap();
            if is_truncated { bucket.put(&name, b"short") } else { bucket.delete(&name) }.unwrap();
            count(&node, 15).await;
            assert!(warnings(&node).contains("the archive has lost data"), "{name}: {}", warnings(&node));
            sleep(15 * SECOND).await;
            assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 50, "{name}");
            sleep(2 * HOUR).await;
            assert_eq!(bucket.names(".base").len(), if extension == ".base" { 1 } else { 2 }, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c40_older_segment_that_is_lost_or_damaged_is_noticed_within_hours() {
    for is_deleted in [false, true] {
        let bucket = Bucket::default();
        let node = busy(&bucket).await;
        let name = bucket.names(".log").remove(2);
        let content = vec![0; bucket.get(&name).unwrap().len()];
        if is_deleted { bucket.delete(&name) } else { bucket.put(&name, &content) }.unwrap();
        sleep(HOUR).await;
        assert!(warnings(&node).contains("the archive has lost data"), "{}", warnings(&node));
        assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 35);
        sleep(3 * HOUR).await;
        assert_eq!(warnings(&node), "");
    }
}

#[tokio::test(start_paused = true)]
async fn c40_emptied_archive_begins_again_and_is_reported_until_that_is_confirmed() {
    let bucket = Bucket::default();
    let cluster = start(3, bucket.archive()).await;
    let node = cluster.node(cluster.follower().await);
    count(&node, 20).await;
    bucket.0.lock().objects.clear();
    count(&node, 20).await;
    assert!(diagnosed(&node).await.contains("empty"), "{}", warnings(&node));
    sleep(2 * HOUR).await;
    assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 40);
    assert!(diagnosed(&node).await.contains("was found empty"), "{}", warnings(&node));
    node.enable_archive().await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(diagnosed(&node).await, "");
}

#[tokio::test(start_paused = true)]
async fn c40_cold_objects_cause_a_snapshot_in_the_same_timeline() {
    let bucket = Bucket::default();
    let store = memory_store();
    for _ in 0..2 {
        bucket.0.lock().cold = BTreeSet::from_iter(bucket.names(""));
        let node = single(&store).archive(bucket.archive()).build().await.unwrap();
        count(&node, 5).await;
        assert_eq!(warnings(&node), "");
        node.shutdown().await;
    }
    assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 10);
    assert_eq!(bucket.archive().timelines().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn c40_snapshot_needs_no_file_and_outlasts_compaction() {
    let bucket = Bucket::default();
    let store = memory_store();
    bucket.0.lock().refused = Some(".part");
    let node = short_log(single(&store)).archive(bucket.archive()).build().await.unwrap();
    count(&node, 100).await;
    assert!(node.status().base_index.0 > 100);
    bucket.0.lock().refused = None;
    sleep(20 * SECOND).await;
    let timeline = bucket.archive().timelines().unwrap().remove(0);
    assert!(timeline.ranges[0].start().index.0 < 20, "{timeline:?}");
    assert_eq!(replayed_count(bucket.archive().replay(Until::Latest)).unwrap(), 100);
}

#[tokio::test(start_paused = true)]
async fn c40_older_history_that_was_deleted_while_the_cluster_was_down_is_reported() {
    let cases = [(".base", 0, "snapshots before it"), (".part", 1, "its parts"), (".log", 3, "entries between")];
    for (extension, position, lost) in cases {
        let bucket = Bucket::default();
        let store = memory_store();
        for day in 0..4 {
            if day == 3 {
                let mut names = bucket.names(extension);
                names.sort_by_key(|name| bucket.0.lock().objects[name].1);
                bucket.delete(&names[position]).unwrap();
            }
            let node = single(&store).archive(bucket.archive()).build().await.unwrap();
            count(&node, 70).await;
            assert_eq!(warnings(&node).contains(lost), day == 3, "{extension}: {}", warnings(&node));
            node.shutdown().await;
            sleep(crate::DAY).await;
        }
    }
}
