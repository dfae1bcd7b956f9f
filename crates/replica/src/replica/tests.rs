//! Scenarios with connected replicas in memory.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use coracle_core::{Body, Forwarded, Index, Message, NodeId, RejectReason, Term};

use crate::{
    Completion, Consistency, Input, ReplicaOptions, RequestError, RequestId,
    testing::{Cluster, Faults},
};

mod compaction;
mod damaged_snapshots;
mod delay;
mod forward;
mod hibernation;
mod loaded_states;
mod log_time;
mod reads;
mod rebuild;
mod reserve;
mod runs;
mod scrub;
mod snapshot_races;
mod suspension;
mod transfers;

const SECOND: Duration = Duration::from_secs(1);

fn defaults(_: &mut ReplicaOptions) {}

fn small_log(options: &mut ReplicaOptions) {
    options.log_entries_max = 20;
    options.log_entries_kept = 5;
    options.snapshot_chunk_bytes = 64;
}

fn few_requests(options: &mut ReplicaOptions) {
    options.requests_max = 10;
}

impl Cluster {
    fn all_answered(&self, requests: &[RequestId]) -> bool {
        requests.iter().all(|request| self.reply(*request).is_some())
    }

    fn wait_for(&mut self, requests: &[RequestId]) {
        assert!(self.run_until(30 * SECOND, |cluster| cluster.all_answered(requests)), "requests without a reply");
    }

    fn other_than(&self, leader: NodeId) -> NodeId {
        if leader == NodeId(1) { NodeId(2) } else { NodeId(1) }
    }

    fn is_idle(&self, id: NodeId) -> bool {
        let replica = self.replica(id);
        replica.requests.count() == 0 && replica.requests.bytes() == 0
    }

    fn has_sent_snapshot(&self) -> bool {
        self.delivered.iter().any(|message| matches!(message.body, Body::InstallSnapshot(_)))
    }

    /// Proposes commands. No node has handled them yet when this returns.
    fn propose_many(&mut self, id: NodeId, count: usize) -> Vec<RequestId> {
        (0..count).map(|_| self.propose(id)).collect()
    }
}

#[test]
fn single_voter_answers_commands_and_queries() {
    let mut cluster = Cluster::new(1, false, 1, defaults);
    let id = cluster.elect();
    let writes = cluster.propose_many(id, 3);
    cluster.wait_for(&writes);
    let indexes: Vec<Index> =
        writes.iter().map(|write| cluster.reply(*write).unwrap().as_ref().unwrap().index).collect();
    assert_eq!(indexes, [Index(3), Index(4), Index(5)]);
    let reads = [cluster.query(id, Consistency::Linearizable), cluster.query(id, Consistency::Stale)];
    cluster.wait_for(&reads);
    for read in reads {
        let reply = cluster.reply(read).unwrap().as_ref().unwrap();
        assert_eq!(crate::testing::list_of(&reply.data), [1, 2, 3]);
        assert_eq!(reply.index, Index(5));
    }
    assert!(cluster.is_idle(id));
}

#[test]
fn every_node_accepts_commands_and_linearizable_queries() {
    let mut cluster = Cluster::new(3, false, 2, defaults);
    cluster.elect();
    for round in 1..=5 {
        let writes: Vec<RequestId> = (1..=3).flat_map(|id| cluster.propose_many(NodeId(id), 10)).collect();
        cluster.wait_for(&writes);
        assert!(writes.iter().all(|write| cluster.reply(*write).unwrap().is_ok()));
        let reads: Vec<RequestId> = (1..=3).map(|id| cluster.query(NodeId(id), Consistency::Linearizable)).collect();
        cluster.wait_for(&reads);
        for read in reads {
            let reply = cluster.reply(read).unwrap().as_ref().unwrap();
            assert_eq!(crate::testing::list_of(&reply.data).len(), round * 30);
        }
    }
    assert!((1..=3).all(|id| cluster.is_idle(NodeId(id))));
}

