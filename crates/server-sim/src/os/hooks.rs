//! The C library functions that the simulator replaces, and the few that it calls directly.
//!
//! The linker prefers a definition in the executable to one in a shared library, so the standard library and all crates
//! call these. Each passes the call on to the real function, unless a simulated thread has made it.
//!
//! # Safety
//! Each function uses its arguments only as its manual page allows, and so has the same safety requirements as the real
//! one.

#![allow(unsafe_code, reason = "C functions take raw pointers")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ffi::{CStr, c_char, c_int, c_long, c_uint, c_void},
    io,
    net::SocketAddrV4,
    os::fd::{BorrowedFd, IntoRawFd, OwnedFd, RawFd},
    ptr, slice,
    sync::atomic::{AtomicPtr, AtomicU32, Ordering},
    time::Duration,
};

use libc::{off64_t, pthread_t, sockaddr, sockaddr_in, socklen_t, ssize_t, timespec};
use rustix::io::Errno;

use super::{
    Disk, IS_SIMULATED, Kernel, kernel,
    preemption::{self, Point},
    scheduler::{self, Event, Gate},
    simulated,
    sockets::inode,
};

/// Defines C functions. A body may call the real function under the hook's own name, and its error becomes `errno`.
macro_rules! hooks {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $output {
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
            type Real = unsafe extern "C" fn($($type),*) -> $output;
            unsafe {
                if REAL.load(Ordering::Relaxed).is_null() {
                    let symbol = concat!(stringify!($name), "\0");
                    REAL.store(libc::dlsym(libc::RTLD_NEXT, symbol.as_ptr().cast()), Ordering::Relaxed);
                }
                let $name = std::mem::transmute::<*mut c_void, Real>(REAL.load(Ordering::Relaxed));
                if !IS_SIMULATED.get() {
                    return $name($($argument),*);
                }
                simulated(false, || -> io::Result<$output> { $body }).unwrap_or_else(|error| {
                    *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO);
                    -1
                })
            }
        }
    )*};
}

type Start = extern "C" fn(*mut c_void) -> *mut c_void;

// Threads, clocks and random numbers.
hooks! {
    fn pthread_create(handle: *mut pthread_t, options: *const c_void, start: Start, argument: *mut c_void) -> c_int {
        let gate = scheduler::new_gate();
        let thread = Box::into_raw(Box::new((gate, start, argument)));
        let error = pthread_create(handle, options, run_thread, thread.cast());
        if error == 0 {
            kernel().scheduler.add_thread(gate, *handle);
        }
        Ok(error)
    }

    fn pthread_join(handle: pthread_t, _result: *mut *mut c_void) -> c_int {
        if kernel().scheduler.is_running(handle) {
            scheduler::wait(Some(Event::Exit(handle)), None);
        }
        Ok(0)
    }

    fn pthread_setname_np(handle: pthread_t, name: *const c_char) -> c_int {
        kernel().scheduler.set_name(CStr::from_ptr(name).to_string_lossy().into_owned());
        scheduler::apply_slowdown();
        Ok(pthread_setname_np(handle, name))
    }

    // The real function is variadic. On 64-bit Linux, that makes no difference for integer arguments.
    fn syscall(number: c_long, a: c_long, b: c_long, c: c_long, d: c_long, e: c_long, f: c_long) -> c_long {
        match number {
            libc::SYS_futex => futex(a as *mut u32, b as c_int, c as u32, (d as *const timespec).as_ref()),
            libc::SYS_getrandom => Ok(fill_randomly(a as *mut u8, b as usize) as c_long),
            libc::SYS_socket => Err(Errno::AFNOSUPPORT.into()),
            _ => checked(syscall(number, a, b, c, d, e, f)),
        }
    }

    fn epoll_wait(fd: c_int, events: *mut libc::epoll_event, len: c_int, millis: c_int) -> c_int {
        let timeout = u64::try_from(millis).ok().map(Duration::from_millis);
        let deadline = timeout.and_then(|timeout| kernel().scheduler.deadline(timeout));
        loop {
            let count = checked(epoll_wait(fd, events, len, 0))?;
            if count > 0 || !scheduler::wait(Some(Event::Epoll(fd)), deadline) {
                return Ok(count);
            }
        }
    }

    fn sched_yield() -> c_int {
        scheduler::pause(Duration::ZERO);
        Ok(0)
    }

    fn nanosleep(time: *const timespec, _left: *mut timespec) -> c_int {
        Ok(sleep(&*time, false))
    }

    fn clock_nanosleep(_clock: libc::clockid_t, flags: c_int, time: *const timespec, _left: *mut timespec) -> c_int {
        Ok(sleep(&*time, flags == libc::TIMER_ABSTIME))
    }

    fn clock_gettime(clock: libc::clockid_t, time: *mut timespec) -> c_int {
        let now = kernel().scheduler.read_clock([libc::CLOCK_REALTIME, libc::CLOCK_REALTIME_COARSE].contains(&clock));
        ((*time).tv_sec, (*time).tv_nsec) = (now.as_secs() as _, now.subsec_nanos().into());
        Ok(0)
    }

    fn getrandom(buffer: *mut c_void, len: usize, _flags: c_uint) -> ssize_t {
        Ok(fill_randomly(buffer.cast(), len) as ssize_t)
    }

    fn getpid() -> libc::pid_t {
        Ok(1)
    }

    // Every machine has four cores.
    fn sched_getaffinity(_pid: libc::pid_t, len: usize, cores: *mut u8) -> c_int {
        ptr::write_bytes(cores, 0, len);
        *cores = 0b1111;
        Ok(0)
    }
}

