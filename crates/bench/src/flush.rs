//! `cargo xtask bench flush`: latency of puts while the default storage commits a full buffer, compared with other puts
//! of the same run.
//!
//! Three nodes run inside this process, because only a program can set the size of the buffers. They use the disk, and
//! are connected by Unix sockets. Puts arrive at a constant rate. A put that waits for an earlier one counts from the
//! time at which it was due.

mod commits;
mod load;
mod nodes;

use std::{
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use coracle_storage_redb::RedbOptions;

use self::{
    commits::{Commit, Commits},
    load::Load,
    nodes::Nodes,
};
use crate::{
    cluster::{self, Failure, Progress},
    machine,
    measure::Spread,
    rate::{Latencies, Operation, milliseconds},
};

/// Sizes of a buffer that are compared by default, in KiB.
const BUFFERS: [&str; 3] = ["1024", "4096", "16384"];
/// Maximum for sizes in KiB. A larger number is probably a mistake.
const KIB_MAX: usize = 1 << 20;
/// Maximum for the other numbers.
const NUMBER_MAX: usize = 100_000_000;
/// Maximum size of a value in bytes.
const VALUE_MAX: usize = 1 << 19;

const HEAD: &str = "\
| Buffer (KiB) | Puts/s | Flushes | Flush time (ms, min to max) | During a flush: p50, p99, max (ms) | Between flushes: p50, p99, max (ms) | p99 ratio |
|---|---|---|---|---|---|---|
";

/// Put latency while the default storage flushes its write buffer, for several buffer sizes. Takes about three minutes.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run for a few seconds with little data, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Write buffer size in KiB; can be repeated.
    #[arg(long, value_name = "KIB", default_values = BUFFERS, value_parser = crate::number::<KIB_MAX>)]
    buffer: Vec<usize>,
    /// Number of puts per second.
    #[arg(long, value_name = "NUMBER", default_value_t = 2000, value_parser = crate::number::<NUMBER_MAX>)]
    rate: usize,
    /// Value size in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 1000, value_parser = crate::number::<VALUE_MAX>)]
    value: usize,
    /// Number of keys [default: 100000, or 2000 with --quick].
    #[arg(long, value_name = "NUMBER", value_parser = crate::number::<NUMBER_MAX>)]
    keys: Option<usize>,
    /// Duration of each measurement in seconds [default: 30, or 3 with --quick].
    #[arg(long, value_name = "SECONDS", value_parser = crate::number::<NUMBER_MAX>)]
    seconds: Option<usize>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Settings of a benchmark run.
struct Plan {
    /// Storage options to compare.
    storages: Vec<RedbOptions>,
    load: Load,
    /// Directory for the data.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, buffer, rate, value, keys, seconds, dir } = options;
        let storages = buffer.into_iter().map(|kib| RedbOptions { buffer_bytes: kib << 10, ..RedbOptions::default() });
        let load = Load {
            keys: keys.unwrap_or(if quick { 2000 } else { 100_000 }) as u64,
            value_bytes: value,
            rate: rate as u32,
            duration: Duration::from_secs(seconds.unwrap_or(if quick { 3 } else { 30 }) as u64),
        };
        Plan { storages: storages.collect(), load, dir }
    }
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// If a node fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let commits = Commits::record()?;
    cluster::until_interrupted(compare(&options.into(), &commits))
}

async fn compare(plan: &Plan, commits: &Commits) -> Result<(), Failure> {
    let Load { keys, value_bytes, rate, duration } = plan.load;
    let mut out = io::stdout();
    writeln!(
        out,
        "Three nodes in one process, on disk, connected by Unix sockets. The leader receives {rate} puts per second for {duration:?}, with {value_bytes}-byte values and {keys} random keys."
    )?;
    writeln!(out, "A put counts as \"during a flush\" if it overlaps a write buffer commit on the leader.")?;
    let file_system = machine::file_system(&plan.dir).unwrap_or_else(|| "an unknown file system".to_owned());
    let load = machine::load().unwrap_or_else(|| "unknown".to_owned());
    writeln!(out, "{}, {file_system}; load average {load}.\n", machine::describe())?;
    out.write_all(HEAD.as_bytes())?;
    let progress = Progress::new();
    for storage in &plan.storages {
        let outcome = measure(plan, storage, commits, &progress).await?;
        progress.clear()?;
        out.write_all(outcome.render(storage).as_bytes())?;
    }
    Ok(())
}

