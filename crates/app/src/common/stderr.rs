//! A queue in front of standard error, so that a stalled log collector never blocks a node.

use std::{
    collections::VecDeque,
    io::{self, Write},
    mem, panic,
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use coracle::storage::internal::panics;
use parking_lot::{Condvar, Mutex};

/// Queue size above which ordinary lines are dropped. Audit lines may fill twice as much.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Time without a completed write after which the reader counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The process's queue. Only `coracle serve` has one.
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// A line's drop policy while the queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Ordinary,
    /// Dropped after ordinary lines, and counted separately.
    Audit,
    /// Never dropped. The process writes only a few such lines, such as its reason to exit.
    Essential,
}

/// Numbers of dropped lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Dropped {
    ordinary: u64,
    audit: u64,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    pushed: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<String>,
    /// The size of `lines`, and of the line that is being written.
    bytes: usize,
    /// The number of lines that were ever queued, and that have been written.
    pushed: u64,
    written: u64,
    /// The lines that were dropped since the last report.
    dropped: Dropped,
}

/// Sends all later lines through a queue.
///
/// # Errors
/// Fails if the operating system refuses a thread.
pub(crate) fn start_queue() -> io::Result<()> {
    let queue = Arc::clone(QUEUE.get_or_init(Arc::default));
    thread::Builder::new().name("coracle-stderr".to_owned()).spawn(move || {
        loop {
            queue.write_next(&mut io::stderr(), |Dropped { ordinary, audit }| {
                tracing::error!(
                    lines = ordinary,
                    audit_lines = audit,
                    "dropped log lines: standard error was not read"
                );
            });
        }
    })?;
    // The library's hook writes to standard error directly, so it must not wrap this one later.
    panics::install_hook();
    panic::set_hook(Box::new(|info| {
        write(panics::describe(info), Priority::Essential);
        // The process may be about to end.
        flush();
    }));
    Ok(())
}

/// Writes a line, and ignores errors: the reader, such as `head`, may have exited.
pub(crate) fn write(line: String, priority: Priority) {
    match QUEUE.get() {
        Some(queue) => queue.push(line, priority),
        None => _ = io::stderr().write_all(line.as_bytes()),
    }
}

/// Waits until the lines so far are written, or the reader has stalled.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(STALL_TIMEOUT);
    }
}

impl Queue {
    fn push(&self, line: String, priority: Priority) {
        let mut state = self.state.lock();
        match priority {
            Priority::Ordinary if state.bytes >= QUEUE_BYTES_MAX => state.dropped.ordinary += 1,
            Priority::Audit if state.bytes >= 2 * QUEUE_BYTES_MAX => state.dropped.audit += 1,
            _ => {
                state.bytes += line.len();
                state.pushed += 1;
                state.lines.push_back(line);
                self.pushed.notify_one();
            }
        }
    }

    /// Waits for a line and writes it. Reports the dropped lines once there is room for the report.
    fn write_next(&self, output: &mut impl Write, report: impl FnOnce(Dropped)) {
        let mut state = self.state.lock();
        self.pushed.wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.lines.pop_front().unwrap_or_default();
        drop(state);
        // One write for each line keeps it in one piece in a pipe that other processes share.
        let _ = output.write_all(line.as_bytes());
        let mut state = self.state.lock();
        state.bytes -= line.len();
        let dropped =
            if state.bytes < QUEUE_BYTES_MAX / 2 { mem::take(&mut state.dropped) } else { Dropped::default() };
        drop(state);
        if dropped != Dropped::default() {
            report(dropped);
        }
        self.state.lock().written += 1;
        self.written.notify_all();
    }

    /// Returns `false` if the reader has stalled.
    fn flush(&self, stall_timeout: Duration) -> bool {
        let mut state = self.state.lock();
        let mut goal = state.pushed;
        let mut awaits_report = state.dropped != Dropped::default();
        while state.written < goal {
            if self.written.wait_for(&mut state, stall_timeout).timed_out() {
                return false;
            }
            if state.written >= goal && mem::take(&mut awaits_report) {
                goal = state.pushed;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE_BYTES: usize = QUEUE_BYTES_MAX / 4;

    fn line(letter: char) -> String {
        letter.to_string().repeat(LINE_BYTES)
    }

    #[test]
    fn full_queue_drops_ordinary_lines_first_and_reports_both_counts_once() {
        let queue = Queue::default();
        (0..7).for_each(|_| queue.push(line('o'), Priority::Ordinary));
        (0..5).for_each(|_| queue.push(line('a'), Priority::Audit));
        queue.push(line('e'), Priority::Essential);

        let mut output = Vec::new();
        let mut reports = Vec::new();
        (0..9).for_each(|_| queue.write_next(&mut output, |dropped| reports.push(dropped)));

        assert_eq!(output.iter().step_by(LINE_BYTES).copied().collect::<Vec<_>>(), b"ooooaaaae");
        assert_eq!(reports, [Dropped { ordinary: 3, audit: 1 }]);
    }

    #[test]
    fn flush_gives_up_on_a_stalled_reader_and_waits_for_the_report_of_a_working_one() {
        let queue = Queue::default();
        (0..5).for_each(|_| queue.push(line('o'), Priority::Ordinary));
        assert!(!queue.flush(Duration::from_millis(1)));

        let mut output = Vec::new();
        let report = |_| queue.push("report".to_owned(), Priority::Ordinary);
        thread::scope(|scope| {
            scope.spawn(|| (0..4).for_each(|_| queue.write_next(&mut output, report)));
            assert!(!queue.flush(Duration::from_millis(200)), "the report is still queued");
        });
        thread::scope(|scope| {
            scope.spawn(|| queue.write_next(&mut output, report));
            assert!(queue.flush(Duration::from_secs(60)));
        });

        assert!(output.ends_with(b"report"));
    }
}
