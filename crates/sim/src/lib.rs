//! Deterministic simulator of Coracle clusters, with checkers.
//!
//! A run has a whole group of replicas on virtual time, with a simulated network and simulated disks. One `u64` seed determines all faults, so the same seed gives the same run, event for event.
//! After each step, checkers compare the messages and actions of the nodes with their disks, with each other, and with the answers that clients got.
//! The replica, the core and the state machine are the production code. Only the parts below them are simulated.
//!
//! [`run_seed`] runs one seed with the level state machine. [`run_with`] runs a [`Workload`] of your own; begin with [`SimpleWorkload`] and the example `own_state_machine`.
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
//! The files, in reading order:
//!
//! | File | Contents |
//! |---|---|
//! | `options.rs`, `run.rs`, `report.rs` | Options of a run, its start, and its result |
//! | `plan.rs`, `schedule.rs`, `faults.rs` | Everything that is drawn from the seed, and its text form |
//! | `world.rs` | State of a run, and its events |
//! | `world/node.rs`, `world/effects.rs` | Nodes, and the effects of their replicas |
//! | `world/nemesis.rs`, `world/operator.rs`, `world/clients.rs` | Sources of faults, membership changes and requests |
//! | `world/convergence.rs` | End of a run, when the group has to converge |
//! | `queue.rs`, `clock.rs`, `network.rs`, `disk.rs` | Simulated time, network and disks |
//! | `check.rs`, `overlap.rs`, `world/lease.rs`, `world/limits.rs`, `world/format.rs`, `world/compare.rs` | Checkers of the invariants |
//! | `workload.rs`, `simple.rs`, `level.rs` | Clients, and checks of their answers |
//! | `level/model.rs`, `level/audit.rs`, `level/watchers.rs` | Model of the key-value store, and the comparison of all replicas and watches with it |
//! | `linearizability.rs` | Checker of linearizability, for any history |
//! | `coverage.rs`, `bugs.rs` | Proof that the simulator finds something: milestones, and deliberate bugs |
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
