//! Rules of the Raft paper and thesis. Each test names its section.

mod aborted_changes;
mod caretaker;
mod contracts;
mod crashes;
mod elections;
mod hibernation;
mod lease;
mod membership;
mod priority;
mod reads;
mod rejoin;
mod repair;
mod replication;
mod safety;
mod slowness;
mod snapshots;
mod stall;
mod transfer;
mod withdrawal;
