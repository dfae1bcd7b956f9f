//! Deleting objects that have left the window.

use super::*;
use crate::DAY;

/// Writes a few times a day. Returns a state from each of those times.
async fn count_for_days(node: &Node, days: usize) -> Vec<(SystemTime, i64)> {
    let mut record = Vec::new();
    for _ in 0..2 * days {
        record.push(count(node, 3).await[1]);
        sleep(DAY / 2).await;
    }
    record
}

#[tokio::test(start_paused = true)]
async fn c40_pruning_keeps_the_window_and_never_relies_on_a_damaged_snapshot() {
    let bucket = Bucket::default();
    let archive = bucket.archive().keep(DAY + HOUR);
    let node = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    sleep(MINUTE).await;
    let first = count(&node, 3).await[1];
    let mut record = count_for_days(&node, 1).await;
    record.push(count(&node, 3).await[1]);
    sleep(MINUTE).await;
    let parts = bucket.names(".part");
    let [_, second] = &parts[..] else { panic!("{parts:?}") };
    let intact = bucket.get(second).unwrap();
    bucket.put(second, b"damaged").unwrap();
    record.extend(count_for_days(&node, 2).await);
    expect_restorable(&archive, first);
    // This falls back to the first snapshot.
    expect_restorable(&archive, record[4]);

    bucket.put(second, &intact).unwrap();
    sleep(2 * HOUR).await;
    assert!(matches!(replayed_count(archive.replay(Until::Time(first.0))), Err(ArchiveError::Unreachable { .. })));
    record[4..].iter().for_each(|state| expect_restorable(&archive, *state));
    assert!(bucket.names(".base").len() >= 2);
    assert!(bucket.0.lock().batches.iter().any(|size| *size > 1));
    archive.verify(&std::env::temp_dir()).unwrap();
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
