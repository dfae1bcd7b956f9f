//! Tests replica comparison on state machines that share a log.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{
    ClusterFormat, Config, Entry, EntryBatch, EntryKind, Index, LogTime, MemberRole, Membership, NodeId, Progress,
    Raft, Recovered, Role, Status, Term, Time,
};
use coracle_storage::{KvOp, KvStore, Rebuildable, StateMachine};

use coracle_kv::{Error, IdempotencyKey, Op, Revision, SessionId, SessionLimits, Txn, UserId, WriteRequest};
use coracle_tables::comparison::{
    Standing::{Agrees, Differs, Missing, Rebuilds, Undecided},
    *,
};

use crate::{
    BackupCopy, LevelMachine, LevelOptions,
    command::{
        Command, Query, decode_reply, encode_command, encode_ordered, encode_query, encode_query_of, encode_update,
    },
    map_store::MapStore,
};

const INTERVAL: Duration = Duration::from_secs(60);

fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(NodeId)).with_format(9)
}

/// Runs a round in which node `n` reports `digests[n - 1]`. 0 is no report, and the hundreds are the hash version.
fn judge(table: &mut Rounds, membership: &Membership, leader: u64, trusts: bool, digests: &[u32]) -> Comparison {
    let round = table.last_round() + 10;
    let mut apply = |message| table.apply(round, LogTime::ZERO, message, ClusterFormat::at_most(membership.format));
    apply(Message::Start(Trigger::Operator { trusts_majority: trusts }));
    for (node, digest) in (1..).zip(digests).filter(|(_, digest)| **digest > 0) {
        let hash = Some(StateHash::new(digest / 100, u128::from(*digest)));
        apply(Message::Report { round, node, report: Report { hash, copy: node } });
    }
    let condemned = apply(Message::Finish { round, leader, members: Member::all(membership) });
    let comparison = table.last.clone().unwrap();
    let rebuilt = comparison.replicas.iter().find(|replica| replica.standing == Rebuilds);
    assert_eq!(condemned, rebuilt.map(|replica| (replica.id, replica.id)));
    comparison
}

/// Returns a table after a comparison in which all members agreed.
fn confirmed(membership: &Membership) -> Rounds {
    let mut table = Rounds::default();
    assert_eq!(judge(&mut table, membership, 1, false, &vec![1; membership.nodes.len()]).verdict, Verdict::Agreed);
    table
}

fn summary(comparison: &Comparison) -> (Verdict, Vec<Standing>) {
    (comparison.verdict, comparison.replicas.iter().map(|replica| replica.standing).collect())
}

#[test]
fn c29_only_a_majority_of_voters_with_equal_hash_versions_condemns_a_replica() {
    let mut learners = voters(4);
    learners.nodes[2..].iter_mut().for_each(|node| node.role = MemberRole::Learner);
    let mut joint = voters(5);
    joint.outgoing = vec![NodeId(1), NodeId(2), NodeId(3)];
    joint.nodes[..2].iter_mut().for_each(|node| node.role = MemberRole::Retiring);
    let cases: [(&Membership, &[u32], Verdict, &[Standing]); 10] = [
        (&voters(3), &[1, 1, 2], Verdict::Rebuilding, &[Agrees, Agrees, Rebuilds]),
        (&voters(3), &[1, 1, 0], Verdict::Incomplete, &[Agrees, Agrees, Missing]),
        (&voters(3), &[1, 0, 0], Verdict::Incomplete, &[Undecided, Missing, Missing]),
        (&voters(3), &[1, 0, 2], Verdict::NoMajority, &[Differs, Missing, Differs]),
        (&voters(3), &[1, 1, 102], Verdict::Incomplete, &[Agrees, Agrees, Undecided]),
        (&voters(4), &[1, 1, 2, 2], Verdict::NoMajority, &[Differs; 4]),
        (&learners, &[1, 2, 1, 1], Verdict::NoMajority, &[Differs; 4]),
        (&learners, &[1, 1, 2, 1], Verdict::Rebuilding, &[Agrees, Agrees, Rebuilds, Agrees]),
        (&joint, &[2, 2, 1, 1, 1], Verdict::NoMajority, &[Differs; 5]),
        (&joint, &[1, 2, 1, 1, 0], Verdict::Rebuilding, &[Agrees, Rebuilds, Agrees, Agrees, Missing]),
    ];
    for (membership, digests, verdict, standings) in cases {
        let comparison = judge(&mut confirmed(membership), membership, 1, false, digests);
        assert_eq!(summary(&comparison), (verdict, standings.to_vec()), "{digests:?}");
    }
}

