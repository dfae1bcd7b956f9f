//! Runs one thread at a time, in virtual time.
//!
//! Each simulated thread is a real one, which supplies its stack and thread-local variables. All but one are stopped at
//! their gate. When the running thread has to wait, it picks the thread that is due next, moves the clock there, and
//! opens that gate.

use std::{collections::BTreeSet, os::fd::RawFd, sync::atomic::AtomicU32, time::Duration};

use fastrand::Rng;

use super::{CLIENTS, Host, ProcessId, Slowdown, hooks, kernel};

/// Longest usual time between a thread's wake-up and its turn.
const LATENCY_MICROS_MAX: u64 = 60;
/// Time that passes with each reading of a clock. It stands in for CPU time, and ends loops that wait for the clock.
const READING: Duration = Duration::from_nanos(500);
/// The monotonic clocks' reading at the start.
const UPTIME: Duration = Duration::from_secs(1000);
/// The Unix time at the start.
const UNIX_TIME: Duration = Duration::from_secs(1_800_000_000);
/// The server's threads for large requests belong to the real process, so they outlive the node that has started them.
const SHARED_THREADS: &str = "coracle-bulk";

pub(super) type Gate = &'static AtomicU32;

/// An event that ends a wait before its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A wake-up of the futex at this address.
    Futex(usize),
    /// Readiness of this epoll instance.
    Epoll(RawFd),
    /// The end of the thread with this handle.
    Exit(libc::pthread_t),
    /// The preemption of a thread in this process.
    Preemption(ProcessId),
    /// The early end of the preemptions in this process.
    Release(ProcessId),
}

struct Thread {
    gate: Gate,
    handle: libc::pthread_t,
    process: ProcessId,
    name: String,
    event: Option<Event>,
    /// The time of its next turn, unless the event comes first.
    due: Option<Duration>,
}

pub(super) struct Process {
    pub(super) host: Host,
    clock_percent: u32,
    slowdown: Option<Slowdown>,
    is_dead: bool,
}

pub(super) struct Scheduler {
    rng: Rng,
    /// The error of each host's wall clock, which outlasts its processes.
    wall_offsets_millis: [i64; 256],
    pub(super) now: Duration,
    /// The running thread comes first.
    threads: Vec<Thread>,
    processes: Vec<Process>,
    /// The number of switches, and a hash of their times.
    pub(super) switches: (u64, u64),
}

impl Scheduler {
    pub(super) fn new(rng: Rng) -> Scheduler {
        let (threads, processes) = Default::default();
        let wall_offsets_millis = [0; 256];
        let mut scheduler =
            Scheduler { rng, wall_offsets_millis, now: Duration::ZERO, threads, processes, switches: (0, 0) };
        let process = scheduler.add_process(CLIENTS, 100);
        let first = Thread { gate: new_gate(), handle: 0, process, name: String::new(), event: None, due: None };
        scheduler.threads.push(first);
        scheduler
    }

    pub(super) fn add_process(&mut self, host: Host, clock_percent: u32) -> ProcessId {
        self.processes.push(Process { host, clock_percent, slowdown: None, is_dead: false });
        ProcessId(self.processes.len() - 1)
    }

    pub(super) fn process_id(&self) -> ProcessId {
        self.threads[0].process
    }

    pub(super) fn process_ids(&self) -> impl Iterator<Item = ProcessId> + use<> {
        (0..self.processes.len()).map(ProcessId)
    }

    pub(super) fn process(&self) -> &Process {
        &self.processes[self.process_id().0]
    }

    pub(super) fn move_to(&mut self, process: ProcessId) {
        self.threads[0].process = process;
    }

    pub(super) fn set_name(&mut self, name: String) {
        if name == SHARED_THREADS {
            self.move_to(ProcessId(0));
        }
        self.threads[0].name = name;
    }

