//! The counters that `INFO` reports.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::command::{self, Spec};

/// Limits on the number and length of error codes that are counted separately. Scripts can invent arbitrary codes.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;
/// Shortest time over which the command rate is measured.
const RATE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: usize) {
        self.0.fetch_add(amount as u64, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct CommandStats {
    pub(crate) calls: Counter,
    pub(crate) micros: Counter,
    /// Requests that were not executed, for example because of an arity error.
    pub(crate) rejected: Counter,
    pub(crate) failed: Counter,
}

/// A node's statistics since its start or the last `CONFIG RESETSTAT`.
pub(crate) struct Stats {
    /// By [index](Spec::index).
    commands: Vec<CommandStats>,
    pub(crate) connections: Counter,
    pub(crate) rejected_connections: Counter,
    pub(crate) input_bytes: Counter,
    pub(crate) output_bytes: Counter,
    /// Keys that `GET` and `MGET` have found.
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) errors: Counter,
    codes: Mutex<BTreeMap<Vec<u8>, u64>>,
    memory_peak: AtomicU64,
    /// The last measurement's time, the command count at that time, and the rate.
    rate: Mutex<(Instant, u64, u64)>,
}

impl Stats {
    pub(crate) fn new() -> Stats {
        Stats {
            commands: command::all().map(|_| CommandStats::default()).collect(),
            connections: Counter::default(),
            rejected_connections: Counter::default(),
            input_bytes: Counter::default(),
            output_bytes: Counter::default(),
            hits: Counter::default(),
            misses: Counter::default(),
            errors: Counter::default(),
            codes: Mutex::default(),
            memory_peak: AtomicU64::new(0),
            rate: Mutex::new((Instant::now(), 0, 0)),
        }
    }

    pub(crate) fn command(&self, spec: &Spec) -> &CommandStats {
        &self.commands[spec.index()]
    }

    pub(crate) fn commands_total(&self) -> u64 {
        self.commands.iter().map(|command| command.calls.get()).sum()
    }

    /// Returns the commands per second since the previous call, so that an idle node needs no timer.
    pub(crate) fn command_rate(&self) -> u64 {
        let (measured, before, rate) = &mut *self.rate.lock();
        let (elapsed, total) = (measured.elapsed(), self.commands_total());
        if elapsed >= RATE_INTERVAL {
            *rate = (total.saturating_sub(*before) as f64 / elapsed.as_secs_f64()) as u64;
            (*measured, *before) = (Instant::now(), total);
        }
        *rate
    }

    pub(crate) fn record_error(&self, text: &[u8]) {
        self.errors.add(1);
        let len = text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        let code = if (1..=CODE_BYTES_MAX).contains(&len) { &text[..len] } else { b"ERR" };
        let mut codes = self.codes.lock();
        if let Some(count) = codes.get_mut(code) {
            *count += 1;
        } else if codes.len() < CODES_MAX {
            codes.insert(code.to_vec(), 1);
        }
    }

    pub(crate) fn error_codes(&self) -> BTreeMap<Vec<u8>, u64> {
        self.codes.lock().clone()
    }

    /// Returns the highest memory use that has been passed to this method.
    pub(crate) fn memory_peak(&self, bytes: u64) -> u64 {
        self.memory_peak.fetch_max(bytes, Relaxed).max(bytes)
    }

    pub(crate) fn reset(&self) {
        let commands = self.commands.iter().flat_map(|it| [&it.calls, &it.micros, &it.rejected, &it.failed]);
        let connections = [&self.connections, &self.rejected_connections, &self.input_bytes, &self.output_bytes];
        for counter in commands.chain(connections).chain([&self.hits, &self.misses, &self.errors]) {
            counter.0.store(0, Relaxed);
        }
        self.codes.lock().clear();
        self.memory_peak.store(0, Relaxed);
        *self.rate.lock() = (Instant::now(), 0, 0);
    }
}