#[test]
fn cancelled_request_gets_no_reply() {
    let mut cluster = Cluster::new(1, false, 10, defaults);
    let id = cluster.elect();
    let cancelled = cluster.propose(id);
    let kept = cluster.propose(id);
    let read = cluster.query(id, Consistency::Linearizable);
    for request in [cancelled, read, RequestId(999)] {
        cluster.input(id, Input::Cancel { request });
    }
    cluster.wait_for(&[kept]);
    cluster.run_for(5 * SECOND);
    assert_eq!((cluster.reply(cancelled), cluster.reply(read)), (None, None));
    assert!(cluster.is_idle(id));
}

#[test]
fn requests_beyond_the_limit_are_rejected_as_busy() {
    let mut cluster = Cluster::new(3, false, 11, few_requests);
    let leader = cluster.elect();
    let follower = cluster.other_than(leader);
    for id in [leader, follower] {
        let requests = cluster.propose_many(id, 25);
        cluster.wait_for(&requests);
        let busy = Err(RequestError::Rejected(RejectReason::Busy));
        let (served, refused) = requests.split_at(10);
        assert!(served.iter().all(|request| cluster.reply(*request).unwrap().is_ok()));
        assert!(refused.iter().all(|request| *cluster.reply(*request).unwrap() == busy));
    }
}

#[test]
fn command_above_the_size_limit_is_rejected_by_leader_and_follower() {
    let mut cluster = Cluster::new(3, false, 21, |options| options.command_bytes_max = 8);
    let leader = cluster.elect();
    let follower = cluster.other_than(leader);
    for (node, request) in [(leader, RequestId(901)), (follower, RequestId(902))] {
        cluster.input(node, Input::Propose { request, command: Bytes::from_static(b"123456789") });
        let fits = cluster.propose(node);
        cluster.wait_for(&[request, fits]);
        assert_eq!(cluster.reply(request), Some(&Err(RequestError::TooLarge { max: 8, got: 9 })));
        assert!(cluster.reply(fits).unwrap().is_ok());
    }
    let term = cluster.replica(leader).status().term;
    let body = Body::Propose { nonce: 7, sequence: 1, commands: vec![Bytes::from_static(b"123456789")] };
    cluster.delivered.clear();
    cluster.input(leader, Input::Message(Message { from: follower, to: leader, term, body }));
    cluster.run_for(SECOND);
    let is_refused = |message: &Message| match &message.body {
        Body::ProposeResponse { outcomes, .. } => outcomes == &[Forwarded::Busy],
        _ => false,
    };
    assert!(cluster.delivered.iter().any(is_refused));
    assert_eq!(cluster.list(leader).len(), 2);
    assert!(cluster.is_idle(leader) && cluster.is_idle(follower));
}

#[test]
fn c18_command_is_rejected_early_without_space_and_leader() {
    let mut cluster = Cluster::new(3, false, 13, defaults);
    cluster.elect();
    cluster.full = (1..=3).map(NodeId).collect();
    for id in 1..=3 {
        cluster.propose(NodeId(id));
    }
    assert!(cluster.run_until(60 * SECOND, |cluster| {
        (1..=3).all(|id| {
            let raft = cluster.replica(NodeId(id)).raft();
            raft.is_full() && raft.leader().is_none()
        })
    }));
    let begun = cluster.now;
    let refused: Vec<RequestId> = (1..=3).map(|id| cluster.propose(NodeId(id))).collect();
    cluster.wait_for(&refused);
    for request in refused {
        assert_eq!(cluster.reply(request), Some(&Err(RequestError::Rejected(RejectReason::NoSpace))));
    }
    assert!(cluster.now.since(begun) < 2 * SECOND, "{:?}", cluster.now.since(begun));
    cluster.full.clear();
    cluster.elect();
    let write = cluster.propose(NodeId(1));
    cluster.wait_for(&[write]);
    assert!(cluster.reply(write).unwrap().is_ok());
}

#[test]
fn c20_every_request_is_answered_when_the_log_fails() {
    let mut cluster = Cluster::new(3, false, 12, defaults);
    let leader = cluster.elect();
    cluster.log(leader).fail();
    let writes = cluster.propose_many(leader, 5);
    let reads = [cluster.query(leader, Consistency::Linearizable), cluster.query(leader, Consistency::Stale)];
    cluster.wait_for(&[&writes[..], &reads[..]].concat());
    assert!(writes.iter().all(|write| cluster.reply(*write) == Some(&Err(RequestError::Unknown))));
    assert!(cluster.fatal(leader).is_some());
    let late = cluster.propose(leader);
    cluster.wait_for(&[late]);
    let stopped = Err(RequestError::Rejected(RejectReason::Stopped));
    assert_eq!(*cluster.reply(late).unwrap(), stopped);
}

