//! Puts at a constant rate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::level::{
    Error,
    store::Kv,
    wire::{Op, Txn},
};
use tokio::{task::JoinSet, time};

use crate::{
    cluster::{Data, Failure, key, scatter},
    rate::{Operation, Schedule},
};

/// Number of clients that share the rate.
const CLIENTS: u32 = 64;
/// Number of clients that set all keys before the measurement.
const FILLING_CLIENTS: usize = 256;
/// Maximum time for a put and its repetitions.
const PUT_WAIT: Duration = Duration::from_secs(60);
/// Pause before a put is repeated.
const PAUSE: Duration = Duration::from_millis(5);

/// Load on the leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
    /// Number of puts per second.
    pub(super) rate: u32,
    pub(super) duration: Duration,
}

/// Sets each key once.
pub(super) async fn fill(kv: &Arc<dyn Kv>, load: Load) -> Result<(), Failure> {
    let (next, data) = (Arc::new(AtomicU64::new(0)), Arc::new(Data::new(load.value_bytes)));
    let mut clients = JoinSet::new();
    for _ in 0..FILLING_CLIENTS {
        let (kv, next, data) = (kv.clone(), next.clone(), data.clone());
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= load.keys {
                    return Ok::<(), Failure>(());
                }
                put(&*kv, key(number), data.value(number)).await?;
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    Ok(())
}

/// Puts random keys at the rate of the load.
pub(super) async fn run(kv: &Arc<dyn Kv>, load: Load) -> Result<Vec<Operation>, Failure> {
    let mut clients = JoinSet::new();
    for (client, schedule) in (0..).zip(Schedule::share(load.rate, CLIENTS, load.duration)) {
        clients.spawn(run_client(kv.clone(), load, client, schedule));
    }
    let mut puts = Vec::new();
    while let Some(ended) = clients.join_next().await {
        puts.extend(ended??);
    }
    Ok(puts)
}

async fn run_client(
    kv: Arc<dyn Kv>,
    load: Load,
    mut number: u64,
    mut schedule: Schedule,
) -> Result<Vec<Operation>, Failure> {
    let data = Data::new(load.value_bytes);
    let mut puts = Vec::new();
    while let Some(begun) = schedule.next().await {
        put(&*kv, key(scatter(number, load.keys)), data.value(number)).await?;
        puts.push(Operation { begun, ended: Instant::now() });
        number += u64::from(CLIENTS);
    }
    Ok(puts)
}

/// Puts a key. Repeats the put if the leader has changed, which is harmless.
async fn put(kv: &dyn Kv, key: Bytes, value: Bytes) -> Result<(), Failure> {
    let deadline = Instant::now() + PUT_WAIT;
    loop {
        let ops = vec![Op::Put { key: key.clone(), value: value.clone() }];
        match kv.commit(Txn { ops }, None).await {
            Ok(_) => return Ok(()),
            Err(Error::Unknown(_) | Error::Unavailable(_) | Error::NotLeader { .. } | Error::Busy { .. })
                if Instant::now() < deadline =>
            {
                time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
