//! Job queues and pipelines on the Redis ports of healthy nodes, while the leader or the network fails.
//!
//! `CORACLE_TEST_FACTOR` multiplies the jobs and the faults. With 50, there are 100,000 jobs, 50 kills, 50 restarts and
//! 20 partitions.

use std::{
    env,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use coracle_tests::{
    cluster::Cluster,
    network::{Direction, Network},
    scope::{quick_or_full, require},
    wait::{TIMEOUT, wait_until},
};
use redis::{Commands, Connection};

use super::redis_clients::{connect, start_behind};

const WORKERS: usize = 16;
/// The node that leads before each fault. Clients use the other two.
const VICTIM: usize = 0;
/// Job that stops a worker.
const STOP: usize = usize::MAX;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Restart,
    Partition,
}

pub(crate) fn factor() -> usize {
    env::var("CORACLE_TEST_FACTOR").map_or(1, |text| text.parse().expect("CORACLE_TEST_FACTOR is a number"))
}

fn make_victim_leader(cluster: &Cluster) {
    let id = cluster.id(VICTIM);
    wait_until("the leadership moves back", || {
        cluster.leader() == VICTIM || {
            cluster.cli(&["transfer", &id]);
            false
        }
    });
}

/// Makes the leader fail, and brings it back once the others have elected a new one.
fn inject(fault: Fault, cluster: &mut Cluster, network: &Network) {
    let node = &mut cluster.nodes[VICTIM];
    match fault {
        Fault::Kill => node.kill(),
        Fault::Restart => node.signal("TERM"),
        Fault::Partition => network.isolate(node.peer_port, node.pid()),
    }
    cluster.leader_among(&cluster.others(VICTIM));
    let node = &mut cluster.nodes[VICTIM];
    if matches!(fault, Fault::Partition) {
        return network.heal();
    }
    node.wait();
    node.start();
    node.expect_ready();
}

/// Pipelines one `LPUSH` per job. Returns the list's length after each.
fn push(connection: &mut Connection, jobs: Range<usize>) -> Vec<usize> {
    let mut pipeline = redis::pipe();
    for job in jobs {
        pipeline.cmd("LPUSH").arg("jobs").arg(job);
    }
    pipeline.query(connection).expect("a push has failed")
}

