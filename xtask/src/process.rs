//! Runs cargo and other programs.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    io::{self, BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::Instant,
};

use anyhow::{Context, Result, bail};
pub(crate) use coracle_test_kit::process::tail;
use serde_json::Value;

/// Returns the folder of the workspace.
pub(crate) fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_owned()
}

/// Returns a command for the cargo that runs this program. It starts in the workspace's folder.
pub(crate) fn cargo() -> Command {
    builder(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a command for a program that builds. It starts in the workspace's folder.
pub(crate) fn builder(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root()).stdin(Stdio::null());
    remove_package_variables(&mut command, env::vars_os().map(|(name, _)| name));
    command
}

/// Removes the variables that cargo sets for the package of this program.
///
/// Some build scripts run again when these variables change, both now and in the next plain `cargo`. All crates that
/// depend on theirs would then be compiled again.
fn remove_package_variables(command: &mut Command, names: impl Iterator<Item = OsString>) {
    let is_for_package = |name: &OsString| {
        name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    };
    for name in names.filter(is_for_package) {
        command.env_remove(name);
    }
}

/// Raises the open file limit, which child processes inherit. The defaults are too low for parallel tests.
#[cfg(unix)]
pub(crate) fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// Highest soft limit that every macOS version accepts.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(OPEN_MAX).min(OPEN_MAX);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        eprintln!("warning: could not raise the open file limit to {wanted}: {error}");
    }
}

/// Runs a step, and prints its description and duration.
pub(crate) fn step(description: &str, command: &mut Command) -> Result<()> {
    println!("== {description}");
    let start = Instant::now();
    let status = command.status().with_context(|| format!("could not run `{}`", shown(command)))?;
    if !status.success() {
        bail!("{description}: `{}` failed with {status}", shown(command));
    }
    println!("== {description}: {:.1} s", start.elapsed().as_secs_f64());
    Ok(())
}

/// Runs a program, and returns its exit code.
pub(crate) fn pass_through(command: &mut Command) -> Result<ExitCode> {
    let status = command.status().with_context(|| format!("could not run `{}`", shown(command)))?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Runs a program, and returns its output if it succeeds.
pub(crate) fn stdout_of(command: &mut Command) -> Result<String> {
    let output =
        command.stderr(Stdio::piped()).output().with_context(|| format!("could not run `{}`", shown(command)))?;
    if !output.status.success() {
        bail!("{} failed with {}:\n{}", shown(command), output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    String::from_utf8(output.stdout).with_context(|| format!("{} did not print UTF-8", shown(command)))
}

/// Returns `cargo metadata` for the packages of the workspace in `folder`.
pub(crate) fn metadata_of(folder: &Path) -> Result<Value> {
    let text = stdout_of(cargo().current_dir(folder).args(["metadata", "--no-deps", "--format-version", "1"]))?;
    serde_json::from_str(&text).context("`cargo metadata` did not print JSON")
}

/// Builds a binary of the workspace with a cargo profile, and returns its path.
pub(crate) fn build_binary(package: &str, name: &str, profile: &str) -> Result<PathBuf> {
    let mut command = cargo();
    executable_of(command.args(["build", "--package", package, "--bin", name, "--profile", profile]), name)
}

/// Runs a command of cargo that builds a binary, and returns the path of that binary.
pub(crate) fn executable_of(command: &mut Command, name: &str) -> Result<PathBuf> {
    let executable = messages_of(command)?.iter().rev().find_map(|message| executable_in(message, name));
    executable.with_context(|| format!("`{}` built no executable \"{name}\"", shown(command)))
}

/// Runs a command of cargo that builds, and returns its messages.
pub(crate) fn messages_of(command: &mut Command) -> Result<Vec<Value>> {
    command.arg("--message-format=json-render-diagnostics");
    let mut child =
        command.stdout(Stdio::piped()).spawn().with_context(|| format!("could not run `{}`", shown(command)))?;
    let mut messages = Vec::new();
    for line in child.stdout.take().map(BufReader::new).into_iter().flat_map(BufRead::lines) {
        messages.extend(serde_json::from_str::<Value>(&line?));
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("the build `{}` failed with {status}", shown(command));
    }
    Ok(messages)
}

/// Returns the path of the executable `name`, if this cargo message reports it.
pub(crate) fn executable_in(message: &Value, name: &str) -> Option<PathBuf> {
    let is_executable = message["reason"] == "compiler-artifact" && message["target"]["name"] == name;
    is_executable.then(|| message["executable"].as_str().map(PathBuf::from)).flatten()
}

/// Deletes a directory and its contents, if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("could not delete {}", path.display())),
    }
}

/// Formats a command as a user would type it, without its environment.
pub(crate) fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let mut text = program.to_string_lossy().into_owned();
    for arg in command.get_args() {
        text.push(' ');
        text.push_str(&arg.to_string_lossy());
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn package_variables_are_removed_from_the_environment() {
        let mut command = Command::new("cargo");
        let names = ["CARGO_PKG_NAME", "PATH", "CARGO_MANIFEST_DIR", "CARGO_TARGET_DIR"];
        remove_package_variables(&mut command, names.map(OsString::from).into_iter());
        let removed: Vec<_> = command.get_envs().filter(|(_, value)| value.is_none()).map(|(name, _)| name).collect();
        assert_eq!(removed, ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME"]);
    }

    #[test]
    fn executable_is_found_in_the_messages_of_cargo() {
        let message = |executable: Value| json!({ "reason": "compiler-artifact", "target": { "name": "coracle" }, "executable": executable });
        assert_eq!(executable_in(&message("/x/coracle".into()), "coracle"), Some(PathBuf::from("/x/coracle")));
        assert_eq!(executable_in(&message("/x/coracle".into()), "other"), None);
        assert_eq!(executable_in(&message(Value::Null), "coracle"), None, "a library");
    }
}
