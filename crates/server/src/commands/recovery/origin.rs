//! Records that a data directory was restored or recovered, and from which cluster.

use std::{fs, path::Path};

use coracle::{core::ClusterId, storage::Result};

use super::write_marker;

const FILE: &str = "recovered-from";

/// Marks a new cluster's directory. `former` is the cluster that a recovery replaced.
pub(super) fn record(directory: &Path, former: Option<ClusterId>) -> Result<()> {
    write_marker(directory, FILE, &former.map(|cluster| format!("{cluster}\n")).unwrap_or_default())
}

pub(crate) fn is_restored(directory: &Path) -> bool {
    directory.join(FILE).exists()
}

pub(crate) fn is_recovered_from(directory: &Path, cluster: ClusterId) -> bool {
    fs::read_to_string(directory.join(FILE)).is_ok_and(|text| text.trim_end() == cluster.to_string())
}