async fn measure(
    plan: &Plan,
    storage: &RedbOptions,
    commits: &Commits,
    progress: &Progress,
) -> Result<Outcome, Failure> {
    let what = format!("{} KiB buffer", storage.buffer_bytes >> 10);
    progress.show(&format!("{what}: setting {} keys", plan.load.keys))?;
    let nodes = Nodes::start(&plan.dir, storage).await?;
    load::fill(&nodes.leader().await?.0, plan.load).await?;
    progress.show(&format!("{what}: measuring for {:?}", plan.load.duration))?;
    let (kv, dir) = nodes.leader().await?;
    let puts = load::run(&kv, plan.load).await?;
    drop(kv);
    // A commit is logged at its end.
    nodes.stop().await;
    Ok(Outcome::new(puts, &commits.of(&dir)))
}

/// Result with one storage.
struct Outcome {
    per_second: f64,
    /// Durations of the flushes during the measurement, in milliseconds.
    flushes: Vec<f64>,
    /// Latencies of the puts during a flush.
    during: Option<Latencies>,
    /// Latencies of the other puts.
    otherwise: Option<Latencies>,
}

impl Outcome {
    fn new(puts: Vec<Operation>, commits: &[Commit]) -> Outcome {
        let begun = puts.iter().map(|put| put.begun).min();
        let ended = puts.iter().map(|put| put.ended).max();
        let took = begun.zip(ended).map_or(f64::NAN, |(begun, ended)| (ended - begun).as_secs_f64());
        let flushes = commits.iter().filter(|commit| Some(commit.begun) < ended && Some(commit.ended) > begun);
        let flushes = flushes.map(|commit| milliseconds(commit.ended - commit.begun)).collect();
        let per_second = puts.len() as f64 / took;
        let is_during =
            |put: &Operation| commits.iter().any(|commit| commit.begun < put.ended && put.begun < commit.ended);
        let (during, otherwise): (Vec<Operation>, Vec<Operation>) = puts.into_iter().partition(is_during);
        Outcome { per_second, flushes, during: Latencies::new(&during), otherwise: Latencies::new(&otherwise) }
    }

    /// Returns the line for the table.
    fn render(&self, storage: &RedbOptions) -> String {
        let missing = || "-".to_owned();
        let latencies = |latencies: Option<Latencies>| latencies.map_or_else(missing, Latencies::render);
        let flush = if self.flushes.is_empty() {
            missing()
        } else {
            let Spread { min, median, max } = Spread::new(self.flushes.iter().copied());
            format!("{median:.0} ({min:.0} to {max:.0})")
        };
        let ratio = self.during.zip(self.otherwise).map(|(during, otherwise)| during.p99 / otherwise.p99);
        format!(
            "| {} | {:.0} | {} | {flush} | {} | {} | {} |\n",
            storage.buffer_bytes >> 10,
            self.per_second,
            self.flushes.len(),
            latencies(self.during),
            latencies(self.otherwise),
            ratio.map_or_else(missing, |ratio| format!("{ratio:.2}")),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn plan(options: &str) -> Result<Plan, clap::Error> {
        crate::parsed::<Options>(options).map(Plan::from)
    }

    #[test]
    fn each_buffer_is_measured() {
        let all = plan("").unwrap();
        assert_eq!((all.storages.len(), all.load.keys), (BUFFERS.len(), 100_000));
        let some = plan("--buffer 64 --buffer 8 --quick").unwrap();
        let storages: Vec<_> = some.storages.iter().map(|it| it.buffer_bytes).collect();
        assert_eq!(storages, [65_536, 8192]);
        for wrong in ["--buffer 0", "--buffer x", "--rate 0"] {
            assert!(plan(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn puts_during_a_flush_are_compared_with_the_others() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let put = |begun, took| Operation { begun: start + ms(begun), ended: start + ms(begun + took) };
        let mut puts: Vec<Operation> = (0..100).map(|number| put(number * 10, 1)).collect();
        // The first one begins before the flush, and ends during it.
        puts.extend([put(395, 10), put(405, 40)]);
        let commits = [Commit::new(start + ms(402), start + ms(448)), Commit::new(start + ms(5000), start + ms(5001))];
        let text = Outcome::new(puts, &commits).render(&RedbOptions::default());
        assert!(text.contains("| 1 | 46 (46 to 46) | 1.00, 40.00, 40 | 1.00, 1.00, 1 | 40.00 |"), "{text}");
    }

    #[test]
    fn small_plan_runs_to_completion() {
        let commits = Commits::record().unwrap();
        let mut plan = plan("--buffer 64 --rate 500 --keys 300 --quick").unwrap();
        plan.load.duration = Duration::from_millis(300);
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let measured = runtime.block_on(measure(&plan, &plan.storages[0], &commits, &Progress::new()));
        let outcome = measured.unwrap();
        assert!(outcome.per_second > 0.0);
        assert!(!commits.is_empty(), "no commit was logged");
    }
}
