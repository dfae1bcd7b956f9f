//! A seed's trace on standard output: the nodes' logs, the faults, the clients' requests, and the result.

use std::{cell::Cell, collections::BTreeMap, fmt, io, panic, process};

use parking_lot::Mutex;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

use crate::{os, probes, workloads::Name};

/// Precedes the reason for a failure.
pub(crate) const VIOLATION: &str = " VIOLATION ";
/// Starts each line with a count.
pub(crate) const COUNT: &str = "count ";

static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Log messages that are counted, because a report should show how often nodes reach them.
const COUNTED: [&str; 5] =
    ["without a date", "became leader", "compacted the log", "installed a snapshot", "deleting the old state"];

thread_local! {
    /// The workload that this thread runs.
    static WORKLOAD: Cell<Option<Name>> = const { Cell::new(None) };
}

/// The virtual time and the running host.
struct Place;

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = os::now().as_secs_f64();
        let host = os::host();
        if host == os::CLIENTS { write!(f, "{time:10.6}   ") } else { write!(f, "{time:10.6} n{host}") }
    }
}

impl FormatTime for Place {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        write!(out, "{Place}")
    }
}

/// Receives each line of the nodes' logs. A node repairs damage and divergence by itself, so its log may be the only
/// sign of them.
struct Log;

impl io::Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let host = os::host();
        os::without_preemption(|| print!("{text}"));
        COUNTED.iter().filter(|it| text.contains(*it)).for_each(|it| count(&format!("nodes: {it}")));
        let is_excused = || {
            let is_store_faulty =
                || ["Damage", "StaleListing"].iter().any(|it| counted(&format!("archive faults: {it}")) > 0);
            host == os::CLIENTS
                || os::with_disk(host, |disk| disk.is_damaged)
                || text.contains("damaged archive") && is_store_faulty()
        };
        if text.contains("diverged") || text.contains("damaged") && !is_excused() {
            violation(format_args!("n{host} reports damage that no fault has caused: {}", text.trim()));
        }
        if text.contains("no longer serves clients") {
            violation(format_args!("n{host} withdraws although no fault calls for that: {}", text.trim()));
        }
        // The network loses and delays bytes, but never alters them.
        if text.contains("invalid frame") {
            violation(format_args!("n{host} rejects a frame from a correct node: {}", text.trim()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds the nodes' logs to the trace, and makes any panic a violation.
pub(crate) fn start() {
    tracing_subscriber::fmt().with_writer(|| Log).with_timer(Place).with_ansi(false).with_target(false).init();
    // Otherwise, the library would wrap this hook and keep storage panics from it.
    coracle::storage::internal::panics::install_hook();
    panic::set_hook(Box::new(|panic| {
        if !os::is_simulated() {
            eprintln!("{VIOLATION}the simulator has {panic}");
            process::abort();
        }
        let panic = panic.to_string().replace('\n', " ");
        if probes::has_left_worker() && panic.contains("being shutdown") {
            return note("a held task ended with its runtime");
        }
        violation(panic)
    }));
}

pub(crate) fn note(text: impl fmt::Display) {
    os::without_preemption(|| println!("{Place} {text}"));
}

/// Counts an event, so that a report shows what the seeds have covered.
pub(crate) fn count(name: &str) {
    os::without_preemption(|| *COUNTS.lock().entry(name.to_owned()).or_default() += 1);
}

/// Returns how often an event has been counted.
pub(crate) fn counted(name: &str) -> u64 {
    os::without_preemption(|| COUNTS.lock().get(name).copied().unwrap_or(0))
}

/// Runs `work`, and names the workload in any violation that it finds.
pub(crate) fn in_workload(workload: Name, work: impl FnOnce()) {
    WORKLOAD.set(Some(workload));
    work();
    WORKLOAD.set(None);
}

/// Ends the seed as failed.
pub(crate) fn violation(what: impl fmt::Display) -> ! {
    let workload = WORKLOAD.get().map(|name| format!("{name:?}: ")).unwrap_or_default();
    note(format_args!("{VIOLATION}{workload}{what}"));
    finish(1)
}

/// Ends the seed.
pub(crate) fn finish(code: i32) -> ! {
    os::without_preemption(|| {
        COUNTS.lock().iter().for_each(|(name, count)| println!("{COUNT}{count} {name}"));
        let (switches, hash) = os::switches();
        println!("{COUNT}{} threads preempted", os::preemptions());
        println!("{COUNT}{} simulated seconds", os::now().as_secs());
        println!("{switches} thread switches, with hash {hash:016x}");
        process::exit(code)
    })
}
