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

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::{
    process::{cargo, executable_in, messages_of, remove_dir, root, tail},
    released::Release,
};

const FOLDER: &str = "tests/compat/examples";
/// Examples that are built but not run, with the reason.
const BUILD_ONLY: [(&str, &str); 5] = [
    ("puts", "needs a running server"),
    ("udp", "needs peers and never exits"),
    ("encoding", "is a long benchmark"),
    ("axum_app", "listens on fixed ports"),
    ("in_memory", "never exits"),
];
/// Examples that serve HTTP until they are killed.
const SERVERS: [&str; 2] = ["prometheus", "shortener"];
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
        match run_example(command.current_dir(release.folder()), SERVERS.contains(&name.as_str()), &log, TIMEOUT) {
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