/// Starts a worker, which returns its jobs. Any error reply fails it.
fn start_worker(address: &str, taken: Arc<AtomicUsize>) -> JoinHandle<Vec<usize>> {
    let (mut connection, mut jobs) = (connect(address).unwrap(), Vec::new());
    thread::spawn(move || {
        loop {
            let popped: Option<(String, usize)> =
                redis::cmd("BRPOP").arg("jobs").arg(5).query(&mut connection).expect("a pop has failed");
            match popped {
                Some((_, STOP)) => return jobs,
                Some((_, job)) => jobs.push(job),
                None => continue,
            }
            taken.fetch_add(1, Ordering::Relaxed);
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn workers_receive_each_job_once_while_leaders_fail() {
    require!(Network::can_isolate());
    let network = Network::default();
    let (mut cluster, addresses) = start_behind(&network);
    let jobs = quick_or_full(400, 2000) * factor();
    let partition = |round: usize| round % 5 < 2;
    let faults = |round| [Fault::Kill, Fault::Restart].into_iter().chain(partition(round).then_some(Fault::Partition));
    let faults: Vec<Fault> = (0..factor()).flat_map(faults).collect();

    let taken = Arc::new(AtomicUsize::new(0));
    let workers: Vec<_> = (0..WORKERS).map(|worker| start_worker(&addresses[1 + worker % 2], taken.clone())).collect();
    // A worker that has failed shows its error when it is joined.
    let wait_for = |count: usize| {
        let deadline = Instant::now() + TIMEOUT;
        while taken.load(Ordering::Relaxed) < count && !workers.iter().any(JoinHandle::is_finished) {
            assert!(Instant::now() < deadline, "jobs are missing: {taken:?} of {count} arrived");
            thread::yield_now();
        }
    };
    for (round, fault) in faults.iter().enumerate() {
        make_victim_leader(&cluster);
        let portion = jobs * round / faults.len()..jobs * (round + 1) / faults.len();
        let (first, mut producer) = (portion.start, connect(&addresses[1 + round % 2]).unwrap());
        let producer = thread::spawn(move || push(&mut producer, portion));
        // Polling with pauses could miss the whole portion.
        wait_for(first + 2 * WORKERS);
        inject(*fault, &mut cluster, &network);
        producer.join().unwrap();
    }
    redis::cmd("LPUSH").arg("jobs").arg(&[STOP; WORKERS]).exec(&mut connect(&addresses[1]).unwrap()).unwrap();

    let mut received = Vec::new();
    for worker in workers {
        let jobs = worker.join().unwrap();
        assert!(jobs.is_sorted(), "a worker received jobs out of order: {jobs:?}");
        received.extend(jobs);
    }
    received.sort_unstable();
    assert!(received.iter().copied().eq(0..jobs), "{} of {jobs} jobs arrived, or some twice", received.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pop_through_a_follower_survives_the_leader_exactly_once() {
    require!(Network::can_isolate());
    let network = Network::default();
    let (mut cluster, addresses) = start_behind(&network);
    let script = ["EVAL", "return {KEYS[1], redis.call('LPOP', KEYS[1])}", "1", "jobs"];
    // A large reply travels apart from its procedure's log entry.
    for (pop, bytes) in [(&["BLPOP", "jobs", "0"][..], 10), (&script, 100_000)] {
        make_victim_leader(&cluster);
        let (mut worker, mut observer) = (connect(&addresses[1]).unwrap(), connect(&addresses[2]).unwrap());
        let jobs = ["a", "b", "c", "d"].map(|letter| letter.repeat(bytes));
        redis::pipe().del("jobs").rpush("jobs", &jobs).exec(&mut worker).unwrap();
        let pop = redis::cmd(pop[0]).arg(&pop[1..]).clone();
        assert_eq!(pop.query::<(String, String)>(&mut worker).unwrap().1, jobs[0]);

        // The leader receives the pop and commits it with the other follower, but its reply does not arrive.
        network.hold(cluster.nodes[1].peer_port, cluster.nodes[1].pid(), Direction::Incoming);
        let popping = thread::spawn(move || pop.query::<(String, String)>(&mut worker));
        // On a busy machine, the follower may give up on its leader first. The outcome must be the same.
        let patience = Instant::now() + Duration::from_secs(1);
        wait_until("the pop commits", || matches!(observer.llen("jobs"), Ok(2)) || Instant::now() > patience);
        cluster.nodes[VICTIM].kill();
        cluster.nodes[VICTIM].wait();
        network.heal();

        assert_eq!(popping.join().unwrap().unwrap().1, jobs[1]);
        assert_eq!(observer.lrange::<_, Vec<String>>("jobs", 0, -1).unwrap(), jobs[2..]);
        cluster.nodes[VICTIM].start();
        cluster.nodes[VICTIM].expect_ready();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pipelines_keep_their_order_while_links_stall() {
    require!(Network::can_isolate());
    let network = Network::default();
    let (cluster, addresses) = start_behind(&network);
    let (pushed, is_done) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let mut connection = connect(&addresses[1]).unwrap();
    // Otherwise the node would close the connection after a few seconds without a leader, as on a busy machine.
    redis::cmd("CLIENT").arg("CONSISTENCY").arg("STALE").exec(&mut connection).unwrap();
    let producer = thread::spawn({
        let (pushed, is_done) = (pushed.clone(), is_done.clone());
        move || {
            while !is_done.load(Ordering::Relaxed) {
                let first = pushed.load(Ordering::Relaxed);
                // A write that overtakes another one, or takes effect twice, gets the wrong length.
                assert_eq!(push(&mut connection, first..first + 300), Vec::from_iter(first + 1..=first + 300));
                pushed.store(first + 300, Ordering::Relaxed);
            }
        }
    });
    let wait_for_progress = || {
        let before = pushed.load(Ordering::Relaxed);
        wait_until("the pipeline continues", || pushed.load(Ordering::Relaxed) > before || producer.is_finished());
    };
    let directions = [Direction::Outgoing, Direction::Incoming, Direction::Both];
    for direction in directions.into_iter().cycle().take(quick_or_full(1, 2) + factor() / 5) {
        make_victim_leader(&cluster);
        wait_for_progress();
        network.hold(cluster.nodes[1].peer_port, cluster.nodes[1].pid(), direction);
        // A read fails when its request to the leader times out, as the pipeline's writes do meanwhile.
        let read = redis::cmd("GET").arg("any").exec(&mut connect(&addresses[1]).unwrap());
        assert_eq!(read.unwrap_err().code(), Some("CLUSTERDOWN"));
        network.heal();
        wait_for_progress();
    }
    is_done.store(true, Ordering::Relaxed);
    producer.join().unwrap();
    let length: usize = redis::cmd("LLEN").arg("jobs").query(&mut connect(&addresses[2]).unwrap()).unwrap();
    assert_eq!(length, pushed.load(Ordering::Relaxed));
}
