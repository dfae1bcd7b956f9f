//! Writes several files under temporary names, and then renames them together.

use std::path::{Path, PathBuf};

use crate::{
    commands::output::{Output, part_of},
    common::exit::Outcome,
};

/// Files with temporary names. Dropping this deletes them, unless they were published.
#[derive(Default)]
pub(super) struct StagedFiles(Vec<Output>);

impl StagedFiles {
    /// Writes a world-readable file. Returns its temporary path.
    pub(super) fn write(&mut self, file: &Path, text: &str) -> Outcome<PathBuf> {
        self.put(file, text, 0o644)
    }

    /// Writes a file that is never readable by anyone but its owner. Returns its temporary path.
    pub(super) fn write_secret(&mut self, file: &Path, text: &str) -> Outcome<PathBuf> {
        self.put(file, text, 0o600)
    }

    fn put(&mut self, file: &Path, text: &str, mode: u32) -> Outcome<PathBuf> {
        let mut output = Output::open(Some(file), 0, mode)?;
        let written = output.write(text.as_bytes());
        self.0.push(output);
        written.map(|()| part_of(file))
    }

    /// Renames all files to their final names. Existing files with these names are replaced.
    pub(super) fn publish(mut self) -> Outcome {
        while !self.0.is_empty() {
            self.0.remove(0).publish()?;
        }
        Ok(())
    }
}

impl Drop for StagedFiles {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Output::discard);
    }
}
