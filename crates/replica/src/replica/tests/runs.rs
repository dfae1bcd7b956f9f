//! Commands that own several indexes.

use std::num::NonZeroU16;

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

#[test]
fn c7_neither_the_leaders_commit_index_nor_any_state_rests_on_a_filler() {
    // Each message and each call to the state machine has one entry.
    let (mut cluster, leader) = with_runs(|it| (it.raft.append_bytes_max, it.raft.apply_bytes_max) = (1, 1));
    let start = cluster.replica(leader).raft().last_index();
    let requests = [cluster.propose(leader), cluster.propose(cluster.other_than(leader))];
    let end = start.plus(2 * u64::from(LENGTH));
    let is_whole = |index: Index| (index.0 - start.0).is_multiple_of(LENGTH.into());
    assert!(cluster.run_until(SECOND, |cluster| {
        let applied = [1, 2, 3].map(|id| cluster.replica(NodeId(id)).status().applied_index);
        let commit = cluster.replica(leader).raft().commit_index();
        assert!(is_whole(commit) && applied.into_iter().all(is_whole), "{commit} and {applied:?} after {start}");
        applied == [end; 3] && requests.iter().all(|request| cluster.reply(*request).is_some())
    }));
    let indexes = requests.map(|request| cluster.reply(request).unwrap().as_ref().unwrap().index);
    assert_eq!(indexes, [start.plus(LENGTH.into()), end]);
}

#[test]
fn request_limit_counts_each_command_in_a_run() {
    let (mut cluster, leader) = with_runs(|options| options.requests_max = 12);
    cluster.call(leader, Replica::delay_commands);
    let requests = [(); 3].map(|()| cluster.propose(leader));
    assert_eq!(cluster.replica(leader).held().0, 10);
    cluster.run_for(SECOND);
    assert_eq!(cluster.reply(requests[2]), Some(&Err(RequestError::Rejected(RejectReason::Busy))));
    cluster.propose(cluster.other_than(leader));
    cluster.run_for(SECOND);
    assert_eq!([1, 2, 3].map(|id| cluster.replica(NodeId(id)).held()), [(0, 0); 3]);
}
