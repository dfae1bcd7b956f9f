//! The process's memory, CPU and disk usage.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use coracle::storage::files;
use parking_lot::Mutex;

/// Time after which the cached values are refreshed.
const AGE_MAX: Duration = Duration::from_secs(1);

/// This process's resource usage. Values that the system does not report are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Resources {
    pub(crate) memory_bytes: u64,
    pub(crate) cpu_seconds: f64,
    /// The part of that time spent in the kernel.
    pub(crate) system_seconds: f64,
    pub(crate) open_files: u64,
    /// Total file size in the data directory.
    pub(crate) disk_used_bytes: u64,
    /// Free space on that directory's disk.
    pub(crate) disk_free_bytes: u64,
    /// That disk's capacity.
    pub(crate) disk_size_bytes: u64,
}

/// Samples this process's resource usage. Clones share the values.
#[derive(Clone)]
pub(crate) struct ResourceMonitor(Arc<State>);

struct State {
    directory: Option<PathBuf>,
    latest: Mutex<(Instant, Resources)>,
    is_reading: AtomicBool,
}

impl ResourceMonitor {
    /// Creates a monitor for a node with its data in `directory`, if it has one.
    pub(crate) fn new(directory: Option<&Path>) -> ResourceMonitor {
        let latest = Mutex::new((Instant::now(), Resources::read(directory)));
        let directory = directory.map(Path::to_owned);
        ResourceMonitor(Arc::new(State { directory, latest, is_reading: AtomicBool::new(false) }))
    }

    /// Returns the cached values, and refreshes them on another thread if they are stale, so that a hung disk blocks no
    /// caller.
    pub(crate) fn latest(&self) -> Resources {
        let (read_at, latest) = *self.0.latest.lock();
        if read_at.elapsed() >= AGE_MAX && !self.0.is_reading.swap(true, Ordering::AcqRel) {
            let state = Arc::clone(&self.0);
            tokio::task::spawn_blocking(move || {
                let resources = Resources::read(state.directory.as_deref());
                *state.latest.lock() = (Instant::now(), resources);
                state.is_reading.store(false, Ordering::Release);
            });
        }
        latest
    }
}

impl Resources {
    fn read(directory: Option<&Path>) -> Resources {
        let disk = directory.and_then(|directory| files::disk_space(directory).ok()).unwrap_or_default();
        let (user_seconds, system_seconds) = cpu_in(&fs::read_to_string("/proc/self/stat").unwrap_or_default());
        Resources {
            memory_bytes: fs::read_to_string("/proc/self/status").map(|status| memory_in(&status)).unwrap_or_default(),
            cpu_seconds: user_seconds + system_seconds,
            system_seconds,
            open_files: fs::read_dir("/proc/self/fd").map(|files| files.count() as u64).unwrap_or_default(),
            disk_used_bytes: directory.map(files::directory_bytes).unwrap_or_default(),
            disk_free_bytes: disk.free_bytes,
            disk_size_bytes: disk.size_bytes,
        }
    }
}

/// Parses the resident memory in bytes from `/proc/self/status`.
fn memory_in(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or_default() << 10
}

/// Parses the user and system time in seconds from `/proc/self/stat`.
fn cpu_in(stat: &str) -> (f64, f64) {
    /// Linux reports these times in hundredths of a second, regardless of its tick rate.
    const TICKS_PER_SECOND: f64 = 100.0;
    // The parenthesized process name may contain spaces. The times are the 12th and 13th field after it.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let mut seconds = fields.skip(11).map(|field| field.parse().unwrap_or(0.0) / TICKS_PER_SECOND);
    (seconds.next().unwrap_or(0.0), seconds.next().unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_processor_time_are_read_from_the_texts_of_linux() {
        assert_eq!(memory_in("Name:\tcoracle\nVmHWM:\t  900 kB\nVmRSS:\t  512 kB\n"), 512 << 10);
        assert_eq!(memory_in(""), 0);
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 4 0 1 2 3";
        assert_eq!((cpu_in(stat), cpu_in("")), ((1.5, 0.5), (0.0, 0.0)));
    }

    #[test]
    fn size_of_a_directory_includes_its_folders() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("log")).unwrap();
        fs::write(folder.path().join("a"), [0; 10]).unwrap();
        fs::write(folder.path().join("log/b"), [0; 5]).unwrap();
        let resources = Resources::read(Some(folder.path()));
        assert_eq!(resources.disk_used_bytes, 15);
        assert!(resources.disk_free_bytes > 0 && resources.disk_size_bytes >= resources.disk_free_bytes);
        assert_eq!(Resources::read(None).disk_size_bytes, 0);
    }
}
