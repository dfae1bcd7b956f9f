//! `cargo xtask check-examples`: builds the last release's documented programs against the current crates, and runs
//! them. Only the patches in `tests/compat`, which follow the changelog's upgrade steps, may change them.
//!
//! The programs become a test of the workspace member `tests/compat` for the duration of the build. That way they share
//! the features, and therefore the compiled dependencies, of the test build.

mod programs;

use std::{
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    process::{builder, cargo, executable_of, remove_dir, root, stdout_of, tail},
    released::Release,
    test::QUICK_PROFILE,
};

const RELEASE: Release = Release::V0_1_4;
const PACKAGE: &str = "tests/compat";
const TEST: &str = "released_examples";
/// Examples that serve HTTP until they are killed.
const SERVERS: [&str; 2] = ["example_prometheus::runs", "example_shortener::runs"];
const TIMEOUT: Duration = Duration::from_secs(180);

/// Options of `cargo xtask check-examples`.
#[derive(Args, Default)]
pub(crate) struct Options {
    /// Only build the programs
    #[arg(long)]
    no_run: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    RELEASE.with_source(|source| {
        apply_patches(&root().join(PACKAGE), source)?;
        let crate_root = programs::crate_root(source, !options.no_run)?;
        println!("== building the documented programs of {RELEASE}");
        let folder = root().join(PACKAGE).join("tests");
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(format!("{TEST}.rs")), crate_root)?;
        let built =
            executable_of(cargo().args(["test", QUICK_PROFILE, "--workspace", "--no-run", "--test", TEST]), TEST);
        // Left in place, the test would become part of every test build.
        remove_dir(&folder)?;
        let tests = built.with_context(|| format!("a program of {RELEASE} is broken; see {PACKAGE}/README.md"))?;
        if options.no_run { Ok(()) } else { run_all(&tests, source) }
    })
}

/// Applies each `*.patch` in `folder` to the tree in `source`.
fn apply_patches(folder: &Path, source: &Path) -> Result<()> {
    for patch in programs::entries(folder).iter().filter(|path| path.extension().is_some_and(|it| it == "patch")) {
        let mut git = builder("git");
        // Inside a repository, git would silently skip the paths outside its working directory.
        git.current_dir(source).env("GIT_CEILING_DIRECTORIES", source.parent().unwrap_or(source));
        stdout_of(git.arg("apply").arg(patch))?;
    }
    Ok(())
}

/// Runs each test in its own process, because the programs expect one.
fn run_all(tests: &Path, source: &Path) -> Result<()> {
    let listed = stdout_of(Command::new(tests).arg("--list"))?;
    let log = source.join("example.log");
    let mut failures = Vec::new();
    for name in listed.lines().filter_map(|line| line.strip_suffix(": test")) {
        let mut command = Command::new(tests);
        // The tutorial's tests read a file in their package.
        command.args(["--exact", name, "--nocapture"]).current_dir(source.join("examples/tutorial"));
        match run_example(&mut command, SERVERS.contains(&name), &log, TIMEOUT) {
            Ok(()) => println!("ok      {name}"),
            Err(error) => {
                println!("FAILED  {name}: {error:#}\n{}", tail(&log, 20));
                failures.push(name);
            }
        }
    }
    ensure!(failures.is_empty(), "programs of {RELEASE} failed: {}", failures.join(", "));
    Ok(())
}

/// Runs an example with its output in `log`. Within `timeout`, it must exit successfully or, if it is a server, print
/// its URL.
fn run_example(command: &mut Command, is_server: bool, log: &Path, timeout: Duration) -> Result<()> {
    let output = File::create(log)?;
    let mut child = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
    let deadline = Instant::now() + timeout;
    let mut is_serving = false;
    while !is_serving && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        is_serving = is_server && tail(log, 20).contains("http://");
    }
    child.kill()?;
    child.wait()?;
    ensure!(is_serving, "timed out after {timeout:?}");
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn patches_change_a_tree_inside_this_repository_or_fail() {
        let folder = root().join(format!("target/patched-{}", std::process::id()));
        let source = folder.join("source");
        fs::create_dir_all(&source).unwrap();
        fs::write(source.join("a.rs"), "old\n").unwrap();
        let patch = "The step.\n\ndiff --git a/a.rs b/a.rs\n--- a/a.rs\n+++ b/a.rs\n@@ -1 +1 @@\n-old\n+new\n";
        fs::write(folder.join("step.patch"), patch).unwrap();
        apply_patches(&folder, &source).unwrap();
        assert_eq!(fs::read_to_string(source.join("a.rs")).unwrap(), "new\n");
        assert!(apply_patches(&folder, &source).is_err());
        remove_dir(&folder).unwrap();
    }

    #[test]
    fn example_must_exit_successfully_or_serve() {
        let log = std::env::temp_dir().join(format!("coracle-example-{}.log", std::process::id()));
        let run = |script: &str, is_server: bool, timeout: Duration| {
            run_example(Command::new("sh").args(["-c", script]), is_server, &log, timeout)
        };
        run("exit 0", false, TIMEOUT).unwrap();
        run("echo http://localhost; exec sleep 1000", true, TIMEOUT).unwrap();
        assert_eq!(run("exit 3", true, TIMEOUT).unwrap_err().to_string(), "exit status: 3");
        assert!(run("exec sleep 1000", false, Duration::ZERO).unwrap_err().to_string().starts_with("timed out"));
        fs::remove_file(&log).unwrap();
    }
}