    pub(super) fn names(&self, process: ProcessId) -> Vec<String> {
        let threads = self.threads.iter().filter(|thread| thread.process == process);
        threads.map(|thread| thread.name.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn kill(&mut self, process: ProcessId) {
        self.processes[process.0].is_dead = true;
        self.threads.retain(|thread| thread.process != process);
    }

    pub(super) fn slow_down(&mut self, process: Option<ProcessId>, slowdown: &Slowdown) {
        let chosen = process.map_or(0..self.processes.len(), |process| process.0..process.0 + 1);
        self.processes[chosen].iter_mut().for_each(|process| process.slowdown = Some(slowdown.clone()));
    }

    pub(super) fn set_wall_clock(&mut self, host: Host, offset_millis: i64) {
        self.wall_offsets_millis[usize::from(host)] = offset_millis;
    }

    /// Reads the running process's monotonic or wall clock.
    pub(super) fn read_clock(&mut self, is_wall: bool) -> Duration {
        self.now += READING;
        let Process { host, clock_percent, .. } = *self.process();
        let wall_offset_millis = self.wall_offsets_millis[usize::from(host)];
        let offset = Duration::from_millis(wall_offset_millis.unsigned_abs());
        match is_wall {
            false => UPTIME + self.now * clock_percent / 100,
            true if wall_offset_millis < 0 => UNIX_TIME + self.now - offset,
            true => UNIX_TIME + self.now + offset,
        }
    }

    /// Returns the virtual time at which the running process's clock has advanced by `timeout`.
    pub(super) fn deadline(&self, timeout: Duration) -> Option<Duration> {
        self.now.checked_add(timeout.checked_mul(100)? / self.process().clock_percent + READING)
    }

    /// Adds a thread to the running process. It waits at `gate`.
    pub(super) fn add_thread(&mut self, gate: Gate, handle: libc::pthread_t) {
        let process = self.process_id();
        let due = Some(self.now + self.latency());
        self.threads.push(Thread { gate, handle, process, name: String::new(), event: None, due });
    }

    pub(super) fn is_running(&self, handle: libc::pthread_t) -> bool {
        self.threads.iter().any(|thread| thread.handle == handle)
    }

    /// Returns whether a thread of the running process has this name, and waits for `event`.
    pub(super) fn is_waiting(&self, name: &str, event: Event) -> bool {
        self.threads.iter().any(|it| it.process == self.process_id() && it.event == Some(event) && it.name == name)
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(self.rng.u64(..=LATENCY_MICROS_MAX))
    }

    /// Wakes up to `count` threads that wait for `event`, and returns their number.
    pub(super) fn wake(&mut self, event: Event, count: usize) -> usize {
        let due = Some(self.now + self.latency());
        let waiting = self.threads.iter_mut().filter(|thread| thread.event == Some(event)).take(count);
        waiting.map(|thread| (thread.event, thread.due) = (None, due)).count()
    }

    /// Returns whether a thread that has woken another one loses its turn, as it may on a real machine.
    pub(super) fn is_preempted(&mut self) -> bool {
        self.rng.u8(..) < 16
    }

    /// Makes the thread that is due next the running one, and returns its gate.
    fn switch(&mut self) -> Gate {
        let epolls = self.threads.iter().filter_map(|thread| match thread.event {
            Some(Event::Epoll(fd)) => Some(fd),
            _ => None,
        });
        for fd in hooks::ready(epolls) {
            self.wake(Event::Epoll(fd), usize::MAX);
        }
        let due = self.threads.iter().enumerate().filter_map(|(at, thread)| Some((thread.due?, at)));
        let (due, next) = due.min().expect("the simulator's main thread never waits without a deadline");
        self.threads.swap(0, next);
        self.now = self.now.max(due);
        let hash = (self.switches.1 ^ self.now.as_nanos() as u64).wrapping_mul(0x0100_0000_01b3).rotate_left(29);
        self.switches = (self.switches.0 + 1, hash);
        self.threads[0].gate
    }

    /// Returns the time until which a slowdown delays the running thread.
    fn delayed_until(&mut self) -> Option<Duration> {
        let Thread { process, name, .. } = &self.threads[0];
        let Slowdown { threads, delay_max, until } = self.processes[process.0].slowdown.as_ref()?;
        (self.now < *until && threads.as_ref().is_none_or(|threads| threads == name)).then_some(())?;
        Some(delay_max.map_or(*until, |max| (self.now + max.mul_f64(self.rng.f64().powi(3))).min(*until)))
    }
}

pub(super) fn new_gate() -> Gate {
    Box::leak(Box::default())
}

/// Lets other threads run until `event` happens or `deadline` has passed. Returns whether it was the event.
pub(super) fn wait(event: Option<Event>, deadline: Option<Duration>) -> bool {
    let has_happened = suspend(event, deadline);
    apply_slowdown();
    has_happened
}

/// Delays the running thread if a slowdown covers it.
pub(super) fn apply_slowdown() {
    let delayed_until = kernel().scheduler.delayed_until();
    if delayed_until.is_some() {
        suspend(None, delayed_until);
    }
}

/// Lets other threads run for `duration` of virtual time, and a little longer.
pub(super) fn pause(duration: Duration) {
    let deadline = kernel().scheduler.now + duration;
    wait(None, Some(deadline));
}

/// Like [`wait`], but ignores slowdowns.
pub(super) fn suspend(event: Option<Event>, deadline: Option<Duration>) -> bool {
    let (own, next) = {
        let scheduler = &mut kernel().scheduler;
        let due = deadline.map(|deadline| deadline.max(scheduler.now) + scheduler.latency());
        let is_dead = scheduler.process().is_dead;
        let thread = &mut scheduler.threads[0];
        // A process can be killed before its first thread has joined it.
        (thread.event, thread.due) = if is_dead { (None, None) } else { (event, due) };
        (thread.gate, scheduler.switch())
    };
    if !std::ptr::eq(own, next) {
        hooks::open_gate(next);
        hooks::wait_at_gate(own);
    }
    kernel().scheduler.threads[0].event.take().is_none()
}

/// Ends the running thread. The real thread stays, because its cleanup would run concurrently with the next one.
pub(super) fn exit() -> ! {
    let (own, next) = {
        let scheduler = &mut kernel().scheduler;
        let Thread { gate, handle, .. } = scheduler.threads.swap_remove(0);
        scheduler.wake(Event::Exit(handle), usize::MAX);
        (gate, scheduler.switch())
    };
    hooks::open_gate(next);
    loop {
        hooks::wait_at_gate(own);
    }
}