#[test]
fn c29_disagreement_in_the_first_comparison_waits_for_the_operator() {
    // A replica that misses the first comparison may still be the only healthy one.
    for first in [[1, 1, 2], [1, 1, 0]] {
        let mut table = Rounds::default();
        let members = voters(3);
        assert_ne!(judge(&mut table, &members, 1, false, &first).verdict, Verdict::Rebuilding);
        assert_eq!(judge(&mut table, &members, 1, false, &[1, 1, 2]).verdict, Verdict::Unconfirmed);
        assert_eq!(judge(&mut table, &members, 1, false, &[1, 1, 0]).suspects, [3], "the alarm stays");
        assert_eq!(judge(&mut table, &members, 1, true, &[1, 1, 2]).verdict, Verdict::Rebuilding);
        assert!(judge(&mut table, &members, 1, false, &[1, 1, 1]).suspects.is_empty());
    }
}

#[test]
fn c29_tie_is_broken_only_by_a_replica_that_has_kept_its_own_state() {
    for (copy, verdict) in [(3, Verdict::Rebuilding), (33, Verdict::Unconfirmed)] {
        let members = voters(3);
        let mut table = confirmed(&members);
        assert_eq!(judge(&mut table, &members, 1, false, &[1, 2, 0]).verdict, Verdict::NoMajority);
        let round = table.newest_round() + 10;
        let report = Report { hash: Some(StateHash::new(0, 1)), copy };
        table.apply(
            round,
            LogTime::ZERO,
            Message::Start(Trigger::Operator { trusts_majority: false }),
            ClusterFormat::V0_2_0,
        );
        table.apply(round, LogTime::ZERO, Message::Report { round, node: 3, report }, ClusterFormat::V0_2_0);
        assert_eq!(judge(&mut table, &members, 1, false, &[1, 2, 0]).verdict, verdict);
    }
}

#[test]
fn c29_suspect_that_has_spread_its_state_does_not_overwrite_the_last_healthy_copy() {
    // Released formats must replay with their own verdict.
    let fixed = ClusterFormat::V0_2_0.number();
    for (format, is_absent, verdict) in
        [(19, false, Verdict::Rebuilding), (fixed, false, Verdict::Unconfirmed), (fixed, true, Verdict::Unconfirmed)]
    {
        let members = voters(3).with_format(format);
        let mut table = Rounds::default();
        assert_eq!(judge(&mut table, &members, 2, false, &[2, 1, 1]).suspects, [1]);
        // Node 3 has installed the suspect's snapshot, so it has another copy.
        let round = table.newest_round() + 10;
        let report = Report { hash: Some(StateHash::new(0, 2)), copy: 33 };
        for message in
            [Message::Start(Trigger::Operator { trusts_majority: false }), Message::Report { round, node: 3, report }]
        {
            table.apply(round, LogTime::ZERO, message, ClusterFormat::at_most(format));
        }
        if is_absent {
            assert_eq!(judge(&mut table, &members, 1, false, &[2, 0, 0]).verdict, Verdict::Incomplete);
        }
        assert_eq!(judge(&mut table, &members, 1, false, &[2, 1, 2]).verdict, verdict);
    }
}

