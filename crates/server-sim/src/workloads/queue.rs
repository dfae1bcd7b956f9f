//! A blocked worker receives the next job, and one that has disconnected takes none.
//!
//! Under faults, a node may learn of a disconnection arbitrarily late. This is therefore checked only after them.

use std::thread::sleep;

use super::{Client, Workload};
use crate::{
    clients::{APPLICATION, RECOVERY_TIMEOUT, Redis, Reply, eventually},
    os::{self, Slowdown},
    shape::{Profile, millis, pick},
    trace::violation,
};

pub(super) struct Queue;

impl Workload for Queue {
    fn clients(&self) -> usize {
        0
    }

    fn run(&self, _: &mut Client) {}

    fn check(&self, client: &mut Client) {
        eventually("a blocked worker receives a job", || {
            let (key, host) = (format!("queue/{}", client.rng.u32(..)), client.redis_host());
            let mut worker = Redis::connect(&client.clients, APPLICATION, host)?;
            worker.send(&[["BLPOP", &key, "0"]]);
            sleep(millis(100));
            client.redis(|redis| redis.call(&["RPUSH", &key, "job"]))?;
            worker.set_timeout(RECOVERY_TIMEOUT);
            Ok(worker.receive().map(drop)?)
        });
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
        let busy = millis(if client.shape().profile == Profile::Usual { 1500 } else { 20_000 });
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
