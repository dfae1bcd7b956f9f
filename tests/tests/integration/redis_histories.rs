//! Scripts, transactions, streams and blocking pops are strictly serializable while nodes and links fail.
//!
//! Clients on all nodes share a counter, two lists and a stream. The checker treats these keys as one object, whose
//! linearizability is the strict serializability of the operations. `CORACLE_TEST_FACTOR` multiplies the faults.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use coracle_sim::linearizability::{CallId, History, Model, STEPS_MAX, Verdict, check};
use coracle_tests::{
    cluster::Cluster,
    network::{Direction, Network},
    rng::SeededRng,
    scope::{quick_or_full, require},
    wait::{eventually, wait_until},
};
use redis::{Connection, RedisResult, Value};

use super::{
    redis_clients::{connect, connect_with_timeout, start_behind},
    redis_queues::factor,
};

const CLIENTS: usize = 6;
/// Time after which a client gives up, and moves to the next node. It is longer than an election.
const DEADLINE: Duration = Duration::from_secs(3);
/// Number of operations, and of unknown outcomes, after which the clients use new keys, to keep the check quick.
const CALLS_MAX: (usize, usize) = (150, 3);
/// Stands for nil in a reply.
const NIL: i64 = -1;
/// Size of a reply that is too large for its procedure's log entry.
const PADDING: i64 = 20_000;

const ENQUEUE: &str = "local number = redis.call('INCR', KEYS[1])
    redis.pcall('XGROUP', 'CREATE', KEYS[4], 'group', 0, 'MKSTREAM')
    local id = redis.call('XADD', KEYS[4], '0-*', 'job', number)
    return {number, redis.call('RPUSH', KEYS[2], number), id, string.rep('x', ARGV[1])}";
const INSPECT: &str = "return {redis.call('GET', KEYS[1]), redis.call('LRANGE', KEYS[2], 0, -1),
    redis.call('LLEN', KEYS[3]), redis.call('XLEN', KEYS[4])}";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Set(i64),
    Incr,
    /// Increments the counter with `WATCH`, `GET` and `SET`.
    WatchedIncr,
    Get,
    Push(i64),
    BlockingPop,
    BlockingMove,
    /// A script that increments the counter, and adds it to the list and to the stream. Its reply has this padding.
    Enqueue(i64),
    /// A transaction that pops from the list and increments the counter.
    Dequeue,
    ReadGroup,
    Ack(i64),
    /// Reads all keys with a script, or else with a transaction.
    Inspect(bool),
}

/// An operation, and the generation of the keys that it uses.
type Input = (usize, Op);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    counter: Option<i64>,
    waiting: VecDeque<i64>,
    moved: i64,
    /// The stream's values. The entry at position 0 has the ID 0-1.
    stream: Vec<i64>,
    delivered: usize,
    pending: BTreeSet<i64>,
}

impl State {
    fn increment(&mut self) -> i64 {
        *self.counter.insert(self.counter.unwrap_or(0) + 1)
    }

    fn push(&mut self, job: i64) -> i64 {
        self.waiting.push_back(job);
        self.waiting.len() as i64
    }

    /// Applies an operation. Returns the numbers in its reply.
    fn apply(&mut self, op: Op) -> Vec<i64> {
        match op {
            Op::Set(value) => {
                self.counter = Some(value);
                Vec::new()
            }
            Op::Incr | Op::WatchedIncr => vec![self.increment()],
            Op::Get => vec![self.counter.unwrap_or(NIL)],
            Op::Push(job) => vec![self.push(job)],
            Op::BlockingPop => Vec::from_iter(self.waiting.pop_front()),
            Op::BlockingMove => Vec::from_iter(self.waiting.pop_front().inspect(|_| self.moved += 1)),
            Op::Enqueue(padding) => {
                let number = self.increment();
                self.stream.push(number);
                vec![number, self.push(number), self.stream.len() as i64, padding]
            }
            Op::Dequeue => vec![self.waiting.pop_front().unwrap_or(NIL), self.increment()],
            Op::ReadGroup => {
                let Some(&value) = self.stream.get(self.delivered) else { return vec![NIL] };
                self.delivered += 1;
                self.pending.insert(self.delivered as i64);
                vec![self.delivered as i64, value]
            }
            Op::Ack(id) => vec![self.pending.remove(&id).into()],
            Op::Inspect(_) => {
                let counted = [self.counter.unwrap_or(NIL)].into_iter().chain(self.waiting.iter().copied());
                counted.chain([self.moved, self.stream.len() as i64]).collect()
            }
        }
    }
}

