//! Output files that are renamed into place once they are complete.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::common::{
    exit::{Code, Failure, Outcome},
    out,
};

/// Destination for a dump or a backup.
pub enum Output {
    /// Standard output.
    Standard,
    /// A file that has a temporary name until it is complete.
    File {
        /// The open file.
        file: File,
        /// Its temporary name.
        part: PathBuf,
        /// Its final name.
        path: PathBuf,
    },
}

impl Output {
    /// Opens the destination. Keeps the first `bytes` of an interrupted dump. A new file gets these permissions.
    pub fn open(path: Option<&Path>, bytes: u64, mode: u32) -> Outcome<Output> {
        let Some(path) = path else { return Ok(Output::Standard) };
        check_destination(path)?;
        let path = &through_links(path);
        let part = part_of(path);
        let name = part.display();
        let is_new = bytes == 0;
        let open = || -> io::Result<File> {
            if is_new {
                // An interrupted command may have left a file with other permissions.
                let _ = fs::remove_file(&part);
            }
            let mut file = OpenOptions::new().write(true).create_new(is_new).mode(mode).open(&part)?;
            if file.metadata()?.len() < bytes {
                return Err(io::Error::other("the file is shorter than recorded in the --resume file"));
            }
            file.set_len(bytes)?;
            file.seek(SeekFrom::End(0))?;
            Ok(file)
        };
        let file = open().map_err(|error| {
            let failure = Failure::io(format_args!("could not open {name}"), &error);
            if is_new { failure } else { failure.hint("Delete the --resume file to start over.") }
        })?;
        Ok(Output::File { file, part, path: path.to_owned() })
    }

    /// Appends bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Outcome {
        match self {
            Output::Standard => out::bytes(bytes),
            Output::File { file, part, .. } => file
                .write_all(bytes)
                .map_err(|error| Failure::io(format_args!("could not write {}", part.display()), &error)),
        }
    }

    /// Deletes an incomplete file.
    pub fn discard(self) {
        if let Output::File { part, .. } = self {
            // The command already reports another error.
            let _ = fs::remove_file(part);
        }
    }

    /// Renames a complete file into place.
    pub fn publish(self) -> Outcome {
        let Output::File { file, part, path } = self else { return Ok(()) };
        file.sync_all().and_then(|()| rename(&part, &path)).map_err(|error| {
            // The command already reports another error.
            let _ = fs::remove_file(&part);
            Failure::io(format_args!("could not write {}", path.display()), &error)
        })
    }
}

/// Checks that a file can be written at this path. A directory cannot be replaced, and a device such as /dev/null must
/// not be.
pub fn check_destination(path: &Path) -> Outcome {
    let reason = match fs::metadata(path) {
        Ok(existing) if existing.is_dir() => "it is a directory".to_owned(),
        Ok(existing) if !existing.is_file() => "it is not a regular file".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            format!("{} is not a directory", parent(path).display())
        }
        _ => return Ok(()),
    };
    Err(Failure::new(Code::Io, format!("could not write {}: {reason}", path.display())))
}

/// Creates a directory and any missing parents.
pub(crate) fn create_directory(path: &Path) -> Outcome {
    fs::create_dir_all(path).map_err(|error| {
        let failed = format!("could not create directory {}", path.display());
        match path.ancestors().find(|path| path.is_file()) {
            Some(file) => Failure::new(Code::Io, format!("{failed}: {} is a file", file.display())),
            None => Failure::io(failed, &error),
        }
    })
}

/// Renames a file durably.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    // Some file systems cannot sync folders.
    let _ = File::open(parent(to)).and_then(|folder| folder.sync_all());
    Ok(())
}

/// Returns the temporary path for an incomplete file.
pub(crate) fn part_of(path: &Path) -> PathBuf {
    with_suffix(&through_links(path), ".part")
}

/// Resolves symlinks to their target, which need not exist. A rename would replace the link itself.
fn through_links(path: &Path) -> PathBuf {
    /// Linux's limit, which also ends a cycle.
    const LINKS_MAX: usize = 40;
    let targets =
        std::iter::successors(Some(path.to_owned()), |link| Some(parent(link).join(fs::read_link(link).ok()?)));
    targets.take(LINKS_MAX).last().unwrap_or_default()
}

/// Returns the directory that contains `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Appends a suffix to the path.
pub fn with_suffix(path: &Path, suffix: impl AsRef<OsStr>) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<PathBuf> {
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn file_that_cannot_get_its_name_leaves_no_part() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup");
        let mut output = Output::open(Some(&path), 0, 0o600).unwrap();
        output.write(b"data").unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(output.publish().unwrap_err().code, Code::Io);
        assert_eq!(names(folder.path()), [path]);
    }

    #[test]
    fn directory_and_device_are_rejected_before_anything_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        fs::write(&file, "").unwrap();
        for (path, part) in [
            (folder.path(), "it is a directory"),
            (Path::new("/dev/null"), "it is not a regular file"),
            (&file.join("backup"), "file is not a directory"),
        ] {
            let failure = Output::open(Some(path), 0, 0o600).err().unwrap();
            assert!(failure.code == Code::Io && failure.to_string().ends_with(part), "{failure}");
            assert!(!part_of(path).exists());
        }
    }
}
