//! Options of a run.

use std::{fmt, str::FromStr, time::Duration};

use crate::Bug;

/// Simulation options. Together with the seed, they fully determine a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes in the group.
    pub nodes: Nodes,
    /// Kinds of faults. Default: [`FaultMix::Mixed`].
    pub faults: FaultMix,
    /// How long to inject faults, in virtual time. After that, the group must converge. Default: 120 s.
    pub duration: Duration,
    /// A bug to inject, which the checkers must find.
    pub bug: Option<Bug>,
    /// Check only that the client history is linearizable, and skip all other response checks. Default: false.
    pub history_only: bool,
    /// Maximum number of clients. A seed may use fewer. Default: no limit.
    pub clients_max: Option<usize>,
    /// Maximum number of events per run. Exceeding it is a liveness failure. Default: 20 million.
    pub events_max: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            nodes: Nodes::Mixed,
            faults: FaultMix::Mixed,
            duration: Duration::from_secs(120),
            bug: None,
            history_only: false,
            clients_max: None,
            events_max: 20_000_000,
        }
    }
}

/// Kinds of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultMix {
    /// Every third seed uses `Swarm`, and all others use `Crashes`.
    Mixed,
    /// Only power failures, on one node or on all of them.
    Crashes,
    /// Each kind of fault is randomly enabled or disabled.
    Swarm,
    /// No faults, but distant nodes and slow disks. The group must also be efficient.
    Slow,
}

impl FaultMix {
    /// Returns the mix for a seed.
    pub(crate) fn of_seed(self, seed: u64) -> FaultMix {
        match self {
            FaultMix::Mixed if seed.is_multiple_of(3) => FaultMix::Swarm,
            FaultMix::Mixed => FaultMix::Crashes,
            other => other,
        }
    }
}

impl FromStr for FaultMix {
    type Err = String;

    fn from_str(text: &str) -> Result<FaultMix, String> {
        match text {
            "mixed" => Ok(FaultMix::Mixed),
            "crashes" => Ok(FaultMix::Crashes),
            "swarm" => Ok(FaultMix::Swarm),
            "slow" => Ok(FaultMix::Slow),
            _ => Err(format!("expected \"mixed\", \"crashes\", \"swarm\" or \"slow\", got \"{text}\"")),
        }
    }
}

impl fmt::Display for FaultMix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FaultMix::Mixed => "mixed",
            FaultMix::Crashes => "crashes",
            FaultMix::Swarm => "swarm",
            FaultMix::Slow => "slow",
        })
    }
}

/// Number of nodes in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    /// The same number for each seed.
    Exactly(usize),
    /// 1, 2, 3, 4, 5 or 7 nodes, chosen by the seed.
    Mixed,
}

/// Maximum number of nodes in a simulated group.
pub const NODES_MAX: usize = 9;

impl FromStr for Nodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Nodes, String> {
        if text == "mixed" {
            return Ok(Nodes::Mixed);
        }
        match text.parse() {
            Ok(count) if (1..=NODES_MAX).contains(&count) => Ok(Nodes::Exactly(count)),
            _ => Err(format!("expected \"mixed\" or a number from 1 to {NODES_MAX}, got \"{text}\"")),
        }
    }
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Nodes::Exactly(count) => count.fmt(f),
            Nodes::Mixed => f.write_str("mixed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_fault_mixes_parse_to_the_same_mix() {
        for mix in [FaultMix::Mixed, FaultMix::Crashes, FaultMix::Swarm, FaultMix::Slow] {
            assert_eq!(mix.to_string().parse::<FaultMix>(), Ok(mix));
        }
        assert!("none".parse::<FaultMix>().is_err());
    }

    #[test]
    fn number_of_nodes_is_checked() {
        assert_eq!("3".parse::<Nodes>(), Ok(Nodes::Exactly(3)));
        assert_eq!("mixed".parse::<Nodes>(), Ok(Nodes::Mixed));
        assert!("0".parse::<Nodes>().is_err());
        assert!("100".parse::<Nodes>().is_err());
    }
}
