//! Replaces the database file with a [copy](crate::database::copy), to reclaim unused space or to add page checksums.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use coracle_storage::{Result, StorageError, files};

use super::Shared;
use crate::{
    database::{
        Writer,
        copy::{COPY_SUFFIX, FileCopy},
        reader::Position,
    },
    file::{checksums::PAGE, device::Backing, disk::with_suffix},
    internal::probes,
};

/// Free space that a copy always leaves for the log and for commits.
pub(crate) const MARGIN_BYTES: u64 = 2 << 20;

/// A rewrite in progress. Dropping it deletes an incomplete copy.
pub(crate) struct Rewrite<'a> {
    shared: &'a Shared,
    /// The database file, with links resolved, so that the copy is on the same volume.
    target: PathBuf,
    path: PathBuf,
    backing: Arc<Backing>,
    /// The copy's estimated size.
    needed: u64,
    /// Free space that the copy leaves.
    margin: u64,
}

impl Shared {
    /// Rewrites the database while reads and commits continue.
    ///
    /// Fails with [`StorageError::Full`] if there is no space for the copy. The engine stops only after damage, or a
    /// failed write or sync.
    pub(crate) fn rewrite(&self) -> Result<()> {
        self.rewrite_leaving(0)
    }

    /// Rewrites the database, and leaves at least `reserve` bytes free.
    pub(crate) fn rewrite_leaving(&self, reserve: u64) -> Result<()> {
        let _one = self.maintenance.begin_job();
        let begun = Instant::now();
        let bytes_before = self.file_bytes();
        let mut rewrite = Rewrite::begin(self, reserve)?;
        while !rewrite.step()? {
            probes::REWRITE_STEP.widen();
            self.check_open()?;
        }
        let bytes = self.file_bytes();
        let has_checksums = self.database.has_checksums();
        let place = self.database.place();
        let took_ms = begun.elapsed().as_millis();
        tracing::info!(place, bytes_before, bytes, has_checksums, took_ms, "rewrote the key-value data");
        Ok(())
    }

    /// Returns the live data size. A file without page checksums is fully verified first, so that existing damage is
    /// not given valid checksums.
    fn measure(&self) -> Result<u64> {
        let writer = self.database.writer();
        if let Some(live) = writer.usage.live_bytes().filter(|_| self.database.has_checksums()) {
            return Ok(live);
        }
        let commit = self.last_commit(&writer)?;
        let known = writer.usage.live_bytes();
        drop(writer);
        self.read_file(|| {
            let reader = commit.open(true)?;
            let mut position = Position::default();
            let mut live = 0;
            while let Some(slice) =
                reader.next(&mut position, self.pacing.copy_bytes, |_| false)?.filter(|_| known.is_none())
            {
                live += slice.bytes;
            }
            Ok(known.unwrap_or(live))
        })
    }
}