#[test]
fn c29_only_voter_does_not_overwrite_the_learners_unless_the_operator_trusts_it() {
    let mut members = voters(3).with_format(ClusterFormat::V0_2_0.number());
    let mut table = confirmed(&members);
    members.nodes[1..].iter_mut().for_each(|node| node.role = MemberRole::Learner);
    assert_eq!(judge(&mut table, &members, 1, false, &[2, 1, 1]).verdict, Verdict::Unconfirmed);
    assert_eq!(judge(&mut table, &members, 1, false, &[2, 1, 1]).verdict, Verdict::Unconfirmed);
    assert_eq!(judge(&mut table, &members, 1, true, &[2, 1, 1]).verdict, Verdict::Rebuilding);
}

#[test]
fn c29_replicas_are_rebuilt_one_at_a_time_and_the_leader_first() {
    let members = voters(5);
    let mut table = confirmed(&members);
    let mut next = |leader, digests: [u32; 5]| summary(&judge(&mut table, &members, leader, false, &digests));
    assert_eq!(next(5, [1, 1, 1, 2, 3]), (Verdict::Rebuilding, vec![Agrees, Agrees, Agrees, Differs, Rebuilds]));
    assert_eq!(next(1, [1, 1, 1, 2, 0]), (Verdict::Deferred, vec![Agrees, Agrees, Agrees, Differs, Missing]));
    assert_eq!(next(1, [1, 1, 1, 2, 1]), (Verdict::Rebuilding, vec![Agrees, Agrees, Agrees, Rebuilds, Agrees]));
}

#[test]
fn c29_rebuilds_that_do_not_help_are_not_repeated_forever() {
    let members = voters(3);
    let mut table = confirmed(&members);
    for _ in 0..REBUILDS_MAX {
        assert_eq!(judge(&mut table, &members, 1, false, &[1, 1, 2]).verdict, Verdict::Rebuilding);
    }
    assert_eq!(judge(&mut table, &members, 1, false, &[1, 1, 2]).verdict, Verdict::RebuildFailed);
    assert!(judge(&mut table, &voters(2), 1, false, &[1, 1]).suspects.is_empty(), "the replica has left");
}

struct Replica {
    id: u64,
    store: Arc<MapStore>,
    machine: LevelMachine,
    comparer: Comparer,
    is_up: bool,
    /// Whether the machine has failed with a verdict.
    is_condemned: bool,
}

/// Three replicas. The first is the leader.
struct Group {
    log: Vec<Entry>,
    replicas: Vec<Replica>,
    now: Time,
}

impl Replica {
    fn open(id: u64, store: Arc<MapStore>, now: Time) -> Replica {
        let machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
        machine.comparisons().attach(NodeId(id), now.0);
        let mut options = ComparerOptions::default();
        options.interval = Some(INTERVAL);
        let comparer = Comparer::new(machine.comparisons(), options, now);
        Replica { id, store, machine, comparer, is_up: true, is_condemned: false }
    }

    /// Applies the remaining entries, with a different batch size on each replica.
    fn catch_up(&mut self, log: &[Entry]) {
        for batch in log[self.machine.applied().applied.0 as usize..].chunks([1, 3, 100][self.id as usize - 1]) {
            if self.is_up && !self.is_condemned {
                let run = EntryBatch::new(self.machine.applied().applied.next(), Term(1), batch.to_vec());
                self.is_condemned = self.machine.apply(&[run], &mut Vec::new()).is_err();
            }
        }
    }

    fn snapshot(&mut self) -> Vec<u8> {
        let mut source = self.machine.snapshot().unwrap();
        std::iter::from_fn(|| source.read(1 << 20).unwrap()).flatten().collect()
    }
}

impl Group {
    fn new() -> Group {
        let replicas = (1..=3).map(|id| Replica::open(id, Arc::new(MapStore::new()), Time::ZERO)).collect();
        let log = vec![Entry { kind: EntryKind::Membership, data: voters(3).encode() }];
        let mut group = Group { log, replicas, now: Time::ZERO };
        group.append([put("a", None), put("b", None)]);
        group
    }

    fn append(&mut self, commands: impl IntoIterator<Item = Bytes>) {
        self.log.extend(commands.into_iter().map(Entry::command));
        self.replicas.iter_mut().for_each(|replica| replica.catch_up(&self.log));
    }

