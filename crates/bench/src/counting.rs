//! An allocator that counts allocations.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

/// Forwards to the system's allocator, and counts while [`count`] runs. Otherwise it only reads a flag.
///
/// Binaries and tests that count allocations must use it as `#[global_allocator]`.
pub struct Counting;

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);

fn record(bytes: usize) {
    if IS_COUNTING.load(Relaxed) {
        ALLOCATIONS.fetch_add(1, Relaxed);
        BYTES.fetch_add(bytes as u64, Relaxed);
    }
}

#[allow(unsafe_code, reason = "the trait is unsafe; every call goes to the system's allocator unchanged")]
// SAFETY: each method only forwards to the same method of `System`.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: `System` allocated `at`.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // Count each call, whether or not the buffer moves.
        record(new_size);
        // SAFETY: `System` allocated `at`.
        unsafe { System.realloc(at, layout, new_size) }
    }
}

/// Counted allocations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocated {
    /// Calls of the allocator. Growing a buffer is one call.
    pub allocations: u64,
    /// Requested bytes.
    pub bytes: u64,
}

/// Counts the allocations of the whole process while `work` runs. All counts are zero unless [`Counting`] is the global
/// allocator.
pub fn count(work: impl FnOnce()) -> Allocated {
    let before = (ALLOCATIONS.load(Relaxed), BYTES.load(Relaxed));
    IS_COUNTING.store(true, Relaxed);
    work();
    IS_COUNTING.store(false, Relaxed);
    Allocated { allocations: ALLOCATIONS.load(Relaxed) - before.0, bytes: BYTES.load(Relaxed) - before.1 }
}
