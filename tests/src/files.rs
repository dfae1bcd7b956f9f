//! Copies, inspects and damages files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{rng::SeededRng, wait::eventually};

/// Waits until another process can open a store that this one has closed. A child that another test is starting shares
/// the store's lock until its `exec`.
///
/// # Panics
/// Panics if the store stays locked.
pub fn wait_until_unlocked(store: &Path) {
    let file = fs::File::open(store.join("lock")).unwrap();
    eventually("the store is unlocked", || file.try_lock().map_err(|error| error.to_string()));
    // Unlike closing the file, this also releases the lock in such a child.
    file.unlock().unwrap();
}

/// Returns all files below a folder that are not empty, in order.
///
/// # Panics
/// Panics if the folder cannot be read.
pub fn list(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(list(&path));
        } else if fs::metadata(&path).unwrap().len() > 0 {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the size of a file, or of all files below a folder. A process may create and delete some at the same time.
pub fn total_len(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let below: u64 = entries.map(|entry| total_len(&entry.path())).sum();
    below + fs::metadata(path).map_or(0, |found| if found.is_file() { found.len() } else { 0 })
}

/// Returns the length of a file's content without the zeros at its end.
pub fn used_len(bytes: &[u8]) -> usize {
    // Most of a segment is unused. Comparing blocks is much faster than comparing bytes, because tests are built
    // without optimization.
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut used = bytes;
    while let Some(rest) = used.strip_suffix(&ZEROS) {
        used = rest;
    }
    used.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Flips a random bit in the used part of a file, and returns the index of its byte.
///
/// # Panics
/// Panics if the file cannot be read or written.
pub fn flip_bit(path: &Path, rng: &mut SeededRng) -> usize {
    let mut bytes = fs::read(path).unwrap();
    let at = rng.below(used_len(&bytes).max(1));
    bytes[at] ^= 1 << rng.below(8);
    fs::write(path, bytes).unwrap();
    at
}

/// Copies a folder with everything in it.
///
/// # Panics
/// Panics if a file cannot be copied.
pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for path in fs::read_dir(from).unwrap().map(|entry| entry.unwrap().path()) {
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_folder(&path, &target);
        } else {
            fs::copy(&path, target).unwrap();
        }
    }
}
