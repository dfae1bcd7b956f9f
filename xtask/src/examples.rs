//! `cargo xtask check-examples`: builds each release's examples, unchanged, against the current crates, and runs them.
//!
//! The examples are copied into the workspace member `tests/compat` for the duration of the build. That way they share
//! the features, and therefore the compiled dependencies, of the test build.

use std::{
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

use crate::{
    process::{cargo, executable_in, messages_of, remove_dir, root, tail},
    released::Release,
};

const FOLDER: &str = "tests/compat/examples";
/// Examples that are built but not run, with the reason.
const BUILD_ONLY: [(&str, &str); 3] =
    [("puts", "needs a running server"), ("udp", "needs peers and never exits"), ("encoding", "is a long benchmark")];
const TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) fn run() -> Result<()> {
    let folder = root().join(FOLDER);
    remove_dir(&folder)?;
    fs::create_dir_all(&folder)?;
    let built = copy_examples(&folder).and_then(|examples| {
        println!("== building {} released examples", examples.len());
        let mut build = cargo();
        build.args(["build", "--workspace", "--keep-going"]);
        build.args(examples.iter().map(|(release, name)| format!("--example={}", target_name(*release, name))));
        Ok((examples, messages_of(&mut build)?))
    });
    // Left in place, the copies would become part of every test build.
    remove_dir(&folder)?;
    let (examples, messages) = built?;
    let mut failures = Vec::new();
    for (release, name) in examples {
        if let Some((_, reason)) = BUILD_ONLY.iter().find(|(skipped, _)| *skipped == name) {
            println!("built   {release} {name} (not run: it {reason})");
            continue;
        }
        let target = target_name(release, &name);
        let program = messages.iter().find_map(|message| executable_in(message, &target));
        let mut command = Command::new(program.with_context(|| format!("cargo did not build {target}"))?);
        let log = release.folder().join(format!("{name}.log"));
        match run_to_end(command.current_dir(release.folder()), &log, TIMEOUT) {
            Ok(()) => println!("ok      {release} {name}"),
            Err(error) => {
                println!("FAILED  {release} {name}: {error:#}\n{}", tail(&log, 20));
                failures.push(format!("{release} {name}"));
            }
        }
    }
    ensure!(failures.is_empty(), "released examples failed: {}", failures.join(", "));
    Ok(())
}

/// Copies `crates/*/examples/*.rs` from every release into `folder`, and returns their names.
fn copy_examples(folder: &Path) -> Result<Vec<(Release, String)>> {
    let mut examples = Vec::new();
    for &release in Release::value_variants() {
        let mut names = Vec::new();
        release.with_source(|source| {
            for package in fs::read_dir(source.join("crates"))? {
                for file in fs::read_dir(package?.path().join("examples")).into_iter().flatten() {
                    let path = file?.path();
                    let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                    fs::copy(&path, folder.join(format!("{}.rs", target_name(release, &name))))?;
                    names.push(name);
                }
            }
            Ok(())
        })?;
        ensure!(!names.is_empty(), "found no examples in version {release}");
        names.sort();
        examples.extend(names.into_iter().map(|name| (release, name)));
    }
    Ok(examples)
}

/// Returns a name that collides neither with the current examples nor with those of another release.
fn target_name(release: Release, example: &str) -> String {
    format!("v{}_{example}", release.to_string().replace('.', "_"))
}

/// Runs a program with its output in `log`. Fails unless it exits successfully within `timeout`.
fn run_to_end(command: &mut Command, log: &Path, timeout: Duration) -> Result<()> {
    let log = File::create(log)?;
    let mut child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        thread::sleep(Duration::from_millis(20));
    }
    child.kill()?;
    child.wait()?;
    bail!("timed out after {timeout:?}")
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn example_fails_if_it_exits_with_an_error_or_hangs() {
        let run =
            |script: &str, timeout| run_to_end(Command::new("sh").args(["-c", script]), "/dev/null".as_ref(), timeout);
        run("exit 0", TIMEOUT).unwrap();
        assert_eq!(run("exit 3", TIMEOUT).unwrap_err().to_string(), "exit status: 3");
        assert!(run("exec sleep 1000", Duration::ZERO).unwrap_err().to_string().starts_with("timed out"));
    }
}
