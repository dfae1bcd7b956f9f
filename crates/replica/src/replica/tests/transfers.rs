//! Snapshots that are sent to members that have fallen behind (C8).

use super::*;

#[test]
fn c08_follower_that_fell_behind_gets_a_snapshot_in_chunks() {
    for is_durable in [false, true] {
        for faults in [Faults::default(), Faults { dropped: 20, repeated: 10, reordered: 10 }] {
            let mut cluster = Cluster::new(3, is_durable, 15, small_log);
            let leader = cluster.elect();
            let behind = cluster.other_than(leader);
            cluster.stop(behind);
            write_one_by_one(&mut cluster, leader, 200);
            cluster.faults = faults;
            cluster.start(behind);
            let reached = cluster.run_until(120 * SECOND, |cluster| cluster.list(behind).len() == 200);
            assert!(reached, "the follower does not catch up");
            cluster.faults = Faults::default();
            let leader = cluster.elect();
            let pieces = cluster.delivered.iter().filter(|it| matches!(it.body, Body::InstallSnapshot(_))).count();
            assert!(pieces > 10, "the snapshot was sent in {pieces} chunks");
            assert_eq!(cluster.list(behind), cluster.list(leader));
            assert!(cluster.run_until(60 * SECOND, |cluster| cluster.replica(leader).sending.transfers().is_empty()
                || cluster.leader() != Some(leader)));
        }
    }
}

#[test]
fn c08_snapshot_that_is_released_before_its_completion_is_not_mistaken_for_a_file() {
    use coracle_storage::{Result, SnapshotSource};

    use crate::{Effect, StateEffect};

    struct Empty;
    impl SnapshotSource for Empty {
        fn read(&mut self, _: usize) -> Result<Option<Bytes>> {
            Ok(None)
        }
        fn duplicate(&self) -> Option<Box<dyn SnapshotSource>> {
            Some(Box::new(Empty))
        }
    }
    let mut cluster = Cluster::new(3, true, 19, small_log);
    let leader = cluster.elect();
    let streams = crate::SnapshotStreams::default();
    cluster.call(leader, |replica| {
        replica.set_streams(streams.clone());
        replica.begin_snapshot(true);
        let Some(Effect::State(StateEffect::TakeSnapshot { meta })) = replica.effects.late.pop_back() else {
            panic!("no snapshot was started")
        };
        let taken = crate::streams::Measuring::new(&streams, &meta, Box::new(Empty)).ok().unwrap().step();
        let Some(Completion::SnapshotTaken { meta }) = taken else { panic!("unexpected {taken:?}") };
        replica.pinned.release(|_| true);
        replica.on_snapshot_taken(*meta);
        assert_eq!((&replica.compaction.newest, replica.pinned.newest()), (&None, None));
    });
}

#[test]
fn transfer_without_responses_is_aborted_and_retried() {
    let mut cluster = Cluster::new(3, false, 16, small_log);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 100);
    cluster.lost = |message| matches!(message.body, Body::InstallSnapshotResponse { .. });
    cluster.start(behind);
    assert!(cluster.run_until(30 * SECOND, |cluster| !cluster.replica(leader).sending.transfers().is_empty()));
    cluster.stop(behind);
    assert!(cluster.run_until(15 * SECOND, |cluster| cluster.replica(leader).sending.transfers().is_empty()));
    cluster.start(behind);
    assert!(cluster.run_until(30 * SECOND, |cluster| !cluster.replica(leader).sending.transfers().is_empty()));
    cluster.input(leader, Input::Unreachable { peer: behind });
    cluster.run_until(Duration::ZERO, |_| false);
    cluster.lost = |_| false;
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 100));
}

#[test]
fn c08_transfer_continues_at_the_receivers_offset() {
    let mut cluster = Cluster::new(3, false, 17, small_log);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 200);
    // Only the first half arrives.
    cluster.lost = |message| matches!(&message.body, Body::InstallSnapshot(piece) if piece.offset >= 640);
    cluster.start(behind);
    cluster.run_for(2 * SECOND);
    cluster.stop(behind);
    cluster.lost = |_| false;
    cluster.delivered.clear();
    cluster.start(behind);
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 200));
    let first = cluster.delivered.iter().filter_map(|message| match &message.body {
        Body::InstallSnapshot(piece) if !piece.data.is_empty() => Some(piece.offset),
        _ => None,
    });
    assert_eq!(first.min(), Some(640));
}

#[test]
fn h69_command_that_a_snapshot_replaces_has_an_unknown_outcome() {
    let mut cluster = Cluster::new(3, false, 18, small_log);
    let leader = cluster.elect();
    cluster.isolate(leader);
    // Only this leader appends these commands. The other nodes then commit and compact other entries at the same
    // indexes.
    let replaced = cluster.propose_many(leader, 3);
    cluster.run_until(Duration::ZERO, |_| false);
    let other = cluster.elect();
    write_one_by_one(&mut cluster, other, 100);
    cluster.cut.clear();
    cluster.wait_for(&replaced);
    for request in replaced {
        assert_eq!(cluster.reply(request), Some(&Err(RequestError::Unknown)));
    }
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(leader).len() == 100));
}

