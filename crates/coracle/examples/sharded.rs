//! A store sharded over Raft groups, which adds a shard and moves a replica while clients keep writing.
//!
//! Keys are hashed to slots, and each slot lives in one shard. A shard holds a marker for each slot that it owns, and
//! every write checks that marker, so a client with an outdated view can never write to the wrong shard.

#![allow(clippy::print_stdout, reason = "the example reports its steps")]

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use coracle::{GroupState, MemoryNetwork, level, prelude::*, transport::Address};
use futures_util::future::try_join_all;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SLOTS: u32 = 8;
const COUNTERS: u32 = 32;

#[tokio::main]
async fn main() -> Result<()> {
    let network = MemoryNetwork::new();
    let mut processes = Vec::new();
    for number in 1..=4 {
        let builder = Groups::builder().address(format!("/memory/{number}")).network(&network);
        processes.push(builder.storage("memory:").balance_leaders(true).open().await?);
    }
    let store = Sharded(processes[0].clone());
    create_shard(&processes[..3], 1).await?;
    for slot in 0..SLOTS {
        store.shard(1)?.put(marker(slot), "").await?;
    }
    let load = Load::start(&store);

    load.wait_for_writes().await;
    create_shard(&processes[..3], 2).await?;
    for slot in SLOTS / 2..SLOTS {
        store.move_slot(slot, 1, 2).await?;
    }
    println!("added shard 2, and moved half of the slots to it");

    load.wait_for_writes().await;
    move_replica(1, &processes[2], &processes[3]).await?;
    assert_eq!(processes[2].list(), [(1, GroupState::Deleted), (2, GroupState::Running)]);
    println!("moved a replica of shard 1 from process 3 to process 4");

    load.wait_for_writes().await;
    let writes = load.stop().await?;
    let mut total = 0;
    for counter in 0..COUNTERS {
        total += store.add(&format!("counter-{counter}"), 0).await?;
    }
    assert_eq!(total, writes);
    println!("each of the {writes} writes took effect exactly once");
    for process in &processes {
        process.shutdown().await;
    }
    Ok(())
}

/// Starts a group on all its processes at once, because bootstrapping waits for all of them.
async fn create_shard(processes: &[Groups], shard: u64) -> Result<()> {
    let peers: Vec<&Address> = processes.iter().flat_map(Groups::addresses).collect();
    try_join_all(processes.iter().map(|process| process.group(shard).peers(&peers).keep_running().start())).await?;
    Ok(())
}

/// Adds the new replica first, so that the shard never has fewer than three.
async fn move_replica(shard: u64, from: &Groups, to: &Groups) -> Result<()> {
    let node = to.group(shard).join(from.addresses()).keep_running().start().await?;
    node.wait_until_voter(to.id(), Duration::from_secs(60)).await?;
    node.leave(from.id()).await?;
    Ok(from.delete_replica(shard).await?)
}

/// The store, as seen from a process that has a replica of every shard.
#[derive(Clone)]
struct Sharded(Groups);

impl Sharded {
    fn shard(&self, shard: u64) -> Result<Level> {
        Ok(self.0.get(shard).ok_or("no such shard")?.db())
    }

    /// Adds to a counter, and returns its new value. A larger system would cache each slot's shard.
    async fn add(&self, name: &str, amount: u64) -> Result<u64> {
        let slot = crc32fast::hash(name.as_bytes()) % SLOTS;
        let key = &format!("{}{name}", prefix(slot));
        loop {
            for shard in self.0.list().into_iter().filter_map(|(number, _)| self.0.get(number)) {
                let add = |txn: level::TransactionAttempt| async move {
                    if !txn.contains_key(marker(slot)).await? {
                        return Ok(None);
                    }
                    let stored = txn.get(key).await?.and_then(|value| value[..].try_into().ok());
                    let sum = stored.map_or(0, u64::from_be_bytes) + amount;
                    txn.put(key, sum.to_be_bytes());
                    Ok(Some(sum))
                };
                if let Some(sum) = shard.db().transaction(add).await? {
                    return Ok(sum);
                }
            }
            // The slot is on its way to another shard.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Moves a slot. Writes to it wait in the meantime, and all other slots stay available. A real system would record
    /// the move first, so that it can be resumed after a crash.
    async fn move_slot(&self, slot: u32, from: u64, to: u64) -> Result<()> {
        let (from, to) = (self.shard(from)?, self.shard(to)?);
        from.del(marker(slot)).await?;
        let (mut copy, mut cleanup) = (to.batch(), from.batch());
        for (key, value) in from.prefix(prefix(slot)).collect_all().await? {
            copy.put(&key, value);
            cleanup.del(key);
        }
        copy.put(marker(slot), "");
        to.write(copy).await?;
        from.write(cleanup).await?;
        Ok(())
    }
}

fn marker(slot: u32) -> String {
    format!("owns/{slot}")
}

fn prefix(slot: u32) -> String {
    format!("data/{slot}/")
}

/// Four clients that increment their own counters in turn.
struct Load {
    clients: tokio::task::JoinSet<Result<()>>,
    writes: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
}

impl Load {
    fn start(store: &Sharded) -> Load {
        let mut load = Load { clients: Default::default(), writes: Arc::default(), is_stopped: Arc::default() };
        for client in 0..4 {
            let (store, writes, is_stopped) = (store.clone(), load.writes.clone(), load.is_stopped.clone());
            load.clients.spawn(async move {
                for counter in (client..COUNTERS).step_by(4).cycle().take_while(|_| !is_stopped.load(Relaxed)) {
                    store.add(&format!("counter-{counter}"), 1).await?;
                    writes.fetch_add(1, Relaxed);
                }
                Ok(())
            });
        }
        load
    }

    /// Waits for another hundred writes.
    async fn wait_for_writes(&self) {
        let target = self.writes.load(Relaxed) + 100;
        while self.writes.load(Relaxed) < target {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn stop(self) -> Result<u64> {
        self.is_stopped.store(true, Relaxed);
        self.clients.join_all().await.into_iter().collect::<Result<()>>()?;
        Ok(self.writes.load(Relaxed))
    }
}
