//! Trace of a run, with one line for each event.

use std::{collections::VecDeque, fmt, sync::Arc};

use coracle_core::Time;
use parking_lot::Mutex;

/// Maximum number of lines in a failure report.
const LINES_MAX: usize = 60;

/// Destination of the lines: nothing, or a ring of the last ones and perhaps a listener. It survives a panic of the
/// run.
#[derive(Clone, Default)]
pub(crate) struct Trace(Option<Arc<Mutex<Inner>>>);

struct Inner {
    lines: VecDeque<String>,
    now: Time,
    listener: Option<Listener>,
    /// Whether only the lines of faults are kept.
    only_faults: bool,
}

/// Beginning of a fault's line.
pub(crate) const FAULT: &str = "fault ";

/// Callback for each line.
pub(crate) type Listener = Box<dyn FnMut(&str) + Send>;

impl Trace {
    /// Creates a trace that keeps the last lines, and passes each line to `listener`.
    pub(crate) fn on(listener: Option<Listener>) -> Trace {
        let inner = Inner { lines: VecDeque::new(), now: Time::ZERO, listener, only_faults: false };
        Trace(Some(Arc::new(Mutex::new(inner))))
    }

    /// Creates a trace that keeps one line for each fault, with its effect.
    pub(crate) fn of_faults() -> Trace {
        let inner = Inner { lines: VecDeque::new(), now: Time::ZERO, listener: None, only_faults: true };
        Trace(Some(Arc::new(Mutex::new(inner))))
    }

    /// Adds a line. `line` is called only if the trace is on.
    pub(crate) fn line(&self, now: Time, line: impl FnOnce() -> String) {
        let Some(inner) = &self.0 else { return };
        let line = line();
        let mut inner = inner.lock();
        if inner.only_faults {
            return inner.fault(now, &line);
        }
        inner.now = now;
        let text = format!("{now} {line}");
        if let Some(listener) = &mut inner.listener {
            listener(&text);
        }
        if inner.lines.len() == LINES_MAX {
            inner.lines.pop_front();
        }
        inner.lines.push_back(text);
    }

    /// Returns the last lines, and the time of the last one.
    pub(crate) fn last(&self) -> (Vec<String>, Time) {
        let Some(inner) = &self.0 else { return (Vec::new(), Time::ZERO) };
        let inner = inner.lock();
        (inner.lines.iter().cloned().collect(), inner.now)
    }
}

impl Inner {
    /// Keeps the line of a fault, and adds the next line, which describes the effect.
    fn fault(&mut self, now: Time, line: &str) {
        if let Some(fault) = line.strip_prefix(FAULT) {
            self.lines.push_back(format!("{fault}: "));
            self.now = now;
        } else if now == self.now
            && let Some(last) = self.lines.back_mut()
            && last.ends_with(": ")
        {
            last.push_str(line);
        }
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Trace").field(&self.0.is_some()).finish()
    }
}
