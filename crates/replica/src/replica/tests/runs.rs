//! Commands that own several indexes.

use std::num::NonZeroU16;

use coracle_core::{AppendResult, Entry, EntryBatch};

use super::*;
use crate::Replica;

/// Number of commands for which each proposal stands.
const LENGTH: u16 = 5;

fn with_runs(configure: fn(&mut ReplicaOptions)) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3, false, 1, configure);
    let leader = cluster.elect();
    cluster.run_for(SECOND);
    for id in (1..=3).map(NodeId) {
        cluster.call(id, |replica| replica.set_run_length(|_| NonZeroU16::new(LENGTH)));
    }
    (cluster, leader)
}

fn deliver(cluster: &mut Cluster, from: NodeId, to: NodeId, body: Body) {
    let term = cluster.replica(to).raft().term();
    cluster.input(to, Input::Message(Message { from, to, term, body }));
    cluster.run_for(Duration::from_millis(1));
}

#[test]
fn c7_runs_get_their_indexes_even_if_messages_and_applied_batches_have_one_entry() {
    let (mut cluster, leader) = with_runs(|it| (it.raft.append_bytes_max, it.raft.apply_bytes_max) = (1, 1));
    let start = cluster.replica(leader).raft().last_index();
    let requests = [cluster.propose(leader), cluster.propose(cluster.other_than(leader))];
    cluster.run_for(SECOND);
    let end = start.plus(2 * u64::from(LENGTH));
    let indexes = requests.map(|request| cluster.reply(request).unwrap().as_ref().unwrap().index);
    assert_eq!(indexes, [start.plus(LENGTH.into()), end]);
    assert_eq!([1, 2, 3].map(|id| cluster.replica(NodeId(id)).status().applied_index), [end; 3]);
}

#[test]
fn c7_leader_commits_no_filler_without_its_run() {
    let (mut cluster, leader) = with_runs(defaults);
    let (start, follower) = (cluster.replica(leader).raft().last_index(), cluster.other_than(leader));
    cluster.isolate(leader);
    cluster.propose(leader);
    cluster.run_for(Duration::from_millis(1));
    for (matched, committed) in [(LENGTH - 1, 0), (LENGTH, LENGTH)] {
        let result = AppendResult::Matched { index: start.plus(matched.into()) };
        deliver(&mut cluster, follower, leader, Body::AppendEntriesResponse { result, needs_snapshot: false });
        assert_eq!(cluster.replica(leader).raft().commit_index(), start.plus(committed.into()));
    }
}

#[test]
fn c7_follower_applies_no_committed_filler_without_its_run_and_reports_them() {
    let (mut cluster, leader) = with_runs(defaults);
    let follower = cluster.other_than(leader);
    let (start, term) = (cluster.replica(follower).raft().last_index(), cluster.replica(follower).raft().term());
    cluster.isolate(follower);
    let entries = EntryBatch::new(start.next(), term, [Entry::filler(), Entry::filler()]).into();
    let append =
        Body::AppendEntries { prev_log_index: start, prev_log_term: term, leader_commit: start.plus(3), entries };
    deliver(&mut cluster, leader, follower, append);
    let status = cluster.replica(follower).status();
    assert_eq!((status.commit_index, status.applied_index, status.waiting_fillers), (start.plus(2), start, 2));
}

#[test]
fn request_limit_counts_each_command_in_a_run() {
    let (mut cluster, leader) = with_runs(|options| options.requests_max = 12);
    cluster.call(leader, Replica::delay_commands);
    let requests = [(); 3].map(|()| cluster.propose(leader));
    cluster.run_for(Duration::from_millis(1));
    assert_eq!(cluster.replica(leader).held().0, 10);
    cluster.run_for(SECOND);
    assert_eq!(cluster.reply(requests[2]), Some(&Err(RequestError::Rejected(RejectReason::Busy))));
    cluster.propose(cluster.other_than(leader));
    cluster.run_for(SECOND);
    assert_eq!([1, 2, 3].map(|id| cluster.replica(NodeId(id)).held()), [(0, 0); 3]);
}