#[test]
fn failure_of_the_state_machine_stops_the_replica() {
    let mut cluster = Cluster::new(1, false, 13, defaults);
    let id = cluster.elect();
    let request = RequestId(77);
    cluster.input(id, Input::Propose { request, command: Bytes::from_static(b"broken!!") });
    cluster.wait_for(&[request]);
    assert_eq!(cluster.reply(request), Some(&Err(RequestError::Unknown)));
    assert!(cluster.fatal(id).is_some_and(|what| what.contains("the test stopped the state machine")));
    cluster.input(id, Input::Done(Completion::Failed { what: "again".into(), is_log: false, is_damage: false }));
    cluster.run_for(SECOND);
}

fn write_one_by_one(cluster: &mut Cluster, leader: NodeId, count: usize) {
    for _ in 0..count {
        let write = cluster.propose(leader);
        cluster.wait_for(&[write]);
    }
}

/// Checks at the end of a random run that each command took effect as its reply says.
fn check_history(cluster: &mut Cluster, proposed: &[RequestId]) {
    let list = cluster.list(NodeId(1));
    for id in [NodeId(2), NodeId(3)] {
        assert_eq!(cluster.list(id), list, "the replicas differ");
    }
    let mut times: BTreeMap<u64, usize> = BTreeMap::new();
    list.iter().for_each(|command| *times.entry(*command).or_default() += 1);
    for request in proposed {
        let times = times.get(&request.0).copied().unwrap_or(0);
        match cluster.reply(*request) {
            Some(Ok(_)) => assert_eq!(times, 1, "{request:?} was acknowledged"),
            Some(Err(RequestError::Rejected(_))) => assert_eq!(times, 0, "{request:?} was rejected"),
            // A node stopped before it could answer the requests without a reply.
            Some(Err(_)) | None => assert!(times <= 1, "{request:?} took effect {times} times"),
        }
    }
}

/// Runs a cluster with crashes, cut links and lost messages, and checks all outcomes.
fn random_run(seed: u64) {
    let mut cluster = Cluster::new(3, seed.is_multiple_of(2), seed, small_log);
    let mut rng = coracle_core::Rng::new(seed ^ 0x5eed);
    let mut proposed = Vec::new();
    cluster.faults = Faults { dropped: rng.below(15), repeated: rng.below(15), reordered: rng.below(15) };
    for _ in 0..120 {
        let id = NodeId(1 + rng.below(3));
        match rng.below(20) {
            0 if cluster.is_running(id) => cluster.stop(id),
            0..=3 if !cluster.is_running(id) => cluster.start(id),
            4 => cluster.isolate(id),
            5 => cluster.cut.clear(),
            6 => {
                cluster.query(id, Consistency::Linearizable);
            }
            _ if cluster.is_running(id) => proposed.extend(cluster.propose_many(id, rng.below(12) as usize)),
            _ => {}
        }
        cluster.run_for(Duration::from_millis(rng.below(400)));
    }
    cluster.faults = Faults::default();
    cluster.cut.clear();
    for id in (1..=3).map(NodeId) {
        if !cluster.is_running(id) {
            cluster.start(id);
        }
    }
    // Let everything that is in flight end.
    cluster.run_for(20 * SECOND);
    let last = cluster.propose(NodeId(1));
    cluster.wait_for(&[last]);
    cluster.run_for(SECOND);
    assert!(cluster.reply(last).unwrap().is_ok());
    check_history(&mut cluster, &proposed);
    assert!((1..=3).all(|id| cluster.is_idle(NodeId(id))), "a node still has pending requests");
    assert!(cluster.replies().len() > proposed.len() / 3);
}

#[test]
fn c21_every_command_takes_effect_as_its_reply_says() {
    for seed in 1..=30 {
        println!("seed {seed}");
        random_run(seed);
    }
}
