//! The disk reserve. Commands longer than 8 bytes count as growing.

use std::cell::Cell;

use coracle_storage::{Growth, internal::DiskRoom};

use super::*;
use crate::Reply;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const AMPLE: u64 = 1 << 40;

/// Starts a cluster, and returns it with its leader and the two followers.
fn cluster() -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::new(3, true, 1, defaults);
    for id in NODES {
        cluster.call(id, |replica| {
            replica.set_growth_check(|command| if command.len() > 8 { Growth::Any } else { Growth::None })
        });
    }
    let leader = cluster.elect();
    cluster.run_for(2 * SECOND);
    let mut nodes = NODES;
    nodes.sort_by_key(|id| *id != leader);
    (cluster, nodes)
}

impl Cluster {
    fn set_rooms(&mut self, rooms: &[(NodeId, u64)]) {
        self.set_rooms_and_margin(rooms, None);
    }

    fn set_rooms_and_margin(&mut self, rooms: &[(NodeId, u64)], margin: Option<u64>) {
        for &(id, bytes) in rooms {
            let now = self.now;
            let applied = self.replica(id).status().applied_index;
            self.call(id, |replica| replica.record_disk(now, DiskRoom { bytes, margin, above_floor: None }, applied));
        }
        self.run_for(SECOND / 10);
    }

    fn write(&mut self, id: NodeId, bytes: usize) -> Result<Reply, RequestError> {
        let request = RequestId((1 << 32) + self.replies().len() as u64);
        self.input(id, Input::Propose { request, command: vec![0; bytes].into() });
        self.wait_for(&[request]);
        self.reply(request).unwrap().clone()
    }
}

#[test]
fn c30_leader_refuses_growth_only_while_no_majority_has_room() {
    let (mut cluster, [leader, a, b]) = cluster();
    for full in [leader, a] {
        cluster.set_rooms(&[(leader, AMPLE), (a, AMPLE), (b, AMPLE), (full, 0)]);
        assert!(cluster.write(a, 100).is_ok(), "one full node stops nothing");
    }
    cluster.set_rooms(&[(b, 0)]);
    let last = cluster.replica(leader).status().last_index;
    assert_eq!([leader, a].map(|id| cluster.write(id, 100)), [const { Err(RequestError::LowSpace) }; 2]);
    assert_eq!(cluster.replica(leader).status().last_index, last, "nothing was appended");
    assert!(cluster.write(a, 8).is_ok());

    cluster.input(leader, Input::Transfer { to: Some(a) });
    assert!(cluster.run_until(SECOND, |cluster| cluster.leader() == Some(a)));
    assert_eq!(cluster.write(a, 100), Err(RequestError::LowSpace), "a new leader gets reports at once");
    cluster.set_rooms(&[(b, AMPLE)]);
    assert!(cluster.write(b, 100).is_ok());
}

#[test]
fn c30_rejected_commands_use_no_room() {
    let mut cluster = Cluster::new(1, true, 1, |options| options.raft.uncommitted_bytes_max = 1000);
    let id = cluster.elect();
    cluster.call(id, |replica| replica.set_growth_check(|_| Growth::Any));
    cluster.set_rooms(&[(id, 60_000)]);
    let requests: Vec<_> = (1..=100).map(RequestId).collect();
    requests.iter().for_each(|&request| cluster.input(id, Input::Propose { request, command: vec![0; 900].into() }));
    cluster.wait_for(&requests);
    assert!(cluster.replica(id).compaction.log.appended() < 10_000, "the core has rejected most of the commands");
    assert!(cluster.write(id, 100).is_ok());
}

#[test]
fn c30_room_of_a_silent_voter_does_not_count() {
    let (mut cluster, [leader, a, b]) = cluster();
    cluster.set_rooms(&[(leader, AMPLE), (a, 0), (b, AMPLE)]);
    cluster.stop(b);
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.write(leader, 100), Err(RequestError::LowSpace));
}

#[test]
fn c30_writes_cannot_outrun_the_reports() {
    let (mut cluster, nodes @ [leader, ..]) = cluster();
    let rooms = nodes.map(|id| (id, 30_000));
    cluster.set_rooms(&rooms);
    assert_eq!(cluster.write(leader, 2 << 20), Err(RequestError::LowSpace));
    let results: Vec<_> = (0..5).map(|_| cluster.write(leader, 4000).map(drop)).collect();
    let busy = || Err(RequestError::Rejected(RejectReason::Busy));
    assert_eq!(results, [Ok(()), Ok(()), Ok(()), busy(), busy()]);
    cluster.run_for(SECOND);
    cluster.set_rooms(&rooms);
    assert!(cluster.write(leader, 4000).is_ok());
}

#[test]
fn c30_tight_disk_compacts_the_log_early() {
    let (mut cluster, [leader, ..]) = cluster();
    (0..10).for_each(|_| drop(cluster.write(leader, 1 << 20).unwrap()));
    cluster.set_rooms(&[(leader, AMPLE)]);
    assert_eq!(cluster.replica(leader).status().base_index, Index::ZERO);
    cluster.set_rooms(&[(leader, 0)]);
    assert!(cluster.replica(leader).compaction.log.bytes() <= 4 << 20);
}