// Comparisons of keys and names.
hooks! {
    fn memcmp(one: *const c_void, other: *const c_void, len: usize) -> c_int {
        may_preempt(Point::Comparison);
        Ok(memcmp(one, other, len))
    }

    fn bcmp(one: *const c_void, other: *const c_void, len: usize) -> c_int {
        may_preempt(Point::Comparison);
        Ok(bcmp(one, other, len))
    }
}

/// The system's allocator, before which a simulated thread can be preempted.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

impl Allocator {
    fn reach(point: Point) {
        if IS_SIMULATED.get() {
            simulated(false, || may_preempt(point));
        }
    }
}

// SAFETY: each method passes its arguments on to the system's allocator.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Allocator::reach(Point::Allocation);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Allocator::reach(Point::Allocation);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Allocator::reach(Point::Allocation);
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        Allocator::reach(Point::Deallocation);
        unsafe { System.dealloc(block, layout) }
    }
}

/// Keeps `errno`, because the caller may not have read it yet.
fn may_preempt(point: Point) {
    // SAFETY: the location belongs to this thread.
    unsafe {
        let errno = *libc::__errno_location();
        preemption::reach(point);
        *libc::__errno_location() = errno;
    }
}

// Sockets.
hooks! {
    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        if domain != libc::AF_INET || kind & 0xff != libc::SOCK_STREAM {
            return Err(Errno::AFNOSUPPORT.into());
        }
        let kernel = &mut *kernel();
        let socket = kernel.sockets.create(kernel.scheduler.process().host)?;
        hand_over(kernel, socket)
    }

    // The real function would use sockets of its own.
    fn getaddrinfo(_name: *const c_char, _service: *const c_char, _hints: *const c_void, _out: *mut c_void) -> c_int {
        Ok(libc::EAI_NONAME)
    }

    fn bind(fd: c_int, address: *const sockaddr, _len: socklen_t) -> c_int {
        kernel().sockets.bind(BorrowedFd::borrow_raw(fd), read_address(address)).map(|()| 0)
    }

    fn listen(fd: c_int, _backlog: c_int) -> c_int {
        let kernel = &mut *kernel();
        kernel.sockets.listen(BorrowedFd::borrow_raw(fd), kernel.scheduler.process_id()).map(|()| 0)
    }

    fn connect(fd: c_int, address: *const sockaddr, _len: socklen_t) -> c_int {
        let dial = kernel().sockets.connect(BorrowedFd::borrow_raw(fd), read_address(address))?;
        let dials = kernel().sockets.dials.clone();
        simulated(true, || dials.send(dial)).map(|()| 0).map_err(|_| Errno::NETDOWN.into())
    }

    fn accept4(fd: c_int, address: *mut sockaddr, len: *mut socklen_t, _flags: c_int) -> c_int {
        let kernel = &mut *kernel();
        let socket = kernel.sockets.accept(BorrowedFd::borrow_raw(fd))?;
        write_address(kernel.sockets.peer_address(&socket)?, address, len);
        hand_over(kernel, socket)
    }

    fn getsockname(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        Ok(write_address(kernel().sockets.local_address(BorrowedFd::borrow_raw(fd))?, address, len))
    }

    fn getpeername(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        Ok(write_address(kernel().sockets.peer_address(BorrowedFd::borrow_raw(fd))?, address, len))
    }

    fn setsockopt(_fd: c_int, _level: c_int, _name: c_int, _value: *const c_void, _len: socklen_t) -> c_int {
        Ok(0)
    }
}

