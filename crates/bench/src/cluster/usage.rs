//! Resources that processes have used, as the kernel counts them.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path, time::Duration};

/// Unit of CPU times in `/proc`, which is 1/100 s on every Linux system.
const TICK: Duration = Duration::from_millis(10);

/// Resources that processes have used since they were started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// CPU time of all threads, in user space and in the kernel.
    pub(crate) cpu: Duration,
    /// Context switches of all running threads.
    pub(crate) switches: u64,
    /// System calls that write to files or sockets.
    pub(crate) writes: u64,
}

impl Usage {
    /// Returns the total of the given processes.
    ///
    /// # Errors
    /// If a process has ended.
    pub(crate) fn read(pids: &[u32]) -> io::Result<Usage> {
        let mut sum = Usage::default();
        for &pid in pids {
            sum.cpu += cpu(pid)?;
            sum.switches += switches(pid)?;
            sum.writes += field(&fs::read_to_string(format!("/proc/{pid}/io"))?, "syscw:").unwrap_or_default();
        }
        Ok(sum)
    }

    /// Returns the resources that were used after `before`.
    pub(crate) fn since(self, before: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_sub(before.cpu),
            // The count of a thread is lost when it ends.
            switches: self.switches.saturating_sub(before.switches),
            writes: self.writes.saturating_sub(before.writes),
        }
    }
}

/// Returns the CPU time of a process, including threads that have ended.
fn cpu(pid: u32) -> io::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    cpu_in(&stat).ok_or_else(|| io::Error::other(format!("/proc/{pid}/stat has an unknown format: {stat}")))
}

fn cpu_in(stat: &str) -> Option<Duration> {
    // The process name in parentheses may contain any characters.
    let mut words = stat.rsplit_once(')')?.1.split_whitespace();
    let user: u32 = words.nth(11)?.parse().ok()?;
    let system: u32 = words.next()?.parse().ok()?;
    Some(TICK * (user + system))
}

fn switches(pid: u32) -> io::Result<u64> {
    let mut sum = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // Ignore threads that have ended after the directory was read.
        let status = fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let of = |name| field(&status, name).unwrap_or_default();
        sum += of("voluntary_ctxt_switches:") + of("nonvoluntary_ctxt_switches:");
    }
    Ok(sum)
}

/// Returns the present memory of a process in bytes, including mapped files.
///
/// # Errors
/// If the process has ended.
pub(crate) fn memory(pid: u32) -> io::Result<u64> {
    memory_called(pid, "VmRSS:")
}

/// Returns the present memory of a process without mapped files, which the kernel can free at any time.
///
/// # Errors
/// If the process has ended.
pub(crate) fn own_memory(pid: u32) -> io::Result<u64> {
    memory_called(pid, "RssAnon:")
}

fn memory_called(pid: u32, name: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    // A process that has ended but was not waited for has no such line.
    field(&status, name).map(|kib| kib * 1024).ok_or_else(|| io::Error::other(format!("process {pid} has exited")))
}

/// Returns how often the disk with a directory was flushed, by any process, or `None` if the system does not count it.
pub(crate) fn flushes(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    // Split the device number like the C library does.
    let major = ((device >> 8) & 0xfff) | ((device >> 32) & !0xfff);
    let minor = (device & 0xff) | ((device >> 12) & !0xff);
    flushes_in(&fs::read_to_string("/proc/diskstats").ok()?, major, minor)
}

fn flushes_in(diskstats: &str, major: u64, minor: u64) -> Option<u64> {
    let (major, minor) = (major.to_string(), minor.to_string());
    let mut lines = diskstats.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let line = lines.find(|words| words.get(..2) == Some(&[&*major, &*minor]))?;
    line.get(18)?.parse().ok()
}

/// Returns the number after a name at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use coracle_test_scope::{is_linux, require};

    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_any_process_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 30 12 5 5 20 0 1 0 99";
        assert_eq!(cpu_in(stat), Some(Duration::from_millis(420)));
        assert_eq!(cpu_in("7 (a) S 1"), None);
    }

    #[test]
    fn flushes_are_read_from_the_right_disk() {
        let text = " 7 0 loop0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 1 0\n 254 0 vda 1 0 8 0 2 0 9 0 0 1 1 0 0 0 0 4711 5\n 1 1 short\n";
        assert_eq!(flushes_in(text, 254, 0), Some(4711));
        assert_eq!(flushes_in(text, 254, 1), None);
        assert_eq!(flushes_in(text, 1, 1), None);
    }

    #[test]
    fn resources_of_this_process_are_counted() {
        require!(is_linux("the benchmark reads /proc"));
        let pids = [std::process::id()];
        let before = Usage::read(&pids).unwrap();
        let mut used = Usage::default();
        while used.cpu < TICK * 3 {
            fs::write("/dev/null", "x").unwrap();
            used = Usage::read(&pids).unwrap().since(before);
        }
        assert!(used.writes > 0, "{used:?}");
        // The process has mapped at least its own program.
        let (all, own) = (memory(pids[0]).unwrap(), own_memory(pids[0]).unwrap());
        assert!(own > 0 && own < all, "{own} of {all}");
    }
}
