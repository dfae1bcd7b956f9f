//! A cluster whose disks are full rejects writes, accepts deletions, and then accepts writes again.

use std::thread::sleep;

use coracle::level::{KeyRange, Level};

use super::{Client, Workload, padded};
use crate::{
    clients::eventually,
    os,
    shape::millis,
    trace::{note, violation},
};

const PREFIX: &str = "space/";
const VALUES: usize = 48;
const VALUE_BYTES: usize = 256 << 10;
/// The space that other programs take in each step.
const STEP_BYTES: u64 = 2 << 20;

pub(super) struct Space;

impl Workload for Space {
    fn clients(&self) -> usize {
        0
    }

    fn run(&self, _: &mut Client) {}

    fn check(&self, client: &mut Client) {
        let value = padded("space", VALUE_BYTES);
        for key in (0..VALUES).map(|number| format!("{PREFIX}{number}")) {
            eventually("a large value is written", || Ok(client.native(async |db| db.put(&key, &value).await)?));
        }
        let hosts = 1..=client.shape().nodes;
        let put = |client: &mut Client| client.native(async |db| db.put(PREFIX, "1").await);
        while !put(client).is_err_and(|failure| failure.to_string().contains("no space left")) {
            if hosts.clone().all(|host| os::with_disk(host, |disk| disk.free_bytes()) == 0) {
                violation("the disks are full, but no write says so");
            }
            hosts.clone().for_each(|host| os::with_disk(host, |disk| disk.taken += STEP_BYTES));
            sleep(millis(500));
        }
        note("the disks are down to their reserve");
        let clear = async |db: &Level| db.clear(KeyRange::prefix(PREFIX)).await;
        eventually("a full cluster accepts deletions", || Ok(client.native(clear)?));
        eventually("a cluster accepts writes after deletions", || Ok(put(client)?));
        hosts.for_each(|host| os::with_disk(host, |disk| disk.taken = 0));
    }
}
