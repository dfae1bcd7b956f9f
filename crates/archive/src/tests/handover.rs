//! Leaders that change, join and stop.

use coracle::core::{ClusterId, Index};

use super::*;
use crate::{
    TimelineId,
    catalog::Listed,
    name::{File, Group, Name, Run},
    verify::missing_entries,
};

async fn with_short_logs(nodes: usize, archive: Archive) -> TestCluster {
    TestCluster::start_with(nodes, move |_, builder| short_log(builder).archive(archive.clone())).await
}

/// Returns the number of restorable ranges in the only timeline.
#[track_caller]
fn ranges(archive: &Archive) -> usize {
    let [timeline] = &archive.timelines().unwrap()[..] else { panic!("{:?}", archive.timelines()) };
    timeline.ranges.len()
}

#[tokio::test(start_paused = true)]
async fn c40_replacing_every_member_leaves_one_timeline_without_a_gap() {
    let archive = Bucket::default().archive();
    let cluster = with_short_logs(3, archive.clone()).await;
    sleep(5 * SECOND).await;
    let mut record = Vec::new();
    for old in 0..3 {
        record.extend(count(&cluster.node(old), 7).await);
        let new = cluster.node(cluster.add_node().await);
        new.wait_until_voter(new.id(), MINUTE).await.unwrap();
        new.transfer(Some(new.id())).await.unwrap();
        new.leave(cluster.node(old).id()).await.unwrap();
        cluster.stop(old).await;
    }
    sleep(2 * MINUTE).await;
    assert_eq!(ranges(&archive), 1);
    record.into_iter().step_by(4).for_each(|state| expect_restorable(&archive, state));
    assert_eq!(diagnosed(&cluster.node(5)).await, "");
}

#[tokio::test(start_paused = true)]
async fn c40_new_member_that_lacks_entries_leaves_a_gap_in_the_same_timeline() {
    let bucket = Bucket::default();
    let cluster = with_short_logs(1, bucket.archive()).await;
    let before = count(&cluster.node(0), 30).await;
    bucket.set_down(true);
    let during = count(&cluster.node(0), 100).await;
    let new = cluster.node(cluster.add_node().await);
    new.wait_until_voter(new.id(), MINUTE).await.unwrap();
    new.transfer(Some(new.id())).await.unwrap();
    bucket.set_down(false);
    let after = count(&new, 30).await;
    // The former leader's upload arrives after all.
    bucket.deliver_delayed();
    sleep(2 * MINUTE).await;

    let archive = bucket.archive();
    assert_eq!(ranges(&archive), 2);
    expect_restorable(&archive, before[10]);
    expect_restorable(&archive, after[20]);
    let refused = replayed_count(archive.replay(Until::Time(during[50].0)));
    assert!(matches!(refused, Err(ArchiveError::Unreachable { .. })), "{refused:?}");
    archive.verify(&std::env::temp_dir()).unwrap();
    assert_eq!(diagnosed(&new).await, "");
}

#[tokio::test(start_paused = true)]
async fn c40_member_that_was_down_continues_a_long_outage_with_the_writes_own_times() {
    let bucket = Bucket::default();
    let cluster = with_short_logs(3, bucket.archive()).await;
    let leader = cluster.node(cluster.leader().await);
    count(&leader, 5).await;
    sleep(20 * SECOND).await;
    bucket.set_down(true);
    let absent = cluster.follower().await;
    cluster.stop(absent).await;
    let during = count(&leader, 10).await;
    let successor = cluster.restart(absent).await;
    sleep(3 * MINUTE).await;
    count(&leader, 10).await;
    successor.transfer(Some(successor.id())).await.unwrap();
    bucket.set_down(false);
    sleep(20 * SECOND).await;
    assert_eq!(ranges(&bucket.archive()), 1);
    during.into_iter().for_each(|state| expect_restorable(&bucket.archive(), state));
}

#[tokio::test(start_paused = true)]
async fn c40_clean_shutdown_uploads_the_last_writes_in_any_order() {
    for order in [&[0][..], &[0, 1, 2], &[1, 2, 0]] {
        let archive = Bucket::default().archive();
        let cluster = start(order.len(), archive.clone()).await;
        sleep(20 * SECOND).await;
        let leader = cluster.leader().await;
        count(&cluster.node(leader), 3).await;
        for offset in order {
            cluster.stop((leader + offset) % order.len()).await;
            sleep(2 * SECOND).await;
        }
        assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 3, "{order:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_an_archive_that_fails() {
    let bucket = Bucket::default();
    let node = single(&memory_store()).archive(bucket.archive()).build().await.unwrap();
    count(&node, 5).await;
    bucket.set_down(true);
    count(&node, 30).await;
    let began = Instant::now();
    node.shutdown().await;
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn c40_held_format_is_archived_without_a_record_and_adopted_afterwards() {
    let archive = Bucket::default().archive();
    let configure =
        |archive: Archive, format| move |_, builder: Builder| builder.archive(archive.clone()).hold_format(format);
    let cluster = TestCluster::start_with(3, configure(archive.clone(), 19)).await;
    sleep(5 * SECOND).await;
    let mut record = Vec::new();
    for format in [19, coracle::core::FORMAT_MAX] {
        cluster.reconfigure(configure(archive.clone(), format));
        for index in 0..3 {
            record.extend(count(&cluster.node(index), 4).await);
            cluster.crash(index).await;
            cluster.restart(index).await;
        }
        count(&cluster.node(0), 15).await;
        assert_eq!(cluster.node(0).group().raft_status().membership.archive_record.is_empty(), format == 19);
        assert_eq!(cluster.node(0).enable_archive().await.is_err(), format == 19);
    }
    sleep(20 * SECOND).await;
    assert_eq!(ranges(&archive), 1);
    record.into_iter().step_by(3).for_each(|state| expect_restorable(&archive, state));
}

#[test]
fn c40_late_uploads_in_a_gap_stay_in_the_history_once_everything_before_them_is_pruned() {
    let group = Group { cluster: ClusterId(1), number: 1, is_store: false };
    let run = |id, fork, first| Run {
        group,
        timeline: TimelineId(1),
        id,
        parent: id - 1,
        fork: Index(fork),
        first: Index(first),
    };
    let segment = |first, last| File::Segment { first: Index(first), last: Index(last), time: 0 };
    let base = |index| File::Base { index: Index(index), id: 1, parts: 0 };
    // The successor knew of the entries up to 30, which are pruned.
    let former = run(1, 0, 1);
    let successor = run(2, 30, 80);
    let objects = [(former, segment(31, 60)), (former, base(35)), (successor, segment(80, 99)), (successor, base(90))]
        .map(|(run, file)| Listed { name: Name { run, file }, bytes: 1, modified: SystemTime::UNIX_EPOCH });
    let histories = Bucket::default().archive().histories(&objects).unwrap();
    let [history] = &histories[..] else { panic!("{histories:?}") };
    assert_eq!(Vec::from_iter(history.ranges()), [Index(35)..=Index(60), Index(90)..=Index(99)]);
    assert!(missing_entries(history, &histories).is_empty());
}
