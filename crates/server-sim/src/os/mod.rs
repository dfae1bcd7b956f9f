//! A simulated operating system below unmodified servers.
//!
//! The binary replaces the C library functions through which a program waits, reads a clock, draws random numbers,
//! connects or syncs (`hooks.rs`). Everything above them is production code, including tokio and redb.
//!
//! - `scheduler.rs` runs one thread at a time, and advances the clock when all of them wait.
//! - `preemption.rs` holds threads where they do not wait.
//! - `sockets.rs` turns TCP sockets into local socket pairs, whose far ends go to the simulated network.
//! - `disk.rs` remembers the unsynced changes to a node's files, so that a power cut can undo them.

mod disk;
mod hooks;
mod preemption;
mod scheduler;
mod sockets;

use std::{
    cell::Cell,
    collections::BTreeMap,
    io,
    net::SocketAddrV4,
    os::{fd::RawFd, unix::net::UnixStream},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::Duration,
};

use fastrand::Rng;
use tokio::sync::mpsc::UnboundedSender;

pub(crate) use self::{
    disk::Disk,
    hooks::{children_cpu_time, disable_address_randomization, pin_to_core, set_alarm},
    preemption::{may_preempt_in_gap, preempt_until, preemptions, wait_for_preemption_of, without_preemption},
    sockets::Dial,
};
use self::{preemption::Preemption, scheduler::Scheduler, sockets::Sockets};

/// A machine: the last byte of its IP address.
pub(crate) type Host = u8;
/// The machine of the simulator itself and of all clients.
pub(crate) const CLIENTS: Host = 100;

/// One run of a program on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessId(usize);

/// All simulated state. Only the running thread uses it, so its lock is never contended.
struct Kernel {
    rng: Rng,
    scheduler: Scheduler,
    preemption: Option<Preemption>,
    sockets: Sockets,
    disks: BTreeMap<Host, Disk>,
    /// The sockets and locked files that a process's end releases, each with its inode.
    held: Vec<(ProcessId, RawFd, u64)>,
}

static KERNEL: OnceLock<Mutex<Kernel>> = OnceLock::new();

thread_local! {
    /// Whether this thread's calls are intercepted. The simulator's own calls are not.
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

fn kernel() -> MutexGuard<'static, Kernel> {
    KERNEL.get().expect("the simulation has started").lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work` with or without interception.
fn simulated<T>(is_simulated: bool, work: impl FnOnce() -> T) -> T {
    let before = IS_SIMULATED.replace(is_simulated);
    let result = work();
    IS_SIMULATED.set(before);
    result
}

fn with_kernel<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    simulated(false, || work(&mut kernel()))
}

/// Makes the calling thread the first simulated one. Each new connection is sent to `dials`.
pub(crate) fn boot(mut rng: Rng, dials: UnboundedSender<Dial>) {
    let scheduler = Scheduler::new(rng.fork());
    let sockets = Sockets::new(dials);
    let kernel = Kernel { rng, scheduler, preemption: None, sockets, disks: BTreeMap::new(), held: Vec::new() };
    KERNEL.get_or_init(|| Mutex::new(kernel));
    IS_SIMULATED.set(true);
}

/// Returns whether the calling thread is simulated, and outside of this module.
pub(crate) fn is_simulated() -> bool {
    IS_SIMULATED.get()
}

/// Returns the virtual time since the start.
pub(crate) fn now() -> Duration {
    with_kernel(|kernel| kernel.scheduler.now)
}

/// Returns the host of the calling thread.
pub(crate) fn host() -> Host {
    with_kernel(|kernel| kernel.scheduler.process().host)
}

/// Returns the number of thread switches so far, and a hash of their order and times.
pub(crate) fn switches() -> (u64, u64) {
    with_kernel(|kernel| kernel.scheduler.switches)
}

/// Runs `main` in a new process, whose monotonic clock advances by `clock_percent` of the virtual time.
pub(crate) fn spawn(host: Host, clock_percent: u32, main: impl FnOnce() + Send + 'static) -> io::Result<ProcessId> {
    let process = with_kernel(|kernel| kernel.scheduler.add_process(host, clock_percent));
    thread::Builder::new().name("main".to_owned()).stack_size(8 << 20).spawn(move || {
        with_kernel(|kernel| kernel.scheduler.move_to(process));
        simulated(false, preemption::start_thread);
        main();
    })?;
    Ok(process)
}

/// Ends a process as SIGKILL does: none of its threads runs again, and its sockets and locks are released.
pub(crate) fn kill(process: ProcessId) {
    simulated(false, preemption::release_all);
    with_kernel(|kernel| {
        kernel.scheduler.kill(process);
        kernel.sockets.close_listeners(process);
        for (_, fd, inode) in kernel.held.extract_if(.., |(owner, ..)| *owner == process) {
            hooks::release(fd, inode);
        }
    });
}

/// Returns the names of a process's threads.
pub(crate) fn thread_names(process: ProcessId) -> Vec<String> {
    with_kernel(|kernel| kernel.scheduler.names(process))
}

/// A delay of some or all threads in a process.
#[derive(Clone, Debug)]
pub(crate) struct Slowdown {
    /// The name of the threads, or `None` for all.
    pub(crate) threads: Option<String>,
    /// The longest delay each time that one of them could run, or `None` if they do not run at all.
    pub(crate) delay_max: Option<Duration>,
    /// The time at which the delays end.
    pub(crate) until: Duration,
}

/// Replaces the slowdown of one process, or of all.
pub(crate) fn slow_down(process: Option<ProcessId>, slowdown: &Slowdown) {
    with_kernel(|kernel| kernel.scheduler.slow_down(process, slowdown));
}

/// Sets the distance of a host's wall clock from the virtual time.
pub(crate) fn set_wall_clock(host: Host, offset_millis: i64) {
    with_kernel(|kernel| kernel.scheduler.set_wall_clock(host, offset_millis));
}

/// Gives a host a new disk.
pub(crate) fn insert_disk(host: Host, disk: Disk) {
    with_kernel(|kernel| kernel.disks.insert(host, disk));
}

pub(crate) fn with_disk<T>(host: Host, work: impl FnOnce(&mut Disk) -> T) -> T {
    with_kernel(|kernel| work(kernel.disks.get_mut(&host).expect("each node has a disk")))
}

/// Queues a connection for the listener at `to`, and returns the network's end. `None` means that nothing listens.
pub(crate) fn deliver(from: SocketAddrV4, to: SocketAddrV4) -> Option<UnixStream> {
    with_kernel(|kernel| kernel.sockets.deliver(from, to))
}
