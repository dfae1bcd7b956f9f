//! Builds and describes test binaries.

use std::{
    env,
    num::NonZero,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::process::{cargo, messages_of, root};

/// Tests that run in one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Suite {
    /// Name in reports: the package and the target.
    pub(crate) name: String,
    program: Program,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Program {
    /// Test binary, and the folder of its package.
    Binary { executable: PathBuf, folder: PathBuf },
    /// Arguments for cargo, which builds and runs the tests.
    Cargo(Vec<String>),
}

/// All test binaries of the workspace.
pub(crate) struct Built {
    pub(crate) suites: Vec<Suite>,
    /// The binary `coracle`, which some tests start.
    pub(crate) binary: PathBuf,
}

/// Cargo's option for the quick tests, which leaves the simulators unoptimized.
pub(crate) const QUICK_PROFILE: &str = "--profile=test";
/// Cargo's option for the long tests.
pub(crate) const FULL_PROFILE: &str = "--profile=dev";

/// Builds all tests of the workspace, and those of the benchmarks, which are not members.
pub(crate) fn build(profile: &str) -> Result<Built> {
    let mut messages = messages_of(cargo().args(["test", profile, "--workspace", "--no-run"]))?;
    messages.extend(messages_of(cargo().args(["test", profile, "--package", "coracle-bench", "--no-run"]))?);
    let binary = messages.iter().find_map(|message| executable(message, "coracle", "bin", false));
    let binary = binary.context("cargo built no binary `coracle`")?;
    let mut suites: Vec<Suite> = messages.iter().filter_map(suite).collect();
    // The slowest suites start first, so that all cores are busy until the end.
    suites.sort_by_key(|suite| SLOWEST.iter().position(|name| suite.name == *name).unwrap_or(SLOWEST.len()));
    Ok(Built { suites, binary })
}

/// Suites with the longest durations, in this order.
const SLOWEST: [&str; 4] = [PROCESSES, "coracle integration", "node integration", "transport-grpc integration"];

/// Suite with most of the tests that start processes. This suite takes as long as all others together.
const PROCESSES: &str = "tests integration";
/// Variable for the number of tests that run at the same time.
const THREADS_VARIABLE: &str = "RUST_TEST_THREADS";
/// Minimum number of tests of [`PROCESSES`] that run at the same time. They mostly wait for timers and disks.
const PROCESSES_THREADS: usize = 5;

fn suite(message: &Value) -> Option<Suite> {
    let target = &message["target"];
    let name = target["name"].as_str()?;
    let executable = executable(message, name, target["kind"][0].as_str()?, true)?;
    let folder = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    let package = folder.strip_prefix(root()).unwrap_or(&folder).to_string_lossy().replace("crates/", "");
    Some(Suite { name: format!("{package} {name}"), program: Program::Binary { executable, folder } })
}

/// Returns the path of an executable from a message of cargo, if it is the named one.
fn executable(message: &Value, name: &str, kind: &str, is_test: bool) -> Option<PathBuf> {
    let target = &message["target"];
    let matches = target["name"] == name && target["kind"][0] == kind && message["profile"]["test"] == is_test;
    matches.then(|| message["executable"].as_str().map(PathBuf::from)).flatten()
}

impl Suite {
    /// Creates a suite that cargo builds and runs with these arguments.
    pub(crate) fn command(name: &str, arguments: &[&str]) -> Suite {
        let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        Suite { name: name.to_owned(), program: Program::Cargo(arguments) }
    }

    /// Returns the command that runs all tests, or only the named ones.
    pub(crate) fn process(&self, only: &[String]) -> Command {
        match &self.program {
            Program::Binary { executable, folder } => {
                let mut command = Command::new(executable);
                command.current_dir(folder).env("CARGO_MANIFEST_DIR", folder);
                if !only.is_empty() {
                    command.arg("--exact").args(only);
                } else if self.name == PROCESSES && env::var_os(THREADS_VARIABLE).is_none() {
                    let cores = thread::available_parallelism().map_or(1, NonZero::get);
                    // On macOS, every sync flushes the whole drive's cache, so more clusters would miss their timeouts.
                    let threads =
                        if cfg!(target_os = "macos") { PROCESSES_THREADS } else { cores.max(PROCESSES_THREADS) };
                    command.env(THREADS_VARIABLE, threads.to_string());
                }
                command
            }
            Program::Cargo(arguments) => {
                let mut command = cargo();
                command.args(arguments);
                command
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn test_binary_is_named_after_its_package_and_target() {
        let folder = root().join("crates/core");
        let message = |is_test| {
            json!({
                "target": { "name": "integration", "kind": ["test"] },
                "profile": { "test": is_test },
                "manifest_path": folder.join("Cargo.toml"),
                "executable": "/built/integration-1",
            })
        };
        let program = Program::Binary { executable: "/built/integration-1".into(), folder: folder.clone() };
        assert_eq!(suite(&message(true)), Some(Suite { name: "core integration".to_owned(), program }));
        assert_eq!(suite(&message(false)), None, "an example or a program");
        assert_eq!(suite(&json!({ "reason": "build-finished" })), None);
    }
}