#[test]
fn c30_tight_disk_takes_a_snapshot_that_is_larger_than_the_log() {
    let mut cluster = Cluster::new(1, false, 1, defaults);
    let id = cluster.elect();
    for mebibytes in [14, 10] {
        cluster.set_rooms(&[(id, AMPLE)]);
        (0..mebibytes).for_each(|_| drop(cluster.write(id, 1 << 20).unwrap()));
        assert!(cluster.replica(id).snapshot_estimate() >= 14 << 20);
        cluster.set_rooms(&[(id, 0)]);
        cluster.run_for(SECOND);
        assert!(cluster.replica(id).compaction.log.bytes() <= 4 << 20, "{mebibytes}");
    }
}

#[test]
fn c30_next_snapshot_is_estimated_from_the_size_hint() {
    let mut cluster = Cluster::new(1, false, 1, defaults);
    let id = cluster.elect();
    cluster.write(id, 1 << 20).unwrap();
    let request = RequestId(1);
    cluster.input(id, Input::Propose { request, command: "clear".into() });
    cluster.wait_for(&[request]);
    cluster.write(id, 800).unwrap();
    assert_eq!(cluster.replica(id).snapshot_estimate(), 800);
}

#[test]
fn reclaiming_compacts_the_log_of_a_durable_state_without_a_snapshot() {
    let mut cluster = Cluster::new(1, true, 1, small_log);
    let id = cluster.elect();
    let request = RequestId(1);
    (0..10).for_each(|_| drop(cluster.write(id, 8).unwrap()));
    cluster.call(id, |replica| replica.reclaim_with(request));
    cluster.input(id, Input::TakeSnapshot { request });
    cluster.wait_for(&[request]);
    let replica = cluster.replica(id);
    assert!(replica.status().base_index > Index::ZERO && replica.compaction.newest.is_none());
}

#[test]
fn c30_small_additions_end_with_the_margin() {
    let (mut cluster, [leader, a, b]) = cluster();
    let classify = |command: &[u8]| match command.len() {
        9.. => Growth::Any,
        5 => Growth::Small,
        _ => Growth::None,
    };
    cluster.call(leader, |replica| replica.set_growth_check(classify));
    for (margin, is_admitted) in [(1 << 20, true), (0, false)] {
        cluster.set_rooms_and_margin(&[(leader, AMPLE), (a, 0), (b, 0)], Some(margin));
        assert_eq!([100, 5, 4].map(|bytes| cluster.write(a, bytes).is_ok()), [false, is_admitted, true]);
    }
}

#[test]
fn c30_one_full_disk_is_no_majority_even_if_another_node_is_silent() {
    let (mut cluster, [leader, a, b]) = cluster();
    cluster.set_rooms(&[(leader, AMPLE), (a, 0)]);
    assert_eq!(cluster.replica(leader).majority_room(), Some(AMPLE));
    cluster.set_rooms(&[(b, 9)]);
    assert_eq!(cluster.replica(leader).majority_room(), Some(9));
}

/// A member at its reserve.
const FULL: NodeId = NodeId(3);

thread_local! {
    /// The last entry that [`FULL`] has room for.
    static LAST_STORED: Cell<Index> = const { Cell::new(Index::ZERO) };
}

/// Starts a cluster in which [`FULL`] has just installed a snapshot of 100 writes, and returns it with its leader.
fn cluster_after_snapshot() -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3, true, 1, |options| {
        small_log(options);
        options.log_bytes_max = 1 << 30;
        options.raft.append_bytes_max = 1;
    });
    cluster.stop(FULL);
    let leader = cluster.elect();
    cluster.run_for(2 * SECOND);
    write_one_by_one(&mut cluster, leader, 100);
    cluster.lost = |message| match &message.body {
        Body::AppendEntries { prev_log_index, entries, .. } => {
            message.to == FULL && !entries.is_empty() && *prev_log_index >= LAST_STORED.get()
        }
        _ => false,
    };
    LAST_STORED.set(Index::ZERO);
    cluster.start(FULL);
    assert!(cluster.run_until(10 * SECOND, |cluster| !cluster.list(FULL).is_empty()));
    cluster.delivered.clear();
    (cluster, leader)
}

impl Cluster {
    /// Compacts the leader's log after three seconds in which [`FULL`] has no room.
    fn outgrow_full(&mut self, leader: NodeId) {
        self.set_rooms(&[(NodeId(1), AMPLE), (NodeId(2), AMPLE), (FULL, 0)]);
        self.run_for(3 * SECOND);
        write_one_by_one(self, leader, 30);
    }
}

#[test]
fn c07_c30_log_is_not_kept_for_a_peer_that_has_no_room_for_it() {
    let (mut cluster, leader) = cluster_after_snapshot();
    (0..10).for_each(|_| cluster.outgrow_full(leader));
    assert!(cluster.has_sent_snapshot() && cluster.list(FULL).len() > 100);
}

#[test]
fn c07_c30_log_is_kept_for_a_peer_at_its_reserve_while_it_advances() {
    let (mut cluster, leader) = cluster_after_snapshot();
    for _ in 0..10 {
        cluster.outgrow_full(leader);
        let known = cluster.replica(FULL).status().last_index;
        LAST_STORED.set(known.next());
        assert!(cluster.run_until(10 * SECOND, |cluster| cluster.replica(FULL).status().last_index > known));
    }
    assert!(!cluster.has_sent_snapshot());
}