// Files.
hooks! {
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        open_file(path, flags, || open64(path, flags, mode))
    }

    fn openat64(directory: c_int, path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        open_file(path, flags, || openat64(directory, path, flags, mode))
    }

    fn write(fd: c_int, bytes: *const c_void, len: usize) -> ssize_t {
        on_disk(fd, |disk, fd| {
            let is_append = rustix::fs::fcntl_getfl(fd)?.contains(rustix::fs::OFlags::APPEND);
            let offset = if is_append { rustix::fs::fstat(fd)?.st_size as u64 } else { rustix::fs::tell(fd)? };
            disk.before_write(fd, offset..offset + len as u64, true)
        })?;
        checked(write(fd, bytes, len))
    }

    fn pwrite64(fd: c_int, bytes: *const c_void, len: usize, offset: off64_t) -> ssize_t {
        on_disk(fd, |disk, fd| disk.before_write(fd, offset as u64..offset as u64 + len as u64, true))?;
        checked(pwrite64(fd, bytes, len, offset))
    }

    fn fallocate64(fd: c_int, mode: c_int, offset: off64_t, len: off64_t) -> c_int {
        on_disk(fd, |disk, fd| disk.before_write(fd, offset as u64..(offset + len) as u64, false))?;
        checked(fallocate64(fd, mode, offset, len))
    }

    fn ftruncate64(fd: c_int, len: off64_t) -> c_int {
        on_disk(fd, |disk, fd| disk.before_resize(fd, len as u64))?;
        checked(ftruncate64(fd, len))
    }

    fn fsync(fd: c_int) -> c_int {
        sync(fd)
    }

    fn fdatasync(fd: c_int) -> c_int {
        sync(fd)
    }

    fn flock(fd: c_int, operation: c_int) -> c_int {
        let inode = inode(BorrowedFd::borrow_raw(fd))?;
        let kernel = &mut *kernel();
        kernel.held.push((kernel.scheduler.process_id(), fd, inode));
        checked(flock(fd, operation))
    }

    fn statvfs64(path: *const c_char, volume: *mut libc::statvfs64) -> c_int {
        checked(statvfs64(path, volume))?;
        let kernel = &*kernel();
        let disk = kernel.disks.get(&kernel.scheduler.process().host).ok_or(Errno::NODEV)?;
        ((*volume).f_frsize, (*volume).f_blocks, (*volume).f_bavail) = (1, disk.capacity, disk.free_bytes());
        Ok(0)
    }

    fn statfs64(path: *const c_char, volume: *mut libc::statfs64) -> c_int {
        checked(statfs64(path, volume))?;
        (*volume).f_type = libc::EXT4_SUPER_MAGIC;
        Ok(0)
    }
}

fn checked<T: PartialOrd + Default>(result: T) -> io::Result<T> {
    if result < T::default() { Err(io::Error::last_os_error()) } else { Ok(result) }
}

extern "C" fn run_thread(thread: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has leaked this value. Freeing it would race with the running thread's allocations.
    let (gate, start, argument) = unsafe { *thread.cast::<(Gate, Start, *mut c_void)>() };
    wait_at_gate(gate);
    preemption::start_thread();
    simulated(true, || start(argument));
    scheduler::exit()
}

fn deadline(time: &timespec, is_absolute: bool) -> Option<Duration> {
    let time = Duration::new(time.tv_sec as u64, time.tv_nsec as u32);
    let scheduler = &mut kernel().scheduler;
    let timeout = if is_absolute { time.saturating_sub(scheduler.read_clock(false)) } else { time };
    scheduler.deadline(timeout)
}

