//! Reads and writes at an offset, which several threads may issue on one file.

#[cfg(unix)]
use std::os::unix::fs::FileExt;
use std::{fs::File, io};
#[cfg(windows)]
use std::{
    io::{Read, Write},
    os::windows::fs::FileExt,
};

/// Fills `buffer` from `offset`. On Windows this moves the file's cursor, so do not mix it with sequential I/O.
///
/// # Errors
/// Fails if the file cannot be read, or with [`UnexpectedEof`](io::ErrorKind::UnexpectedEof) if it is too short.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    #[cfg(unix)]
    return file.read_exact_at(buffer, offset);
    #[cfg(windows)]
    return Cursor { file, offset }.read_exact(buffer);
}

/// Writes all `bytes` at `offset`. On Windows this moves the file's cursor, so do not mix it with sequential I/O.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    #[cfg(unix)]
    return file.write_all_at(bytes, offset);
    #[cfg(windows)]
    return Cursor { file, offset }.write_all(bytes);
}

/// A position that other threads cannot move.
#[cfg(windows)]
struct Cursor<'a> {
    file: &'a File,
    offset: u64,
}

#[cfg(windows)]
impl Read for Cursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.seek_read(buffer, self.offset).inspect(|count| self.offset += *count as u64)
    }
}

#[cfg(windows)]
impl Write for Cursor<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.seek_write(bytes, self.offset).inspect(|count| self.offset += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_absolute_and_short_reads_fail() {
        let file = tempfile::tempfile().unwrap();
        write_all_at(&file, b"cd", 3).unwrap();
        write_all_at(&file, b"ab", 0).unwrap();
        let mut buffer = [1; 4];
        read_exact_at(&file, &mut buffer, 1).unwrap();
        assert_eq!(&buffer, b"b\0cd");
        for offset in [2, 5, 100] {
            assert_eq!(read_exact_at(&file, &mut buffer, offset).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}
