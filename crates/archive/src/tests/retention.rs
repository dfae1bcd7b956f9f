//! Deleting objects that have left the window.

use super::*;
use crate::DAY;

#[tokio::test(start_paused = true)]
async fn c40_pruning_keeps_the_window_and_never_relies_on_a_damaged_snapshot() {
    let bucket = Bucket::default();
    let archive = bucket.archive().keep(DAY + 2 * HOUR);
    let store = memory_store();
    let mut record = Vec::new();
    let node = loop {
        let node = single(&store).archive(archive.clone()).build().await.unwrap();
        sleep(MINUTE).await;
        record.push(count(&node, 3).await[1]);
        if record.len() == 3 {
            break node;
        }
        node.shutdown().await;
        sleep(DAY).await;
    };
    let mut parts = bucket.names(".part");
    parts.sort_by_key(|name| bucket.0.lock().objects[name].1);
    let [_, second, _] = &parts[..] else { panic!("{parts:?}") };
    let intact = bucket.get(second).unwrap();
    bucket.put(second, b"damaged").unwrap();
    sleep(4 * HOUR).await;
    // The second time falls back to the first snapshot.
    record.iter().for_each(|state| expect_restorable(&archive, *state));

    bucket.put(second, &intact).unwrap();
    sleep(2 * HOUR).await;
    let pruned = replayed_count(archive.replay(Until::Time(record[0].0)));
    assert!(matches!(pruned, Err(ArchiveError::Unreachable { .. })), "{pruned:?}");
    record[1..].iter().for_each(|state| expect_restorable(&archive, *state));
    node.shutdown().await;
    assert!(bucket.names(".base").len() >= 2);
    assert!(bucket.0.lock().batches.iter().any(|size| *size > 1));
    archive.verify(&std::env::temp_dir()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn c40_pruning_that_times_out_reports_no_loss() {
    let bucket = Bucket::default();
    bucket.0.lock().loses_delete_responses = true;
    let archive = bucket.archive().keep(DAY + 2 * HOUR);
    let store = memory_store();
    for _ in 0..3 {
        let node = single(&store).archive(archive.clone()).build().await.unwrap();
        sleep(MINUTE).await;
        count(&node, 3).await;
        for _ in 0..240 {
            sleep(MINUTE).await;
            assert!(!warnings(&node).contains("lost data"), "{}", warnings(&node));
        }
        node.shutdown().await;
        sleep(DAY).await;
    }
    assert!(!bucket.0.lock().batches.is_empty());
}

#[tokio::test(start_paused = true)]
async fn c40_leader_whose_clock_jumps_ahead_prunes_nothing() {
    let bucket = Bucket::default();
    let store = memory_store();
    let clocks: [fn() -> SystemTime; 3] = [now, || now() + 30 * DAY, || now() + 60 * DAY];
    let mut record = Vec::new();
    for clock in clocks {
        let node = single(&store).archive(Archive { clock, ..bucket.archive() }).build().await.unwrap();
        sleep(MINUTE).await;
        record.push(count(&node, 3).await[1]);
        sleep(2 * HOUR).await;
        node.shutdown().await;
    }
    assert_eq!(bucket.names(".base").len(), 3);
    expect_restorable(&bucket.archive(), record[0]);
}
