//! Shell commands that error messages suggest.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use coracle::internal::is_mount_point;

/// Quotes an argument for the shell.
pub(crate) fn quote(argument: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_./:,=@%+".contains(character);
    if !argument.is_empty() && argument.chars().all(is_plain) {
        return argument.to_owned();
    }
    format!("'{}'", argument.replace('\'', r"'\''"))
}

/// Returns the command that renames a directory with this suffix. A mount point's contents move to a subdirectory.
pub(crate) fn rename(directory: &str, suffix: &str) -> String {
    let directory = directory.trim_end_matches('/');
    if is_mount_point(Path::new(directory)) {
        let aside = quote(&format!("{directory}/aside{suffix}"));
        let directory = quote(directory);
        let contents = "-mindepth 1 -maxdepth 1 ! -name 'aside.*' ! -name lost+found";
        return format!("mkdir {aside} && find -H {directory} {contents} -exec mv {{}} {aside} ';'");
    }
    format!("mv {} {}", quote(directory), quote(&format!("{directory}{suffix}")))
}

/// Returns the process that has a directory open. Returns `None` if it is not on this machine, or in another container.
pub(crate) fn holder(directory: &Path) -> Option<u32> {
    let lock = File::open(directory.join("lock")).ok()?;
    if lock.try_lock_shared().is_ok() {
        // The file outlives its process, whose PID may have been reused.
        return None;
    }
    let text = io::read_to_string(lock).ok()?;
    let mut fields = text.trim_end().splitn(3, ' ');
    let process = fields.next()?.parse().ok()?;
    let name = fields.nth(1)?;
    match fs::read_to_string(format!("/proc/{process}/comm")) {
        Ok(running) => name.starts_with(running.trim_end()).then_some(process),
        // Only Linux has this file.
        Err(_) => (!Path::new("/proc/self").exists()).then_some(process),
    }
}
