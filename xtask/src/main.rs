//! Development tasks: `cargo xtask --help`.
#![allow(clippy::print_stdout, reason = "a command line tool prints its results on standard output")]

mod alone;
mod bench;
mod browser;
mod clients;
mod cluster;
mod compat;
mod conda;
mod debian;
mod dist;
mod docs;
mod emulate;
mod examples;
mod fuzz;
mod lint;
mod nostd;
mod platforms;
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
    /// Start a local cluster and kill its leader during a word count
    ///
    /// Builds the server, starts the nodes on loopback, and counts the words in a text with one replicated increment
    /// per word. Halfway through, it kills the leader with SIGKILL and restarts it; every count must still be correct.
    /// With `--storage memory` the killed node loses its data, so it is removed and rejoins as a new node.
    ///
    /// The first line of output is the URL of a dashboard with fault injection buttons and a guided tour of Raft.
    /// In a terminal the cluster runs until Ctrl-C; otherwise it exits after the count. Logs are in target/cluster.
    Cluster(cluster::Options),
    /// Run all unit tests, integration tests and doctests
    Test(test::Options),
    /// Run the long checks: release compatibility, fault injection, model checking and simulation
    ///
    /// Run this after changing the protocol, a store or a public API. For decoders, use `cargo xtask fuzz`.
    Soak(soak::Options),
    /// Run applications that were written for Redis or etcd, such as BullMQ, Sidekiq and Kubernetes, on three nodes
    ///
    /// Redis needs Node.js, Python and Sidekiq. The libraries for the first two are installed in target/applications.
    /// etcd needs Python, and etcd, etcdctl, kube-apiserver, coredns, patroni and PostgreSQL on the PATH.
    /// The applications whose names end in `failover` lose a node every five seconds. Logs are in target/compat.
    Compat(compat::Options),
    /// Build a tarball, a Debian package and their checksums in target/artifacts
    ///
    /// Both contain the server for this machine's architecture, its systemd unit, man pages and shell completions.
    /// Needs GNU tar and strip, and dpkg-dev for the Debian package.
    Dist(dist::Options),
    /// Build the manual as a searchable book in target/manual
    ///
    /// The first run builds mdBook in target/tools if it is not installed.
    Docs(docs::Options),
    /// Build and run the last release's documented programs against the current crates
    ///
    /// Needs the full git history. The patches in tests/compat apply the changelog's upgrade steps first.
    CheckExamples(examples::Options),
    /// Compile each published crate and example on its own, and `coracle` with each feature on its own
    CheckAlone(alone::Options),
    /// Compile for macOS, Windows and Linux on Arm, and with the oldest supported Rust version
    ///
    /// Uses your rustup targets, and zig or a GCC cross compiler for C code. micromamba installs whatever is missing
    /// from conda-forge into ~/.cache/coracle/toolchains, or into the folder in CORACLE_TOOLCHAINS.
    CheckPlatforms(platforms::Options),
    /// Run library tests for Windows under Wine, or for Arm under QEMU, and open their data directories on Linux
    Emulate(emulate::Options),
    /// Print the path of a Redis server for tests, downloading one if necessary
    Redis,
    /// Print the path of a released binary for tests, building it in target/released if necessary
    Released {
        /// Version to build; its commit hash also works
        #[arg(value_enum, default_value = "0.1.4")]
        version: released::Release,
    },
    /// Check that the core is no_std, uses no clocks, threads or sockets, and runs as WebAssembly
    ///
    /// The WebAssembly check runs examples/browser. It is skipped without Node.js and the wasm32-unknown-unknown
    /// target.
    CheckNostd,
    /// Run the Raft simulator, or simulate whole servers with --server (add --help to either)
    #[command(disable_help_flag = true)]
    Sim(Passed),
    /// Run the model checker (see `cargo xtask model --help`)
    #[command(disable_help_flag = true)]
    Model(Passed),
    /// Run a benchmark (`cargo xtask bench --help` lists them; the default is `core`)
    #[command(disable_help_flag = true)]
    Bench(Passed),
    /// Build the server with the `dist` profile and print its path
    #[command(hide = true)]
    Optimize,
    /// Fuzz the decoders and crash recovery
    ///
    /// Uses stable Rust and cargo-fuzz, which is built in target/tools if it is not installed.
    /// The seed corpus is in crates/fuzz/seeds, and new inputs are saved in target/fuzz/corpus.
    Fuzz(fuzz::Options),
    /// Download missing programs that tests need into target/tools
    Tools,
    /// Install the libraries for the Python, Node.js and Java test clients into target/clients
    Clients(clients::Options),
    /// Regenerate the gRPC code from proto/
    Proto,
    /// Check project rules: layering, hidden items, comment width, links and test coverage of the guarantees
    Tidy(tidy::Options),
    /// Lint and type-check Python, JavaScript and shell files
    Lint,
}

/// Arguments for another program.
#[derive(Args)]
struct Passed {
    /// Arguments to pass on
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

fn main() -> ExitCode {
    if cfg!(windows) {
        eprintln!("error: cargo xtask needs Linux or macOS; on Windows, run it in WSL (`wsl --install`)");
        eprintln!("The library works without WSL: cargo test --package coracle");
        return ExitCode::FAILURE;
    }
    #[cfg(unix)]
    process::raise_open_file_limit();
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
        Task::Compat(options) => compat::run(&options)?,
        Task::Dist(options) => dist::run(&options)?,
        Task::Docs(options) => docs::run(&options)?,
        Task::CheckAlone(options) => alone::run(&options)?,
        Task::CheckPlatforms(options) => platforms::run(&options)?,
        Task::Emulate(options) => println!("== {}", emulate::run(&options)?),
        Task::Redis => redis::run()?,
        Task::Released { version } => println!("{}", version.binary()?.display()),
        Task::CheckExamples(options) => examples::run(&options)?,
        Task::Lint => lint::run()?,
        Task::CheckNostd => nostd::run()?,
        Task::Sim(Passed { args }) => return sim::run(&args),
        Task::Model(Passed { args }) => {
            let mut cargo = process::cargo();
            cargo.args(["run", "--package", "coracle-model", "--bin", "coracle-model", "--"]).args(args);
            return process::pass_through(&mut cargo);
        }
        Task::Bench(Passed { args }) => return bench::run(args),
        Task::Optimize => println!("{}", bench::dist_binary()?.display()),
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
