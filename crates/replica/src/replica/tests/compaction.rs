//! Snapshots of the replica's state, and log compaction (C7).

use super::*;
use crate::{CompactionPolicy, LogUse};

#[test]
fn c07_log_is_compacted_only_below_the_durable_state() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(1, is_durable, 14, small_log);
        let id = cluster.elect();
        write_one_by_one(&mut cluster, id, 200);
        let base = cluster.log(id).base();
        // A state in memory gets its next snapshot only after the log has grown by the size of the state.
        let lowest = if is_durable { 170 } else { 155 };
        assert!(base.index >= Index(lowest) && base.index <= Index(197), "{}", base.index);
        let before = cluster.list(id);
        cluster.stop(id);
        cluster.start(id);
        cluster.elect();
        assert!(cluster.run_until(SECOND, |cluster| cluster.list(NodeId(1)) == before));
    }
}

#[test]
fn log_and_snapshot_shrink_after_the_state_does() {
    let limits = |options: &mut ReplicaOptions| (options.log_bytes_max, options.log_entries_kept) = (1 << 20, 5);
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(1, is_durable, 14, limits);
        let id = cluster.elect();
        let propose = |cluster: &mut Cluster, request, command| {
            cluster.input(id, Input::Propose { request: RequestId(request), command });
            cluster.wait_for(&[RequestId(request)]);
        };
        (1..=10).for_each(|request| propose(&mut cluster, request, vec![0; 80_000].into()));
        cluster.input(id, Input::TakeSnapshot { request: RequestId(11) });
        cluster.run_for(60 * SECOND);
        let sizes = |cluster: &Cluster| {
            let compaction = &cluster.replica(id).compaction;
            (compaction.log.bytes(), compaction.newest.as_ref().unwrap().size)
        };
        assert!(sizes(&cluster) >= (400_000, 800_000), "{:?}", sizes(&cluster));
        propose(&mut cluster, 12, "clear".into());
        assert!(cluster.run_until(20 * SECOND, |cluster| sizes(cluster).0 < 1000 && sizes(cluster).1 == 0));
        cluster.run_for(20 * SECOND);
        assert_eq!(cluster.replica(id).compaction.shrink_at, None);
    }
}

/// A snapshot of a state in memory has all of the state, however little was appended since the last one.
#[test]
fn snapshots_write_at_most_twice_the_bytes_of_the_log() {
    let mut cluster = Cluster::new(1, false, 21, small_log);
    let id = cluster.elect();
    let mut last = None;
    let mut taken = 0;
    let mut written = 0;
    for _ in 0..1000 {
        write_one_by_one(&mut cluster, id, 1);
        let newest = cluster.replica(id).compaction.newest.as_ref().map(|meta| (meta.content, meta.size));
        if newest != last {
            last = newest;
            taken += 1;
            written += newest.map_or(0, |(_, size)| size);
        }
    }
    let log = &cluster.replica(id).compaction.log;
    assert!(written <= 2 * log.appended(), "{taken} snapshots of {written} bytes for {} of log", log.appended());
    assert!(taken >= 10, "{taken} snapshots");
    let (_, size) = last.expect("no snapshot was taken");
    assert!(log.bytes() <= size, "{} bytes of log beside a snapshot of {size}", log.bytes());
}

/// Entries cost memory, and time at the next start, even if they are small compared to the state.
#[test]
fn many_small_entries_cause_a_snapshot_of_a_large_state() {
    let few = |options: &mut ReplicaOptions| (options.log_entries_max, options.log_entries_kept) = (2, 1);
    let mut cluster = Cluster::new(1, false, 24, few);
    let id = cluster.elect();
    let mut most = 0;
    for _ in 0..300 {
        write_one_by_one(&mut cluster, id, 1);
        let replica = cluster.replica(id);
        most = most.max(replica.applying.applied.applied.0 - replica.compaction.snapshotted_index().0);
    }
    assert!((25..=35).contains(&most), "{most}");
}

/// A state that has shrunk normally waits long for its next snapshot. A full disk does not allow that.
#[test]
fn c18_full_disk_causes_a_snapshot_that_may_make_room() {
    let mut cluster = Cluster::new(1, false, 22, small_log);
    let id = cluster.elect();
    let snapshotted = |cluster: &Cluster| cluster.replica(id).compaction.snapshotted_index();
    write_one_by_one(&mut cluster, id, 200);
    let newest = snapshotted(&cluster);
    // The log is over its limits, but too short for another snapshot.
    write_one_by_one(&mut cluster, id, 25);
    assert_eq!(snapshotted(&cluster), newest);
    let applied = cluster.replica(id).applying.applied.applied;
    cluster.full.insert(id);
    cluster.propose(id);
    cluster.run_for(10 * SECOND);
    assert!(cluster.replica(id).raft().is_full());
    assert_eq!(snapshotted(&cluster), applied);
    cluster.full.clear();
    assert!(cluster.run_until(10 * SECOND, |cluster| cluster.log(id).base().index >= Index(applied.0 - 5)));
}

