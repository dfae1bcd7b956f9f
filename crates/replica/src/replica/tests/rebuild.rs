//! Rebuilding a damaged state without a restart (C31).

use coracle_core::{EntryBatch, FORMAT_MAX};
use coracle_storage::{
    Applied, Health, MachineRoles, Rebuild, Rebuildable, SnapshotReader, SnapshotSource, StateMachine, StorageError,
};

use super::*;
use crate::testing::{Build, Disk, List};

/// Query that finds damage in the storage.
const DAMAGED: &str = "damaged";
/// Query that damages the storage, which only a health check notices.
const ROTS: &str = "rots";
/// Query that silently adds a wrong number to the state.
const DIVERGES: &str = "diverges";
/// Query that finds the state wrong, although the storage is fine.
const OUTVOTED: &str = "outvoted";
/// Query that permits giving up the state.
const PERMITTED: &str = "permitted";

/// List that supports rebuilds, and breaks on request.
struct Fragile {
    list: List,
    disk: Option<Disk>,
    is_storage_damaged: bool,
    is_permitted: bool,
}

impl StateMachine for Fragile {
    fn applied(&self) -> Applied {
        self.list.applied()
    }
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<(), StorageError> {
        self.check_health().and_then(|()| self.list.apply(entries, replies))
    }
    fn query(&mut self, query: &[u8]) -> Result<Bytes, StorageError> {
        let query = str::from_utf8(query).unwrap();
        self.is_storage_damaged |= query == DAMAGED || query == ROTS;
        self.is_permitted |= query == PERMITTED;
        if query == DIVERGES {
            let wrong = [&self.list.query(&[])?[..], &[0xff; 8]].concat();
            self.list.install(self.list.applied().applied, &mut &wrong[..])?;
        }
        match query {
            DAMAGED | OUTVOTED => Err(StorageError::damaged("the list", query)),
            _ => self.list.query(&[]),
        }
    }
    fn flush(&mut self) -> Result<Index, StorageError> {
        self.list.flush()
    }
    fn is_durable(&self) -> bool {
        self.list.is_durable()
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, StorageError> {
        self.list.snapshot()
    }
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<(), StorageError> {
        self.list.install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl Fragile {
    fn check_health(&self) -> Result<(), StorageError> {
        if self.is_storage_damaged { Err(StorageError::damaged("the list", DAMAGED)) } else { Ok(()) }
    }
}

impl MachineRoles for Fragile {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        Some(self)
    }
}

impl Rebuildable for Fragile {
    fn rebuild(&mut self) -> Rebuild {
        if self.is_storage_damaged { Rebuild::WithOwnSnapshots } else { Rebuild::WithoutOwnSnapshots }
    }

    fn maintain(&mut self) -> Result<Health, StorageError> {
        self.check_health()?;
        Ok(if std::mem::take(&mut self.is_permitted) { Health::MayDiscard } else { Health::Fine })
    }

    fn set_aside(&mut self, _: &str, _: Index) -> Result<(), StorageError> {
        self.disk.iter().for_each(|disk| *disk.lock() = Default::default());
        (self.list, self.is_storage_damaged) = (List::new(self.disk.clone()), false);
        Ok(())
    }
}

/// Returns a cluster that has applied 50 commands, and its leader.
fn filled(count: u64, is_durable: bool, configure: fn(&mut ReplicaOptions)) -> (Cluster, NodeId) {
    let open = |disk: Option<Disk>| -> Box<dyn StateMachine> {
        Box::new(Fragile { list: List::new(disk.clone()), disk, is_storage_damaged: false, is_permitted: false })
    };
    let build = Build { configure, open, clock_offset: |_, _| Duration::ZERO, format: FORMAT_MAX };
    let mut cluster = Cluster::with_build(count, is_durable, 61, build);
    let leader = cluster.elect();
    write_one_by_one(&mut cluster, leader, 50);
    cluster.run_for(SECOND);
    (cluster, leader)
}

impl Cluster {
    /// Sends one of the special queries, and returns its outcome.
    fn provoke(&mut self, id: NodeId, query: &'static str) -> Result<(), RequestError> {
        let request = RequestId(1000 + self.replies().len() as u64);
        self.input(id, Input::Query { request, query: query.into(), consistency: Consistency::Stale });
        self.wait_for(&[request]);
        self.reply(request).unwrap().clone().map(drop)
    }

    fn snapshot(&mut self, id: NodeId) {
        let request = RequestId(1000 + self.replies().len() as u64);
        self.input(id, Input::TakeSnapshot { request });
        self.wait_for(&[request]);
    }

    fn await_rebuild(&mut self, id: NodeId) {
        let is_rebuilt = self.run_until(30 * SECOND, |cluster| cluster.replica(id).state_damage().is_none());
        assert!(is_rebuilt && self.fatal(id).is_none(), "{:?}", self.fatal(id));
        assert_eq!(self.list(id), (1..=50).collect::<Vec<_>>());
    }
}

#[test]
fn c31_damaged_leader_hands_over_and_gets_a_snapshot() {
    for is_durable in [false, true] {
        let (mut cluster, leader) = filled(3, is_durable, small_log);
        let term = cluster.replica(leader).raft().term();
        let outcome = cluster.provoke(leader, OUTVOTED);
        assert_eq!(outcome, Err(RequestError::Rejected(RejectReason::NotLeader { leader: None })));
        cluster.await_rebuild(leader);
        assert!(cluster.has_sent_snapshot());
        let successor = cluster.leader().unwrap();
        assert_ne!(successor, leader);
        assert_eq!(cluster.replica(successor).raft().term(), term.next(), "the handover takes one election");
        assert!(cluster.is_idle(leader));
    }
}

#[test]
fn c31_single_node_rebuilds_from_its_log_or_its_snapshot() {
    for configure in [defaults, small_log] {
        for is_durable in [false, true] {
            let (mut cluster, id) = filled(1, is_durable, configure);
            if cluster.log(id).base().index > Index::ZERO {
                cluster.snapshot(id);
            }
            assert!(cluster.provoke(id, DAMAGED).is_err());
            cluster.await_rebuild(id);
            write_one_by_one(&mut cluster, id, 1);
        }
    }
}

#[test]
fn c31_storage_damage_is_repaired_from_the_own_snapshot_when_a_check_finds_it() {
    let (mut cluster, leader) = filled(3, false, small_log);
    let follower = cluster.other_than(leader);
    cluster.provoke(follower, ROTS).unwrap();
    cluster.call(follower, crate::Replica::check_state);
    cluster.run_for(SECOND);
    cluster.await_rebuild(follower);
    assert!(!cluster.has_sent_snapshot());
    write_one_by_one(&mut cluster, leader, 1);
    cluster.run_for(SECOND);
    assert_eq!(cluster.list(follower).len(), 51);
}

#[test]
fn c31_snapshot_of_a_diverged_state_is_not_reused_even_after_a_restart() {
    for is_durable in [false, true] {
        let (mut cluster, leader) = filled(3, is_durable, small_log);
        let follower = cluster.other_than(leader);
        cluster.provoke(follower, DIVERGES).unwrap();
        cluster.snapshot(follower);
        cluster.isolate(follower);
        assert!(cluster.provoke(follower, OUTVOTED).is_err());
        assert!(cluster.provoke(follower, "").is_err(), "the empty state answered a stale read");
        cluster.stop(follower);
        cluster.start(follower);
        cluster.cut.clear();
        cluster.run_for(10 * SECOND);
        cluster.await_rebuild(follower);
    }
}

#[test]
fn c35_giving_up_a_state_is_not_damage_however_often_it_happens() {
    let (mut cluster, leader) = filled(3, true, small_log);
    let follower = cluster.other_than(leader);
    for _ in 0..5 {
        cluster.provoke(follower, PERMITTED).unwrap();
        cluster.delivered.clear();
        cluster.isolate(follower);
        cluster.call(follower, crate::Replica::check_state);
        assert!(cluster.run_until(SECOND, |cluster| cluster.replica(follower).is_rebuilding()));
        assert_eq!(cluster.replica(follower).state_damage(), None);
        cluster.cut.clear();
        assert!(cluster.run_until(30 * SECOND, |cluster| !cluster.replica(follower).is_rebuilding()));
        assert!(cluster.has_sent_snapshot());
        cluster.await_rebuild(follower);
    }
}

#[test]
fn c31_rebuilding_node_still_votes() {
    let (mut cluster, leader) = filled(3, true, small_log);
    let follower = cluster.other_than(leader);
    cluster.stop(leader);
    assert!(cluster.provoke(follower, DAMAGED).is_err());
    cluster.await_rebuild(follower);
    assert_eq!(cluster.leader(), Some(NodeId(6 - leader.0 - follower.0)));
}

#[test]
fn c31_node_without_a_source_stops_and_names_the_next_step() {
    let (mut cluster, id) = filled(1, true, small_log);
    assert!(cluster.provoke(id, DAMAGED).is_err());
    assert!(cluster.fatal(id).is_some_and(|what| what.ends_with("restore a backup")), "{:?}", cluster.fatal(id));
    assert_eq!(cluster.list(id).len(), 50, "the only copy stays in place");

    let (mut cluster, _) = filled(3, true, small_log);
    let all = [1, 2, 3].map(NodeId);
    cluster.lost = |message| matches!(message.body, Body::InstallSnapshot(_));
    for id in all {
        assert!(cluster.provoke(id, OUTVOTED).is_err());
    }
    cluster.lost = |_| false;
    assert!(cluster.run_until(600 * SECOND, |cluster| all.iter().all(|id| cluster.fatal(*id).is_some())));
    assert!(all.iter().all(|id| cluster.fatal(*id).unwrap().contains("no healthy peer")));
}

#[test]
fn c31_damage_that_keeps_returning_stops_the_node() {
    let (mut cluster, id) = filled(1, true, defaults);
    for pause in [0, 0, 3601, 0, 0, 0] {
        assert!(cluster.provoke(id, DAMAGED).is_err());
        cluster.await_rebuild(id);
        cluster.now = cluster.now.plus(pause * SECOND);
    }
    assert!(cluster.provoke(id, DAMAGED).is_err());
    assert!(cluster.fatal(id).is_some_and(|what| what.contains("3 times in a row")), "{:?}", cluster.fatal(id));
}
