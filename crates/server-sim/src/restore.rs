//! Restores a backup on an empty disk, in a process that may be killed or lose power.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, bail};
use bytes::Bytes;
use coracle::{
    Recovery, RecoveryError, StorageUrl, StoreOptions,
    internal::{PendingRestore, restore_node},
    storage::files,
};
use fastrand::Rng;

use crate::{
    os::{self, Host},
    shape::{Shape, millis},
    trace::{count, note},
};

const INTERRUPTIONS_MAX: u8 = 3;
/// A restore makes about 25 syncs, most of which take much less than the longest one.
const SYNC_TIMES: u32 = 5;

/// Repeats the restore until it completes, as an operator would. Returns false if an interruption near the end has left
/// data that the operator has to delete first.
pub(crate) fn run(shape: &Shape, host: Host, directory: &Path, backup: &Bytes, rng: &mut Rng) -> Result<bool> {
    let url: StorageUrl = shape.store(host).url(directory).parse()?;
    let uses_library = rng.bool();
    // An existing directory cannot be replaced by a rename.
    let is_mount_point = rng.u8(..3) == 0;
    note(format_args!("restore at n{host}: library: {uses_library}, mount point: {is_mount_point}"));
    let interruptions = rng.u8(..=INTERRUPTIONS_MAX);
    for attempt in 0..=interruptions {
        let result = Arc::new(OnceLock::new());
        let process = os::spawn(host, 100, {
            let url = url.clone();
            let mount_point = is_mount_point.then(|| directory.to_owned());
            let backup = backup.clone();
            let result = result.clone();
            move || _ = result.set(restore(&url, mount_point.as_deref(), &backup, uses_library))
        })?;
        let time = (shape.sync_time_max * SYNC_TIMES).mul_f64(rng.f64());
        let deadline = if attempt < interruptions { os::now() + time } else { Duration::MAX };
        while result.get().is_none() && os::now() < deadline {
            sleep(deadline.saturating_sub(os::now()).min(millis(5)));
        }
        os::kill(process);
        let loses_power = rng.bool();
        if loses_power {
            os::with_disk(host, os::Disk::cut_power)?;
        }
        note(format_args!("restore at n{host}: {:?}, power cut: {loses_power}", result.get()));
        match result.get() {
            None => count("restores interrupted"),
            Some(Ok(())) => break,
            Some(Err(RecoveryError::NotEmpty { .. })) if attempt > 0 => return Ok(false),
            Some(Err(error)) => bail!("the restore has failed: {error}"),
        }
    }
    Ok(true)
}

/// Restores a backup as an application or as `coracle restore` does.
fn restore(
    url: &StorageUrl,
    mount_point: Option<&Path>,
    mut backup: &[u8],
    uses_library: bool,
) -> Result<(), RecoveryError> {
    mount_point.map(files::ensure_dir).transpose()?;
    if uses_library {
        Recovery::open(url, &StoreOptions::default())?.restore(1, backup).map(drop)
    } else {
        restore_node(&PendingRestore::begin(url)?, "coracle", &mut backup, None).map(drop)
    }
}
