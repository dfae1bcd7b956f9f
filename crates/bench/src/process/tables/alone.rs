//! One node's memory, its slowest command, and its time from a start to an answer.

use std::{
    env, fs,
    io::{self, Write},
    path::Path,
    process::{self, Command, Stdio},
    time::{Duration, Instant},
};

use coracle::{core::Rng, prelude::*};
use tempfile::TempDir;
use tokio::task::JoinSet;

use super::{CALLERS, Failure, Options};
use crate::{
    bank::{Bank, Teller, in_steps, key, teller},
    payload,
};

async fn start(data: &Path) -> Result<Node, Failure> {
    let builder = Node::builder().address("/memory/1").storage(format!("file:{}", data.display()));
    Ok(builder.state_machine(Typed::new(Bank::default())).build().await?)
}

/// Overwrites random rows, and returns the latency of each command.
async fn overwrite(bank: Teller, mut rng: Rng, rows: u64, until: Instant) -> Result<Vec<Duration>, Failure> {
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let sent = Instant::now();
        bank.set(key(rng.below(rows)), payload()).await?;
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}

/// Loads and overwrites the rows, prints the first cells of the table, and exits without stopping the node.
pub(super) async fn work_and_exit(data: &Path, options: &Options) -> Result<(), Failure> {
    let rows = options.rows as u64;
    let node = start(data).await?;
    let bank = teller(&node)?;
    let began = Instant::now();
    for numbers in in_steps(rows) {
        bank.load_values(numbers).await?;
    }
    let loading = began.elapsed().as_secs_f64();
    let until = Instant::now() + options.duration();
    let callers = JoinSet::from_iter((0..CALLERS).map(|at| overwrite(bank.clone(), Rng::new(at as u64), rows, until)));
    let latencies = callers.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    let rate = latencies.len() / options.seconds;
    let longest = latencies.iter().max().map_or(0, Duration::as_millis);
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    let peak_mib = peak.ok_or("/proc/self/status has no VmHWM")?.parse::<u64>()? >> 10;
    writeln!(io::stdout(), "| {rows} | {loading:.1} | {rate} | {longest} | {peak_mib} |")?;
    process::exit(0)
}

/// Returns the milliseconds from a start to an answer, and stops the node.
async fn restart(data: &Path, rows: u64) -> Result<u128, Failure> {
    let began = Instant::now();
    let node = start(data).await?;
    if teller(&node)?.counts().await? != (rows, 0) {
        return Err("rows are missing after the restart".into());
    }
    let took = began.elapsed();
    node.shutdown().await;
    Ok(took.as_millis())
}

pub(super) async fn table(options: &Options) -> Result<String, Failure> {
    let data = TempDir::new()?;
    let mut command = Command::new(env::current_exe()?);
    let output =
        command.args(env::args_os().skip(1)).arg("--killed").arg(data.path()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("the node's process failed: {}", output.status).into());
    }
    let cells = String::from_utf8(output.stdout)?;
    let after_kill = restart(data.path(), options.rows as u64).await?;
    let after_stop = restart(data.path(), options.rows as u64).await?;
    let head = "| Rows | Load s | Commands/s | Slowest ms | Peak MiB | Start after a kill, ms | After a stop, ms |";
    Ok(format!("{head}\n{}|\n{} {after_kill} | {after_stop} |", "|---".repeat(7), cells.trim_end()))
}
