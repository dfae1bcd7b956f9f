//! Limits the allocations and messages of the core for each entry. This does not depend on the machine's speed.
//!
//! Each limit is a little above the measured value. Lower it when the core improves, and raise it only with a reason in
//! the commit.

use coracle_bench::{
    counting::Counting,
    measure::{self, Counted},
    ours::Ours,
};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn counted(in_flight: usize) -> Counted {
    let mut trio = Ours::new();
    measure::warm_up(&mut trio, in_flight);
    measure::count(&mut trio, in_flight, 20_000)
}

fn within(counted: Counted, bound: Counted) {
    assert!(counted.allocations > 0.0, "nothing was counted");
    let is_within =
        counted.allocations <= bound.allocations && counted.bytes <= bound.bytes && counted.messages <= bound.messages;
    assert!(is_within, "per entry {counted:?}, expected at most {bound:?}");
}

// Use a single test, because the counters belong to the whole process and tests run at the same time.
#[test]
fn entries_need_few_allocations_and_messages() {
    let one = counted(1);
    let many = counted(256);
    // One allocation is for the proposal, and one for the shared entries. A list with a single run needs none.
    within(one, Counted { allocations: 2.1, bytes: 130.0, messages: 6.0 });
    // A batch needs the same two. Nothing is allocated for each entry.
    within(many, Counted { allocations: 0.02, bytes: 80.0, messages: 6.0 / 256.0 });
}
