//! Clients of all nodes pipeline commands on a few collections, while the leadership moves and nodes restart. Every
//! reply and the final state must be exact (C33).
//!
//! `CORACLE_TEST_FACTOR` multiplies the transfers and the restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use coracle_tests::{
    cluster::Cluster,
    inject,
    scope::{quick_or_full, require, runs_long_tests},
    wait::{eventually, wait_until},
};
use redis::{Commands, Connection, Value, from_redis_value};

use super::{
    redis_clients::{connect, start},
    redis_queues::factor,
};

const CLIENTS_PER_NODE: usize = 2;
/// Number of collections of each type.
const KEYS: u64 = 2;
/// Number of fields that the clients increment in each hash and sorted set.
const FIELDS: u64 = 3;
/// Number of steps in one pipeline.
const STEPS: u64 = 3;
/// The queues start with the jobs below this number, so that they are never deleted.
const BACKLOG: u64 = 5;

/// The faults of a run.
struct Plan {
    transfers: usize,
    restarts: usize,
    /// The nodes that lead and restart, in turn.
    leaders: &'static [usize],
}

/// The state that the clients share with the thread that causes the faults.
#[derive(Default)]
struct Run {
    /// Number of each node's restarts. Its clients hold the lock during a pipeline, so no outcome is unknown.
    restarts: [RwLock<usize>; 3],
    steps: AtomicU64,
    pipelines: AtomicU64,
    is_done: AtomicBool,
}

/// The numbers that commands have returned, by the collection or field that they came from.
type Replies = BTreeMap<String, Vec<u64>>;

/// Adds the commands of a step, which adds one job to each queue and takes one.
fn add_step(pipeline: &mut redis::Pipeline, step: u64) {
    let (key, field, job) = (|kind| format!("{kind}:{}", step % KEYS), step % FIELDS, BACKLOG + step);
    pipeline.hincr(key("hash"), field, 1).zincr(key("scores"), field, 1);
    // Two steps add the same member.
    pipeline.sadd(key("set"), step / (2 * KEYS));
    pipeline.sadd(key("pool"), job).spop(key("pool"));
    pipeline.zadd(key("zset"), job, job).zpopmin(key("zset"), 1);
    pipeline.rpush(key("list"), job).lpop(key("list"), None);
    pipeline.cmd("XADD").arg((key("stream"), "*", "job", job));
    pipeline.cmd("XREADGROUP").arg(("GROUP", "workers", "worker", "COUNT", 1, "STREAMS", key("stream"), ">"));
}

/// Returns the last number in a reply.
fn last_number(reply: &Value) -> u64 {
    match reply {
        Value::Array(items) => last_number(items.last().expect("a queue is empty")),
        reply => from_redis_value(reply.clone()).unwrap_or_else(|_| panic!("{reply:?} is not a number")),
    }
}

fn record_step(replies: &mut Replies, step: u64, answers: &[Value]) {
    let [hash, score, is_new, pooled, pool, added, zset, len, list, _, stream] = answers else { panic!("{answers:?}") };
    assert_eq!([last_number(pooled), last_number(added)], [1, 1], "step {step} has added its job twice");
    assert!(last_number(len) > BACKLOG, "step {step} has found the list too short: {len:?}");
    let (key, field) = (step % KEYS, step % FIELDS);
    let mut record = |name: String, reply| replies.entry(name).or_default().push(last_number(reply));
    record(format!("hash:{key} {field}"), hash);
    record(format!("scores:{key} {field}"), score);
    record(format!("set:{key} {}", step / (2 * KEYS)), is_new);
    for (kind, reply) in [("pool", pool), ("zset", zset), ("list", list), ("stream", stream)] {
        record(format!("{kind}:{key}"), reply);
    }
}

/// A restarted node refuses commands if it takes more than a few seconds to catch up.
fn connect_when_caught_up(address: &str) -> Connection {
    eventually("the node serves a read", || {
        let mut connection = connect(address).map_err(|error| error.to_string())?;
        redis::cmd("EXISTS").arg("any").exec(&mut connection).map(|()| connection).map_err(|error| error.to_string())
    })
}

