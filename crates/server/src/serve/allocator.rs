//! Makes the allocator hold less unused memory on a node that has little.

use std::{env, fs, os::unix::process::CommandExt, path::PathBuf, process::Command};

use coracle_app::internal::ServeArgs;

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
    // Under load, the unused parts of transparent huge pages take over 100 MiB. A failure is harmless.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    // Without unsafe code, mimalloc takes options only from the initial environment. A pipe cannot be read again.
    if cfg!(feature = "mimalloc")
        && env::var_os(PURGE_DELAY.0).is_none()
        && args.config.as_ref().is_none_or(|file| file.is_file())
        && let Some(program) = own_program()
    {
        let mut words = env::args_os();
        let name = words.next().unwrap_or_default();
        // This returns only after an error, and the node then runs with the default.
        let _ = Command::new(program).arg0(name).args(words).env(PURGE_DELAY.0, PURGE_DELAY.1).exec();
    }
}

/// Returns this program, if executing it repeats this start. A failed attempt would leave `SIGPIPE` fatal.
fn own_program() -> Option<PathBuf> {
    // If the dynamic loader was run by name, it is the current executable, and has consumed some of the words.
    let words = fs::read("/proc/self/cmdline").map(|line| line.iter().filter(|byte| **byte == 0).count());
    let is_direct = words.map_or(true, |words| words == env::args_os().len());
    // An upgrade may have replaced the file.
    env::current_exe().ok().filter(|program| is_direct && program.is_file())
}