struct Queues;

impl Model for Queues {
    type Key = usize;
    type State = State;
    type Input = Input;
    type Output = Vec<i64>;

    fn key(&self, (generation, _): &Input) -> usize {
        *generation
    }

    fn initial(&self, _: &usize) -> State {
        State::default()
    }

    fn step(&self, state: &State, (_, op): &Input, output: Option<&Vec<i64>>) -> Option<State> {
        let mut state = state.clone();
        let expected = state.apply(*op);
        output.is_none_or(|output| *output == expected).then_some(state)
    }

    fn is_read(&self, (_, op): &Input, _: Option<&Vec<i64>>) -> bool {
        matches!(op, Op::Get | Op::Inspect(_))
    }
}

/// Returns the numbers in a reply. A stream ID counts as its sequence number, and padding as its length.
fn numbers(reply: &Value) -> Vec<i64> {
    match reply {
        Value::Nil => vec![NIL],
        Value::Int(number) => vec![*number],
        Value::BulkString(text) if text.starts_with(b"x") => vec![text.len() as i64],
        Value::BulkString(text) => Vec::from_iter(String::from_utf8_lossy(text).trim_start_matches("0-").parse().ok()),
        Value::Array(items) => items.iter().flat_map(numbers).collect(),
        _ => Vec::new(),
    }
}

/// Executes an operation. Returns `None` if it has reported that it had no effect.
fn execute(connection: &mut Connection, (generation, op): Input) -> RedisResult<Option<Vec<i64>>> {
    let keys = ["counter", "waiting", "moved", "stream"].map(|name| format!("{name}:{generation}"));
    let [counter, waiting, moved, stream] = &keys;
    let script = |name: &str, script: &str| redis::cmd(name).arg(script).arg(4).arg(&keys).clone();
    let ask = |connection: &mut Connection, lines: &str| {
        let mut reply = Value::Nil;
        for words in lines.split("; ").map(|line| line.split(' ').collect::<Vec<_>>()) {
            reply = redis::cmd(words[0]).arg(&words[1..]).query(connection)?;
        }
        RedisResult::Ok(numbers(&reply))
    };
    let lines = match op {
        Op::Set(value) => format!("SET {counter} {value}"),
        Op::Incr => format!("INCR {counter}"),
        Op::WatchedIncr => {
            let next = ask(connection, &format!("WATCH {counter}; GET {counter}"))?[0].max(0) + 1;
            let is_aborted = ask(connection, &format!("MULTI; SET {counter} {next}; EXEC"))? == [NIL];
            return Ok((!is_aborted).then(|| vec![next]));
        }
        Op::Get => format!("GET {counter}"),
        Op::Push(job) => format!("RPUSH {waiting} {job}"),
        Op::BlockingPop => format!("BLPOP {waiting} 0.05"),
        Op::BlockingMove => format!("BLMOVE {waiting} {moved} LEFT RIGHT 0.05"),
        Op::Enqueue(padding) => return Ok(Some(numbers(&script("EVAL", ENQUEUE).arg(padding).query(connection)?))),
        Op::Dequeue => format!("MULTI; LPOP {waiting}; INCR {counter}; EXEC"),
        Op::ReadGroup => format!("XREADGROUP GROUP group me COUNT 1 BLOCK 20 STREAMS {stream} >"),
        Op::Ack(id) => format!("XACK {stream} group 0-{id}"),
        Op::Inspect(true) => return Ok(Some(numbers(&script("EVAL_RO", INSPECT).query(connection)?))),
        Op::Inspect(false) => format!("MULTI; GET {counter}; LRANGE {waiting} 0 -1; LLEN {moved}; XLEN {stream}; EXEC"),
    };
    match ask(connection, &lines) {
        // The group exists once the stream has an entry.
        Err(error) if error.code() == Some("NOGROUP") => Ok(Some(vec![NIL])),
        // A timeout does not prove that the list was empty, because its elements may be kept for other clients.
        Ok(reply) if reply == [NIL] && matches!(op, Op::BlockingPop | Op::BlockingMove) => Ok(None),
        reply => reply.map(Some),
    }
}

