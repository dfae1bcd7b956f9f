//! A read sees every write that was acknowledged before it began, also while other reads are in flight on its node.

use std::cell::Cell;

use coracle::level::{Level, Result};
use futures_util::future::{try_join, try_join_all};
use tokio::time::sleep;

use super::{Client, Workload, label};
use crate::{
    clients::{APPLICATION, Outcome, eventually},
    shape::{millis, up_to},
    trace::{count, violation},
};

const KEY: &str = "reads";
const WRITES: usize = 3;
/// The number of moments at which reads start while the writes run.
const WAVES: usize = 4;

pub(super) struct Reads;

impl Workload for Reads {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        // A separate handle, because one handle waits for its own writes.
        let writer = client.clients.level(APPLICATION, None);
        while client.think(3) {
            round(client, &writer).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let writer = client.clients.level(APPLICATION, None);
        eventually("a counter is read concurrently", || Ok(round(client, &writer)?));
    }
}

fn round(client: &mut Client, writer: &Level) -> Outcome<()> {
    let host = client.any_host();
    let acknowledged = Cell::new(0);
    let span = (millis(2) + client.shape().link_delay_max) * 6;
    let delays = [(); WAVES].map(|()| up_to(&mut client.rng, span));
    client.move_to(Some(host));
    let outcome = client.native(async |db| {
        let waves = delays.map(async |delay| {
            sleep(delay).await;
            // A node confirms simultaneous reads together.
            try_join(read(db, &acknowledged), read(db, &acknowledged)).await
        });
        try_join(try_join_all(waves), write(writer, db, &acknowledged)).await.map(drop)
    });
    client.move_to(None);
    outcome
}

/// Increments the counter, and reads it back through `reader`.
async fn write(writer: &Level, reader: &Level, acknowledged: &Cell<i64>) -> Result<()> {
    for _ in 0..WRITES {
        acknowledged.set(writer.increment(KEY, 1).await?);
        read(reader, acknowledged).await?;
    }
    Ok(())
}

async fn read(db: &Level, acknowledged: &Cell<i64>) -> Result<()> {
    let floor = acknowledged.get();
    let found = db.get(KEY).await?.map_or(0, |value| label(value).parse().expect("a number"));
    count("concurrent reads checked");
    if found < floor {
        violation(format_args!("a read has returned {found} after {floor} was acknowledged"));
    }
    Ok(())
}
