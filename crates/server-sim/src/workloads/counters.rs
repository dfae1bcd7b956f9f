//! A client that keeps many commands in flight on its own collection gets exactly the replies that it can predict.
//!
//! Unlike the history's short pipelines, this keeps an executor running new procedures while earlier ones commit.

use std::{collections::BTreeMap, thread::sleep};

use fastrand::Rng;

use super::{Client, Workload};
use crate::{
    clients::{Outcome, Redis, Reply},
    shape::{millis, pick, up_to},
    trace::{count, violation},
};

const PIPELINE_LEN: usize = 12;

pub(super) struct Counters;

impl Workload for Counters {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        let mut serial = 0;
        let mut sums = BTreeMap::new();
        while client.think(6) {
            let mut rng = client.rng.fork();
            if client.redis(|redis| increment(redis, serial, &mut sums, &mut rng)).is_err() {
                // The sums are no longer known.
                (serial, sums) = (serial + 1, BTreeMap::new());
            }
            client.move_to(None);
        }
    }
}

fn increment(redis: &mut Redis, serial: u32, sums: &mut BTreeMap<[String; 4], i64>, rng: &mut Rng) -> Outcome<()> {
    let is_hash = rng.bool();
    let pause_max = millis(pick(rng, &[2, 10]));
    let key = format!("counters/{serial}/{is_hash}");
    let commands = [(); PIPELINE_LEN].map(|()| {
        let field = pick(rng, &["a", "b", "c"]);
        let command = if is_hash { ["HINCRBY", &key, field, "1"] } else { ["ZINCRBY", &key, "1", field] };
        redis.send(&[command]);
        sleep(up_to(rng, pause_max));
        command.map(str::to_owned)
    });
    for command in commands {
        let reply = redis.receive()?;
        let sum = sums.entry(command.clone()).or_default();
        *sum += 1;
        count("counters incremented");
        if reply != Reply::Int(*sum) && reply != Reply::text(sum.to_string()) {
            violation(format_args!("{command:?} has returned {reply:?}, not {sum}"));
        }
    }
    Ok(())
}
