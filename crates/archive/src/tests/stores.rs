//! Throttling, refusals and cold storage classes.

use std::io::ErrorKind;

use super::*;

#[tokio::test(start_paused = true)]
async fn reader_retries_only_temporary_errors_and_the_writer_reports_them() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    bucket.0.lock().failures = vec![ErrorKind::ResourceBusy; 30];
    let node = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    count(&node, 30).await;
    assert!(warnings(&node).contains("cannot list the archive"), "{}", warnings(&node));
    bucket.0.lock().failures.clear();
    sleep(MINUTE).await;
    node.shutdown().await;

    bucket.0.lock().failures = vec![ErrorKind::TimedOut, ErrorKind::ResourceBusy];
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 30);
    let segment = archive.list("").unwrap().objects[0].name;
    bucket.0.lock().failures = vec![ErrorKind::ConnectionRefused];
    archive.get(&segment).unwrap();
    for kind in [ErrorKind::PermissionDenied, ErrorKind::ConnectionRefused] {
        bucket.0.lock().failures = vec![kind];
        assert!(matches!(archive.timelines(), Err(ArchiveError::Store { .. })), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn cold_objects_are_named_and_do_not_stop_the_next_leader() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let store = memory_store();
    let node = single(&store).archive(archive.clone()).build().await.unwrap();
    count(&node, 20).await;
    node.shutdown().await;
    let names = bucket.names("");
    bucket.0.lock().cold.extend(names);
    assert!(matches!(replayed_count(archive.replay(Until::Latest)), Err(ArchiveError::Cold { .. })));

    let node = single(&store).archive(archive.clone()).build().await.unwrap();
    let (time, written) = count(&node, 40).await[20];
    let newest = archive.timelines().unwrap().into_iter().max_by_key(|it| it.ranges.last().map(|it| it.end().index));
    let found = replayed_count(archive.replay(Until::Time(time)).timeline(newest.unwrap().id)).unwrap();
    assert!((written - 1..=written).contains(&found), "{found} instead of {written}");
}
