//! The counters that `INFO` reports.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::command::{self, Keys, Spec};

/// Limits on the number and length of error codes that are counted separately. Scripts can invent arbitrary codes.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;
/// Shortest time over which rates are measured.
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
    /// By command and subcommand. These calls do not also count for their command.
    subcommands: Mutex<BTreeMap<(&'static str, &'static str), Arc<CommandStats>>>,
    pub(crate) connections: Counter,
    pub(crate) rejected_connections: Counter,
    pub(crate) evicted_clients: Counter,
    pub(crate) input_bytes: Counter,
    pub(crate) output_bytes: Counter,
    /// Socket reads, and batches of replies.
    pub(crate) reads: Counter,
    pub(crate) writes: Counter,
    /// `WRONGPASS` errors.
    pub(crate) denied_logins: Counter,
    /// `NOPERM` errors, by the kind of command.
    pub(crate) denied_commands: Counter,
    pub(crate) denied_keys: Counter,
    pub(crate) denied_channels: Counter,
    /// Keys that `GET` and `MGET` have found.
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) errors: Counter,
    codes: Mutex<BTreeMap<Vec<u8>, u64>>,
    memory_peak: AtomicU64,
    /// The last measurement's time, the totals at that time, and the rates.
    rates: Mutex<(Instant, [u64; 3], [f64; 3])>,
}

impl Stats {
    pub(crate) fn new() -> Stats {
        Stats {
            commands: command::all().map(|_| CommandStats::default()).collect(),
            subcommands: Mutex::default(),
            connections: Counter::default(),
            rejected_connections: Counter::default(),
            evicted_clients: Counter::default(),
            input_bytes: Counter::default(),
            output_bytes: Counter::default(),
            reads: Counter::default(),
            writes: Counter::default(),
            denied_logins: Counter::default(),
            denied_commands: Counter::default(),
            denied_keys: Counter::default(),
            denied_channels: Counter::default(),
            hits: Counter::default(),
            misses: Counter::default(),
            errors: Counter::default(),
            codes: Mutex::default(),
            memory_peak: AtomicU64::new(0),
            rates: Mutex::new((Instant::now(), [0; 3], [0.0; 3])),
        }
    }

    pub(crate) fn command(&self, spec: &Spec) -> &CommandStats {
        &self.commands[spec.index()]
    }

    pub(crate) fn subcommand(&self, spec: &Spec, name: &'static str) -> Arc<CommandStats> {
        self.subcommands.lock().entry((spec.name, name)).or_default().clone()
    }

    /// Returns the subcommands that have been used, under names such as `client|list`.
    pub(crate) fn subcommands(&self) -> Vec<(String, Arc<CommandStats>)> {
        let full_name = |(command, name): &(&str, &str)| format!("{command}|{}", name.to_ascii_lowercase());
        self.subcommands.lock().iter().map(|(names, stats)| (full_name(names), stats.clone())).collect()
    }

    pub(crate) fn commands_total(&self) -> u64 {
        let subcommands = self.subcommands.lock();
        self.commands.iter().chain(subcommands.values().map(Arc::as_ref)).map(|command| command.calls.get()).sum()
    }

    /// Returns the commands, input bytes and output bytes per second since the previous call, so that an idle node
    /// needs no timer.
    pub(crate) fn rates(&self) -> [f64; 3] {
        let totals = [self.commands_total(), self.input_bytes.get(), self.output_bytes.get()];
        let (measured, before, rates) = &mut *self.rates.lock();
        let elapsed = measured.elapsed();
        if elapsed >= RATE_INTERVAL {
            *rates = [0, 1, 2].map(|at| totals[at].saturating_sub(before[at]) as f64 / elapsed.as_secs_f64());
            (*measured, *before) = (Instant::now(), totals);
        }
        *rates
    }

    /// Counts an error if it denies access.
    pub(crate) fn record_denial(&self, spec: &Spec, error: &[u8]) {
        if error.starts_with(b"WRONGPASS ") {
            self.denied_logins.add(1);
        } else if error.starts_with(b"NOPERM ") {
            match spec.keys {
                _ if spec.family() == "pubsub" => self.denied_channels.add(1),
                Keys::None => self.denied_commands.add(1),
                _ => self.denied_keys.add(1),
            }
        }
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
        let denials = [&self.denied_logins, &self.denied_commands, &self.denied_keys, &self.denied_channels];
        let others = [&self.evicted_clients, &self.reads, &self.writes, &self.hits, &self.misses, &self.errors];
        for counter in commands.chain(connections).chain(denials).chain(others) {
            counter.0.store(0, Relaxed);
        }
        self.subcommands.lock().clear();
        self.codes.lock().clear();
        self.memory_peak.store(0, Relaxed);
        *self.rates.lock() = (Instant::now(), [0; 3], [0.0; 3]);
    }
}
