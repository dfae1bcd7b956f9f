//! Clients that keep many leases alive.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{task::JoinSet, time};

use super::{
    Failure,
    load::CONNECTIONS,
    meter::{self, Recorder, Sample, Timing},
    system::{Client, System},
};

/// Description of the method.
pub(super) const METHOD: &str = "Leases: 4 clients each renew 25,000 leases in batches of 2,500. A batch is one request for Coracle, and consecutive requests on one stream for etcd, as in their client libraries. One operation is one renewal.";

/// Number of clients, which have a connection each.
pub(super) const CLIENTS: usize = CONNECTIONS;
/// Number of leases.
const LEASES: usize = 100_000;
/// Number of leases that a client renews together.
pub(super) const BATCH: usize = 2500;
/// Time to live. No lease expires while other systems have their turns.
const TTL: Duration = Duration::from_secs(86_400);

/// Number of puts after the leases were granted, each in a commit of its own.
const COMMITS: usize = 5;
/// Pause after each of these puts.
const COMMIT_INTERVAL: Duration = Duration::from_millis(250);

/// Runs clients on the leader that renew all leases. Grants the leases first, unless an earlier round has done it.
pub(super) async fn run(system: &System, timing: Timing) -> Result<Sample, Failure> {
    let leader = system.wait_until_ready().await?;
    let leases = system.leases.get_or_try_init(|| grant(system, leader)).await?;
    let recorder = Rc::new(Recorder::new()?);
    let mut tasks = JoinSet::new();
    let clients = system.clients(leader, CLIENTS, CONNECTIONS).await?;
    for (client, leases) in clients.into_iter().zip(leases.chunks(LEASES / CLIENTS)) {
        tasks.spawn_local(renew(client, leases.to_vec(), Rc::clone(&recorder)));
    }
    meter::measure(system, leader, tasks, &recorder, timing).await
}

async fn grant(system: &System, leader: usize) -> Result<Vec<u64>, Failure> {
    /// Number of clients that request leases.
    const CLIENTS: usize = 256;
    let missing = Rc::new(Cell::new(LEASES));
    let mut tasks = JoinSet::new();
    for mut client in system.clients(leader, CLIENTS, CONNECTIONS).await? {
        let missing = Rc::clone(&missing);
        tasks.spawn_local(async move {
            let mut granted = Vec::new();
            while let Some(rest) = missing.get().checked_sub(1) {
                missing.set(rest);
                granted.push(client.grant(TTL).await?);
            }
            Ok::<_, Failure>(granted)
        });
    }
    let mut leases = Vec::with_capacity(LEASES);
    while let Some(granted) = tasks.join_next().await {
        leases.extend(granted??);
    }
    // etcd copies a buffer for each renewal. The buffer grows with the writes between two commits of the database, and
    // shrinks only with later commits, which are 100 ms apart.
    for mut client in system.clients(leader, COMMITS, 1).await? {
        client.put(Bytes::from_static(b"granted"), Bytes::new()).await?;
        time::sleep(COMMIT_INTERVAL).await;
    }
    Ok(leases)
}

async fn renew(client: Client, leases: Vec<u64>, recorder: Rc<Recorder>) -> Result<(), Failure> {
    let mut renewer = client.into_renewer(leases[0]).await?;
    for batch in leases.chunks(BATCH).cycle() {
        if recorder.is_over() {
            break;
        }
        let begun = Instant::now();
        renewer.renew(batch).await?;
        recorder.record(begun, batch.len());
    }
    Ok(())
}