    fn status(&self, id: u64) -> Status {
        let raft = Raft::new(Config::new(NodeId(id), 0), Recovered::founded(voters(3)), Time::ZERO).unwrap();
        let match_index = Index::ZERO;
        let next_index = Index::ZERO;
        let progress = |it: &Replica| Progress {
            id: NodeId(it.id),
            match_index,
            next_index,
            is_active: it.is_up,
            is_installing: false,
        };
        let role = if id == 1 { Role::Leader } else { Role::Follower };
        Status { role, leader: Some(NodeId(1)), peers: self.replicas.iter().map(progress).collect(), ..raft.status() }
    }

    /// Drives the comparers for a while. Returns the leader's newest verdict.
    fn run(&mut self, duration: Duration) -> Option<Comparison> {
        for _ in 0..duration.as_secs() {
            self.now = self.now.plus(Duration::from_secs(1));
            for at in 0..3 {
                let status = self.status(at as u64 + 1);
                let replica = &mut self.replicas[at];
                if replica.is_up && !replica.is_condemned {
                    // Damage that hashing finds surfaces in `apply`.
                    let _ = replica.machine.comparisons().hash_piece();
                    let command = replica.comparer.poll(self.now, &status);
                    self.append(command);
                }
            }
        }
        self.replicas[0].machine.comparisons().latest()
    }

    fn verify(&mut self) -> (Verdict, Vec<Standing>) {
        self.append([encode_comparison_start(false)]);
        summary(&self.run(Duration::from_secs(20)).unwrap())
    }

    fn restart(&mut self, at: usize, store: Arc<MapStore>) {
        self.now = self.now.plus(Duration::from_secs(1));
        self.replicas[at] = Replica::open(at as u64 + 1, store, self.now);
        self.append([]);
    }

    fn tamper(&self, at: usize, change: KvOp) {
        let replica = &self.replicas[at];
        replica.store.write(vec![change], replica.machine.applied().applied).unwrap();
    }
}

fn put(key: &'static str, once: Option<IdempotencyKey>) -> Bytes {
    encode_command(&Command::Txn { txn: Txn { ops: vec![Op::Put { key: key.into(), value: "v".into() }] }, once })
}

#[test]
fn c29_hash_ignores_batching_local_pins_snapshots_and_later_writes() {
    let mut group = Group::new();
    group.replicas[1].machine.query(&encode_query(&Query::Hold)).unwrap();
    let session = SessionId(group.log.len() as u64 + 1);
    let pin = encode_update(&WriteRequest::Pin { hold: INTERVAL, revision: None }, None);
    group.append([encode_command(&Command::OpenSession { limits: SessionLimits::default() }), put("b", None), pin]);
    let writes =
        |from: u64| (from..from + 7).map(|sequence| put("a", Some(IdempotencyKey { session, sequence, floor: 0 })));
    group.append(writes(1));
    let snapshot = group.replicas[0].snapshot();
    group.replicas[2].machine.install(Index(group.log.len() as u64), &mut &snapshot[..]).unwrap();
    // The start entry falls mid-batch.
    group.append(writes(8).chain([encode_comparison_start(false), put("b", None), put("c", None)]).chain(writes(15)));
    group.run(Duration::from_secs(1));
    group.append(writes(22));
    assert_eq!(group.run(Duration::from_secs(20)).unwrap().verdict, Verdict::Agreed);
}

#[test]
fn hash_and_commands_keep_their_encoding() {
    let mut group = Group::new();
    group.verify();
    let hash = group.run(Duration::ZERO).unwrap().replicas[0].hash.unwrap();
    assert_eq!((hash.version, hash.to_string().as_str()), (1, "e12d532aaf409f48e0c2a51af25a542e"));
    assert_eq!(encode_comparison_start(true)[..], *b"\x06\0\0\0\0\x01\0\0\0\x01");
    assert_eq!(crc32fast::hash(&group.replicas[0].store.get(b"v").unwrap().unwrap()), 0x496a_f19d);
    assert!(group.log.iter().skip(1).all(|entry| LevelMachine::is_command(&entry.data)));
}

