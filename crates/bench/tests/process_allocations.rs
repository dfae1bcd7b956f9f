//! Limits the allocations of three complete nodes and their clients for each operation. This does not depend on the
//! machine's speed.
//!
//! Each limit is a little above the measured value. Lower it when the nodes improve, and raise it only with a reason in
//! the commit.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use coracle_bench::{counting::Counting, process};
use tokio::runtime::Builder;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// Use a single test, because the counters belong to the whole process and tests run at the same time.
#[test]
fn operations_need_few_allocations_in_three_nodes() {
    for (clients, allocations_max, bytes_max) in [(1, 7.0, 1200.0), (64, 1.6, 600.0)] {
        // Heartbeats allocate too, and a slow machine would send more of them per operation.
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let counted = process::counted(&runtime, clients, 5_000).unwrap();
        assert!(counted.allocations > 0.0, "nothing was counted");
        let is_within = counted.allocations <= allocations_max && counted.bytes <= bytes_max;
        assert!(
            is_within,
            "{clients} clients: per operation {counted:?}, expected at most {allocations_max} and {bytes_max} bytes"
        );
    }
}
