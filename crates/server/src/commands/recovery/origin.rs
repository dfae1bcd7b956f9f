//! Records that a data directory was restored or recovered, and from which cluster.

use std::{fs, io::Write, path::Path};

use coracle::{
    core::ClusterId,
    storage::{Result, files},
};

const FILE: &str = "recovered-from";

/// Marks a new cluster's directory. `former` is the cluster that a recovery replaced.
pub(super) fn record(directory: &Path, former: Option<ClusterId>) -> Result<()> {
    let (path, text) = (directory.join(FILE), former.map(|cluster| format!("{cluster}\n")).unwrap_or_default());
    let file = files::private_file().truncate(true).open(&path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(files::io("write", &path))?;
    files::sync_dir(directory)
}

pub(crate) fn is_restored(directory: &Path) -> bool {
    directory.join(FILE).exists()
}

pub(crate) fn is_recovered_from(directory: &Path, cluster: ClusterId) -> bool {
    fs::read_to_string(directory.join(FILE)).is_ok_and(|text| text.trim_end() == cluster.to_string())
}
