//! Lock file of a directory. The operating system's lock excludes other processes; the file's text names the process
//! that holds it.

use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    process,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

/// Returns the path of a directory's lock file.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("lock")
}

/// Process that holds a lock. In the lock file it is the line `pid start name`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pid: u32,
    /// Start time in nanoseconds. It distinguishes processes with the same pid: in two containers both may be
    /// process 1.
    start: u128,
    name: String,
}

impl Holder {
    /// Returns this process.
    pub(crate) fn current() -> Holder {
        static START: OnceLock<u128> = OnceLock::new();
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos());
        let program = env::current_exe().unwrap_or_default();
        let name = program.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, "");
        Holder { pid: process::id(), start: *START.get_or_init(now), name }
    }

    /// Reads the process that locked a directory last. Returns `None` if the file has no such line: older versions left
    /// it empty.
    pub(crate) fn read(dir: &Path) -> Option<Holder> {
        Holder::decode(&fs::read_to_string(path(dir)).ok()?)
    }

    /// Parses the text of a lock file.
    pub(crate) fn decode(text: &str) -> Option<Holder> {
        let mut fields = text.trim_end().splitn(3, ' ');
        let pid = fields.next()?.parse().ok()?;
        let start = fields.next()?.parse().ok()?;
        Some(Holder { pid, start, name: fields.next()?.to_owned() })
    }

    /// Returns whether this process holds the lock.
    pub(crate) fn is_current(&self) -> bool {
        *self == Holder::current()
    }

    /// Returns the text of the lock file.
    #[cfg(feature = "files")]
    pub(crate) fn encode(&self) -> String {
        format!("{} {} {}\n", self.pid, self.start, self.name)
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_current() {
            write!(f, "this process (pid {})", self.pid)
        } else {
            write!(f, "process {}, {}", self.pid, self.name)
        }
    }
}

/// Describes the process that has the directory `place` open, as far as the lock file names it.
pub(crate) fn describe_holder(place: &str) -> String {
    Holder::read(Path::new(place)).map_or_else(|| "another process".to_owned(), |holder| holder.to_string())
}
