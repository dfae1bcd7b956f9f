//! Arguments of the command line.

mod bugs;
mod failing;
mod many;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use coracle_sim::{Bug, FaultMix, Nodes, Options, Plan};

/// Simulate Raft groups in virtual time with random faults, and check that all invariants hold.
#[derive(Debug, clap::Parser)]
#[command(name = "coracle-sim")]
pub(crate) struct Arguments {
    /// Number of seeds to run [default: 1000, or up to 2000 per bug with `--bugs`]
    #[arg(long, conflicts_with = "minutes")]
    seeds: Option<u64>,
    /// Run seeds for this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Nodes per group; "mixed" picks 1, 2, 3, 4, 5 or 7 for each seed.
    #[arg(long, default_value_t = Nodes::Mixed)]
    nodes: Nodes,
    /// Faults to inject: "crashes", "swarm" (all kinds), "mixed" (swarm for every third seed, crashes otherwise), or
    /// "slow" (none, but distant nodes and slow disks).
    #[arg(long, default_value_t = FaultMix::Mixed)]
    faults: FaultMix,
    /// Virtual seconds of fault injection per seed.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Run only this seed and print every event.
    #[arg(long)]
    seed: Option<u64>,
    /// Inject a bug that the checkers must find.
    #[arg(long)]
    bug: Option<Bug>,
    /// Check that every injectable bug is found, and that seeds without a bug pass.
    #[arg(long, conflicts_with_all = ["bug", "seed", "minutes", "nodes", "faults"])]
    bugs: bool,
    /// Replay the schedule in this file and print every event.
    #[arg(long, conflicts_with_all = ["bug", "bugs", "seed", "seeds", "minutes", "nodes", "faults", "history_only"])]
    schedule: Option<PathBuf>,
    /// Do not minimise a failing seed's schedule.
    #[arg(long)]
    no_minimise: bool,
    /// Check only that the client history is linearizable.
    #[arg(long)]
    history_only: bool,
}

impl Arguments {
    fn options(&self) -> Options {
        Options {
            nodes: self.nodes,
            faults: self.faults,
            duration: Duration::from_secs(self.seconds),
            bug: self.bug,
            history_only: self.history_only,
            ..Options::default()
        }
    }
}

/// Runs the command and returns its exit code.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    if let Some(path) = &arguments.schedule {
        return failing::replay(path);
    }
    match arguments.seed {
        Some(seed) => run_one(seed, arguments),
        None if arguments.bugs => bugs::run(arguments),
        None => many::run(arguments),
    }
}

fn run_one(seed: u64, arguments: &Arguments) -> ExitCode {
    let plan = Plan::draw(seed, &arguments.options());
    match plan.replay(Box::new(|line| println!("{line}"))) {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(mut failure) => {
            // All lines were already printed.
            failure.lines.clear();
            failing::show(&plan, &failure, !arguments.no_minimise);
            ExitCode::FAILURE
        }
    }
}

/// Runs a function without printing its panics. A panic in a run is reported as its failure.
fn quietly<T>(run: impl FnOnce() -> T) -> T {
    std::panic::set_hook(Box::new(|_| {}));
    let result = run();
    drop(std::panic::take_hook());
    result
}
