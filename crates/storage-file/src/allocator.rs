//! Creates the next segment before it is needed, and deletes old segments.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use coracle_storage::files::is_full;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    disk::{Disk, DiskFile, ZeroFill},
    internal::probes,
};

/// Suffix for files that are not in the log yet. Opening the log deletes them.
pub(crate) const SUFFIX: &str = ".spare";
const NAME: &str = "next.spare";

/// The zero-filled spare file and its size, or the error from creating it. `None` if there is no spare file.
pub(crate) type Spare = Option<io::Result<(Arc<dyn DiskFile>, u64)>>;

/// Creates and deletes segment files on a background thread, so that writes do not wait for either.
pub(crate) struct SegmentAllocator {
    disk: Arc<dyn Disk>,
    /// Locked while the thread creates a file. A write that needs the file then waits instead of creating another.
    spare: Arc<Mutex<Spare>>,
    /// Segments to delete, if there is no thread.
    removals: Removals,
    /// The thread and its queue. Without a thread, files are deleted at once, and none is created in advance.
    worker: Option<(mpsc::Sender<Job>, JoinHandle<()>)>,
}

enum Job {
    Make(u64, ZeroFill),
    Remove(String),
}

impl SegmentAllocator {
    pub(crate) fn new(disk: Arc<dyn Disk>, has_thread: bool) -> io::Result<SegmentAllocator> {
        let spare: Arc<Mutex<Spare>> = Arc::default();
        let mut allocator = SegmentAllocator { disk, spare, removals: Removals::default(), worker: None };
        if has_thread {
            let (jobs, queue) = mpsc::channel();
            let disk = allocator.disk.clone();
            let spare = allocator.spare.clone();
            let thread =
                thread::Builder::new().name("coracle-segments".into()).spawn(move || run(&*disk, &spare, &queue))?;
            allocator.worker = Some((jobs, thread));
        }
        Ok(allocator)
    }

    /// Requests a spare file. Zero-filling is paced, because the log is being written at the same time.
    pub(crate) fn prepare(&self, bytes: u64, zeros: ZeroFill) {
        let zeros = if zeros == ZeroFill::Written { ZeroFill::Paced } else { zeros };
        self.send(Job::Make(bytes, zeros));
    }

    /// Queues a segment for deletion, in order. It may still exist after a crash.
    pub(crate) fn remove(&mut self, name: String) {
        if self.worker.is_some() {
            self.send(Job::Remove(name));
        } else {
            self.removals.add(&*self.disk, name);
        }
    }

    fn send(&self, job: Job) {
        if let Some((jobs, _)) = &self.worker {
            // Sending fails only if the thread panicked. Files are then created when they are needed.
            drop(jobs.send(job));
        }
    }

    /// Locks the spare file. Until the caller has renamed the file that it took, the thread must not create another one
    /// under the same name.
    pub(crate) fn lock_spare(&self) -> MutexGuard<'_, Spare> {
        self.spare.lock()
    }

    /// Returns a file of at least `bytes` zeros, and its size: the spare file, or else a new one. It is named
    /// [`SegmentAllocator::name`] until the caller renames it. If creating the spare file failed, returns that error
    /// without retrying, because the disk can no longer be trusted (C18).
    pub(crate) fn take(&self, held: &mut Spare, bytes: u64, zeros: ZeroFill) -> io::Result<(Arc<dyn DiskFile>, u64)> {
        match held.take().transpose()?.filter(|(_, size)| *size >= bytes) {
            Some(spare) => Ok(spare),
            None => Ok((self.disk.allocate(NAME, bytes, zeros)?, bytes)),
        }
    }

    /// Returns the file name that [`SegmentAllocator::take`] uses.
    pub(crate) fn name(&self) -> &'static str {
        NAME
    }
}

impl Drop for SegmentAllocator {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.worker.take() {
            drop(jobs);
            // The panic was already reported when it occurred.
            drop(thread.join());
        }
    }
}

fn run(disk: &dyn Disk, spare: &Mutex<Spare>, queue: &mpsc::Receiver<Job>) {
    let mut removals = Removals::default();
    while let Ok(job) = queue.recv() {
        match job {
            Job::Make(bytes, zeros) => make(disk, &mut spare.lock(), bytes, zeros),
            Job::Remove(name) => {
                probes::SEGMENT_REMOVAL.widen();
                removals.add(disk, name);
            }
        }
    }
}

fn make(disk: &dyn Disk, spare: &mut Spare, bytes: u64, zeros: ZeroFill) {
    if spare.as_ref().is_some_and(|spare| spare.as_ref().map_or(true, |(_, size)| *size >= bytes)) {
        return;
    }
    match disk.allocate(NAME, bytes, zeros) {
        Ok(file) => *spare = Some(Ok((file, bytes))),
        Err(error) if is_full(&error) => {
            tracing::warn!(place = %disk.path_of(NAME), bytes, "no space left for the next log segment");
        }
        // The next write that needs the file returns the error.
        Err(error) => {
            tracing::warn!(place = %disk.path_of(NAME), %error, "failed to create the next log segment");
            *spare = Some(Err(error));
        }
    }
}

/// Segments to delete. They are deleted in order, because a missing segment between two others counts as lost data.
#[derive(Default)]
struct Removals(VecDeque<String>);

impl Removals {
    /// Deletes all pending segments, then `name`. After a failure, the rest waits for the next call.
    fn add(&mut self, disk: &dyn Disk, name: String) {
        self.0.push_back(name);
        while let Some(name) = self.0.front() {
            if let Err(error) = disk.remove(name) {
                let place = disk.path_of(name);
                tracing::warn!(%place, %error, "failed to delete an old log segment");
                return;
            }
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim_disk::SimDisk;

    #[test]
    fn written_zeros_are_paced_in_the_background() {
        for (requested, expected) in [(ZeroFill::Written, ZeroFill::Paced), (ZeroFill::Reserved, ZeroFill::Reserved)] {
            let disk = SimDisk::default();
            // Dropping the allocator waits for its thread.
            SegmentAllocator::new(Arc::new(disk.clone()), true).unwrap().prepare(4096, requested);
            assert_eq!(disk.lock().made, [expected]);
        }
    }
}
