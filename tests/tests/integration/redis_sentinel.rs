//! The master that the nodes name as Sentinels, through transfers, restarts and crashes.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use coracle_tests::scope::quick_or_full;
use coracle_tests::wait::wait_until;
use redis::Commands;

use super::redis_clients::{connect, start};

/// Number of increments in one pipeline, which is more than a connection has in flight.
const PIPELINE: u64 = 600;

/// Returns the address of the master that a node names.
fn master_at(address: &str) -> Option<String> {
    let mut request = redis::cmd("SENTINEL");
    request.arg(("GET-MASTER-ADDR-BY-NAME", "mymaster"));
    let named: Option<(String, u16)> = request.query(&mut connect(address).ok()?).ok()?;
    named.map(|(host, port)| format!("{host}:{port}"))
}

/// Waits until the nodes name the same master, which is one of them. Returns that node.
pub(crate) fn agreed_master(addresses: &[String], nodes: &[usize]) -> usize {
    let mut master = None;
    wait_until("the nodes name one master", || {
        let named: Vec<_> = nodes.iter().map(|node| master_at(&addresses[*node])).collect();
        master = nodes.iter().copied().find(|node| named.iter().all(|it| it.as_ref() == Some(&addresses[*node])));
        master.is_some()
    });
    master.unwrap()
}

#[test]
fn master_stays_the_same_while_it_can_serve() {
    let (mut cluster, addresses) = start(|_| {});
    let master = agreed_master(&addresses, &[0, 1, 2]);
    let others = cluster.others(master);
    for leader in [others[0], others[1], master, others[0]] {
        let id = cluster.id(leader);
        wait_until("the leadership moves", || cluster.cli(&["transfer", &id]).code == Some(0));
        assert_eq!(agreed_master(&addresses, &[0, 1, 2]), master, "after a transfer");
    }
    cluster.nodes[others[0]].kill();
    cluster.nodes[others[0]].wait();
    cluster.leader_among(&[master, others[1]]);
    cluster.nodes[others[0]].start();
    cluster.nodes[others[0]].expect_ready();
    assert_eq!(agreed_master(&addresses, &[0, 1, 2]), master, "after the leader's crash");

    cluster.nodes[master].kill();
    cluster.nodes[master].wait();
    let successor = agreed_master(&addresses, &others);
    cluster.nodes[master].start();
    cluster.nodes[master].expect_ready();
    assert_eq!(agreed_master(&addresses, &[0, 1, 2]), successor, "after the old master's return");
}

/// Like go-redis, the clients would resend a whole pipeline if one of its replies were missing.
#[test]
fn master_that_stops_answers_every_pipeline_that_it_has_begun() {
    let (mut cluster, addresses) = start(|_| {});
    let (acknowledged, mut pipeline) = (AtomicU64::new(0), redis::pipe());
    (0..PIPELINE).for_each(|_| _ = pipeline.incr("counter", 1));
    for _ in 0..quick_or_full(1, 4) {
        let master = agreed_master(&addresses, &[0, 1, 2]);
        thread::scope(|scope| {
            for _ in 0..3 {
                let (mut connection, pipeline, acknowledged) =
                    (connect(&addresses[master]).unwrap(), &pipeline, &acknowledged);
                scope.spawn(move || {
                    while pipeline.exec(&mut connection).is_ok() {
                        acknowledged.fetch_add(PIPELINE, Ordering::Relaxed);
                    }
                });
            }
            let goal = acknowledged.load(Ordering::Relaxed) + 3 * PIPELINE;
            wait_until("the clients make progress", || acknowledged.load(Ordering::Relaxed) >= goal);
            cluster.nodes[master].signal("TERM");
        });
        cluster.nodes[master].wait();
        let successor = agreed_master(&addresses, &cluster.others(master));
        let stored: u64 = connect(&addresses[successor]).unwrap().get("counter").unwrap();
        assert_eq!(stored, acknowledged.load(Ordering::Relaxed));
        cluster.nodes[master].start();
        cluster.nodes[master].expect_ready();
    }
}

#[test]
fn master_that_stops_finishes_a_pipeline_that_takes_seconds() {
    let (mut cluster, addresses) = start(|_| {});
    let master = agreed_master(&addresses, &[0, 1, 2]);
    let (mut observer, mut pipeline) = (connect(&addresses[master]).unwrap(), redis::pipe());
    // The end of the pipeline starts only after the script's timeout.
    pipeline.cmd("EVAL").arg(("while true do end", 0));
    (0..PIPELINE).for_each(|_| _ = pipeline.hincr("hash", "field", 1));
    let mut connection = connect(&addresses[master]).unwrap();
    connection.send_packed_command(&pipeline.get_packed_pipeline()).unwrap();
    wait_until("the pipeline has arrived", || {
        redis::cmd("CLIENT").arg("LIST").query::<String>(&mut observer).unwrap().contains("cmd=hincrby")
    });
    cluster.nodes[master].signal("TERM");
    let mut reply = || connection.recv_response().expect("the connection was closed before the last reply");
    assert!(matches!(reply(), redis::Value::ServerError(_)));
    (1..=PIPELINE).for_each(|count| assert_eq!(reply(), redis::Value::Int(count as i64)));
    cluster.nodes[master].wait();
}
