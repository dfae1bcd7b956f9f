//! A read sees every value that was acknowledged or read before it began, also while other reads are in flight.

use std::{
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use coracle_etcd::pb;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{Client, Workload, label};
use crate::{
    clients::{Etcd, Outcome, Reply, eventually},
    os::Host,
    shape::millis,
    trace::{count, violation},
};

const KEY: &str = "reads";
const WRITERS: usize = 2;
/// Each keeps to one node, and most nodes have two.
const READERS: usize = 6;

/// The highest value of a counter that a client has seen.
#[derive(Default)]
pub(super) struct Reads(AtomicI64);

impl Workload for Reads {
    fn clients(&self) -> usize {
        WRITERS + READERS
    }

    fn run(&self, client: &mut Client) {
        let host = client.number as Host % client.shape().nodes + 1;
        while client.think(2) {
            if client.number < WRITERS {
                self.write(client).ok();
                continue;
            }
            if client.host.is_none() {
                client.move_to(Some(host));
            }
            self.read(client).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        eventually("a counter is written and read", || Ok(self.write(client).and_then(|()| self.read(client))?));
    }
}

impl Reads {
    fn write(&self, client: &mut Client) -> Outcome<()> {
        self.0.fetch_max(client.native(async |db| db.increment(KEY, 1).await)?, Relaxed);
        Ok(())
    }

    /// Only the Redis and etcd ports show a follower's state, because the native client finds the leader.
    fn read(&self, client: &mut Client) -> Outcome<()> {
        let span = millis(60) + client.shape().link_delay_max * 6;
        let delays = [0, 0, 0, 1, 1, 1, 1].map(|is_late| span.mul_f64(client.rng.f64()) * is_late);
        match client.rng.u8(..8) {
            0 => client.native(async |db| self.read_in_waves(delays, async || db.get(KEY).await).await),
            1..=4 if client.shape().has_etcd => {
                let clients = client.clients.clone();
                client.etcd(|etcd| clients.block_on(self.read_in_waves(delays, async || get(etcd).await)))
            }
            _ => {
                let floor = self.0.load(Relaxed);
                let value = match client.redis(|redis| redis.call(&["GET", KEY]))? {
                    Reply::Text(value) => Some(value.into()),
                    Reply::Nil => None,
                    other => violation(format_args!("GET has returned {other:?}")),
                };
                self.check_value(value, floor);
                Ok(())
            }
        }
    }

    /// Starts some reads at once, which a node confirms together, and others that do not wait for their responses.
    async fn read_in_waves<E>(
        &self,
        delays: [Duration; 7],
        get: impl AsyncFn() -> Result<Option<Bytes>, E>,
    ) -> Result<(), E> {
        let reads = delays.map(async |delay| {
            sleep(delay).await;
            let floor = self.0.load(Relaxed);
            get().await.map(|value| self.check_value(value, floor))
        });
        try_join_all(reads).await.map(drop)
    }

    fn check_value(&self, value: Option<Bytes>, floor: i64) {
        let found = value.map_or(0, |value| label(value).parse().expect("a number"));
        count("concurrent reads checked");
        if found < floor {
            violation(format_args!("a read has returned {found} after {floor} was acknowledged or read"));
        }
        self.0.fetch_max(found, Relaxed);
    }
}

async fn get(etcd: &Etcd) -> Outcome<Option<Bytes>> {
    let request = pb::RangeRequest { key: KEY.into(), ..Default::default() };
    let pb::RangeResponse { mut kvs, .. } = etcd.send("kv/range", request).await?;
    Ok(kvs.pop().map(|kv| kv.value))
}
