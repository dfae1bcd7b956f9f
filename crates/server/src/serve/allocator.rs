//! Transparent huge pages, which the allocator asks for. Under load, their unused parts take over 100 MiB.

/// A node with at most this much client memory has no room for them.
const TIGHT_BYTES: u64 = 512 << 20;

/// Turns them off for this process if it has little memory. `client_memory` is the option's value.
pub(super) fn avoid_if_memory_is_tight(client_memory: Option<u64>) {
    if client_memory.or_else(|| Some(coracle::machine_memory()? / 4)).is_some_and(|bytes| bytes <= TIGHT_BYTES) {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
            tracing::debug!(%error, "failed to disable transparent huge pages");
        }
    }
}
