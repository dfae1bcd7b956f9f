//! A deterministic simulator for Coracle clusters, with invariant checkers.
//!
//! Each run simulates a whole group of replicas in virtual time, with a simulated network and disks. A single `u64`
//! seed determines every fault, so the same seed reproduces the same run, event for event. After each step, checkers
//! compare the nodes' messages and actions against their disks, each other, and the responses that clients received.
//! The replica, the core and the state machine are production code; only the layers beneath them are simulated.
//!
//! [`run_seed`] runs one seed against the key-value state machine. [`run_with`] runs your own [`Workload`]; start with
//! [`SimpleWorkload`] and the `own_state_machine` example.
//!
//! ```
//! use coracle_sim::{Options, run_seed};
//!
//! let options = Options { duration: std::time::Duration::from_secs(5), ..Options::default() };
//! let report = run_seed(1, &options)?;
//! assert!(report.committed > 0);
//! # Ok::<(), Box<coracle_sim::Failure>>(())
//! ```
//!
//! Source files, in suggested reading order:
//!
//! | File | Contents |
//! |---|---|
//! | `options.rs`, `run.rs`, `report.rs` | Run options, entry points and results |
//! | `plan.rs`, `schedule.rs`, `faults.rs` | Everything generated from the seed, and its text format |
//! | `world.rs` | Simulation state and events |
//! | `world/node.rs`, `world/effects.rs` | Nodes and their replicas' effects |
//! | `world/nemesis.rs`, `world/operator.rs`, `world/clients.rs` | Sources of faults, membership changes and requests |
//! | `world/hibernation.rs`, `world/priority.rs`, `world/rejoin.rs` | Process heartbeats, leader priorities and deleted replicas |
//! | `world/convergence.rs` | The final phase, in which the group must converge |
//! | `queue.rs`, `clock.rs`, `network.rs`, `disk.rs` | Simulated time, network and disks |
//! | `check.rs`, `overlap.rs`, `world/lease.rs`, `world/limits.rs`, `world/format.rs`, `world/compare.rs` | Invariant checkers |
//! | `workload.rs`, `simple.rs`, `level.rs` | Clients and response checks |
//! | `typed/` | Workload for typed state machines |
//! | `level/model.rs`, `level/audit.rs`, `level/watchers.rs` | A reference model of the key-value store, which all replicas and watches are compared against |
//! | `linearizability.rs` | General-purpose linearizability checker |
//! | `coverage.rs`, `bugs.rs` | Milestones and injected bugs, which show that the simulator is effective |
//! | `main.rs`, `cli/` | Command line |

mod bugs;
mod check;
mod clock;
mod coverage;
mod disk;
mod faults;
mod level;
pub mod linearizability;
mod network;
mod options;
mod overlap;
mod plan;
mod queue;
mod report;
mod run;
mod schedule;
mod simple;
mod trace;
pub mod typed;
mod workload;
mod world;

pub use bugs::{Bug, KnownBug};
pub use coverage::Counts;
pub use level::LevelWorkload;
pub use options::{FaultMix, NODES_MAX, Nodes, Options};
pub use plan::{Minimised, Plan, PlanError};
pub use report::{Failure, Invariant, Report, Violation};
pub use run::{replay, run_seed, run_with};
pub use simple::{Answer, SimpleWorkload};
pub use workload::{Operation, Phase, Progress, Request, Workload};