#[test]
fn log_kept_for_a_transfer_is_compacted_after_it() {
    let mut cluster = Cluster::new(3, false, 23, small_log);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 200);
    cluster.lost = |message| matches!(&message.body, Body::InstallSnapshot(piece) if piece.offset >= 640);
    cluster.start(behind);
    assert!(cluster.run_until(30 * SECOND, |cluster| !cluster.replica(leader).sending.transfers().is_empty()));
    // Take another snapshot while the log is kept for the first one.
    cluster.input(leader, Input::TakeSnapshot { request: RequestId(900) });
    cluster.wait_for(&[RequestId(900)]);
    let newest = cluster.replica(leader).compaction.snapshotted_index();
    assert!(cluster.log(leader).base().index < Index(newest.0 - 5));
    cluster.lost = |_| false;
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 200));
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.replica(leader).sending.transfers().is_empty()));
    // The log is kept for a while, so that the receiver can continue with it.
    cluster.run_for(20 * SECOND);
    write_one_by_one(&mut cluster, leader, 5);
    assert_eq!(cluster.replica(leader).compaction.snapshotted_index(), newest);
    assert!(cluster.run_until(SECOND, |cluster| cluster.log(leader).base().index == Index(newest.0 - 5)));
}

#[test]
fn policy_of_the_application_decides_about_compaction() {
    for is_durable in [false, true] {
        let follow_policy = |options: &mut ReplicaOptions| {
            let decide = |log: &LogUse| (log.entries >= 50).then(|| Index(log.applied_index.0 - 10));
            options.compaction = Some(CompactionPolicy::new(decide));
        };
        let mut cluster = Cluster::new(1, is_durable, 32, follow_policy);
        let id = cluster.elect();
        let mut most = 0;
        for _ in 0..200 {
            write_one_by_one(&mut cluster, id, 1);
            let retained = cluster.replica(id).applying.applied.applied.0 - cluster.log(id).base().index.0;
            most = most.max(retained);
        }
        assert!((45..=55).contains(&most), "{most} entries");
        assert!(cluster.log(id).base().index >= Index(140));
    }
}

/// A policy returns a higher index with each entry. A snapshot for each of them would make a slow transfer start again
/// and again.
#[test]
fn policy_of_the_application_does_not_replace_a_snapshot_in_transfer() {
    let follow_policy = |options: &mut ReplicaOptions| {
        options.snapshot_chunk_bytes = 64;
        let decide = |log: &LogUse| (log.entries >= 20).then(|| Index(log.applied_index.0 - 5));
        options.compaction = Some(CompactionPolicy::new(decide));
    };
    let mut cluster = Cluster::new(3, false, 34, follow_policy);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 200);
    // The rest of the snapshot is lost.
    cluster.lost = |message| matches!(&message.body, Body::InstallSnapshot(piece) if piece.offset >= 640);
    cluster.start(behind);
    assert!(cluster.run_until(30 * SECOND, |cluster| !cluster.replica(leader).sending.transfers().is_empty()));
    let newest = cluster.replica(leader).compaction.snapshotted_index();
    write_one_by_one(&mut cluster, leader, 50);
    assert_eq!(cluster.replica(leader).compaction.snapshotted_index(), newest);
    cluster.lost = |_| false;
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 250));
}

fn small_kept(options: &mut ReplicaOptions) {
    options.log_entries_kept = 5;
}

/// An operator's request takes a snapshot at once, and compacts the log below its durable part.
#[test]
fn snapshot_on_demand_compacts_the_log() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(1, is_durable, 31, small_kept);
        let id = cluster.elect();
        write_one_by_one(&mut cluster, id, 50);
        assert_eq!(cluster.log(id).base().index, Index(0));
        let requests = [RequestId(501), RequestId(502)];
        for request in requests {
            cluster.input(id, Input::TakeSnapshot { request });
        }
        cluster.wait_for(&requests);
        let covered =
            cluster.reply(requests[0]).and_then(|reply| reply.as_ref().ok()).expect("no snapshot was taken").index;
        assert!(covered >= Index(50), "{covered}");
        assert!(cluster.run_until(SECOND, |cluster| cluster.log(NodeId(1)).base().index >= Index(45)));
    }
}

#[test]
fn c07_hold_keeps_the_log_up_to_a_limit() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(1, is_durable, 14, small_log);
        let id = cluster.elect();
        let hold = crate::internal::LogHold::default();
        hold.keep_after(Index(30));
        cluster.call(id, |replica| replica.set_log_hold(hold.clone()));
        write_one_by_one(&mut cluster, id, 200);
        assert!(cluster.log(id).base().index <= Index(30), "{}", cluster.log(id).base().index);
        // The hold keeps up to 320 entries.
        write_one_by_one(&mut cluster, id, 800);
        assert!((300..=690).contains(&cluster.log(id).base().index.0), "{}", cluster.log(id).base().index);
        hold.keep_after(Index::MAX);
        write_one_by_one(&mut cluster, id, 400);
        assert!(cluster.log(id).base().index > Index(1090), "{}", cluster.log(id).base().index);
    }
}

#[test]
fn held_log_is_shrunk_only_once_the_hold_has_moved() {
    let limits = |options: &mut ReplicaOptions| (options.log_bytes_max, options.log_entries_kept) = (1 << 20, 0);
    let mut cluster = Cluster::new(1, false, 14, limits);
    let id = cluster.elect();
    let hold = crate::internal::LogHold::default();
    hold.keep_after(Index::ZERO);
    cluster.call(id, |replica| replica.set_log_hold(hold.clone()));
    for (request, command) in [(1, vec![0; 200_000].into()), (2, "clear".into())] {
        cluster.input(id, Input::Propose { request: RequestId(request), command });
        cluster.wait_for(&[RequestId(request)]);
    }
    cluster.run_for(60 * SECOND);
    assert_eq!(cluster.replica(id).compaction.newest, None);
    hold.keep_after(Index::MAX);
    assert!(cluster.run_until(20 * SECOND, |cluster| cluster.replica(id).compaction.log.bytes() < 1000));
}
