//! Runs large procedures on blocking threads, within their user's share of those threads and of the memory (C34).

use std::{cell::RefCell, sync::Arc};

use coracle_level::{
    Error, Level, Result, Revision, Snapshot,
    procedure::{LocalReplica, StateReader},
};
use coracle_listener::{Purpose, Reservation};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::Caller;

/// Maximum number of procedures that run on blocking threads.
const THREADS_MAX: usize = 8;
/// Maximum number of those threads that run read-only scripts, so that slow scripts cannot starve large reads. It
/// exceeds one user's share.
const SCRIPT_THREADS_MAX: usize = 6;

/// Reserves memory up to a total.
pub(super) type Reserve<'a> = &'a dyn Fn(usize) -> Result<()>;

pub(super) struct Threads {
    all: Arc<Semaphore>,
    scripts: Arc<Semaphore>,
}

impl Default for Threads {
    fn default() -> Threads {
        Threads { all: Arc::new(Semaphore::new(THREADS_MAX)), scripts: Arc::new(Semaphore::new(SCRIPT_THREADS_MAX)) }
    }
}

/// Pins the latest revision. With the history, an ordinary snapshot would wait until all expired keys are deleted.
pub(super) async fn pin(db: &Level, replica: Option<(&dyn LocalReplica, &dyn StateReader)>) -> Result<Snapshot> {
    let replica = replica.filter(|(_, state)| state.has_history());
    match replica.and_then(|(replica, _)| replica.procedure_snapshots()) {
        Some(kv) => Level::new(kv).snapshot().await,
        None => db.snapshot().await,
    }
}

/// Calls `work`, with a pinned revision if `is_pinned`. Returns its result and the memory that it has reserved.
///
/// If `work` runs short of memory, its result is discarded. It runs again once there is room, and waits for that
/// without a thread or a pin.
pub(super) async fn run<T: Send + 'static>(
    caller: &Caller,
    has_scripts: bool,
    is_pinned: bool,
    work: impl Fn(Option<Revision>, Reserve<'_>) -> T + Send + Sync + 'static,
) -> Result<(T, Reservation)> {
    let threads = &caller.procedures.threads;
    let work = Arc::new(work);
    let mut memory = caller.account.reservation(Purpose::Read);
    loop {
        let own = caller.account.thread().await;
        let script = if has_scripts { threads.scripts.clone().acquire_owned().await.ok() } else { None };
        let permits = (own, script, threads.all.clone().acquire_owned().await.ok());
        let replica = caller.replica.as_ref().map(|(replica, state)| (&**replica, &**state));
        let snapshot = if is_pinned { Some(pin(&caller.db, replica).await?) } else { None };
        let at = snapshot.as_ref().map(|snapshot| snapshot.revision());
        let work = work.clone();
        let running = spawn_blocking(move || {
            let _permits = permits;
            let memory = RefCell::new(memory);
            (work(at, &|total| memory.borrow_mut().try_cover(total)), memory.into_inner())
        });
        let (result, used) = running.await.map_err(|_| Error::Closed)?;
        if !used.is_short() {
            return Ok((result, used));
        }
        drop((result, snapshot));
        memory = used;
        memory.wait().await?;
    }
}
