//! Clients that read and write shared keys while nodes fail. Their common history has to be linearizable.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::Client,
    level::{
        Error, ReadAt,
        machine::wire::{Op, Txn},
        store::KvExt,
    },
};
use coracle_sim::linearizability::{
    CallId, History, STEPS_MAX, Store, StoreInput, StoreOp, StoreOutput, Verdict, check,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    task::{self, JoinHandle},
    time,
};

use crate::{
    cluster::Cluster,
    program::ProgramClient,
    resp::RespClient,
    rng::SeededRng,
    wait::{TIMEOUT, eventually},
};

const CLIENTS: usize = 4;
/// Deadline of an operation. It is longer than an election.
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum pause of a client after an operation, in milliseconds. Without pauses, the clients would take the processors
/// from the nodes.
const PAUSE_MS_MAX: usize = 10;
/// Number of operations after which the clients use another key. The check of a longer history takes too long.
const CALLS_MAX: usize = 200;
/// Number of unknown outcomes after which the clients use another key. Each of them doubles the number of possible
/// histories.
const UNKNOWN_MAX: usize = 6;
/// Number of further operations that count as progress.
const PROGRESS: usize = 40;

/// Clients that run until [`Recorder::finish`].
#[derive(Debug)]
pub struct Recorder {
    record: Arc<Mutex<Record>>,
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Recorder {
    /// Starts the clients. Has to be called within a tokio runtime.
    pub fn start(cluster: &Cluster, rng: &mut SeededRng) -> Recorder {
        Recorder::with_clients((0..CLIENTS).map(|_| AnyClient::Grpc(cluster.client(DEADLINE))), rng)
    }

    /// Starts the clients as [`Recorder::start`] does. Half of them use these ports for Redis clients.
    pub fn with_redis_ports(cluster: &Cluster, ports: &[String], rng: &mut SeededRng) -> Recorder {
        let client = |number: usize| match number % 2 {
            0 => AnyClient::Grpc(cluster.client(DEADLINE)),
            _ => AnyClient::Redis(Box::new(RespClient::new(ports.to_vec(), number / 2, DEADLINE))),
        };
        Recorder::with_clients((0..CLIENTS).map(client), rng)
    }

    /// Starts the clients as [`Recorder::start`] does. Half of them are programs, which `command` starts.
    /// The runtime needs several threads, because some wait for the programs.
    pub fn with_programs(cluster: &Cluster, command: impl Fn() -> Command, rng: &mut SeededRng) -> Recorder {
        let client = |number: usize| match number % 2 {
            0 => AnyClient::Grpc(cluster.client(DEADLINE)),
            _ => AnyClient::Program(ProgramClient::start(command())),
        };
        Recorder::with_clients((0..CLIENTS).map(client), rng)
    }

    fn with_clients(clients: impl Iterator<Item = AnyClient>, rng: &mut SeededRng) -> Recorder {
        let (record, is_over) = (Arc::new(Mutex::new(Record::default())), Arc::new(AtomicBool::new(false)));
        let start = |client| tokio::spawn(operate(client, record.clone(), is_over.clone(), rng.fork()));
        let tasks = clients.map(start).collect();
        Recorder { record, is_over, tasks }
    }

    /// Waits until the clients have ended further operations.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    pub fn wait_for_progress(&self) {
        let count = || lock(&self.record).ended;
        let goal = count() + PROGRESS;
        eventually("the clients make progress", || {
            let count = count();
            if count >= goal { Ok(()) } else { Err(format!("{count} of {goal} operations")) }
        });
    }

    /// Stops the clients, reads all keys once more, and checks the history. Returns the number of operations.
    ///
    /// # Panics
    /// Panics if the history is not linearizable, or if a key cannot be read.
    pub async fn finish(self, cluster: &Cluster) -> usize {
        self.is_over.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.unwrap();
        }
        // Without these reads, the loss of the last writes would go unnoticed.
        let (mut client, last) = (AnyClient::Grpc(cluster.client(TIMEOUT)), lock(&self.record).key);
        for key in 0..=last {
            let (call, input) = lock(&self.record).begin(key, StoreOp::Get);
            let output = client.execute(input).await.unwrap();
            lock(&self.record).end(call, Ok(output));
        }
        let record = lock(&self.record);
        record.check();
        record.history.calls().count()
    }
}

/// Client of one of the interfaces.
enum AnyClient {
    Grpc(Client),
    Redis(Box<RespClient>),
    Program(ProgramClient),
}

impl AnyClient {
    /// Executes an operation. It has no session, so the outcome of a write can be unknown.
    async fn execute(&mut self, input: StoreInput) -> Result<StoreOutput, Error> {
        match self {
            AnyClient::Grpc(client) => execute(client, input).await,
            AnyClient::Redis(client) => client.execute(input).await,
            AnyClient::Program(client) => task::block_in_place(|| client.execute(&input)),
        }
    }
}

