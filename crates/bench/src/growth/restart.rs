//! Measures how long a node with many keys takes to serve again after it was killed under load.

use std::time::{Duration, Instant};

use tokio::time;

use super::{Plan, mebibytes, memory::size, print_line, recovery::wait_for_response};
use crate::{
    ENTRY_BYTES,
    cluster::{Failure, Filling, Load, Progress, System, Work, fill, run_during},
};

const CLIENTS: usize = 256;

/// Measures restarts, and prints a table.
pub(super) async fn measure(plan: &Plan, progress: &Progress) -> Result<(), Failure> {
    let keys = plan.keys_max;
    print_line(&format!(
        "\nRestart of one node, {}, with {keys} keys of {ENTRY_BYTES} bytes, killed right after random puts from {CLIENTS} clients.\n",
        plan.ours().name()
    ))?;
    let mut system = System::start(plan.ours(), 1, &plan.dir).await?;
    let report = |done| Ok(progress.show(&format!("{done} of {keys} keys"))?);
    fill(&system, Filling::once(keys, ENTRY_BYTES), report).await?;
    progress.clear()?;
    print_line("| Restart | Time to first linearizable get (s) | Disk usage (MiB) |\n|---|---|---|")?;
    for round in 1..=plan.rounds {
        progress.show(&format!("start {round} of {}", plan.rounds))?;
        let load = Load { work: Work::Put, clients: CLIENTS, keys, value_bytes: ENTRY_BYTES };
        // Each round is longer, so that the kills hit different phases of flushing and merging.
        let window = plan.timing.window * (2 + round as u32);
        run_during(&system, load, Duration::ZERO, async {
            time::sleep(window).await;
            Ok(())
        })
        .await?;
        let begun = Instant::now();
        system.restart(0)?;
        wait_for_response(&system, keys, ENTRY_BYTES).await?;
        let took = begun.elapsed();
        progress.clear()?;
        let on_disk = mebibytes(size(system.dir())?);
        print_line(&format!("| {round} | {:.2} | {on_disk:.0} |", took.as_secs_f64()))?;
    }
    Ok(())
}
