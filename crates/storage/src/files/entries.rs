//! Platform differences in syncing, renaming and deleting directory entries.

use std::{
    fs::{File, OpenOptions},
    io,
    path::Path,
    thread,
    time::Duration,
};

/// Longest backoff while a file is in use. All backoffs together take twice as long.
const BACKOFF_MAX: Duration = Duration::from_millis(1024);

/// Opens a file or directory with just enough access to sync it.
///
/// # Errors
/// Fails if the path does not exist, or access is denied.
pub fn open_for_sync(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(windows)]
    {
        use std::os::windows::fs::OpenOptionsExt;

        /// A sync requires write or append access. In a drive's root, ordinary users may have only the latter.
        const FILE_APPEND_DATA: u32 = 4;
        /// Allows opening a directory.
        const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
        options.access_mode(FILE_APPEND_DATA).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    }
    options.read(true).open(path)
}

/// Runs a rename or a deletion. Windows rejects those while a program such as a virus scanner has the file open, so
/// there it is retried for two seconds.
///
/// # Errors
/// Returns the last attempt's error.
pub fn retry_while_in_use(mut change: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let is_in_use = |error: &io::Error| {
        is_sharing_violation(error) || (cfg!(windows) && error.kind() == io::ErrorKind::PermissionDenied)
    };
    let mut backoff = Duration::from_millis(1);
    loop {
        match change() {
            Err(error) if is_in_use(&error) && backoff <= BACKOFF_MAX => thread::sleep(backoff),
            result => return result,
        }
        backoff *= 2;
    }
}

/// Returns whether Windows denied access because another handle to the file does not share it.
pub(super) fn is_sharing_violation(error: &io::Error) -> bool {
    const ERROR_SHARING_VIOLATION: i32 = 32;
    cfg!(windows) && error.raw_os_error() == Some(ERROR_SHARING_VIOLATION)
}

#[cfg(all(test, windows))]
mod tests {
    use std::{fs, os::windows::fs::OpenOptionsExt};

    use super::*;

    #[test]
    fn deletion_succeeds_once_a_scanner_closes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut scanner = Some(crate::files::private_file().share_mode(0).open(&path).unwrap());
        retry_while_in_use(|| fs::remove_file(&path).inspect_err(|_| scanner = None)).unwrap();
        assert!(scanner.is_none() && !path.exists());
    }
}