#[test]
fn snapshot_from_before_the_receivers_log_is_followed_by_a_newer_one() {
    let mut cluster = Cluster::new(3, true, 20, small_log);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 50);
    cluster.start(behind);
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 50));
    // The follower's log grows and is compacted beyond the leader's stored snapshot. The leader's own log still
    // continues that snapshot.
    write_one_by_one(&mut cluster, leader, 10);
    cluster.run_for(SECOND);
    cluster.stop(behind);
    cluster.lose_state(behind, Index(60));
    let compaction = &cluster.replica(leader).compaction;
    assert!(compaction.usable_snapshot().is_some_and(|meta| meta.last_included_index < Index(60)));
    cluster.start(behind);
    cluster.input(leader, Input::Unreachable { peer: behind });
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 60));
}

fn slow_snapshots(options: &mut ReplicaOptions) {
    small_log(options);
    options.snapshot_window = 1;
    options.snapshot_chunk_bytes = 50;
}

/// An interrupted transfer continues with the same snapshot, although the log is over its limits (C8, H70).
#[test]
fn c08_interrupted_transfer_continues_with_the_same_snapshot() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(3, is_durable, 32, slow_snapshots);
        let leader = cluster.elect();
        let behind = cluster.other_than(leader);
        cluster.stop(behind);
        write_one_by_one(&mut cluster, leader, 300);
        cluster.delivered.clear();
        cluster.lost = |message| is_piece_from(&message.body, 500);
        cluster.start(behind);
        let losses: [fn(&Message) -> bool; 3] =
            [|message| is_piece_from(&message.body, 1000), |message| is_piece_from(&message.body, 1500), |_| false];
        for loss in losses {
            cluster.run_for(SECOND);
            cluster.input(leader, Input::Unreachable { peer: behind });
            // These entries stay below the log's limit during a transfer.
            write_one_by_one(&mut cluster, leader, 10);
            cluster.lost = loss;
        }
        assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 330));
        let content_of = |it: &Message| match &it.body {
            Body::InstallSnapshot(piece) => Some((piece.meta.content, piece.offset)),
            _ => None,
        };
        let pieces: Vec<(u64, u64)> = cluster.delivered.iter().filter_map(content_of).collect();
        let first = pieces.iter().take_while(|piece| piece.0 == pieces[0].0);
        assert!(
            first.map(|piece| piece.1).max() > Some(1500),
            "{is_durable}: the transfer started again with another snapshot: {pieces:?}"
        );
    }
}

/// A received snapshot is useful only while the leader's log continues it. A follower that is unreachable right after
/// the transfer must not need another snapshot (C7, H70).
#[test]
fn h70_log_after_a_received_snapshot_is_kept_for_a_while() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(3, is_durable, 33, small_log);
        let leader = cluster.elect();
        let behind = cluster.other_than(leader);
        cluster.stop(behind);
        write_one_by_one(&mut cluster, leader, 100);
        cluster.delivered.clear();
        cluster.start(behind);
        let is_done = |it: &Message| matches!(it.body, Body::InstallSnapshotResponse { done: true, .. });
        assert!(
            cluster.run_until(30 * SECOND, |cluster| cluster.delivered.iter().any(is_done)),
            "the snapshot never arrives"
        );
        cluster.cut.insert((leader, behind));
        write_one_by_one(&mut cluster, leader, 60);
        cluster.cut.clear();
        assert!(
            cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 160),
            "the follower does not catch up"
        );
        let content_of = |it: &Message| match &it.body {
            Body::InstallSnapshot(piece) => Some(piece.meta.content),
            _ => None,
        };
        let mut contents: Vec<u64> = cluster.delivered.iter().filter_map(content_of).collect();
        contents.dedup();
        assert_eq!(contents.len(), 1, "{is_durable}: another snapshot was sent");
        let is_question = |it: &&Message| matches!(&it.body, Body::InstallSnapshot(piece) if piece.data.is_empty());
        assert_eq!(cluster.delivered.iter().filter(is_question).count(), 1, "{is_durable}: the transfer started again");
        // The log is compacted later. A state in memory first needs as much new log as it has bytes.
        cluster.run_for(20 * SECOND);
        write_one_by_one(&mut cluster, leader, 250);
        let base = |cluster: &mut Cluster| cluster.log(leader).base().index >= Index(170);
        assert!(cluster.run_until(SECOND, base), "{is_durable}: the log is not compacted");
    }
}

fn is_piece_from(body: &Body, offset: u64) -> bool {
    matches!(body, Body::InstallSnapshot(piece) if piece.offset >= offset)
}

/// A peer needs longer than `snapshot_timeout` for the entries that were written during a slow transfer (H70).
#[test]
fn h70_log_after_a_received_snapshot_is_kept_until_the_peer_has_caught_up() {
    let mut cluster = Cluster::new(3, true, 34, |options| {
        small_log(options);
        options.log_bytes_max = 1 << 30;
    });
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 100);
    cluster.delivered.clear();
    // The peer gets the snapshot and the heartbeats, but no entries for now.
    cluster.lost = |message| matches!(&message.body, Body::AppendEntries { entries, .. } if !entries.is_empty() && LAGGING.get() == Some(message.to));
    LAGGING.set(Some(behind));
    cluster.start(behind);
    for _ in 0..10 {
        cluster.run_for(3 * SECOND);
        write_one_by_one(&mut cluster, leader, 30);
    }
    LAGGING.set(None);
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 400));
    let contents = cluster.delivered.iter().filter_map(|message| match &message.body {
        Body::InstallSnapshot(piece) => Some(piece.meta.content),
        _ => None,
    });
    assert_eq!(contents.collect::<std::collections::BTreeSet<_>>().len(), 1, "another snapshot was sent");
}

thread_local! {
    static LAGGING: std::cell::Cell<Option<NodeId>> = const { std::cell::Cell::new(None) };
}
