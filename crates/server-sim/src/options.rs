//! The command line, and the seeds that it selects.

use std::{collections::BTreeSet, iter, num::NonZero};

use clap::{Parser, ValueEnum};
use coracle_storage::internal::simulator::Probe;

use crate::{
    child::Seed,
    probes,
    shape::Profile,
    workloads::{HANDS, Name},
};

/// Number of consecutive skipped seeds after which no more are expected.
const SKIPS_MAX: usize = 10_000;
/// With `--all-profiles`, each profile runs once in this many seeds. The busy one also takes the last [`HANDS`] turns,
/// and the usual one fills the rest.
const PROFILE_PERIOD: u64 = 16;

/// Simulate complete servers and their clients in virtual time with random faults, and check every response
#[derive(Parser)]
#[command(name = "cargo xtask sim --server")]
pub(crate) struct Options {
    /// Number of seeds to run [default: 100, 2000 with --bugs, no limit with --minutes]
    #[arg(long)]
    pub(crate) seeds: Option<u64>,
    /// Start no more seeds after this many minutes
    #[arg(long)]
    pub(crate) minutes: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Run only this seed and print its trace
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "from", "bugs"])]
    pub(crate) seed: Option<u64>,
    /// Conditions to add to the usual faults
    #[arg(long, value_enum, default_value_t)]
    pub(crate) profile: Profile,
    /// Let the seeds take turns with all profiles
    #[arg(long, conflicts_with_all = ["profile", "bugs"])]
    all_profiles: bool,
    /// Skip the seeds that do not run this workload
    #[arg(long, value_enum, conflicts_with_all = ["seed", "bugs"])]
    workload: Option<Name>,
    /// Skip the seeds that run only the same workloads as earlier ones
    #[arg(long, conflicts_with_all = ["seed", "bugs", "workload"])]
    each_workload: bool,
    /// Number of seeds to run in parallel [default: one per core]
    #[arg(long)]
    pub(crate) jobs: Option<NonZero<usize>>,
    /// Continue after a failed seed
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Continue until every probe has been reached, and fail if that takes more than this many seeds
    #[arg(long, value_name = "SEEDS", conflicts_with_all = ["seed", "bugs"])]
    pub(crate) reach_probes_within: Option<u64>,
    /// Inject a bug, or switch off a recheck
    #[arg(long, value_parser = parse_bug)]
    pub(crate) bug: Option<Probe>,
    /// Check that each deliberate bug, or only --bug, fails a seed that passes without it
    #[arg(long, conflicts_with_all = ["keep_going", "minutes"])]
    pub(crate) bugs: bool,
    /// Afterwards, switch off each recheck in the seeds that reached it, and report the first that fails
    #[arg(long, conflicts_with_all = ["seed", "bug", "bugs"])]
    pub(crate) rechecks: bool,
}

impl Options {
    pub(crate) fn seed(&self, number: u64) -> Seed {
        let profile = match number % PROFILE_PERIOD {
            _ if !self.all_profiles => self.profile,
            turn if turn >= PROFILE_PERIOD - HANDS => Profile::Busy,
            turn => Profile::value_variants().get(turn as usize).copied().unwrap_or_default(),
        };
        Seed { number, profile }
    }

    pub(crate) fn wanted_seeds(&self) -> impl Iterator<Item = Seed> {
        let mut seeds = (self.from..=u64::MAX).map(|number| self.seed(number));
        let mut covered = BTreeSet::new();
        iter::from_fn(move || {
            seeds.by_ref().take(SKIPS_MAX).find(|seed| {
                let workloads = seed.shape().workloads;
                let covered_before = covered.len();
                covered.extend(workloads.iter().copied());
                self.workload.is_none_or(|name| workloads.contains(&name))
                    && (!self.each_workload || covered.len() > covered_before)
            })
        })
    }
}

/// Finds a bug or a recheck by its name, with or without its crate, in upper or camel case.
fn parse_bug(wanted: &str) -> Result<Probe, String> {
    let switches = || probes::all().filter(|probe| matches!(probe, Probe::Bug(_) | Probe::Recheck(_)));
    let plain = |name: &str| format!("::{}", name.replace('_', "").to_lowercase());
    let found = switches().find(|probe| plain(probes::name(*probe)).ends_with(&plain(wanted)));
    found.ok_or_else(|| format!("expected one of {}", switches().map(probes::name).collect::<Vec<_>>().join(", ")))
}
