//! The background scrub finds damage before the data is needed.

use coracle_core::{GroupId, LogRead};
use coracle_storage::LogStore;

use super::*;
use crate::Replica;

fn damaged_entries(cluster: &Cluster, id: NodeId) -> usize {
    cluster.log(id).recover(GroupId(1), 0).unwrap().damaged.len()
}

#[test]
fn c19_scrub_repairs_entries_that_nothing_reads() {
    for is_leader in [false, true] {
        let mut cluster = Cluster::new(3, true, 71, |options| options.raft.tail_bytes_max = 100);
        let leader = cluster.elect();
        write_one_by_one(&mut cluster, leader, 30);
        let id = if is_leader { leader } else { cluster.other_than(leader) };
        cluster.run_for(SECOND);
        [5, 20].into_iter().for_each(|index| cluster.log(id).damage(Index(index)));
        cluster.run_for(90 * SECOND);
        assert_eq!(damaged_entries(&cluster, id), 2, "nothing but the scrub reads these entries");
        cluster.call(id, Replica::start_scrub);
        assert!(cluster.run_until(90 * SECOND, |cluster| damaged_entries(cluster, id) == 0));
        assert!(matches!(cluster.log(id).read(GroupId(1), Index(5), Index(5), 1), Ok(LogRead::Entries(_))));
    }
}

#[test]
fn c19_scrub_of_a_single_node_compacts_the_damage_instead_of_stopping() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(1, is_durable, 72, |options| options.raft.tail_bytes_max = 100);
        let id = cluster.elect();
        write_one_by_one(&mut cluster, id, 30);
        cluster.log(id).damage(Index(5));
        cluster.call(id, Replica::start_scrub);
        assert!(cluster.run_until(90 * SECOND, |cluster| damaged_entries(cluster, id) == 0));
        assert_eq!(cluster.fatal(id), None);
        cluster.stop(id);
        cluster.start(id);
        assert!(cluster.run_until(30 * SECOND, |cluster| cluster.list(id).len() == 30));
    }
}

#[test]
fn p07_scrub_replaces_a_damaged_snapshot_before_a_restart_needs_it() {
    let mut cluster = Cluster::new(1, false, 73, small_log);
    let id = cluster.elect();
    write_one_by_one(&mut cluster, id, 50);
    cluster.damage_snapshots(id);
    cluster.call(id, Replica::start_scrub);
    cluster.run_for(90 * SECOND);
    cluster.stop(id);
    cluster.start(id);
    assert!(cluster.run_until(30 * SECOND, |cluster| cluster.list(id).len() == 50));
}

#[test]
fn c19_state_is_made_durable_when_a_repair_moves_the_log_start_past_it() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(3, is_durable, 74, |options| {
            options.raft.tail_bytes_max = 100;
            options.log_entries_kept = 0;
        });
        let leader = cluster.elect();
        let id = cluster.other_than(leader);
        // The follower's snapshot ends before the damaged entry, and its peers compact that entry.
        for node in [id, leader, NodeId(6 - leader.0 - id.0)] {
            write_one_by_one(&mut cluster, leader, 20);
            let request = RequestId(900 + node.0);
            cluster.input(node, Input::TakeSnapshot { request });
            cluster.wait_for(&[request]);
        }
        cluster.log(id).damage(Index(30));
        cluster.call(id, Replica::start_scrub);
        assert!(cluster.run_until(90 * SECOND, |cluster| damaged_entries(cluster, id) == 0));
        cluster.run_for(SECOND);
        cluster.stop(id);
        cluster.start(id);
        assert!(!cluster.replica(id).is_behind_log(), "durable: {is_durable}");
    }
}
