//! A blocked worker receives the next job, and one that has disconnected takes none.
//!
//! Under faults, a node may learn of a disconnection arbitrarily late. The latter is therefore checked only after them.

use std::{thread::sleep, time::Duration};

use anyhow::Result;

use super::{Client, Workload};
use crate::{
    clients::{APPLICATION, RECOVERY_TIMEOUT, Redis, Reply, eventually},
    os::{self, Slowdown},
    shape::{Profile, millis, pick, up_to},
    trace::{count, violation},
};

/// Each blocking command, and one that wakes it. `@` stands for the key.
const WAITS: [(&str, &str); 10] = [
    ("BLPOP @ 0", "RPUSH @ job"),
    ("BRPOP @ 0", "RPUSH @ job"),
    ("BRPOPLPUSH @ queue/taken 0", "RPUSH @ job"),
    ("BLMOVE @ queue/taken LEFT RIGHT 0", "LPUSH @ job"),
    ("BLMPOP 0 1 @ RIGHT", "EVAL redis.call('RPUSH',KEYS[1],'job') 1 @"),
    ("BZPOPMIN @ 0", "ZADD @ 1 job"),
    ("BZPOPMAX @ 0", "ZADD @ 1 job"),
    ("BZMPOP 0 1 @ MAX", "ZINCRBY @ 1 job"),
    ("XREAD BLOCK 0 STREAMS @ $", "XADD @ * field job"),
    ("XREADGROUP GROUP g c BLOCK 0 STREAMS @ >", "XADD @ * field job"),
];

pub(super) struct Queue;

impl Workload for Queue {
    fn clients(&self) -> usize {
        1
    }

    /// Sends each job while its worker is about to block, when a wake-up is most easily lost.
    fn run(&self, client: &mut Client) {
        while client.think(4) {
            let (wait, wake) = pick(&mut client.rng, &WAITS);
            let delay = up_to(&mut client.rng, client.clients.shape.link_delay_max * 6 + millis(20));
            // A late `XREAD $` would miss the entry.
            wait_and_wake(client, &wait.replace('$', "0"), wake, delay).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let delay = millis(100) + (client.shape().link_delay_max + client.shape().sync_time_max) * 8;
        for (wait, wake) in WAITS {
            eventually(&format!("{wait} is woken"), || wait_and_wake(client, wait, wake, delay));
        }
        let key = eventually("a job is queued", || {
            let key = format!("queue/{}", client.rng.u32(..));
            Ok(client.redis(|redis| redis.call(&["RPUSH", &key, "job"])).map(|_| key)?)
        });
        let pops: [&[&str]; 2] = [&["BLPOP", &key, "0"], &["BLMOVE", &key, "queue/taken", "LEFT", "RIGHT", "0"]];
        let pop = pick(&mut client.rng, &pops);
        let mut worker = eventually("a worker connects", || {
            let host = client.redis_host();
            Ok(Redis::connect(&client.clients, APPLICATION, host)?)
        });
        // The executors are busy, as with a slow script, until long after the worker has gone.
        let busy = millis(if matches!(client.shape().profile, Profile::Usual | Profile::Busy) { 1500 } else { 20_000 });
        let threads = Some("redis-executor".to_owned());
        os::slow_down(None, &Slowdown { threads, delay_max: None, until: os::now() + busy });
        worker.send(&[pop]);
        sleep(millis(200));
        drop(worker);
        sleep(busy);
        let left = eventually("the queue is read", || Ok(client.redis(|redis| redis.call(&["LINDEX", &key, "0"]))?));
        if left != Reply::text("job") {
            violation(format_args!("{pop:?} has taken a job after its client had disconnected"));
        }
    }
}

fn wait_and_wake(client: &mut Client, wait: &str, wake: &str, delay: Duration) -> Result<()> {
    let key = format!("queue/{}", client.rng.u32(..));
    let host = client.redis_host();
    let words = |pattern: &str| pattern.split(' ').map(|word| word.replace('@', &key)).collect::<Vec<_>>();
    let mut worker = Redis::connect(&client.clients, APPLICATION, host)?;
    if wait.starts_with("XREADGROUP") {
        worker.call(&words("XGROUP CREATE @ g 0 MKSTREAM"))?;
    }
    worker.send(&[words(wait)]);
    sleep(delay);
    if let Reply::Error(error) = client.redis(|redis| redis.call(&words(wake)))? {
        violation(format_args!("{wake}: {error}"));
    }
    // A late `XREAD $` misses the entry, so leave time to retry.
    let may_miss = wait.ends_with('$');
    worker.set_timeout(if may_miss { RECOVERY_TIMEOUT / 4 } else { RECOVERY_TIMEOUT * 2 });
    let reply = worker.receive();
    if worker.has_timed_out() && !may_miss {
        violation(format_args!("{wait} is still blocked after {wake}"));
    }
    let reply = reply?;
    count("workers woken");
    if !format!("{reply:?}").contains("\"job\"") {
        violation(format_args!("{wait} has returned {reply:?} after {wake}"));
    }
    Ok(())
}
