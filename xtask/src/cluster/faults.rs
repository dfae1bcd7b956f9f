//! Faults that the dashboard can cause.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::{links::Links, storage::Storage};
use crate::process::{root, stdout_of};

/// Faults of a disk. `disk_faults.c` looks for files with these endings.
const OF_DISK: [&str; 2] = ["slow", "full"];

/// Faults of links and disks. Each is `None` if this machine does not support it.
pub(super) struct Faults {
    pub(super) links: Option<Links>,
    pub(super) disks: Option<DiskFaults>,
}

/// Library that makes the disks of nodes slow or full.
pub(super) struct DiskFaults {
    library: PathBuf,
    folder: PathBuf,
}

impl Faults {
    pub(super) fn new(folder: &Path, storage: &Storage) -> Faults {
        let disks = match storage {
            Storage::Directory { .. } => DiskFaults::build(folder)
                .inspect_err(|error| println!("disk fault injection is unavailable: {error:#}"))
                .ok(),
            // The nodes have no files.
            Storage::Memory | Storage::Redis => None,
        };
        Faults { links: Links::new(), disks }
    }
}

impl DiskFaults {
    fn build(folder: &Path) -> Result<DiskFaults> {
        if cfg!(not(all(target_os = "linux", target_env = "gnu"))) {
            bail!("it requires Linux with glibc");
        }
        let library = folder.join("disk_faults.so");
        let mut compiler = Command::new(env::var_os("CC").unwrap_or_else(|| OsString::from("cc")));
        compiler.args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library);
        stdout_of(compiler.arg(root().join("xtask/src/cluster/disk_faults.c")))?;
        Ok(DiskFaults { library, folder: folder.to_owned() })
    }

    /// Returns the environment variables with which a node loads the library.
    pub(super) fn variables(&self, number: usize) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", self.library.clone()), ("CORACLE_DISK_FAULTS", self.file(number, None))]
    }

    /// Makes the disk of a node slow or full, or repairs it.
    pub(super) fn set(&self, number: usize, fault: Option<&str>) -> Result<()> {
        for repaired in OF_DISK.iter().filter(|known| self.file(number, Some(known)).exists()) {
            fs::remove_file(self.file(number, Some(repaired)))?;
        }
        if fault.is_some() {
            let file = self.file(number, fault);
            File::create(&file).with_context(|| format!("could not create {}", file.display()))?;
        }
        Ok(())
    }

    /// Returns the fault of a node's disk.
    pub(super) fn get(&self, number: usize) -> Option<&'static str> {
        OF_DISK.into_iter().find(|fault| self.file(number, Some(fault)).exists())
    }

    fn file(&self, number: usize, fault: Option<&str>) -> PathBuf {
        let ending = fault.map(|fault| format!(".{fault}")).unwrap_or_default();
        self.folder.join(format!("n{number}.disk{ending}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repaired_disk_has_no_fault() {
        let folder = env::temp_dir().join(format!("coracle-faults-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let disks = DiskFaults { library: PathBuf::new(), folder: folder.clone() };
        for fault in [Some("slow"), Some("full"), None] {
            disks.set(1, fault).unwrap();
            assert_eq!((disks.get(1), disks.get(2)), (fault, None));
        }
        fs::remove_dir_all(folder).unwrap();
    }
}
