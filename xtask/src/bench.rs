//! `cargo xtask bench`: runs the benchmarks, and provides the programs that they need.

use std::{
    ffi::OsString,
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};

use crate::{
    debian,
    process::{build_binary, cargo, pass_through, stdout_of},
    redis,
};

/// Benchmark that runs if none is named.
const DEFAULT: &str = "core";

/// Benchmarks that start server processes. They do not need the other benchmarks' dependencies.
const PROCESS_BENCHMARKS: [&str; 7] = [CLUSTER, CONNECTIONS, "etcd", "expiry", "growth", REDIS, WAN];
/// Benchmark that compares with etcd by default.
const CLUSTER: &str = "cluster";
/// Benchmark that compares a part of its rows with etcd, if etcd is available.
const CONNECTIONS: &str = "connections";
/// Benchmark that always compares with etcd and Redis.
const REDIS: &str = "redis";
/// Benchmark that always compares with etcd.
const WAN: &str = "wan";
/// Benchmark that needs the cargo feature of the same name.
const EMBEDDED: &str = "embedded";
/// Cargo profile for production binaries.
const DIST: &str = "dist";
/// Oldest etcd version to compare with, and a Debian release that packages it.
const ETCD_MIN: ((u32, u32), &str) = ((3, 5), "trixie");

pub(crate) fn run(args: Vec<OsString>) -> Result<ExitCode> {
    let (name, mut args) = split_name(args);
    let mut command = cargo();
    let uses_processes = PROCESS_BENCHMARKS.iter().any(|benchmark| name == *benchmark);
    let profile = if uses_processes { DIST } else { "release" };
    command.args(["run", "--profile", profile, "--manifest-path", "crates/bench/Cargo.toml"]);
    if uses_processes {
        // With the same target folder, the server's dependencies are compiled only once.
        command.args(["--target-dir", "target", "--no-default-features", "--features", CLUSTER]);
    }
    if name == EMBEDDED {
        command.args(["--no-default-features", "--features", EMBEDDED]);
    }
    if uses_processes && !has_help_option(&args) {
        if name == CLUSTER && peers(&args).is_empty() {
            match etcd() {
                Ok(_) => args.extend(["--against".into(), "etcd".into()]),
                Err(error) => eprintln!("warning: running without etcd: {error:#}"),
            }
        }
        if name == CONNECTIONS {
            match etcd() {
                Ok(path) => _ = command.env("CORACLE_BENCH_ETCD", path),
                Err(error) => eprintln!("warning: running without etcd: {error:#}"),
            }
        }
        let is_needed = |peer: &str| name == REDIS || name == peer || peers(&args).contains(&peer);
        if is_needed("etcd") || name == WAN {
            command.env("CORACLE_BENCH_ETCD", etcd()?);
        }
        if is_needed("redis") {
            command.env("CORACLE_BENCH_REDIS", redis::server()?);
        }
        if std::env::var_os("CORACLE_BENCH_CORACLE").is_none() {
            command.env("CORACLE_BENCH_CORACLE", dist_binary()?);
        }
    }
    command.arg("--").arg(name).args(args);
    pass_through(&mut command)
}

/// Builds the server with the `dist` profile, and returns its path.
pub(crate) fn dist_binary() -> Result<PathBuf> {
    eprintln!("== building coracle with the {DIST} profile");
    build_binary("coracle-server", "coracle", DIST)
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

/// Returns the values of all `--against` options.
fn peers(args: &[OsString]) -> Vec<&str> {
    let separate = args.windows(2).filter(|pair| pair[0] == "--against").filter_map(|pair| pair[1].to_str());
    separate.chain(args.iter().filter_map(|arg| arg.to_str()?.strip_prefix("--against="))).collect()
}

/// Returns the path of the installed etcd if it is recent enough, and downloads one otherwise.
pub(crate) fn etcd() -> Result<PathBuf> {
    let ((major, minor), release) = ETCD_MIN;
    if let Some(installed) = installed_etcd() {
        return Ok(installed);
    }
    let folder = debian::fetch_from(release, "etcd-server")
        .with_context(|| format!("could not download etcd; put etcd {major}.{minor} or later on the PATH"))?;
    Ok(debian::unpacked(&folder, "etcd")?.get_program().into())
}

/// Returns the installed etcd, if it is recent enough.
pub(crate) fn installed_etcd() -> Option<PathBuf> {
    let version = |path: &PathBuf| etcd_version(&stdout_of(Command::new(path).arg("--version")).ok()?);
    debian::installed("etcd").filter(|path| version(path) >= Some(ETCD_MIN.0))
}

/// Parses the major and minor version from the output of `etcd --version`.
fn etcd_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.strip_prefix("etcd Version: ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_read_from_both_spellings_of_against() {
        let args = ["--quick", "--against", "etcd", "--against=redis"].map(OsString::from);
        assert_eq!(peers(&args), ["etcd", "redis"]);
        assert!(peers(&args[..1]).is_empty());
        assert!(!has_help_option(&args));
    }

    #[test]
    fn etcd_version_is_parsed() {
        assert_eq!(etcd_version("etcd Version: 3.4.23\nGit SHA: none\n"), Some((3, 4)));
        assert_eq!(etcd_version("something else"), None);
    }

    #[test]
    fn first_argument_is_the_benchmark_unless_it_is_an_option() {
        let args = |args: &[&str]| args.iter().map(OsString::from).collect::<Vec<_>>();
        for (given, name, rest) in [
            (&[][..], "core", &[][..]),
            (&["--quick"], "core", &["--quick"]),
            (&["cluster", "--help"], "cluster", &["--help"]),
            (&["growth"], "growth", &[]),
            (&["groups", "--groups", "10000"], "groups", &["--groups", "10000"]),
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
