//! Checks that one user's bulk writes do not block another user's reads on a slow follower (C34).

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use crate::{
    clients::{ADMIN, APPLICATION, Clients, Redis, STRANGER},
    node::grpc_address,
    os::{self, Host},
    shape::millis,
    trace::note,
};

const VALUE_BYTES: usize = 512 << 10;
/// The writer's pause after each value, which limits it to 5 MiB/s. The reader pauses for just as long.
const PAUSE: Duration = millis(100);
/// The rate at which the slow follower stores values.
const SLOW_BYTES_PER_SECOND: u64 = 2 << 20;
const WRITE_TIME: Duration = Duration::from_secs(12);
/// Half the request timeout.
const READ_TIME_MAX: Duration = Duration::from_secs(5);

pub(crate) fn check(clients: &Clients, rng: &mut Rng) -> Result<()> {
    let mut followers = Vec::new();
    for host in 1..=clients.shape.nodes {
        let status = clients.block_on(clients.native(ADMIN, Some(host)).status(&grpc_address(host).to_string()))?;
        followers.extend((status.leader_id != Some(status.node_id)).then_some(host));
    }
    let slow = rng.choice(followers).context("there is no follower")?;
    os::with_disk(slow, |disk| disk.value_bytes_per_second = Some(SLOW_BYTES_PER_SECOND));
    // A Redis client on the slow node would wait for it anyway.
    let other = (slow + rng.u8(..clients.shape.nodes - 1)) % clients.shape.nodes + 1;
    let db = clients.level(APPLICATION, Some(other));
    let value = "x".repeat(VALUE_BYTES);
    read_beside(clients, slow, |key| Ok(clients.block_on(db.put(key, &value)).map(drop)?)).context("beside puts")?;
    // The request is small, so only the executor can throttle it.
    let mut redis = Redis::connect(clients, APPLICATION, other)?;
    let offset = VALUE_BYTES.to_string();
    read_beside(clients, slow, |key| Ok(redis.call(&["SETRANGE", key, &offset, "x"]).map(drop)?))
        .context("beside Redis procedures")
}

/// Reads from the slow node while `write` stores large values under new keys.
fn read_beside(clients: &Clients, slow: Host, mut write: impl FnMut(&str) -> Result<()> + Send) -> Result<()> {
    // The native client would move to the leader.
    let mut reader = Redis::connect(clients, STRANGER, slow)?;
    let end = os::now() + WRITE_TIME;
    let mut slowest = Duration::ZERO;
    let mut read = || {
        let began = os::now();
        reader.call(&["GET", "other/key"]).map(|_| slowest = slowest.max(os::now() - began))
    };
    let mut written = Ok(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            while let Ok(bytes) = written
                && os::now() < end
            {
                written = write(&format!("bulk/{:?}", os::now())).map(|()| bytes + VALUE_BYTES as u64);
                sleep(PAUSE);
            }
        });
        while os::now() < end {
            read()?;
            sleep(PAUSE);
        }
        read()
    })?;
    let rate = written? / WRITE_TIME.as_secs();
    note(format_args!("bulk writes ran at {rate} bytes/s, and the slowest read at n{slow} took {slowest:.1?}"));
    ensure!(slowest <= READ_TIME_MAX, "a read at n{slow} took {slowest:.1?}");
    ensure!(slowest >= Duration::from_secs(1), "n{slow} never fell behind, so nothing was tested");
    ensure!(rate >= SLOW_BYTES_PER_SECOND * 3 / 4, "bulk writes were throttled to {rate} bytes/s");
    Ok(())
}
