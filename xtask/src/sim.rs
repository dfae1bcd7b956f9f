//! `cargo xtask sim`: runs the Raft simulator, or with `--server` the simulator of whole servers.

use std::{ffi::OsString, process::ExitCode};

use anyhow::Result;

use crate::process::{cargo, pass_through};

const SERVER: &str = "--server";
/// Cargo's arguments before those of the server simulator.
pub(crate) const RUN_SERVER_SIMULATOR: [&str; 6] =
    ["run", "--profile", "server-sim", "--package", "coracle-server-sim", "--"];
/// Options that may need the code for deliberate bugs.
const BUG_OPTIONS: [&str; 3] = ["--bug", "--bugs", "--schedule"];

/// Builds and runs the simulator. Without deliberate bugs, it contains exactly the code of the product.
pub(crate) fn run(args: &[OsString]) -> Result<ExitCode> {
    let mut cargo = cargo();
    if args.iter().any(|arg| arg == SERVER) {
        cargo.args(RUN_SERVER_SIMULATOR);
        return pass_through(cargo.args(args.iter().filter(|arg| *arg != SERVER)));
    }
    cargo.args(["run", "--package", "coracle-sim", "--bin", "coracle-sim"]);
    if args.iter().any(needs_bugs) {
        cargo.args(["--features", "bugs"]);
    }
    pass_through(cargo.arg("--").args(args))
}

fn needs_bugs(arg: &OsString) -> bool {
    let text = arg.to_string_lossy();
    let name = text.split_once('=').map_or(&*text, |(name, _)| name);
    BUG_OPTIONS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bugs_are_only_built_if_an_option_needs_them() {
        for (arg, needs) in [("--bug", true), ("--bugs", true), ("--bug=no-noop", true), ("--seeds", false)] {
            assert_eq!(needs_bugs(&arg.into()), needs, "{arg}");
        }
    }
}