fn sleep(time: &timespec, is_absolute: bool) -> c_int {
    scheduler::wait(None, deadline(time, is_absolute));
    0
}

/// Serves the futex operations behind the locks, channels and parking of the standard library and of `parking_lot`.
unsafe fn futex(word: *mut u32, operation: c_int, value: u32, timeout: Option<&timespec>) -> io::Result<c_long> {
    let event = Event::Futex(word as usize);
    let operation = operation & !libc::FUTEX_PRIVATE_FLAG;
    if operation == libc::FUTEX_WAKE {
        let count = kernel().scheduler.wake(event, value as usize);
        if kernel().scheduler.is_preempted() {
            scheduler::pause(Duration::ZERO);
        }
        preemption::reach(Point::WakeUp);
        return Ok(count as c_long);
    }
    assert!([libc::FUTEX_WAIT, libc::FUTEX_WAIT_BITSET].contains(&operation), "unknown futex operation {operation}");
    // SAFETY: a thread may only wait on a word that is still allocated.
    if unsafe { AtomicU32::from_ptr(word) }.load(Ordering::SeqCst) != value {
        return Err(Errno::AGAIN.into());
    }
    let deadline = timeout.and_then(|time| deadline(time, operation == libc::FUTEX_WAIT_BITSET));
    if scheduler::wait(Some(event), deadline) { Ok(0) } else { Err(Errno::TIMEDOUT.into()) }
}

unsafe fn fill_randomly(buffer: *mut u8, len: usize) -> usize {
    if len > 0 {
        // SAFETY: the caller of `getrandom` supplies this many bytes.
        kernel().rng.fill(unsafe { slice::from_raw_parts_mut(buffer, len) });
    }
    len
}

/// Gives a socket to the running process.
fn hand_over(kernel: &mut Kernel, socket: OwnedFd) -> io::Result<RawFd> {
    let inode = inode(&socket)?;
    let fd = socket.into_raw_fd();
    kernel.held.push((kernel.scheduler.process_id(), fd, inode));
    Ok(fd)
}

unsafe fn read_address(address: *const sockaddr) -> SocketAddrV4 {
    // SAFETY: all sockets are IPv4 sockets.
    let sockaddr_in { sin_addr, sin_port, .. } = unsafe { address.cast::<sockaddr_in>().read_unaligned() };
    SocketAddrV4::new(u32::from_be(sin_addr.s_addr).into(), u16::from_be(sin_port))
}

unsafe fn write_address(address: SocketAddrV4, out: *mut sockaddr, len: *mut socklen_t) -> c_int {
    let sin_addr = libc::in_addr { s_addr: address.ip().to_bits().to_be() };
    let sin_port = address.port().to_be();
    let address = sockaddr_in { sin_family: libc::AF_INET as _, sin_port, sin_addr, sin_zero: [0; 8] };
    // SAFETY: a caller that wants the address has room for an IPv4 address.
    unsafe {
        if !out.is_null() && *len as usize >= size_of::<sockaddr_in>() {
            out.cast::<sockaddr_in>().write_unaligned(address);
            *len = size_of::<sockaddr_in>() as socklen_t;
        }
    }
    0
}

unsafe fn open_file(path: *const c_char, flags: c_int, open: impl FnOnce() -> c_int) -> io::Result<c_int> {
    // SAFETY: the path is a C string, and the new descriptor is open.
    unsafe {
        // These describe the real machine.
        if [&b"/proc/"[..], b"/sys/"].iter().any(|folder| CStr::from_ptr(path).to_bytes().starts_with(folder)) {
            return Err(Errno::NOENT.into());
        }
        let fd = checked(open())?;
        if flags & libc::O_TRUNC != 0 {
            on_disk(fd, |disk, fd| disk.before_resize(fd, 0))?;
        }
        Ok(fd)
    }
}