#[derive(Default)]
struct Record {
    history: History<Input, Vec<i64>>,
    /// Number of invocations and replies so far, which is the time in the history.
    now: u64,
    generation: usize,
    /// Number of operations, and of unknown outcomes, in this generation.
    calls: (usize, usize),
    answered: usize,
}

impl Record {
    fn choose(&mut self, rng: &mut SeededRng) -> Input {
        if self.calls.0 >= CALLS_MAX.0 || self.calls.1 >= CALLS_MAX.1 {
            (self.generation, self.calls) = (self.generation + 1, (0, 0));
        }
        self.calls.0 += 1;
        let unique = 1000 * (self.now as i64 + 1);
        let enqueue = Op::Enqueue(if rng.below(4) == 0 { PADDING } else { 1 });
        let (ack, inspect) = (Op::Ack(1 + rng.below(1 + self.calls.0 / 12) as i64), Op::Inspect(rng.below(2) == 0));
        let counters = [Op::Set(unique), Op::Incr, Op::WatchedIncr, Op::Get, inspect];
        let lists = [Op::Push(unique), enqueue, enqueue, Op::BlockingPop, Op::BlockingMove, Op::Dequeue];
        let ops = [&counters[..], &lists, &[Op::ReadGroup, ack]].concat();
        (self.generation, ops[rng.below(ops.len())])
    }

    fn begin(&mut self, input: Input) -> CallId {
        self.now += 1;
        self.history.invoke(self.now, input)
    }

    fn end(&mut self, call: CallId, result: &RedisResult<Option<Vec<i64>>>) {
        self.now += 1;
        match result.as_ref().map_err(|error| error.code()) {
            Ok(Some(output)) => {
                self.answered += 1;
                self.history.answer(call, self.now, output.clone()).unwrap();
            }
            // Only error replies have a code.
            Err(None | Some("UNKNOWN")) => self.calls.1 += 1,
            _ => self.history.reject(call).unwrap(),
        }
    }
}

/// Records random operations until `is_over`. After an error, the client continues at the next node.
fn run_client(addresses: &[String], record: &Mutex<Record>, is_over: &AtomicBool, mut rng: SeededRng) {
    let (mut addresses, mut connection) = (addresses.iter().cycle(), None);
    while !is_over.load(Ordering::Relaxed) {
        // Without pauses, the clients would take the processors from the nodes.
        thread::sleep(Duration::from_millis(rng.below(quick_or_full(100, 8)) as u64));
        // A stopped node accepts connections but never answers the handshake, and all clients soon move there.
        let reconnect = || connect_with_timeout(addresses.next().unwrap(), DEADLINE);
        let Ok(mut connected) = connection.take().map_or_else(reconnect, Ok) else { continue };
        let input = record.lock().unwrap().choose(&mut rng);
        let call = record.lock().unwrap().begin(input);
        let result = execute(&mut connected, input);
        record.lock().unwrap().end(call, &result);
        if let Err(error) = &result {
            let expected = ["UNKNOWN", "CLUSTERDOWN", "TRYAGAIN", "LOADING"];
            assert!(error.code().is_none_or(|code| expected.contains(&code)), "{input:?}: {error}");
        }
        // Clients also move by themselves, or they would all end up on the nodes that have not failed.
        connection = (result.is_ok() && rng.below(50) != 0).then_some(connected);
    }
}