/// Reads and writes the current key until the test is over.
async fn operate(mut client: AnyClient, record: Arc<Mutex<Record>>, is_over: Arc<AtomicBool>, mut rng: SeededRng) {
    while !is_over.load(Ordering::SeqCst) {
        let (call, input) = lock(&record).begin_any(&mut rng);
        let result = client.execute(input).await;
        lock(&record).end(call, result);
        time::sleep(Duration::from_millis(rng.below(PAUSE_MS_MAX) as u64)).await;
    }
}

async fn execute(client: &Client, input: StoreInput) -> Result<StoreOutput, Error> {
    let StoreInput { key, op } = input;
    let op = match op {
        StoreOp::Get => {
            let found = client.get_many(ReadAt::Linearizable, vec![key]).await?.value;
            return Ok(StoreOutput::Value(found.into_iter().flatten().next().map(|found| found.value)));
        }
        StoreOp::Put(value) => Op::Put { key, value },
        StoreOp::Increment(by) => Op::Increment { key, by },
    };
    let committed = client.commit(Txn { ops: vec![op] }, None).await?;
    Ok(committed.integers.first().map_or(StoreOutput::Done, |sum| StoreOutput::Integer(*sum)))
}

/// History of all clients.
#[derive(Debug, Default)]
struct Record {
    history: History<StoreInput, StoreOutput>,
    /// Number of beginnings and ends so far, which is the time in the history.
    now: u64,
    /// Number of the key that the clients use.
    key: usize,
    /// Number of operations on this key.
    calls: usize,
    /// Number of operations with a result, on all keys.
    ended: usize,
    /// Number of writes with an unknown outcome since the clients have used this key.
    unknown: usize,
}

impl Record {
    /// Records the beginning of a random operation on the current key.
    fn begin_any(&mut self, rng: &mut SeededRng) -> (CallId, StoreInput) {
        if self.calls >= CALLS_MAX || self.unknown >= UNKNOWN_MAX {
            (self.key, self.calls, self.unknown) = (self.key + 1, 0, 0);
        }
        self.calls += 1;
        let op = match rng.below(4) {
            // No other value becomes equal to this one by increments.
            0 => StoreOp::Put(((self.now + 1) * 1_000_000).to_string().into()),
            1 => StoreOp::Increment(1),
            _ => StoreOp::Get,
        };
        self.begin(self.key, op)
    }

    fn begin(&mut self, key: usize, op: StoreOp) -> (CallId, StoreInput) {
        self.now += 1;
        let input = StoreInput { key: Bytes::from(format!("shared/{key:06}")), op };
        (self.history.invoke(self.now, input.clone()), input)
    }

    fn end(&mut self, call: CallId, result: Result<StoreOutput, Error>) {
        self.now += 1;
        self.ended += usize::from(result.is_ok());
        let recorded = match result {
            Ok(output) => self.history.answer(call, self.now, output),
            // The write may take effect at any later time.
            Err(error) if error.has_unknown_outcome() => {
                self.unknown += 1;
                Ok(())
            }
            Err(_) => self.history.reject(call),
        };
        recorded.expect("each operation ends once");
    }

    /// Checks that the history has a legal order.
    fn check(&self) {
        let verdict = check(&Store, &self.history, STEPS_MAX);
        let key = match &verdict {
            Verdict::Linearizable => return,
            Verdict::NotLinearizable(obstacle) => &obstacle.key,
            Verdict::Unknown { key, .. } => key,
        };
        let calls = self.history.calls().filter(|(_, call)| call.input.key == *key);
        let calls: Vec<String> = calls.map(|(id, call)| format!("{}: {call:?}", id.0)).collect();
        panic!("{verdict}\n{}", calls.join("\n"));
    }
}

fn lock(record: &Mutex<Record>) -> MutexGuard<'_, Record> {
    record.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a put of `value`, and then a read that returns `found`.
    fn put_and_get(put: Result<StoreOutput, Error>, found: Option<&'static str>) -> Record {
        let mut record = Record::default();
        let (call, _) = record.begin(0, StoreOp::Put("1".into()));
        record.end(call, put);
        let (call, _) = record.begin(0, StoreOp::Get);
        record.end(call, Ok(StoreOutput::Value(found.map(Bytes::from))));
        record
    }

    #[test]
    fn write_with_an_unknown_outcome_may_be_present_or_absent() {
        for found in [None, Some("1")] {
            put_and_get(Err(Error::Unknown("the connection was lost".to_owned())), found).check();
        }
        put_and_get(Ok(StoreOutput::Done), Some("1")).check();
        put_and_get(Err(Error::Closed), None).check();
    }

    #[test]
    #[should_panic(expected = "not linearizable")]
    fn lost_write_is_detected() {
        put_and_get(Ok(StoreOutput::Done), None).check();
    }

    #[test]
    #[should_panic(expected = "not linearizable")]
    fn effect_of_a_rejected_write_is_detected() {
        put_and_get(Err(Error::Closed), Some("1")).check();
    }
}
