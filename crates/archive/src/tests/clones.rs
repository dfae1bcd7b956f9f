//! Copies of a cluster, which have its ID and its archive.

use coracle::{
    core::{GroupId, Index, LogRead},
    storage::LogBatch,
};

use super::*;
use crate::DAY;

/// Returns the stores of a stopped single-node cluster that has counted to 5, and of its clone.
async fn cloned(archive: &Archive) -> [Arc<dyn Store>; 2] {
    let original = memory_store();
    let node = single(&original).archive(archive.clone()).build().await.unwrap();
    count(&node, 5).await;
    sleep(MINUTE).await;
    node.shutdown().await;

    let clone = memory_store();
    let group = GroupId(1);
    let found = original.log().recover(group, 0).unwrap();
    let read = original.log().read(group, Index(1), found.last_index, usize::MAX).unwrap();
    let LogRead::Entries(entries) = read else { panic!("{read:?}") };
    clone.set_identity(&original.identity().unwrap().unwrap()).unwrap();
    clone.log().write(&[LogBatch { hard_state: Some(found.hard_state), ..LogBatch::append(group, entries) }]).unwrap();
    [original, clone]
}

async fn run(store: &Arc<dyn Store>, archive: &Archive) -> Node {
    single(store).archive(archive.clone()).build().await.unwrap()
}

/// Returns each timeline's latest count, in ascending order.
fn latest_counts(archive: &Archive) -> Vec<i64> {
    let timelines = archive.timelines().unwrap().into_iter();
    let mut counts =
        Vec::from_iter(timelines.map(|it| replayed_count(archive.replay(Until::Latest).timeline(it.id)).unwrap()));
    counts.sort_unstable();
    counts
}

#[tokio::test(start_paused = true)]
async fn c40_clone_with_another_history_starts_its_own_timeline() {
    // The clone is behind the archive, level with it, or ahead of it.
    for writes in [0, 3, 9] {
        let archive = Bucket::default().archive();
        let [original, clone] = cloned(&archive).await;
        let offline = single(&clone).build().await.unwrap();
        for _ in 0..writes {
            offline.db().increment("count", 100).await.unwrap();
        }
        offline.shutdown().await;
        let original = run(&original, &archive).await;
        count(&original, 3).await;
        sleep(MINUTE).await;

        let clone = run(&clone, &archive).await;
        clone.db().increment("count", 1000).await.unwrap();
        sleep(2 * HOUR).await;
        assert_eq!(latest_counts(&archive), [8, 1005 + 100 * writes]);
        assert!(matches!(replayed_count(archive.replay(Until::Latest)), Err(ArchiveError::Ambiguous { .. })));
        assert!([&original, &clone].iter().all(|node| warnings(node).contains("another recent timeline")));

        clone.shutdown().await;
        let mut ids = archive.timelines().unwrap().into_iter().map(|timeline| timeline.id);
        let id = ids.find(|id| replayed_count(archive.replay(Until::Latest).timeline(*id)).unwrap() > 1000).unwrap();
        archive.delete_timeline(id).unwrap();
        sleep(2 * HOUR).await;
        assert_eq!((replayed_count(archive.replay(Until::Latest)).unwrap(), &*warnings(&original)), (8, ""));
    }
}

#[tokio::test(start_paused = true)]
async fn c40_clone_that_starts_with_the_original_spoils_neither_history() {
    let archive = Bucket::default().archive();
    let [original, clone] = cloned(&archive).await;
    let (original, clone) = tokio::join!(run(&original, &archive), run(&clone, &archive));
    for _ in 0..3 {
        original.db().increment("count", 1).await.unwrap();
        clone.db().increment("count", 100).await.unwrap();
    }
    sleep(30 * SECOND).await;
    assert_eq!(latest_counts(&archive), [8, 305]);

    sleep(2 * MINUTE).await;
    count(&original, 1).await;
    sleep(MINUTE).await;
    assert!(latest_counts(&archive).contains(&9));
}

#[tokio::test(start_paused = true)]
async fn c40_clone_that_continues_an_idle_cluster_does_not_prune_it() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let [original, clone] = cloned(&archive).await;
    let first = bucket.names("");
    for _ in 0..3 {
        let original = run(&original, &archive).await;
        sleep(2 * MINUTE).await;
        let clone = run(&clone, &bucket.archive().keep(HOUR)).await;
        clone.enable_archive().await.unwrap();
        count(&clone, 1).await;
        sleep(2 * HOUR).await;
        assert!(warnings(&clone).contains("nothing is pruned"));
        tokio::join!(original.shutdown(), clone.shutdown());
        sleep(DAY).await;
    }
    assert_eq!(latest_counts(&archive), [5, 8]);
    assert!(first.iter().all(|name| bucket.get(name).is_ok()));
}
