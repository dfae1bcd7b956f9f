//! `cargo xtask bench`: runs the benchmarks, and provides the programs that they need.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};

use crate::{
    debian, optimize,
    process::{build_binary, cargo, executable_of, pass_through, stdout_of},
    redis,
};

/// Benchmark that runs if none is named.
const DEFAULT: &str = "core";

/// Benchmarks of real processes. They do not need the dependencies of the others.
const PROCESS_BENCHMARKS: [&str; 5] = ["cluster", "connections", "expiry", "growth", REDIS];
/// Benchmark that always compares with all other servers.
const REDIS: &str = "redis";
/// Benchmark that runs nodes itself, which are built like those of the real processes.
const FLUSH: &str = "flush";
/// Environment variable with the path of the binary to measure.
const CORACLE: &str = "CORACLE_BENCH_CORACLE";
/// Profile for servers, which run for a long time.
pub(crate) const DIST: &str = "dist";
/// Option that measures the binary of `cargo xtask optimize`.
const OPTIMIZED: &str = "--optimized";

pub(crate) fn run(args: Vec<OsString>) -> Result<ExitCode> {
    let (name, mut args) = split_name(args);
    let mut command = cargo();
    let uses_processes = PROCESS_BENCHMARKS.iter().any(|benchmark| name == *benchmark);
    let is_flush = name == FLUSH;
    let profile = if uses_processes || is_flush { DIST } else { "release" };
    command.args(["run", "--profile", profile, "--manifest-path", "crates/bench/Cargo.toml"]);
    if uses_processes || is_flush {
        // With the same target folder, the server's dependencies are compiled only once.
        let feature = if is_flush { FLUSH } else { "cluster" };
        command.args(["--target-dir", "target", "--no-default-features", "--features", feature]);
    }
    if uses_processes && !has_help_option(&args) {
        let is_optimized = args.iter().any(|arg| arg == OPTIMIZED);
        args.retain(|arg| arg != OPTIMIZED);
        command.envs(programs(is_optimized, name == REDIS, &args)?);
    }
    command.arg("--").arg(name).args(args);
    pass_through(&mut command)
}

/// Runs typical load on three processes of a binary.
pub(crate) fn train(binary: &Path) -> Result<()> {
    let mut build = cargo();
    build.args(["build", "--profile", DIST, "--manifest-path", "crates/bench/Cargo.toml", "--target-dir", "target"]);
    let program = executable_of(build.args(["--no-default-features", "--features", "cluster"]), "coracle-bench")?;
    eprintln!("== running typical load on three processes");
    stdout_of(Command::new(program).arg("training").env(CORACLE, binary)).map(drop)
}

/// Returns the name of the benchmark and its options. The name `help` prints the list of benchmarks.
fn split_name(mut args: Vec<OsString>) -> (OsString, Vec<OsString>) {
    match args.first() {
        Some(first) if !first.as_encoded_bytes().starts_with(b"-") => (args.remove(0), args),
        _ if has_help_option(&args) => ("help".into(), Vec::new()),
        _ => (DEFAULT.into(), args),
    }
}

fn has_help_option(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg == "--help" || arg == "-h")
}

/// Builds or downloads the servers, and returns the environment variables with their paths. Without `needs_all`, the options `--against` choose the servers.
fn programs(is_optimized: bool, needs_all: bool, args: &[OsString]) -> Result<Vec<(&'static str, PathBuf)>> {
    let mut programs = Vec::new();
    if is_optimized {
        let binary = optimize::binary()?;
        // The benchmarks print how the binary was built.
        programs.extend([("CORACLE_BENCH_OPTIMIZED", binary.clone()), (CORACLE, binary)]);
    } else {
        eprintln!("== building the binary `coracle` with link-time optimization");
        programs.push((CORACLE, build_binary("coracle-server", "coracle", DIST)?));
    }
    if needs_all || is_against(args, "etcd") {
        programs.push(("CORACLE_BENCH_ETCD", etcd()?));
    }
    if needs_all || is_against(args, "redis") {
        programs.push(("CORACLE_BENCH_REDIS", redis::server()?));
    }
    Ok(programs)
}

/// Returns whether the arguments contain `--against peer`.
fn is_against(args: &[OsString], peer: &str) -> bool {
    args.windows(2).any(|pair| pair[0] == "--against" && pair[1] == *peer)
}

/// Returns the path of etcd: an installed one, or a downloaded package.
fn etcd() -> Result<PathBuf> {
    let hint = "etcd is missing; install it (Debian: `apt-get install etcd-server`), or run without --against etcd";
    let command = debian::program("etcd", "etcd-server").context(hint)?;
    Ok(command.get_program().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_servers_are_only_used_with_against() {
        let args: Vec<OsString> = ["--quick", "--against", "etcd"].map(OsString::from).to_vec();
        assert!(is_against(&args, "etcd"));
        assert!(!is_against(&args, "redis"));
        assert!(!has_help_option(&args));
    }

    #[test]
    fn first_argument_is_the_benchmark_unless_it_is_an_option() {
        let args = |args: &[&str]| args.iter().map(OsString::from).collect::<Vec<_>>();
        for (given, name, rest) in [
            (&[][..], "core", &[][..]),
            (&["--quick"], "core", &["--quick"]),
            (&["cluster", "--help"], "cluster", &["--help"]),
            (&["growth"], "growth", &[]),
            (&["--help"], "help", &[]),
        ] {
            assert_eq!(split_name(args(given)), (name.into(), args(rest)));
        }
    }

    #[test]
    fn help_needs_no_servers() {
        assert!(has_help_option(&["--help".into()]));
    }
}