/// Runs `work` if the descriptor is a node's file or directory.
unsafe fn on_disk<T>(
    fd: RawFd,
    work: impl FnOnce(&mut Disk, BorrowedFd<'_>) -> io::Result<T>,
) -> io::Result<Option<T>> {
    // SAFETY: the hook's caller keeps the descriptor open.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };
    let kernel = &mut *kernel();
    let is_stored = [libc::S_IFREG, libc::S_IFDIR].contains(&(rustix::fs::fstat(fd)?.st_mode & libc::S_IFMT));
    let disk = kernel.disks.get_mut(&kernel.scheduler.process().host).filter(|_| is_stored);
    disk.map(|disk| work(disk, fd)).transpose()
}

unsafe fn sync(fd: RawFd) -> io::Result<c_int> {
    // SAFETY: as for `on_disk`.
    unsafe {
        let Some((syncing, time)) = on_disk(fd, Disk::begin_sync)? else { return Ok(0) };
        let hangs_until = on_disk(fd, |disk, _| Ok(disk.hangs_until))?.unwrap_or_default();
        scheduler::pause(time + hangs_until.saturating_sub(super::now()));
        on_disk(fd, |disk, _| disk.end_sync(syncing)).map(|_| 0)
    }
}

/// Unlocks a dead process's file or shuts down its socket, unless the process has closed the descriptor.
pub(super) fn release(fd: RawFd, expected_inode: u64) {
    // SAFETY: these calls fail harmlessly for a descriptor that is closed or of another kind.
    unsafe {
        let mut stat: libc::stat = std::mem::zeroed();
        if libc::fstat(fd, &raw mut stat) == 0 && stat.st_ino == expected_inode {
            libc::flock(fd, libc::LOCK_UN);
            libc::shutdown(fd, libc::SHUT_RDWR);
        }
    }
}

/// Returns the descriptors that are readable now.
pub(super) fn ready(fds: impl Iterator<Item = RawFd>) -> impl Iterator<Item = RawFd> + 'static {
    let mut polled: Vec<_> = fds.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
    // SAFETY: the pointer and the length belong to one vector.
    unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as _, 0) };
    polled.into_iter().filter(|it| it.revents != 0).map(|it| it.fd)
}

pub(super) fn open_gate(gate: Gate) {
    gate.store(1, Ordering::SeqCst);
    // SAFETY: gates are never freed.
    unsafe { libc::syscall(libc::SYS_futex, gate.as_ptr(), libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG, 1) };
}

pub(super) fn wait_at_gate(gate: Gate) {
    while gate.swap(0, Ordering::SeqCst) == 0 {
        let operation = libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG;
        let no_timeout = ptr::null::<timespec>();
        // SAFETY: gates are never freed.
        unsafe { libc::syscall(libc::SYS_futex, gate.as_ptr(), operation, 0, no_timeout) };
    }
}

/// Ends this process after `seconds` of real time, even if it is blocked.
pub(crate) fn set_alarm(seconds: u32) {
    // SAFETY: the call has no preconditions.
    unsafe { libc::alarm(seconds) };
}

/// Returns the CPU time of all child processes that have exited.
pub(crate) fn children_cpu_time() -> Duration {
    // SAFETY: zeros are a valid `rusage`, which the call fills.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let times = [usage.ru_utime, usage.ru_stime];
    times.iter().map(|time| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000)).sum()
}

/// Gives child processes the same addresses in every run. `parking_lot` and Lua hash addresses.
pub(crate) fn disable_address_randomization() -> io::Result<()> {
    // SAFETY: the flag affects only programs that are started afterwards.
    checked(unsafe { libc::personality(libc::ADDR_NO_RANDOMIZE as _) }).map(drop)
}

/// Moves the calling thread and its future children to the `number`th core that it may use. Thread switches are several
/// times faster within a core.
pub(crate) fn pin_to_core(number: usize) {
    // SAFETY: both calls receive a valid set and its size.
    unsafe {
        let (mut allowed, mut chosen): (libc::cpu_set_t, libc::cpu_set_t) = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of_val(&allowed), &raw mut allowed);
        let mut cores = (0..libc::CPU_SETSIZE as usize).filter(|core| libc::CPU_ISSET(*core, &allowed));
        if let Some(core) = cores.nth(number % libc::CPU_COUNT(&allowed).max(1) as usize) {
            libc::CPU_SET(core, &mut chosen);
            libc::sched_setaffinity(0, size_of_val(&chosen), &raw const chosen);
        }
    }
}
