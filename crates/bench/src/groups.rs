//! `cargo xtask bench groups`: the throughput of many groups compared with one, and the cost of thousands.
//!
//! For throughput, three nodes run inside this process, with a network in memory and one store each. Each client
//! proposes 100 bytes to the leader of its group, waits for the result, and repeats. `scale` has the second part.

mod cluster;
pub mod host;
mod scale;
mod store;

use std::{
    fmt::Write as _,
    io::{self, Write},
    path::PathBuf,
    time::{Duration, Instant},
};

use cpu_time::ProcessTime;

use self::cluster::Cluster;
use crate::{machine, measure::Spread};

/// Many Raft groups: throughput compared with one group, then idle cost, failover and leader balancing with thousands
/// of groups on three processes.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Do one short run, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Run only this part.
    #[arg(long)]
    only: Option<Part>,
    /// Number of groups. The throughput part uses at most 100 [default: 10000, or 100 with --quick].
    #[arg(long, value_parser = crate::number::<GROUPS_MAX>)]
    groups: Option<usize>,
    /// Number of clients per group.
    #[arg(long, default_value_t = 4, value_parser = crate::number::<NUMBER_MAX>)]
    clients: usize,
    /// Number of runs [default: 5, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<NUMBER_MAX>)]
    runs: Option<usize>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Throughput,
    Scale,
}

/// Maximum number of groups that a process can host.
const GROUPS_MAX: usize = 100_000;
/// Maximum number of groups under load.
const BUSY_GROUPS_MAX: usize = 100;
/// Maximum number of clients and runs. A larger number is probably a mistake.
const NUMBER_MAX: usize = 1000;

/// Settings of a benchmark run.
struct Plan {
    only: Option<Part>,
    groups: usize,
    clients: usize,
    runs: usize,
    warm_up: Duration,
    duration: Duration,
    /// Directory for the stores on disk.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, only, groups, clients, runs, dir } = options;
        let (usual_runs, duration) = if quick { (1, 500) } else { (5, 3000) };
        Plan {
            only,
            groups: groups.unwrap_or(if quick { BUSY_GROUPS_MAX } else { 10_000 }),
            clients,
            runs: runs.unwrap_or(usual_runs),
            warm_up: Duration::from_millis(500),
            duration: Duration::from_millis(duration),
            dir,
        }
    }
}

/// Store of the logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// Stored in memory.
    Memory,
    /// Stored on disk. It survives a power loss.
    Sled,
}

impl Engine {
    fn name(self) -> &'static str {
        match self {
            Engine::Memory => "memory",
            Engine::Sled => "sled",
        }
    }
}

/// Load of a measurement.
#[derive(Clone, Copy, Debug)]
struct Load {
    engine: Engine,
    groups: usize,
    /// Number of clients in each group.
    clients: usize,
}

/// Result of one run.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Operations per second that were committed, applied and answered.
    throughput: f64,
    /// CPU time of the whole process for each operation, in microseconds.
    cpu: f64,
    /// Number of `LogStore::write` calls of all three nodes for each operation. A store on disk syncs once in each
    /// call.
    writes: f64,
    /// Number of groups in each call.
    groups_written: f64,
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// If the nodes cannot be started, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let plan = &Plan::from(options);
    if plan.only != Some(Part::Scale) {
        compare_throughput(plan)?;
    }
    if plan.only != Some(Part::Throughput) {
        scale::run(plan.groups, &plan.dir)?;
    }
    Ok(())
}

fn compare_throughput(plan: &Plan) -> io::Result<()> {
    let groups = plan.groups.min(BUSY_GROUPS_MAX);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut out = io::stdout();
    writeln!(out, "Three nodes in one process, in-memory network, 100-byte commands, clients on the leaders.")?;
    writeln!(out, "{}. {} alternating runs of {:?} each, medians.\n", machine::describe(), plan.runs, plan.duration)?;
    for engine in [Engine::Memory, Engine::Sled] {
        let load = |groups, clients| Load { engine, groups, clients };
        let all = groups * plan.clients;
        let loads = [load(1, plan.clients), load(1, all), load(groups, plan.clients)];
        let mut results = vec![Vec::new(); loads.len()];
        for _ in 0..plan.runs {
            for (load, results) in loads.iter().zip(&mut results) {
                results.push(runtime.block_on(measure(plan, *load))?);
            }
        }
        out.write_all(render(&loads, &results).as_bytes())?;
        writeln!(out)?;
    }
    Ok(())
}

