//! A load generator: each client sends a request, waits for the response, and repeats.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{task::JoinSet, time};

use super::{
    Failure,
    meter::{self, Recorder, Sample, Timing},
    system::{Client, Kind, System},
};

/// Maximum number of connections that the clients share.
pub(crate) const CONNECTIONS: usize = 4;

/// Operation that the clients repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Put a key.
    Put,
    /// Put a key through a stream, if the system has streams.
    StreamPut,
    /// Put a key under the condition that it exists.
    ConditionalPut,
    /// Get a key with a linearizable read.
    Get,
    /// Get a key with a stale read.
    StaleGet,
}

/// Load on a system.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) work: Work,
    pub(crate) clients: usize,
    /// Number of different keys.
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
}

/// State that all clients of a run share. They are tasks on one thread.
struct Shared {
    load: Load,
    data: Data,
    next: Rc<Cell<u64>>,
    recorder: Recorder,
}

/// Source of the values.
pub(crate) struct Data {
    /// Random bytes. Each value is a slice of them.
    bytes: Bytes,
    value_bytes: usize,
}

/// Returns the key with a number.
pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("key/{number:012}"))
}

/// Number of different values.
const VALUES: usize = 4096;

impl Data {
    pub(crate) fn new(value_bytes: usize) -> Data {
        // Use Knuth's random number generator, so that values cannot be compressed.
        let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        let states = std::iter::successors(Some(1), next);
        let bytes = states.map(|state| state.to_le_bytes()[7]).take(value_bytes + VALUES).collect();
        Data { bytes, value_bytes }
    }

    pub(crate) fn value(&self, number: u64) -> Bytes {
        let begin = number as usize % VALUES;
        self.bytes.slice(begin..begin + self.value_bytes)
    }
}

/// Runs a load on the leader.
pub(crate) async fn run(system: &System, load: Load, timing: Timing) -> Result<Sample, Failure> {
    let leader = system.wait_until_ready().await?;
    let connections = load.clients.min(CONNECTIONS);
    let clients = match load.work {
        Work::StreamPut => system.stream_clients(leader, load.clients, connections).await?,
        _ => system.clients(leader, load.clients, connections).await?,
    };
    let shared = Rc::new(Shared {
        load,
        data: Data::new(load.value_bytes),
        next: system.next_operation.clone(),
        recorder: Recorder::new()?,
    });
    let mut tasks = JoinSet::new();
    for client in clients {
        tasks.spawn_local(run_client(client, Rc::clone(&shared)));
    }
    let mut sample = meter::measure(system, leader, tasks, &shared.recorder, timing).await?;
    let operations = sample.per_second * timing.window.as_secs_f64();
    sample.cpu += meter::deferred_cpu(system).await?.as_secs_f64() / operations;
    Ok(sample)
}

async fn run_client(mut client: Client, shared: Rc<Shared>) -> Result<(), Failure> {
    let Load { work, keys, .. } = shared.load;
    while !shared.recorder.is_over() {
        let number = shared.next.replace(shared.next.get() + 1);
        let key = key(scatter(number, keys));
        let begun = Instant::now();
        match work {
            Work::Put | Work::StreamPut => client.put(key, shared.data.value(number)).await?,
            Work::ConditionalPut => client.put_existing(key, shared.data.value(number)).await?,
            Work::Get | Work::StaleGet => {
                let expected = shared.load.value_bytes;
                let length = client.get(key, work == Work::StaleGet).await?;
                if length != Some(expected) {
                    return Err(format!("a get did not return the expected {expected}-byte value").into());
                }
            }
        }
        shared.recorder.record(begun, 1);
    }
    Ok(())
}

/// Returns key numbers in a scattered order, which no tree or cache can exploit.
pub(crate) fn scatter(number: u64, keys: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) % keys
}

/// Amount of data to write with many clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filling {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    /// Number of puts. The first ones set each key once.
    pub(crate) puts: u64,
}

impl Filling {
    /// Creates a filling that sets each key once.
    pub(crate) fn once(keys: u64, value_bytes: usize) -> Filling {
        Filling { keys, value_bytes, puts: keys }
    }

    fn key(&self, number: u64) -> Bytes {
        key(if number < self.keys { number } else { scatter(number, self.keys) })
    }
}

/// Writes all data. Calls `report` at intervals with the number of puts so far.
pub(crate) async fn fill(
    system: &System,
    filling: Filling,
    mut report: impl FnMut(u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    /// Maximum number of clients. There are fewer for large values, because servers limit the bytes in flight.
    const CLIENTS: usize = 256;
    const BULK_KEYS: u64 = 100_000;
    const ETCD_BULK_PUTS: u64 = 100;
    /// Number of transactions in flight, each with `ETCD_BULK_PUTS` puts.
    const ETCD_BULK_CLIENTS: usize = 8;
    const UNDER_WAY_BYTES: usize = 16 << 20;
    let clients = CLIENTS.min((UNDER_WAY_BYTES / filling.value_bytes.max(1)).max(1));
    let leader = system.wait_until_ready().await?;
    let next = Rc::new(Cell::new(0));
    let data = Rc::new(Data::new(filling.value_bytes));
    let mut tasks = JoinSet::new();
    // Many keys are loaded in the fastest way that the system has, unless later puts are part of a measurement.
    let is_bulk = filling.puts == filling.keys && filling.keys >= BULK_KEYS && filling.value_bytes <= 1024;
    let clients = if is_bulk {
        let clients = if system.kind == Kind::Etcd { ETCD_BULK_CLIENTS } else { clients };
        system.stream_clients(leader, clients, CONNECTIONS).await?
    } else {
        system.clients(leader, clients, CONNECTIONS).await?
    };
    for mut client in clients {
        let (next, data) = (Rc::clone(&next), Rc::clone(&data));
        tasks.spawn_local(async move {
            loop {
                let number = next.replace(next.get() + 1);
                if number >= filling.puts {
                    return Ok::<(), Failure>(());
                }
                let row = |number| (filling.key(number), data.value(number));
                if is_bulk && let Client::Etcd(client) = &mut client {
                    next.set(number + ETCD_BULK_PUTS);
                    client.put_all((number..next.get().min(filling.puts)).map(row)).await?;
                } else {
                    let (key, value) = row(number);
                    client.put(key, value).await?;
                }
            }
        });
    }
    let mut tick = time::interval(Duration::from_millis(500));
    loop {
        tokio::select! {
            ended = tasks.join_next() => match ended {
                Some(ended) => ended??,
                None => return Ok(()),
            },
            _ = tick.tick() => report(next.get().min(filling.puts))?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_differ_and_have_the_right_length() {
        let data = Data::new(100);
        assert_eq!(data.value(5).len(), 100);
        assert_ne!(data.value(5), data.value(6));
        assert_eq!(key(7), "key/000000000007");
    }
}