#[test]
fn c29_verdict_survives_a_crash_and_spares_the_rebuilt_replica() {
    let mut group = Group::new();
    assert_eq!(group.verify().0, Verdict::Agreed);
    group.tamper(2, KvOp::Delete("da".into()));
    assert_eq!(group.verify(), (Verdict::Rebuilding, vec![Agrees, Agrees, Rebuilds]));
    let condemned = |group: &Group| group.replicas.iter().map(|replica| replica.is_condemned).collect::<Vec<_>>();
    assert_eq!(condemned(&group), [false, false, true]);
    group.restart(2, group.replicas[2].store.clone());
    assert_eq!(condemned(&group), [false, false, true]);
    assert_eq!(group.replicas[2].machine.rebuild(), coracle_storage::Rebuild::WithoutOwnSnapshots);
    group.restart(2, Arc::new(MapStore::new()));
    let follow_up = group.run(Duration::from_secs(20)).unwrap();
    assert_eq!((follow_up.verdict, follow_up.suspects, condemned(&group)), (Verdict::Agreed, vec![], vec![false; 3]));
}

#[test]
fn c29_replica_that_is_down_restarts_or_installs_a_snapshot_is_only_missing() {
    let mut group = Group::new();
    group.verify();
    for case in 0..3 {
        group.append([encode_comparison_start(false)]);
        let index = Index(group.log.len() as u64);
        let snapshot = group.replicas[0].snapshot();
        match case {
            0 => group.restart(2, group.replicas[2].store.clone()),
            1 => group.replicas[2].machine.install(index, &mut &snapshot[..]).unwrap(),
            _ => group.replicas[2].is_up = false,
        }
        let comparison = group.run(Duration::from_secs(10)).unwrap();
        assert_eq!(summary(&comparison), (Verdict::Incomplete, vec![Agrees, Agrees, Missing]), "case {case}");
        assert_eq!((comparison.revision.0, comparison.suspects), (index.0, vec![]));
    }
    // A member that answers heartbeats but never reports delays the verdict for a limited time.
    (group.replicas[2].is_up, group.replicas[2].is_condemned) = (true, true);
    group.append([encode_comparison_start(false)]);
    let index = group.log.len() as u64;
    assert_eq!(group.run(Duration::from_secs(55)).unwrap().revision.0, index);
}

#[test]
fn idle_cluster_compares_only_after_a_write_or_a_restart() {
    let mut group = Group::new();
    assert_eq!(group.run(INTERVAL / 2), None);
    for change in 0..3 {
        let before = group.log.len();
        match change {
            0 => {}
            1 => group.append([put("c", None)]),
            _ => group.restart(2, group.replicas[2].store.clone()),
        }
        let comparison = group.run(INTERVAL * 5).unwrap();
        assert!(comparison.verdict == Verdict::Agreed && comparison.revision.0 > before as u64);
        assert_eq!(group.log.len() - before, 5 + usize::from(change == 1), "one start, three reports, one verdict");
    }
}

const MINUTE: Duration = Duration::from_secs(60);

impl Group {
    fn with_default_options() -> Group {
        let mut group = Group::new();
        (0..3).for_each(|at| group.restart_with_default_options(at));
        group
    }

    fn restart_with_default_options(&mut self, at: usize) {
        self.restart(at, self.replicas[at].store.clone());
        let replica = &mut self.replicas[at];
        replica.comparer = Comparer::new(replica.machine.comparisons(), ComparerOptions::default(), self.now);
    }

    /// Drives the comparers for some minutes. Returns the verdicts that were reached meanwhile.
    fn verdicts(&mut self, minutes: usize) -> Vec<Verdict> {
        let mut last = self.run(Duration::ZERO);
        let mut next = || self.run(MINUTE).filter(|latest| last.replace(latest.clone()).as_ref() != Some(latest));
        (0..minutes).filter_map(|_| next()).map(|comparison| comparison.verdict).collect()
    }
}