impl<'a> Rewrite<'a> {
    pub(crate) fn begin(shared: &'a Shared, reserve: u64) -> Result<Rewrite<'a>> {
        shared.check()?;
        let disk = &shared.database.disk;
        let target = disk.find(&shared.path)?.unwrap_or_else(|| shared.path.clone());
        let margin = reserve.max(MARGIN_BYTES);
        let check_space = |live: u64| {
            let needed = live.saturating_add(live / 4 + margin);
            if disk.available_bytes(&target)? < needed { Err(full(&target, needed)) } else { Ok(needed) }
        };
        // Measuring may read the whole file, so first check what is already known.
        let known = shared.database.writer().usage.live_bytes();
        check_space(known.unwrap_or_default())?;
        let needed = check_space(shared.measure()?)?;
        let has_checksums =
            shared.database.has_checksums() || shared.maintenance.wants_checksums.load(Ordering::SeqCst);
        let path = with_suffix(&target, COPY_SUFFIX);
        let backing = Backing::new(disk.create(&path)?, has_checksums);
        let rewrite = Rewrite { shared, target, path, backing, needed, margin };
        shared.space.set_spare(Some(rewrite.backing.clone()));
        let copy = FileCopy::create(rewrite.backing.clone(), rewrite.path.display().to_string());
        let copy = copy.map_err(|error| rewrite.copy_error(error))?;
        shared.database.writer().copy = Some(copy);
        Ok(rewrite)
    }

    /// Copies the next rows, and switches to the copy after the last ones. Returns whether it has switched.
    pub(crate) fn step(&mut self) -> Result<bool> {
        let shared = self.shared;
        let asked = Instant::now();
        let mut writer = shared.database.writer();
        // Hold the lock for half as long as it took to acquire, or long commits would starve the copy on a busy
        // database.
        let deadline = Instant::now() + asked.elapsed() / 2;
        shared.check()?;
        let commit = shared.last_commit(&writer)?;
        let reader = shared.read_file(|| commit.open(false))?;
        let Some(mut copy) = writer.copy.take().filter(|copy| !copy.is_outdated) else {
            drop((writer, reader));
            return self.restart().map(|()| false);
        };
        shared.read_file(|| reader.list_tables(&mut copy.position))?;
        let mut copied = 0;
        loop {
            let available = shared.database.disk.available_bytes(&self.target)?;
            if available < self.margin {
                return Err(full(&self.target, self.needed));
            }
            let bytes_max = shared.pacing.copy_bytes.min(available / 4);
            let Some(slice) = shared.read_file(|| reader.next(&mut copy.position, bytes_max, |_| false))? else {
                break;
            };
            copy.change(&slice.table, &slice.rows);
            copied += slice.bytes.max(PAGE as u64);
            if copied >= bytes_max {
                copy.commit().map_err(|error| self.copy_error(error))?;
                copied = 0;
                if Instant::now() >= deadline {
                    writer.copy = Some(copy);
                    return Ok(false);
                }
            }
        }
        copy.set_groups(&shared.read_file(|| reader.groups())?);
        drop(reader);
        copy.close().map_err(|error| self.copy_error(error))?;
        self.switch(&mut writer)?;
        drop(writer);
        self.announce();
        Ok(true)
    }

    /// Starts over with an empty copy.
    fn restart(&mut self) -> Result<()> {
        self.shared.database.disk.remove(&self.path)?;
        self.backing = Backing::new(self.shared.database.disk.create(&self.path)?, self.backing.has_checksums());
        self.shared.space.set_spare(Some(self.backing.clone()));
        let copy = FileCopy::create(self.backing.clone(), self.path.display().to_string());
        let copy = copy.map_err(|error| self.copy_error(error))?;
        self.shared.database.writer().copy = Some(copy);
        Ok(())
    }

    /// Renames the complete copy over the database. Both have the same content, so a power cut may leave either.
    fn switch(&self, writer: &mut Writer) -> Result<()> {
        let shared = self.shared;
        shared.space.set_spare(None);
        if self.backing.is_detached() {
            return Err(full(&self.target, self.needed));
        }
        let renaming = shared.renaming.lock();
        shared.check()?;
        // If the rename fails, it is unknown which file has the name, so neither may accept another commit.
        shared.database.detach();
        let renamed = shared.database.disk.rename(&self.path, &self.target);
        drop(renaming);
        renamed
            .and_then(|()| shared.database.switch(writer, self.backing.reopened()))
            .inspect_err(|error| shared.stop(error))
    }

    /// Moves the groups to the new file, and closes the old one.
    fn announce(&self) {
        let shared = self.shared;
        shared.has_journal.fetch_or(self.backing.has_checksums(), Ordering::Relaxed);
        shared.close_tables();
        for group in shared.groups() {
            group.lock().cold_from = Some(Vec::new());
            shared.queue_commit(&group);
        }
        shared.database.close_replaced();
    }

    /// Converts an error from writing the copy. The database itself is intact, so this is never damage.
    fn copy_error(&self, error: StorageError) -> StorageError {
        match error {
            _ if self.backing.is_detached() => full(&self.target, self.needed),
            StorageError::Io { source, .. } if files::is_full(&source) => full(&self.target, self.needed),
            StorageError::Io { .. } => {
                self.shared.stop(&error);
                error
            }
            other => StorageError::io("copy the key-value data", std::io::Error::other(other.to_string())),
        }
    }
}

impl Drop for Rewrite<'_> {
    fn drop(&mut self) {
        self.backing.detach();
        let copy = self.shared.database.writer().copy.take();
        self.shared.space.set_spare(None);
        drop(copy);
        if let Err(error) = self.shared.database.disk.remove(&self.path) {
            tracing::warn!(%error, "failed to delete an incomplete copy of the key-value data");
        }
    }
}

fn full(path: &Path, needed: u64) -> StorageError {
    StorageError::Full { place: path.display().to_string(), needed }
}