fn run_client(run: &Run, node: usize, address: &str) -> Replies {
    let (mut replies, mut connected) = (Replies::new(), None::<(usize, Connection)>);
    while !run.is_done.load(Ordering::Relaxed) {
        let restarts = run.restarts[node].read().unwrap();
        connected.take_if(|(known, _)| *known != *restarts);
        let (_, connection) = connected.get_or_insert_with(|| (*restarts, connect_when_caught_up(address)));
        let (first, mut pipeline) = (run.steps.fetch_add(STEPS, Ordering::Relaxed), redis::pipe());
        (first..first + STEPS).for_each(|step| add_step(&mut pipeline, step));
        let answers: Vec<Value> = pipeline.query(connection).expect("a command has failed");
        for (step, answers) in (first..).zip(answers.chunks(answers.len() / STEPS as usize)) {
            record_step(&mut replies, step, answers);
        }
        run.pipelines.fetch_add(1, Ordering::Relaxed);
    }
    replies
}

fn fill_queues(connection: &mut Connection) {
    let mut pipeline = redis::pipe();
    for key in 0..KEYS {
        pipeline.cmd("XGROUP").arg(("CREATE", format!("stream:{key}"), "workers", 0, "MKSTREAM"));
        for job in 0..BACKLOG {
            pipeline.sadd(format!("pool:{key}"), job).zadd(format!("zset:{key}"), job, job);
            pipeline.rpush(format!("list:{key}"), job).cmd("XADD").arg((format!("stream:{key}"), "*", "job", job));
        }
    }
    pipeline.exec(connection).unwrap();
}

/// Stops the clients when it is dropped, also after a panic.
struct Finish<'a>(&'a Run);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::Relaxed);
    }
}

fn cause_faults(cluster: &mut Cluster, run: &Run, plan: &Plan, has_failed: impl Fn() -> bool) {
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let wait_for_progress = || {
        let goal = run.pipelines.load(Ordering::Relaxed) + 2;
        wait_until("the clients make progress", || run.pipelines.load(Ordering::Relaxed) >= goal || has_failed());
    };
    let mut victims = plan.leaders.iter().cycle();
    for (round, leader) in (1..=plan.transfers * factor()).zip(plan.leaders.iter().cycle()) {
        wait_until("the leadership moves", || cluster.cli(&["transfer", &ids[*leader]]).code == Some(0));
        wait_for_progress();
        let interval = plan.transfers / plan.restarts;
        if round.is_multiple_of(interval) {
            // Every other restart is the leader's.
            let victim = if round.is_multiple_of(2 * interval) { leader } else { victims.next().unwrap() };
            let (node, mut restarts) = (&mut cluster.nodes[*victim], run.restarts[*victim].write().unwrap());
            node.signal("TERM");
            node.wait();
            node.start();
            node.expect_ready();
            *restarts += 1;
        }
        if has_failed() {
            return;
        }
    }
}

