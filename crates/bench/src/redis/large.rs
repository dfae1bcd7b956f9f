//! Single commands on collections with a million elements, and the delay that they cause for another key.

use std::{
    cell::Cell,
    io::{self, Write},
    time::{Duration, Instant},
};

use tokio::time::sleep;

use super::{PAUSE, address};
use crate::cluster::{Failure, RedisClient, System};

const LEN: usize = 1_000_000;
/// Elements per command while a collection is filled.
const BATCH_LEN: usize = 5000;
const KEY: &str = "large";

/// The command that adds elements, an element's arguments, and the measured commands, which run in this order. `#`
/// stands for an element's number, `@` for the collection's key, and `25%` for that share of the initial length.
const TYPES: [(&str, &str, &[&str]); 5] = [
    (
        "RPUSH @",
        "e#",
        &[
            "LPOS @ e50%",
            "LREM @ 1 e50%",
            "LINSERT @ BEFORE e25% new",
            "LINDEX @ 75%",
            "LRANGE @ 0 -1",
            "LTRIM @ 50% -1",
        ],
    ),
    ("HSET @", "f# v#", &["HGETALL @", "HRANDFIELD @ 10", "COPY @ copy", "DEL copy"]),
    ("SADD @", "m#", &["SMEMBERS @", "SINTERCARD 2 @ @", "SPOP @ 1000", "SUNIONSTORE copy @", "DEL copy"]),
    (
        "ZADD @",
        "# m#",
        &[
            "ZRANK @ m50%",
            "ZCOUNT @ 25% 75%",
            "ZRANGE @ 0 -1",
            "ZREMRANGEBYSCORE @ 0 25%",
            "ZREMRANGEBYRANK @ 0 25%",
            "ZPOPMIN @ 25%",
        ],
    ),
    (
        "EVAL for\ti=1,#ARGV\tdo\tredis.call('XADD',KEYS[1],ARGV[i],'f','v')end\treturn\t1 1 @",
        "#-1",
        &["XRANGE @ 50% + COUNT 10", "XTRIM @ MINID 25%", "XTRIM @ MAXLEN 1000"],
    ),
];
/// Measured for each type, at its full length.
const RENAMES: [&str; 2] = ["RENAME @ renamed", "RENAME renamed @"];

const HEAD: &str = "
| Command | Coracle (ms) | redis-server (ms) | Longest wait on another key: Coracle (ms) | redis-server (ms) |
|---|---|---|---|---|";

/// Measures each command once on Coracle and on Redis, and prints a table.
pub(super) async fn run(systems: [&System; 2], is_quick: bool) -> Result<(), Failure> {
    let (len, mut clients) = (if is_quick { LEN / 100 } else { LEN }, Vec::new());
    for system in systems {
        let address = address(system, system.wait_until_ready().await?).await?;
        clients.push([RedisClient::connect(&address).await?, RedisClient::connect(&address).await?]);
    }
    writeln!(io::stdout(), "\nSingle commands on a collection of {len} elements:\n{HEAD}")?;
    for (add, element, commands) in TYPES {
        for [client, _] in &mut clients {
            for first in (0..len).step_by(BATCH_LEN) {
                let elements = (first..len.min(first + BATCH_LEN)).map(|it| element.replace('#', &it.to_string()));
                call(client, &format!("{} {}", add.replace('@', KEY), Vec::from_iter(elements).join(" "))).await?;
            }
        }
        for command in RENAMES.iter().chain(commands).chain(&["DEL @"]) {
            let share = |command: String, percent: usize| {
                command.replace(&format!("{percent}%"), &(len * percent / 100).to_string())
            };
            let (command, mut times) = ([25, 50, 75].into_iter().fold(command.replace('@', KEY), share), Vec::new());
            for clients in &mut clients {
                times.push(measure(clients, &command).await?.map(|time| time.as_secs_f64() * 1e3));
            }
            let ([ours, our_wait], [theirs, their_wait]) = (times[0], times[1]);
            writeln!(io::stdout(), "| `{command}` | {ours:.1} | {theirs:.1} | {our_wait:.1} | {their_wait:.1} |")?;
        }
    }
    Ok(())
}

async fn call(client: &mut RedisClient, command: &str) -> Result<(), Failure> {
    client.call(&Vec::from_iter(command.split(' '))).await
}

/// Returns a command's latency, and the longest latency of the writes to another key until shortly after it.
async fn measure([client, other]: &mut [RedisClient; 2], command: &str) -> Result<[Duration; 2], Failure> {
    sleep(PAUSE).await;
    let is_over = Cell::new(false);
    let timed = async {
        let begun = Instant::now();
        let latency = call(client, command).await.map(|()| begun.elapsed());
        sleep(PAUSE).await;
        is_over.set(true);
        latency
    };
    let waited = async {
        let mut longest = Duration::ZERO;
        while !is_over.get() {
            let begun = Instant::now();
            other.call(&["HINCRBY", "other", "field", "1"]).await?;
            longest = longest.max(begun.elapsed());
        }
        Ok::<_, Failure>(longest)
    };
    let (latency, longest) = tokio::try_join!(timed, waited)?;
    Ok([latency, longest])
}
