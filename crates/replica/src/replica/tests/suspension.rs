//! Replicas whose state machine cannot continue (C20).

use std::cell::Cell;

use coracle_core::{EntryBatch, FORMAT_MAX};
use coracle_storage::{Applied, MachineRoles, SnapshotReader, SnapshotSource, StateMachine, StorageError};

use super::*;
use crate::testing::{Build, Disk, List};

/// The number of commands that an old release can hold.
const CAPACITY: usize = 5;
const REASON: &str = "upgrade this node";

thread_local! {
    /// Whether the next node that starts runs the old release.
    static IS_OLD: Cell<bool> = const { Cell::new(false) };
}

/// A list that suspends its replica beyond [`CAPACITY`], after it has changed its state.
struct Old {
    list: List,
    is_suspended: bool,
}

impl Old {
    fn list(&mut self) -> &mut List {
        assert!(!self.is_suspended, "a suspended state machine was called");
        &mut self.list
    }

    fn check(&mut self) -> Result<(), StorageError> {
        self.is_suspended = self.list.query(&[])?.len() > 8 * CAPACITY;
        if self.is_suspended { Err(StorageError::Suspended(REASON.to_owned())) } else { Ok(()) }
    }
}

impl StateMachine for Old {
    fn applied(&self) -> Applied {
        self.list.applied()
    }
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<(), StorageError> {
        self.list().apply(entries, replies).and_then(|()| self.check())
    }
    fn query(&mut self, query: &[u8]) -> Result<Bytes, StorageError> {
        self.list().query(query)
    }
    fn flush(&mut self) -> Result<Index, StorageError> {
        self.list().flush()
    }
    fn is_durable(&self) -> bool {
        self.list.is_durable()
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, StorageError> {
        self.list().snapshot()
    }
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<(), StorageError> {
        self.list().install(index, snapshot).and_then(|()| self.check())
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

/// Returns a cluster in which the nodes in `old` run the old release, and have no room for another command.
fn filled(count: u64, is_durable: bool, configure: fn(&mut ReplicaOptions), old: &[u64]) -> (Cluster, NodeId) {
    let open = |disk: Option<Disk>| -> Box<dyn StateMachine> {
        let list = List::new(disk);
        if IS_OLD.get() { Box::new(Old { list, is_suspended: false }) } else { Box::new(list) }
    };
    let build = Build { configure, open, clock_offset: |_, _| Duration::ZERO, format: FORMAT_MAX };
    let mut cluster = Cluster::with_build(count, is_durable, 67, build);
    old.iter().for_each(|id| cluster.deploy(NodeId(*id), true));
    let leader = cluster.elect();
    write_one_by_one(&mut cluster, leader, CAPACITY);
    cluster.run_for(SECOND);
    (cluster, leader)
}

impl Cluster {
    fn deploy(&mut self, id: NodeId, is_old: bool) {
        self.stop(id);
        IS_OLD.set(is_old);
        self.start(id);
        IS_OLD.set(false);
    }

    fn lead_with(&mut self, id: NodeId) {
        if let Some(leader) = self.leader().filter(|leader| *leader != id) {
            self.input(leader, Input::Transfer { to: Some(id) });
        }
        assert!(self.run_until(30 * SECOND, |cluster| cluster.leader() == Some(id)));
        self.run_for(SECOND);
    }

    fn assert_suspended(&mut self, id: NodeId) {
        let snapshot = RequestId(1000 + self.replies().len() as u64);
        self.input(id, Input::TakeSnapshot { request: snapshot });
        let reads = [Consistency::Stale, Consistency::Linearizable].map(|consistency| self.query(id, consistency));
        let requests = [reads[0], reads[1], self.propose(id), snapshot];
        self.wait_for(&requests);
        for request in requests {
            assert_eq!(self.reply(request), Some(&Err(RequestError::Suspended(REASON.to_owned()))));
        }
        assert!(self.fatal(id).is_none() && self.is_idle(id));
    }
}

#[test]
fn c20_suspended_majority_hands_over_keeps_the_quorum_and_continues_after_the_upgrade() {
    for is_durable in [false, true] {
        let (mut cluster, _) = filled(3, is_durable, defaults, &[1, 2]);
        let upgraded = NodeId(3);
        cluster.lead_with(NodeId(1));
        let write = cluster.propose(NodeId(1));
        cluster.wait_for(&[write]);
        assert_eq!(cluster.reply(write), Some(&Err(RequestError::Unknown)));
        assert!(cluster.run_until(30 * SECOND, |cluster| cluster.leader() == Some(upgraded)));
        write_one_by_one(&mut cluster, upgraded, 3);
        cluster.run_for(SECOND);
        let expected = cluster.list(upgraded);
        assert_eq!(expected.len(), CAPACITY + 4);
        for id in [1, 2].map(NodeId) {
            cluster.assert_suspended(id);
            cluster.deploy(id, false);
            cluster.run_for(5 * SECOND);
            assert_eq!(cluster.list(id), expected);
        }
    }
}

#[test]
fn c20_suspended_node_with_the_longest_log_is_elected_to_pass_it_on() {
    let (mut cluster, _) = filled(3, false, defaults, &[1]);
    let [old, lost, behind] = [1, 2, 3].map(NodeId);
    cluster.lead_with(lost);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, lost, 3);
    cluster.run_for(SECOND);
    cluster.stop(lost);
    cluster.start(behind);
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.leader() == Some(behind)));
    write_one_by_one(&mut cluster, behind, 1);
    assert_eq!(cluster.list(behind).len(), CAPACITY + 4);
    cluster.assert_suspended(old);
}

#[test]
fn c20_suspended_node_follows_a_compacted_log_by_storing_snapshots() {
    for is_durable in [false, true] {
        let (mut cluster, _) = filled(3, is_durable, small_log, &[1]);
        let [old, leader, third] = [1, 2, 3].map(NodeId);
        cluster.lead_with(leader);
        // The first snapshot suspends the node, and the later ones find it suspended.
        for _ in 0..3 {
            cluster.isolate(old);
            // The leader keeps its log for a while after it has sent a snapshot.
            cluster.run_for(120 * SECOND);
            write_one_by_one(&mut cluster, leader, 100);
            assert!(cluster.log(leader).base().index > cluster.replica(old).raft().last_index());
            cluster.cut.clear();
            cluster.run_for(30 * SECOND);
            assert_eq!(cluster.replica(old).raft().last_index(), cluster.replica(leader).raft().last_index());
            cluster.assert_suspended(old);
        }
        cluster.stop(third);
        let write = cluster.propose(leader);
        cluster.wait_for(&[write]);
        assert!(cluster.reply(write).unwrap().is_ok());
        cluster.deploy(old, false);
        cluster.run_for(10 * SECOND);
        assert_eq!(cluster.list(old), cluster.list(leader));
    }
}

#[test]
fn c20_restart_without_a_leader_reaches_the_suspension_again() {
    let (mut cluster, _) = filled(3, false, defaults, &[1]);
    let [old, leader] = [1, 2].map(NodeId);
    cluster.lead_with(leader);
    write_one_by_one(&mut cluster, leader, 1);
    cluster.run_for(SECOND);
    cluster.isolate(old);
    cluster.deploy(old, true);
    cluster.run_for(SECOND);
    cluster.assert_suspended(old);
}