/// Checks the replies of all clients against the state at one node.
fn check(replies: &Replies, steps: u64, connection: &mut Connection) {
    let sorted = |mut numbers: Vec<u64>| {
        numbers.sort_unstable();
        numbers
    };
    for key in 0..KEYS {
        let (name, steps) = (|kind| format!("{kind}:{key}"), (key..steps).step_by(KEYS as usize));
        for field in 0..FIELDS {
            let count = steps.clone().filter(|step| step % FIELDS == field).count() as u64;
            let stored = [connection.hget(name("hash"), field), connection.zscore(name("scores"), field)];
            for (kind, stored) in ["hash", "scores"].into_iter().zip(stored) {
                let stored: u64 = stored.unwrap();
                assert_eq!(stored, count, "{} has lost or repeated increments", name(kind));
                assert!(sorted(replies[&format!("{} {field}", name(kind))].clone()).into_iter().eq(1..=count));
            }
        }
        let members: BTreeSet<u64> = steps.clone().map(|step| step / (2 * KEYS)).collect();
        assert_eq!(connection.smembers::<_, BTreeSet<u64>>(name("set")).unwrap(), members);
        for member in &members {
            assert_eq!(replies[&format!("{} {member}", name("set"))].iter().sum::<u64>(), 1, "member {member}");
        }
        let jobs: Vec<u64> = (0..BACKLOG).chain(steps.map(|step| BACKLOG + step)).collect();
        let entries: Vec<Value> = redis::cmd("XRANGE").arg((name("stream"), "-", "+")).query(connection).unwrap();
        let entries: Vec<u64> = entries.iter().map(last_number).collect();
        let remaining = [
            ("pool", connection.smembers(name("pool")).unwrap()),
            ("zset", connection.zrange(name("zset"), 0, -1).unwrap()),
            ("list", connection.lrange(name("list"), 0, -1).unwrap()),
            ("stream", entries[entries.len() - BACKLOG as usize..].to_vec()),
        ];
        for (kind, remaining) in remaining {
            assert!(
                sorted([remaining, replies[&name(kind)].clone()].concat()) == jobs,
                "{kind} has lost or repeated jobs"
            );
        }
        assert!(sorted(entries) == jobs, "the stream has lost or repeated entries");
        let mut lengths = redis::pipe();
        lengths.hlen(name("hash")).zcard(name("scores")).scard(name("set")).scard(name("pool")).zcard(name("zset"));
        lengths.llen(name("list")).cmd("XLEN").arg(name("stream"));
        let expected = [FIELDS, FIELDS, members.len() as u64, BACKLOG, BACKLOG, BACKLOG, jobs.len() as u64];
        assert_eq!(lengths.query::<Vec<u64>>(connection).unwrap(), expected);
    }
}

/// Runs clients on the nodes with these Redis ports.
fn exercise(cluster: &mut Cluster, ports: &[(usize, String)], plan: &Plan) {
    fill_queues(&mut connect(&ports[0].1).unwrap());
    let (run, mut replies) = (Run::default(), Replies::new());
    thread::scope(|scope| {
        let (run, finish) = (&run, Finish(&run));
        let ports = ports.iter().cycle().take(CLIENTS_PER_NODE * ports.len());
        let clients: Vec<_> =
            ports.map(|(node, address)| scope.spawn(move || run_client(run, *node, address))).collect();
        cause_faults(cluster, run, plan, || clients.iter().any(|client| client.is_finished()));
        drop(finish);
        for (name, numbers) in clients.into_iter().flat_map(|client| client.join().unwrap()) {
            replies.entry(name).or_default().extend(numbers);
        }
    });
    for (_, address) in ports {
        check(&replies, run.steps.load(Ordering::Relaxed), &mut connect(address).unwrap());
    }
    let verified = cluster.cli(&["verify"]);
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

#[test]
fn c33_collections_are_exact_through_transfers_and_restarts() {
    let (mut cluster, addresses) = start(|_| {});
    let plan = Plan { transfers: quick_or_full(4, 40), restarts: quick_or_full(1, 10), leaders: &[0, 1, 2] };
    exercise(&mut cluster, &Vec::from_iter(addresses.into_iter().enumerate()), &plan);
}

#[test]
fn c33_collections_are_exact_if_the_leader_has_no_redis_port() {
    require!(runs_long_tests());
    let (mut cluster, addresses) = start(|nodes| nodes[..2].iter_mut().for_each(|node| node.extra.clear()));
    let plan = Plan { transfers: quick_or_full(4, 20), restarts: quick_or_full(1, 5), leaders: &[0, 1] };
    exercise(&mut cluster, &vec![(2, addresses[2].clone()); 3], &plan);
}

#[test]
fn c33_collections_are_exact_if_a_follower_applies_slowly() {
    require!(runs_long_tests());
    require!(inject::can_attach());
    let (mut cluster, addresses) = start(|_| {});
    // A replica applies only the entries that it has synced.
    let delay = std::time::Duration::from_millis(20);
    let _slow = inject::slow_syncs(cluster.nodes[2].pid(), delay).unwrap();
    let plan = Plan { transfers: quick_or_full(4, 20), restarts: quick_or_full(1, 5), leaders: &[0, 1] };
    exercise(&mut cluster, &Vec::from_iter(addresses.into_iter().enumerate()), &plan);
}