#[test]
fn c29_replicas_are_compared_once_soon_after_a_start_or_a_rolling_restart() {
    let mut group = Group::with_default_options();
    assert_eq!((group.verdicts(4), group.verdicts(2)), (vec![], vec![Verdict::Agreed]));
    group.append([put("c", None)]);
    assert_eq!(group.verdicts(20), []);
    for at in [2, 1, 0] {
        group.restart_with_default_options(at);
        assert_eq!(group.verdicts(1), []);
    }
    assert_eq!((group.verdicts(3), group.verdicts(70)), (vec![Verdict::Agreed], vec![]));
}

#[test]
fn c29_replica_that_misses_its_first_comparison_waits_for_the_interval() {
    let mut group = Group::with_default_options();
    assert_eq!(group.verdicts(6), [Verdict::Agreed]);
    group.restart_with_default_options(2);
    let before = group.log.len();
    for _ in 0..360 {
        if group.log.len() == before {
            group.run(Duration::from_secs(1));
        }
    }
    let snapshot = group.replicas[0].snapshot();
    group.replicas[2].machine.install(Index(group.log.len() as u64), &mut &snapshot[..]).unwrap();
    assert_eq!((group.verdicts(55), group.verdicts(10)), (vec![Verdict::Incomplete], vec![Verdict::Agreed]));
}

#[test]
fn damage_found_while_hashing_stops_the_replica() {
    let mut group = Group::new();
    group.tamper(1, KvOp::Put("da".into(), "garbage".into()));
    assert_eq!(group.verify(), (Verdict::Incomplete, vec![Agrees, Missing, Agrees]));
    assert!(group.replicas[1].is_condemned);
}

#[test]
fn dropped_machine_releases_its_store_while_hashing() {
    let mut group = Group::new();
    group.append([encode_comparison_start(false)]);
    let Replica { store, machine, .. } = group.replicas.remove(0);
    let feed = machine.comparisons();
    assert_eq!(feed.hashing(), Some(Pace::Full));
    drop(machine);
    assert_eq!((Arc::strong_count(&store), feed.hashing()), (1, None));
}

#[test]
fn c26_comparison_commands_need_format_9_and_no_client_envelope() {
    let start = encode_comparison_start(false);
    let of_user = [&encode_query_of(UserId::ANYONE, &Query::Hold)[..9], &start].concat();
    let session = encode_command(&Command::OpenSession { limits: SessionLimits::default() });
    let write = put("a", Some(IdempotencyKey { session: SessionId(2), sequence: 1, floor: 0 }));
    for (format, command) in [(3, start.clone()), (9, of_user.into()), (9, encode_ordered(SessionId(2), 1, &start))] {
        let mut replica = Replica::open(1, Arc::new(MapStore::new()), Time::ZERO);
        let switch = Entry { kind: EntryKind::Membership, data: voters(3).with_format(format).encode() };
        let entries = [switch].into_iter().chain([session.clone(), write.clone(), command].map(Entry::command));
        let mut replies = Vec::new();
        replica
            .machine
            .apply(&[EntryBatch::new(Index(1), Term(1), entries.collect::<Vec<_>>())], &mut replies)
            .unwrap();
        let refusal = Error::Protocol("invalid command: it has version 6, expected 1".to_owned());
        assert_eq!(decode_reply(&replies[2]), Err(refusal));
        assert_eq!((replica.store.get(b"v").unwrap(), replica.machine.comparisons().hashing()), (None, None));
    }
}

#[test]
fn restored_cluster_starts_without_comparisons() {
    let mut group = Group::new();
    group.verify();
    let backup = group.replicas[0].snapshot();
    let mut restored = Vec::new();
    let write = |piece: &[u8]| {
        restored.extend_from_slice(piece);
        Ok(())
    };
    BackupCopy::open(&mut &backup[..]).unwrap().write(Revision(100), write).unwrap();
    let mut replica = Replica::open(1, Arc::new(MapStore::new()), Time::ZERO);
    replica.machine.install(Index(100), &mut &restored[..]).unwrap();
    assert_eq!(replica.machine.comparisons().latest(), None);
}