/// Injects each kind of fault once, and lets the clients work during and after it.
fn inject_faults(cluster: &mut Cluster, network: &Network, rng: &mut SeededRng, wait_for_progress: impl Fn()) {
    for fault in 0..5 {
        wait_for_progress();
        let leader = cluster.leader();
        let victim = if fault % 2 == 0 { leader } else { cluster.others(leader)[rng.below(2)] };
        let direction = [Direction::Both, Direction::Incoming, Direction::Outgoing][rng.below(3)];
        let node = &mut cluster.nodes[victim];
        match fault {
            0 | 1 => node.kill(),
            2 | 3 => network.hold(node.peer_port, node.pid(), direction),
            // A leader that resumes does not know that it has been replaced.
            _ => node.signal("STOP"),
        }
        cluster.leader_among(&cluster.others(victim));
        wait_for_progress();
        let node = &mut cluster.nodes[victim];
        match fault {
            0 | 1 => {
                node.wait();
                node.start();
                node.expect_ready();
            }
            2 | 3 => network.heal(),
            _ => node.signal("CONT"),
        }
    }
    wait_for_progress();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn c23_procedures_are_strictly_serializable_under_kills_and_partitions() {
    require!(Network::can_isolate());
    let (mut rng, network) = (SeededRng::from_env(), Network::default());
    let (mut cluster, mut addresses) = start_behind(&network);
    let (record, is_over) = (Arc::new(Mutex::new(Record::default())), Arc::new(AtomicBool::new(false)));
    let mut start = |_| {
        addresses.rotate_left(1);
        let (addresses, record, is_over, rng) = (addresses.clone(), record.clone(), is_over.clone(), rng.fork());
        thread::spawn(move || run_client(&addresses, &record, &is_over, rng))
    };
    let clients: Vec<JoinHandle<()>> = (0..CLIENTS).map(&mut start).collect();
    let wait_for_progress = || {
        let goal = record.lock().unwrap().answered + quick_or_full(20, 100);
        let has_failed = || clients.iter().any(JoinHandle::is_finished);
        wait_until("the clients make progress", || record.lock().unwrap().answered >= goal || has_failed());
    };
    (0..factor()).for_each(|_| inject_faults(&mut cluster, &network, &mut rng, wait_for_progress));
    is_over.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|client| client.join().unwrap());

    // Without these reads, the loss of the last writes would go unnoticed.
    let mut record = record.lock().unwrap();
    for input in (0..=record.generation).map(|generation| (generation, Op::Inspect(false))) {
        let call = record.begin(input);
        let read = || execute(&mut connect(&addresses[0])?, input);
        record.end(call, &Ok(eventually("the keys can be read", || read().map_err(|error| error.to_string()))));
    }
    let verdict = check(&Queues, &record.history, STEPS_MAX);
    let generation = match &verdict {
        Verdict::Linearizable => return eprintln!("{} operations", record.history.calls().count()),
        Verdict::NotLinearizable(obstacle) => obstacle.key,
        Verdict::Unknown { key, .. } => *key,
    };
    let calls = record.history.calls().filter(|(_, call)| call.input.0 == generation);
    panic!("{verdict}\n{}", calls.map(|(id, call)| format!("{}: {call:?}\n", id.0)).collect::<String>());
}

#[test]
fn checker_rejects_a_repeated_pop_and_a_torn_script() {
    let is_legal = |calls: [(Op, &[i64]); 3]| {
        let mut record = Record::default();
        for (op, output) in calls {
            let call = record.begin((0, op));
            record.end(call, &Ok(Some(output.to_vec())));
        }
        check(&Queues, &record.history, STEPS_MAX).is_linearizable()
    };
    let (enqueue, pop) = ((Op::Enqueue(1), &[1, 1, 1, 1][..]), (Op::BlockingPop, &[1][..]));
    assert!(is_legal([enqueue, pop, (Op::Inspect(true), &[1, 0, 1])]));
    assert!(!is_legal([enqueue, pop, (Op::Inspect(true), &[1, 0, 0])]));
    assert!(!is_legal([enqueue, pop, pop]));
}
