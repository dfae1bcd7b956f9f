//! Development tasks: `cargo xtask --help`.
#![allow(clippy::print_stdout, reason = "a command line tool prints its results on standard output")]

mod alone;
mod bench;
mod browser;
mod clients;
mod cluster;
mod debian;
mod fuzz;
mod nostd;
mod optimize;
mod process;
mod redis;
mod released;
mod sim;
mod soak;
mod test;
mod tidy;
mod tools;

use std::{ffi::OsString, process::ExitCode};

use anyhow::Result;
use clap::{Args, Parser, Subcommand};

/// Development tasks for this repository.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Run a cluster of real processes, and kill its leader during a word count
    ///
    /// Builds the binary, starts the nodes on loopback, and counts the words of a text with several clients and one replicated increment per word.
    /// Kills the leader (SIGKILL) after half of the words, and restarts it with its data. All counts have to be correct at the end.
    /// With `--storage memory`, the killed node has lost its data. It is removed from the cluster, and joins as a new node.
    /// On a terminal, the command shows the nodes, and the cluster runs until Ctrl-C. Otherwise the command exits after the count.
    /// The first line has the address of a dashboard, with buttons that cause faults, and a tour that explains Raft. `--tour` starts with that.
    /// The logs of the nodes are in target/cluster.
    Cluster(cluster::Options),
    /// Run all tests: unit, integration and documentation tests
    Test(test::Options),
    /// Run the long checks: simulated clusters, an exhaustive check of small scopes, and faults of real processes
    ///
    /// Use it for changes to the protocol or a store. The long check of the decoders is `cargo xtask fuzz`.
    Soak(soak::Options),
    /// Compile each published crate by itself, and the integration crate with each single feature
    CheckAlone(alone::Options),
    /// Print the path of a Redis server for the tests; download one from the system's packages if none is installed
    Redis,
    /// Print the path of the binary of a released commit for the tests; the first call builds it in target/released
    Released {
        #[arg(value_enum, default_value = "6fff390")]
        commit: released::Release,
    },
    /// Check that the core uses no standard library, clock, threads or sockets, and that it runs as WebAssembly
    ///
    /// The second check runs examples/browser. It needs the target wasm32-unknown-unknown and Node.js, and is skipped without them.
    CheckNostd,
    /// Run the deterministic simulator with these options (see `cargo xtask sim --help`)
    #[command(disable_help_flag = true)]
    Sim(Passed),
    /// Check small scopes of the consensus exhaustively, with these options (see `cargo xtask model --help`)
    #[command(disable_help_flag = true)]
    Model(Passed),
    /// Run a benchmark: `core` (default: the protocol alone), `process` (three nodes in one process), `cluster` (three real processes), `growth` (real processes with more data, clients and nodes), `redis` (the port for Redis clients, beside a Redis server and etcd), `expiry` (puts during mass expiry, a large count and a large clear), `flush` (puts during flushes), `connections` (a client beside thousands of others), `groups` (many groups) or `durable` (stores on disk). Further options follow (see `cargo xtask bench --help`). With `--optimized`, real processes run the binary of `cargo xtask optimize`
    #[command(disable_help_flag = true)]
    Bench(Passed),
    /// Build a `coracle` that the compiler has optimized for the load of the benchmarks, and print its path
    Optimize,
    /// Fuzz the decoders and the recovery of damaged data, several targets at the same time (for example `cargo xtask fuzz --seconds 60 --jobs 2`)
    ///
    /// Works with stable Rust and cargo-fuzz, which is built in target/tools if it is not installed.
    /// Starts with the inputs in crates/fuzz/seeds, and keeps new ones in target/fuzz/corpus.
    Fuzz(fuzz::Options),
    /// Download programs that tests need and that are not installed to target/tools
    Tools,
    /// Install the libraries for the test clients in Python, Node.js and Java to target/clients
    Clients(clients::Options),
    /// Generate the Rust code of the gRPC interfaces after a change in proto/
    Proto,
    /// Check rules that the compiler does not check: layers, file sizes, wording, links, leftovers
    Tidy(tidy::Options),
}

/// Arguments for another program.
#[derive(Args)]
struct Passed {
    /// Options of the program
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

fn main() -> ExitCode {
    match run(Cli::parse().task) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<ExitCode> {
    match task {
        Task::Cluster(options) => return cluster::run(&options),
        Task::Test(options) => test::run(&options)?,
        Task::Soak(options) => soak::run(&options)?,
        Task::CheckAlone(options) => alone::run(&options)?,
        Task::Redis => redis::run()?,
        Task::Released { commit } => released::run(commit)?,
        Task::CheckNostd => nostd::run()?,
        Task::Sim(Passed { args }) => return sim::run(&args),
        Task::Model(Passed { args }) => {
            let mut cargo = process::cargo();
            cargo.args(["run", "--package", "coracle-model", "--bin", "coracle-model", "--"]).args(args);
            return process::pass_through(&mut cargo);
        }
        Task::Bench(Passed { args }) => return bench::run(args),
        Task::Optimize => optimize::run()?,
        Task::Fuzz(options) => return fuzz::run(&options),
        Task::Tools => tools::run()?,
        Task::Clients(options) => clients::run(&options)?,
        Task::Proto => {
            return process::pass_through(process::cargo().args(["run", "--quiet", "--package", "coracle-codegen"]));
        }
        Task::Tidy(options) => tidy::run(&options)?,
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_are_passed_to_the_simulator_and_the_model() {
        let cli = Cli::try_parse_from(["xtask", "sim", "--seeds", "5", "--help"]).unwrap();
        let Task::Sim(Passed { args }) = cli.task else { panic!("expected the task `sim`") };
        assert_eq!(args, ["--seeds", "5", "--help"]);
        let cli = Cli::try_parse_from(["xtask", "model", "--scope", "reads"]).unwrap();
        let Task::Model(Passed { args }) = cli.task else { panic!("expected the task `model`") };
        assert_eq!(args, ["--scope", "reads"]);
    }
}
