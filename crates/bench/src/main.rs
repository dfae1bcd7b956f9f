//! `cargo xtask bench`: benchmarks that compare Coracle with other systems.

use std::{io, process::ExitCode};

use clap::Parser;
#[cfg(feature = "cluster")]
use coracle_bench::{cluster, connections, etcd, expiry, growth, redis, wan};
use coracle_bench::{counting::Counting, process, protocol};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Benchmark Coracle against other systems. Run it on an otherwise idle machine.
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench", subcommand_help_heading = "Benchmarks", subcommand_value_name = "BENCHMARK")]
enum Benchmark {
    Core(protocol::Options),
    Process(process::Options),
    #[cfg(feature = "typed")]
    Counts(process::counts::Options),
    #[cfg(feature = "wide")]
    Typed(process::wide::Options),
    #[cfg(feature = "wide")]
    Waits(process::waits::Options),
    #[cfg(feature = "typed")]
    Tables(process::tables::Options),
    #[cfg(feature = "cluster")]
    Cluster(cluster::Options),
    #[cfg(feature = "cluster")]
    Growth(growth::Options),
    #[cfg(feature = "cluster")]
    Redis(redis::Options),
    #[cfg(feature = "cluster")]
    Etcd(etcd::Options),
    #[cfg(feature = "cluster")]
    Connections(connections::Options),
    #[cfg(feature = "cluster")]
    Expiry(expiry::Options),
    #[cfg(feature = "cluster")]
    Wan(wan::Options),
    #[cfg(feature = "groups")]
    Groups(coracle_bench::groups::Options),
    #[cfg(feature = "durable")]
    Durable(coracle_bench::durable::Options),
    #[cfg(feature = "embedded")]
    Embedded(coracle_bench::embedded::Options),
    /// Run as a process of `embedded`.
    #[cfg(feature = "embedded")]
    #[command(hide = true)]
    EmbeddedHost(coracle_bench::embedded::host::Options),
    /// Run as a process of `groups`.
    #[cfg(feature = "groups")]
    #[command(hide = true)]
    GroupsHost(coracle_bench::groups::host::Options),
    /// Run as a helper process of `cluster`.
    #[cfg(feature = "cluster")]
    #[command(hide = true)]
    ClusterFloor {
        words: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(Benchmark::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(74)
        }
    }
}

fn run(benchmark: Benchmark) -> io::Result<()> {
    match benchmark {
        Benchmark::Core(options) => protocol::run(options),
        Benchmark::Process(options) => process::run(options),
        #[cfg(feature = "typed")]
        Benchmark::Counts(options) => process::counts::run(options),
        #[cfg(feature = "wide")]
        Benchmark::Typed(options) => process::wide::run(&options),
        #[cfg(feature = "wide")]
        Benchmark::Waits(options) => process::waits::run(&options),
        #[cfg(feature = "typed")]
        Benchmark::Tables(options) => process::tables::run(&options).map_err(io::Error::other),
        #[cfg(feature = "cluster")]
        Benchmark::Cluster(options) => cluster::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Growth(options) => growth::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Redis(options) => redis::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Etcd(options) => etcd::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Connections(options) => connections::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Expiry(options) => expiry::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::Wan(options) => wan::run(options),
        #[cfg(feature = "groups")]
        Benchmark::Groups(options) => coracle_bench::groups::run(options),
        #[cfg(feature = "groups")]
        Benchmark::GroupsHost(options) => coracle_bench::groups::host::run(options),
        #[cfg(feature = "embedded")]
        Benchmark::Embedded(options) => coracle_bench::embedded::run(options).map_err(io::Error::other),
        #[cfg(feature = "embedded")]
        Benchmark::EmbeddedHost(options) => coracle_bench::embedded::host::run(options).map_err(io::Error::other),
        #[cfg(feature = "durable")]
        Benchmark::Durable(options) => coracle_bench::durable::run(options),
        #[cfg(feature = "cluster")]
        Benchmark::ClusterFloor { words } => cluster::floor::run_helper(words.iter().map(String::as_str)),
    }
}
