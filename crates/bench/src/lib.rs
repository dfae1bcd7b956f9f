//! Benchmarks that compare Coracle with other systems. Each one uses the other system in the fastest way.
//!
//! Figures are only comparable within the same run. Start reading with [`Trio`], the subject of the core benchmark, and
//! [`measure`](mod@measure), the method. This crate is a separate workspace, so that the dependencies of other systems
//! stay out of Coracle's lock file.

#[cfg(feature = "typed")]
mod bank;
#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "cluster")]
pub mod connections;
pub mod counting;
#[cfg(feature = "durable")]
pub mod durable;
#[cfg(feature = "embedded")]
pub mod embedded;
#[cfg(feature = "cluster")]
pub mod etcd;
#[cfg(feature = "cluster")]
pub mod expiry;
#[cfg(feature = "groups")]
pub mod groups;
#[cfg(feature = "cluster")]
pub mod growth;
pub mod machine;
pub mod measure;
pub mod ours;
#[cfg(feature = "cluster")]
pub mod plot;
pub mod process;
pub mod protocol;
#[cfg(feature = "peers")]
pub mod raft_rs;
#[cfg(feature = "cluster")]
mod rate;
#[cfg(feature = "cluster")]
pub mod redis;
pub mod table;
#[cfg(feature = "cluster")]
pub mod wan;

use bytes::Bytes;

/// Size of an entry's data, in bytes.
pub const ENTRY_BYTES: usize = 100;

/// Number of entries after which the log is compacted, so that memory stays constant.
pub const COMPACT_EVERY: u64 = 4096;

/// Three replicas on one thread, with an elected leader and no messages in flight.
pub trait Trio {
    /// Proposes `in_flight` entries to the leader at once. Returns when all replicas have applied them and no message
    /// is in flight.
    ///
    /// # Panics
    /// If a replica has not applied exactly these entries.
    fn round(&mut self, in_flight: usize);

    /// Returns the number of messages since the start.
    fn messages(&self) -> u64;
}

/// Returns the data of each entry. It is one shared buffer, so that no implementation has to create it.
pub fn payload() -> Bytes {
    Bytes::from(vec![b'x'; ENTRY_BYTES])
}

/// Parses an option for a number from 1 to `MAX`. A larger number is probably a mistake.
fn number<const MAX: usize>(value: &str) -> Result<usize, String> {
    let valid = value.parse().ok().filter(|number| (1..=MAX).contains(number));
    valid.ok_or_else(|| format!("expected a number from 1 to {MAX}"))
}

/// Parses the options of a benchmark like the command line does.
#[cfg(test)]
fn parsed<Options: clap::Args>(options: &str) -> Result<Options, clap::Error> {
    let command = Options::augment_args(clap::Command::new("bench").no_binary_name(true));
    Options::from_arg_matches(&command.try_get_matches_from(options.split_whitespace())?)
}
