//! Renames databases and value logs while readers have them open.
//!
//! Unix does this atomically. Windows cannot rename a directory that contains open files, and can replace an open file
//! only on file systems with POSIX semantics, such as NTFS. It can always move an open file to an unused name.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coracle_storage::{Result, files::Directory};

use super::disk::{Disk, FileSystem, parent, with_suffix};

/// Suffix for a complete file that is about to replace the database.
const NEXT: &str = ".next";
/// Suffix for a replaced database. A number follows, because a deleted file may keep its name until it is closed.
const REPLACED: &str = ".replaced.";

/// Renames a file or directory durably.
pub(super) fn rename(dir: &Directory, from: &Path, to: &Path) -> Result<()> {
    if cfg!(not(windows)) {
        return dir.rename(from, to);
    }
    match fs::rename(from, to) {
        Ok(()) => dir.sync_dir(parent(to)),
        Err(_) if from.is_dir() => move_files(dir, from, to),
        Err(_) if to.is_file() => replace_in_steps(dir, from, to),
        Err(_) => dir.rename(from, to),
    }
}

/// Cleans up after a crash that interrupted the replacement of the database at `path`.
///
/// This runs on every system, because the directory may have been copied from Windows.
pub(crate) fn recover(dir: &Directory, path: &Path) -> Result<()> {
    if dir.is_file(&with_suffix(path, NEXT)) { finish_replacement(dir, path) } else { Ok(()) }
}

/// Returns the database that `path` was about to replace, if any. The two share a value log.
pub(crate) fn replacement_target(path: &Path) -> Option<PathBuf> {
    path.as_os_str().as_encoded_bytes().ends_with(NEXT.as_bytes()).then(|| path.with_extension(""))
}

/// Moves a directory file by file. After a crash, each file is in one of the two directories.
fn move_files(dir: &Directory, from: &Path, to: &Path) -> Result<()> {
    dir.ensure_dir(to)?;
    // Deleted files may still be listed, but cannot be opened.
    for file in FileSystem(dir.clone()).list(from)?.into_iter().filter(|file| file.exists()) {
        dir.rename(&file, &to.join(file.file_name().unwrap_or_default()))?;
    }
    dir.sync_dir(from)?;
    // Such files also keep the directory from being deleted, which is harmless.
    let _ = fs::remove_dir(from);
    Ok(())
}

fn replace_in_steps(dir: &Directory, from: &Path, to: &Path) -> Result<()> {
    let next = with_suffix(to, NEXT);
    dir.rename(from, &next)?;
    let last = replaced_files(dir, to)?.into_iter().map(|(number, _)| number).max().unwrap_or(0);
    let replaced = with_suffix(to, &format!("{REPLACED}{}", last.wrapping_add(1)));
    dir.rename(to, &replaced)?;
    dir.remove(&replaced)?;
    dir.rename(&next, to)
}

/// Keeps the old database if it is still in place, and otherwise installs the new one. Both have the same content.
fn finish_replacement(dir: &Directory, path: &Path) -> Result<()> {
    replaced_files(dir, path)?.iter().try_for_each(|(_, file)| dir.remove(file))?;
    let next = with_suffix(path, NEXT);
    if dir.exists(path)? {
        dir.remove(&next)?;
        return dir.sync_dir(parent(path));
    }
    dir.rename(&next, path)
}

/// Lists a database's replaced files with their numbers.
fn replaced_files(dir: &Directory, path: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let prefix = format!("{}{REPLACED}", path.file_name().unwrap_or_default().display());
    let number = |file: &Path| file.file_name()?.to_string_lossy().strip_prefix(&prefix)?.parse().ok();
    Ok(FileSystem(dir.clone())
        .list(parent(path))?
        .into_iter()
        .filter_map(|file| Some((number(&file)?, file)))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::file::device::DataFile;

    fn by_name() -> Directory {
        Directory::by_name(Path::new(""))
    }

    fn create(path: &Path, byte: u8) -> Arc<dyn DataFile> {
        let file = FileSystem(by_name()).create_durably(path).unwrap();
        file.write_at(&[byte], 0).unwrap();
        file
    }

    fn read(file: Arc<dyn DataFile>) -> u8 {
        let mut byte = [0];
        file.read_at(&mut byte, 0).unwrap();
        byte[0]
    }

    #[test]
    fn replaced_files_stay_readable_until_they_are_closed() {
        for replace in [rename, replace_in_steps] {
            let dir = tempfile::tempdir().unwrap();
            let [path, copy] = ["db", "copy"].map(|name| dir.path().join(name));
            let mut open = vec![create(&path, 0)];
            for byte in [1, 2] {
                open.push(create(&copy, byte));
                replace(&by_name(), &copy, &path).unwrap();
                assert_eq!(fs::read(&path).unwrap(), [byte]);
            }
            assert_eq!(Vec::from_iter(open.into_iter().map(read)), [0, 1, 2]);
            assert_eq!(FileSystem(by_name()).list(dir.path()).unwrap(), [path]);
        }
    }

    #[test]
    fn crash_after_any_step_leaves_one_complete_database() {
        for names in [&["db", "db.next"][..], &["db.next", "db.replaced.2"], &["db.next"]] {
            let dir = tempfile::tempdir().unwrap();
            names.iter().for_each(|name| fs::write(dir.path().join(name), name).unwrap());
            let path = dir.path().join("db");
            recover(&by_name(), &path).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), names[0]);
            assert_eq!(FileSystem(by_name()).list(dir.path()).unwrap(), [path]);
        }
    }

    #[test]
    fn interrupted_move_of_open_segments_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let open = [create(&to.join("1"), 1), create(&from.join("2"), 2)];
        if cfg!(windows) { rename(&by_name(), &from, &to) } else { move_files(&by_name(), &from, &to) }.unwrap();
        assert_eq!(["1", "2"].map(|name| fs::read(to.join(name)).unwrap()[0]), open.map(read));
        assert!(!from.exists());
    }
}
