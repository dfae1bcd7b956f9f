//! Records which cluster a data directory was recovered from.

use std::{fs, io::Write, path::Path};

use coracle::{
    core::ClusterId,
    storage::{Result, files},
};

const FILE: &str = "recovered-from";

pub(super) fn record(directory: &Path, cluster: ClusterId) -> Result<()> {
    let path = directory.join(FILE);
    let file = files::private_file().truncate(true).open(&path);
    let written = file.and_then(|mut file| writeln!(file, "{cluster}").and_then(|()| file.sync_all()));
    written.map_err(files::io("write", &path))?;
    files::sync_dir(directory)
}

pub(crate) fn is_recovered_from(directory: &Path, cluster: ClusterId) -> bool {
    fs::read_to_string(directory.join(FILE)).is_ok_and(|text| text.trim_end() == cluster.to_string())
}
