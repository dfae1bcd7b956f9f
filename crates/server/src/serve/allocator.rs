//! Makes the allocator hold less unused memory on a node that has little.

use std::{env, os::unix::process::CommandExt, process::Command};

use super::ServeArgs;

/// A node with at most this much client memory has no room for the allocator's defaults.
const TIGHT_BYTES: u64 = 512 << 20;
/// Milliseconds for which mimalloc keeps freed memory. With its default of 1,000, a burst takes about 200 MiB more.
const PURGE_DELAY: (&str, &str) = ("MIMALLOC_PURGE_DELAY", "10");

/// Call this before the process starts a thread or opens anything, because it may execute the program again.
pub(crate) fn adapt_if_memory_is_tight(args: &ServeArgs) {
    let client_memory = args.client_memory.or_else(|| Some(coracle::machine_memory()? / 4));
    if client_memory.is_none_or(|bytes| bytes > TIGHT_BYTES) {
        return;
    }
    // Under load, their unused parts take over 100 MiB. The node also works with them.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    // Without unsafe code, mimalloc takes options only from the initial environment. A pipe cannot be read again.
    if cfg!(feature = "mimalloc")
        && env::var_os(PURGE_DELAY.0).is_none()
        && args.config.as_ref().is_none_or(|file| file.is_file())
        && let Ok(program) = env::current_exe()
    {
        let mut words = env::args_os();
        let name = words.next().unwrap_or_default();
        // This returns only after an error, and the node then runs with the default.
        let _ = Command::new(program).arg0(name).args(words).env(PURGE_DELAY.0, PURGE_DELAY.1).exec();
    }
}
