//! A client that keeps many commands in flight on its own keys gets exactly the replies that it can predict.
//!
//! Unlike the history's short pipelines, this keeps sending new commands while earlier ones commit or are retried.

use std::collections::{BTreeMap, VecDeque};

use fastrand::Rng;

use super::{Client, Workload};
use crate::{
    clients::{Outcome, Redis, Reply},
    shape::{millis, pick, up_to},
    trace::{count, violation},
};

const PIPELINE_LEN: usize = 12;
/// A pipeline grows up to this length while its replies are late.
const PIPELINE_LEN_MAX: usize = 100;
/// Commands that add 1 to a counter and return it. `@` stands for the keys' prefix, and `#` for a field.
const INCREMENTS: [&str; 3] = ["INCR @string", "HINCRBY @hash # 1", "ZINCRBY @zset 1 #"];

type Sums = BTreeMap<String, i64>;

pub(super) struct Counters;

impl Workload for Counters {
    fn clients(&self) -> usize {
        3
    }

    fn run(&self, client: &mut Client) {
        let mut serial = 0;
        let mut sums = Sums::new();
        while client.think(6) {
            let mut rng = client.rng.fork();
            let prefix = format!("counters/{}/{serial}/", client.number);
            if client.redis(|redis| increment(redis, &prefix, &mut sums, &mut rng)).is_err() {
                // The sums are no longer known.
                serial += 1;
                sums.clear();
            }
            if client.rng.u8(..4) == 0 {
                client.move_to(None);
            }
        }
    }
}

fn increment(redis: &mut Redis, prefix: &str, sums: &mut Sums, rng: &mut Rng) -> Outcome<()> {
    // A direct write takes another path if it follows a procedure.
    let patterns = pick(rng, &[&INCREMENTS[..1], &INCREMENTS[..1], &INCREMENTS[1..2], &INCREMENTS[2..], &INCREMENTS]);
    let pause_max = millis(pick(rng, &[2, 10, 30]));
    let mut in_flight = VecDeque::new();
    for sent in 1..=PIPELINE_LEN_MAX {
        let command = pick(rng, patterns).replace('@', prefix).replace('#', pick(rng, &["a", "b", "c"]));
        redis.send(&[command.split(' ').collect::<Vec<_>>()]);
        in_flight.push_back(command);
        let mut pause = up_to(rng, pause_max);
        let unanswered = in_flight.len();
        while !in_flight.is_empty()
            && redis.is_readable_within(pause)
            && let Some(command) = in_flight.pop_front()
        {
            check(command, &redis.receive()?, sums);
            pause = millis(0);
        }
        if sent >= PIPELINE_LEN && in_flight.len() < unanswered {
            break;
        }
    }
    in_flight.into_iter().try_for_each(|command| redis.receive().map(|reply| check(command, &reply, sums)))
}

fn check(command: String, reply: &Reply, sums: &mut Sums) {
    let sum = sums.entry(command.clone()).or_default();
    *sum += 1;
    count("counters incremented");
    if *reply != Reply::Int(*sum) && *reply != Reply::text(sum.to_string()) {
        violation(format_args!("{command} has returned {reply:?}, not {sum}"));
    }
}
