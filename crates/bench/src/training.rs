//! Load for `cargo xtask optimize`, which lets the compiler optimize what servers do most.

use std::{env, io, time::Duration};

use crate::{
    cluster::{self, Timing},
    redis,
};

/// Duration of each row's load over gRPC.
const TIMING: Timing = Timing { warm_up: Duration::from_millis(300), window: Duration::from_millis(1200) };
/// Duration of each row's load on the Redis port. It has fewer rows, and gets a similar share of the time.
const REDIS_TIMING: Timing = Timing { window: Duration::from_millis(3500), ..TIMING };

/// Runs the load of the benchmarks `cluster` and `redis` on three durable processes. They shut down at the end, because they write their counters then.
///
/// # Errors
/// If a process fails.
pub fn run() -> io::Result<()> {
    cluster::until_interrupted(async {
        let system = redis::start(&env::temp_dir()).await?;
        redis::run_all(&system, REDIS_TIMING).await?;
        cluster::run_all(&system, redis::KEYS, TIMING).await?;
        system.shut_down().await
    })
}