/// Measures one run on new nodes, so that earlier runs have no influence.
async fn measure(plan: &Plan, load: Load) -> io::Result<Run> {
    let cluster = Cluster::start(load.engine, &plan.dir, load.groups).await.map_err(io::Error::other)?;
    let clients = cluster.clients(load.clients);
    tokio::time::sleep(plan.warm_up).await;
    let (start, cpu, before) = (Instant::now(), ProcessTime::now(), cluster.counted());
    tokio::time::sleep(plan.duration).await;
    let (took, cpu, after) = (start.elapsed(), cpu.elapsed(), cluster.counted());
    clients.stop().await.map_err(io::Error::other)?;
    cluster.stop().await;
    let (operations, writes) = ((after.operations - before.operations) as f64, (after.writes - before.writes) as f64);
    Ok(Run {
        throughput: operations / took.as_secs_f64(),
        cpu: cpu.as_secs_f64() * 1e6 / operations,
        writes: writes / operations,
        groups_written: (after.groups_written - before.groups_written) as f64 / writes,
    })
}

/// Renders the results of all loads on one kind of store. Compares them with the first load.
fn render(loads: &[Load], results: &[Vec<Run>]) -> String {
    let mut out = String::from(
        "| Store | Groups | Clients per group | Ops/s (min to max) | Ratio to one group | CPU per op (µs) | Log writes per op, all nodes | Groups per write |\n|---|---|---|---|---|---|---|---|\n",
    );
    let throughput = |runs: &[Run]| Spread::new(runs.iter().map(|run| run.throughput));
    let median = |runs: &[Run], of: fn(&Run) -> f64| Spread::new(runs.iter().map(of)).median;
    let one = results.first().map_or(f64::NAN, |runs| throughput(runs).median);
    for (load, runs) in loads.iter().zip(results) {
        let Spread { min, median: middle, max } = throughput(runs);
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "| {} | {} | {} | {middle:.0} ({min:.0} to {max:.0}) | {:.2} | {:.0} | {:.3} | {:.1} |",
            load.engine.name(),
            load.groups,
            load.clients,
            middle / one,
            median(runs, |run| run.cpu),
            median(runs, |run| run.writes),
            median(runs, |run| run.groups_written),
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(options: &str) -> Plan {
        crate::parsed::<Options>(options).unwrap().into()
    }

    #[test]
    fn options_are_converted_to_a_plan() {
        let plan = plan("--groups 7 --clients 2 --quick");
        assert_eq!((plan.groups, plan.runs), (7, 1));
        for wrong in ["--groups 0", "--clients 1001"] {
            assert!(crate::parsed::<Options>(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn row_shows_the_ratio_to_one_group() {
        let run = |throughput| Run { throughput, cpu: 10.0, writes: 0.5, groups_written: 2.0 };
        let load = |groups| Load { engine: Engine::Sled, groups, clients: 4 };
        let text = render(&[load(1), load(100)], &[vec![run(100.0)], vec![run(250.0)]]);
        assert!(text.contains("| sled | 100 | 4 | 250 (250 to 250) | 2.50 | 10 | 0.500 | 2.0 |"), "{text}");
    }

    #[test]
    fn small_plan_runs_to_completion() {
        let plan = Plan { warm_up: Duration::ZERO, ..plan("--groups 3 --quick") };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let load = Load { engine: Engine::Sled, groups: 3, clients: 4 };
        let run = runtime.block_on(measure(&plan, load)).unwrap();
        assert!(run.throughput > 0.0 && run.groups_written >= 1.0, "{run:?}");
    }
}
