//! Requests that wait for a leader, and queries.

use super::*;

#[test]
fn requests_wait_for_a_leader_only_until_the_limit() {
    let mut cluster = Cluster::new(3, false, 6, defaults);
    // There is no leader yet.
    let early = cluster.propose(NodeId(1));
    let early_read = cluster.query(NodeId(2), Consistency::Linearizable);
    cluster.wait_for(&[early, early_read]);
    assert!(cluster.reply(early).unwrap().is_ok() && cluster.reply(early_read).unwrap().is_ok());
    cluster.stop(NodeId(2));
    cluster.stop(NodeId(3));
    cluster.run_for(3 * SECOND);
    let write = cluster.propose(NodeId(1));
    let read = cluster.query(NodeId(1), Consistency::Linearizable);
    let begun = cluster.now;
    cluster.wait_for(&[write, read]);
    assert!(cluster.now.since(begun) < 3 * SECOND);
    for request in [write, read] {
        let refused = RequestError::Rejected(RejectReason::NoQuorum);
        assert_eq!(cluster.reply(request), Some(&Err(refused)));
    }
    let stale = cluster.query(NodeId(1), Consistency::Stale);
    cluster.wait_for(&[stale]);
    assert!(cluster.reply(stale).unwrap().is_ok());
}

#[test]
fn c21_query_whose_entries_never_arrive_is_rejected_without_a_leader() {
    let mut cluster = Cluster::new(3, false, 12, defaults);
    while cluster.elect() == NodeId(3) {
        cluster.input(NodeId(3), Input::Transfer { to: None });
        cluster.run_for(SECOND);
    }
    let leader = cluster.elect();
    cluster.lost = |message| message.to == NodeId(3) && matches!(message.body, Body::AppendEntries { .. });
    let write = cluster.propose(leader);
    cluster.wait_for(&[write]);
    // The leader confirms the read index and then sends no more entries, as it does for a removed member.
    let read = cluster.query(NodeId(3), Consistency::Linearizable);
    cluster.run_for(SECOND / 2);
    assert!(
        cluster.delivered.iter().any(|message| matches!(message.body, Body::ReadIndexResponse { index: Some(_), .. }))
    );
    assert_eq!(cluster.reply(read), None);
    cluster.isolate(NodeId(3));
    assert!(cluster.run_until(10 * SECOND, |cluster| cluster.reply(read).is_some()));
    assert_eq!(cluster.reply(read), Some(&Err(RequestError::Rejected(RejectReason::NoQuorum))));
}

#[test]
fn isolated_leader_reports_unknown_and_answers_no_queries() {
    let mut cluster = Cluster::new(3, false, 9, defaults);
    let leader = cluster.elect();
    cluster.isolate(leader);
    let requests = [cluster.propose(leader), cluster.query(leader, Consistency::Linearizable)];
    cluster.wait_for(&requests);
    assert_eq!(cluster.reply(requests[0]), Some(&Err(RequestError::Unknown)));
    assert!(matches!(cluster.reply(requests[1]), Some(Err(RequestError::Rejected(_)))));
}

#[test]
fn state_behind_the_log_answers_no_queries() {
    let mut cluster = Cluster::new(3, false, 19, small_log);
    let leader = cluster.elect();
    let behind = cluster.other_than(leader);
    cluster.stop(behind);
    write_one_by_one(&mut cluster, leader, 100);
    cluster.start(behind);
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.list(behind).len() == 100));
    // The log continues after the snapshot, and the state starts without the snapshot.
    cluster.stop(behind);
    cluster.lose_snapshots(behind);
    cluster.lost = |message| matches!(message.body, Body::InstallSnapshot(_));
    cluster.start(behind);
    cluster.input(leader, Input::Unreachable { peer: behind });
    cluster.run_for(2 * SECOND);
    let stale = cluster.query(behind, Consistency::Stale);
    cluster.wait_for(&[stale]);
    let refused = matches!(cluster.reply(stale), Some(Err(RequestError::Rejected(RejectReason::NotLeader { .. }))));
    assert!(refused, "{:?}", cluster.reply(stale));
    let read = cluster.query(behind, Consistency::Linearizable);
    cluster.run_for(SECOND);
    cluster.lost = |_| false;
    cluster.wait_for(&[read]);
    let reply = cluster.reply(read).unwrap().as_ref().unwrap();
    assert_eq!(crate::testing::list_of(&reply.data).len(), 100);
}

/// A follower asks the leader only if its last confirmation is too old. It rejects the query rather than return an
/// older state.
#[test]
fn c12_bounded_query_needs_a_recent_confirmation() {
    let mut cluster = Cluster::new(3, false, 33, defaults);
    let leader = cluster.elect();
    let follower = cluster.other_than(leader);
    let bounded = Consistency::Bounded { max_age: SECOND };
    let first = cluster.query(follower, bounded);
    cluster.wait_for(&[first]);
    cluster.isolate(follower);
    let second = cluster.query(follower, bounded);
    assert!(cluster.run_until(SECOND / 10, |cluster| cluster.reply(second).is_some()), "the state is recent enough");
    assert!(cluster.reply(second).is_some_and(Result::is_ok));
    cluster.run_for(2 * SECOND);
    let third = cluster.query(follower, bounded);
    let stale = cluster.query(follower, Consistency::Stale);
    cluster.wait_for(&[third, stale]);
    assert!(cluster.reply(third).is_some_and(Result::is_err), "the age of the state is unknown");
    assert!(cluster.reply(stale).is_some_and(Result::is_ok));
}

fn leases(options: &mut ReplicaOptions) {
    options.raft.lease_duration = Duration::from_millis(500);
}

/// A leader answers by its lease without a message. A follower needs a read round.
#[test]
fn c13_lease_queries_are_answered_by_every_node() {
    let mut cluster = Cluster::new(3, false, 34, leases);
    let leader = cluster.elect();
    cluster.run_for(SECOND / 2);
    let read = cluster.query(leader, Consistency::Lease);
    assert!(cluster.run_until(Duration::ZERO, |cluster| cluster.reply(read).is_some()));
    let reads: Vec<RequestId> = (1..=3).map(|id| cluster.query(NodeId(id), Consistency::Lease)).collect();
    cluster.wait_for(&reads);
    assert!(reads.iter().all(|read| cluster.reply(*read).is_some_and(Result::is_ok)));
}
