//! Detects the memory available to the process, which determines the default memory budget.

use std::{fs, path::Path};

use sysinfo::System;

/// Returns the machine's memory in bytes, or the process's container or cgroup limit if that is lower.
/// Returns `None` if the system does not report it.
pub fn machine_memory() -> Option<u64> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    let total = Some(system.total_memory()).filter(|bytes| *bytes > 0)?;
    let container = system.cgroup_limits().map(|limits| limits.total_memory);
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = cgroup_limit(Path::new("/sys/fs/cgroup"), &cgroups);
    [Some(total), container, own].into_iter().flatten().min()
}

/// Returns the lowest limit among the process's cgroup and its ancestors, such as systemd's `MemoryMax`. sysinfo reads
/// only the root.
fn cgroup_limit(root: &Path, cgroups: &str) -> Option<u64> {
    let lowest = |line: &str| {
        let (folder, file, own) = match line.split_once(':')?.1.split_once(":/")? {
            ("", own) => ("", "memory.max", own),
            // Version 1 has a tree for each controller.
            ("memory", own) => ("memory", "memory.limit_in_bytes", own),
            _ => return None,
        };
        let limit =
            |cgroup: &Path| fs::read_to_string(root.join(folder).join(cgroup).join(file)).ok()?.trim().parse().ok();
        Path::new(own).ancestors().filter_map(limit).min()
    };
    cgroups.lines().filter_map(lowest).min()
}

/// Returns an embedded node's default memory budget, which leaves most memory to the application.
#[cfg(feature = "file-redb")]
pub(crate) fn embedded_budget() -> u64 {
    (machine_memory().unwrap_or_default() / 32).clamp(32 << 20, 256 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_any_ancestor_counts() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("slice/service")).unwrap();
        let limit = |cgroup: &str, text: &str| {
            fs::write(root.path().join(cgroup).join("memory.max"), text).unwrap();
            cgroup_limit(root.path(), "1:cpu:/other\n0::/slice/service\n")
        };
        assert_eq!(limit("slice/service", "max\n"), None);
        assert_eq!(limit("slice", "2000\n"), Some(2000));
        assert_eq!(limit("slice/service", "1000\n"), Some(1000));
        fs::create_dir_all(root.path().join("memory/old")).unwrap();
        fs::write(root.path().join("memory/old/memory.limit_in_bytes"), "500\n").unwrap();
        assert_eq!(cgroup_limit(root.path(), "4:memory:/old\n0::/\n"), Some(500));
    }
}
