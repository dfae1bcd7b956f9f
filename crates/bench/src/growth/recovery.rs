//! Measures how long a node with a large log takes to start.

use std::time::{Duration, Instant};

use tokio::time;

use super::{Plan, mebibytes, memory::size, print_line};
use crate::cluster::{Client, Failure, Filling, Progress, System, fill};

/// Size of a value. It gives many entries, but still a large log.
const VALUE_BYTES: usize = 1024;
/// Number of keys. The state stays small, so that mostly the log takes time.
const KEYS: u64 = 10_000;
/// Options that prevent compaction.
const WHOLE_LOG: [&str; 4] = ["--log-entries-max", "1000000000", "--log-bytes-max", "1000000000000"];
const PAUSE: Duration = Duration::from_millis(2);
const ANSWER_WAIT: Duration = Duration::from_secs(300);

/// Measures recovery, and prints a table.
pub(super) async fn measure(plan: &Plan, progress: &Progress) -> Result<(), Failure> {
    let puts = plan.log_bytes / VALUE_BYTES as u64;
    print_line(&format!(
        "\nRecovery of one node, {}, with {puts} puts of {VALUE_BYTES} bytes in its log ({:.0} MiB of values), after it was killed.\n",
        plan.ours().name(),
        mebibytes(puts * VALUE_BYTES as u64)
    ))?;
    progress.show("starting a process")?;
    let options = WHOLE_LOG.map(str::to_owned);
    let mut system = System::start_with(plan.ours(), 1, &options, &plan.dir).await?;
    let report = |done| Ok(progress.show(&format!("{done} of {puts} puts"))?);
    fill(&system, Filling { keys: KEYS, value_bytes: VALUE_BYTES, puts }, report).await?;
    let on_disk = size(system.dir())?;
    if on_disk < plan.log_bytes {
        return Err(
            format!("only {on_disk} bytes are on disk: the log of {} bytes was compacted", plan.log_bytes).into()
        );
    }
    progress.clear()?;
    print_line(&format!("The data takes {:.0} MiB on disk.\n", mebibytes(on_disk)))?;
    print_line("| Restart | Time to first linearizable get (s) | Memory (MiB) |\n|---|---|---|")?;
    for round in 1..=plan.rounds {
        progress.show(&format!("start {round} of {}", plan.rounds))?;
        let begun = Instant::now();
        system.restart(0)?;
        wait_for_response(&system, KEYS, VALUE_BYTES).await?;
        let took = begun.elapsed();
        progress.clear()?;
        let memory = mebibytes(system.memory(0)?.iter().sum());
        print_line(&format!("| {round} | {:.2} | {memory:.0} |", took.as_secs_f64()))?;
    }
    Ok(())
}

/// Waits until the node serves the last of `keys`.
pub(super) async fn wait_for_response(system: &System, keys: u64, value_bytes: usize) -> Result<(), Failure> {
    let deadline = Instant::now() + ANSWER_WAIT;
    loop {
        system.check()?;
        match get_last_key(system, keys, value_bytes).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => time::sleep(PAUSE).await,
        }
    }
}

/// Sends a linearizable get of the last key that was set.
async fn get_last_key(system: &System, keys: u64, value_bytes: usize) -> Result<(), Failure> {
    let mut clients = system.clients(0, 1, 1).await?;
    let client: &mut Client = clients.first_mut().ok_or("there is no client")?;
    let key = crate::cluster::key(keys - 1);
    match client.get(key, false).await? {
        Some(length) if length == value_bytes => Ok(()),
        _ => Err(format!("a get did not return the expected {value_bytes}-byte value").into()),
    }
}
