//! Programs that tests use: installed ones, or those that `cargo xtask tools` downloads.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use crate::scope::{is_full_run, is_linux, skip};

const FOLDERS: [&str; 4] = ["usr/bin", "usr/sbin", "bin", "sbin"];

/// Returns a command for a program.
///
/// # Errors
/// Returns an error if the program is not installed and cannot be downloaded. Only a full run downloads programs.
pub fn command(name: &str) -> Result<Command, String> {
    static FETCHED: OnceLock<Result<(), String>> = OnceLock::new();
    if let Some(found) = installed(name).or_else(|| unpacked(name)) {
        return Ok(found);
    }
    if !is_full_run() {
        return Err(format!("{name} is not installed; on Debian, `cargo xtask tools` downloads it"));
    }
    FETCHED.get_or_init(fetch).clone()?;
    unpacked(name).ok_or_else(|| format!("{name} is not installed, and `cargo xtask tools` does not download it"))
}

/// Runs a program to its end, and returns its output.
///
/// # Errors
/// Returns an error if the program is missing, or its error output if it fails.
pub fn run<A: AsRef<Path>>(name: &str, args: impl IntoIterator<Item = A>) -> Result<String, String> {
    let mut command = command(name)?;
    command.args(args.into_iter().map(|arg| arg.as_ref().as_os_str().to_owned())).stdin(Stdio::null());
    let output = command.output().map_err(|error| format!("could not run {name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether `strace` can trace a program that it starts, and reports a skip if not.
pub fn has_strace() -> bool {
    is_linux("the test uses strace")
        && run("strace", ["-o", "/dev/null", "true"]).inspect_err(|missing| skip("strace", missing)).is_ok()
}

/// Returns a command for a program, if it is installed.
pub fn installed(name: &str) -> Option<Command> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(FOLDERS.map(|folder| Path::new("/").join(folder)));
    folders.map(|folder| folder.join(name)).find(|file| file.is_file()).map(Command::new)
}

/// Returns a program of a package in `target/tools`, with the package's libraries.
fn unpacked(name: &str) -> Option<Command> {
    let packages = fs::read_dir(root().join("target/tools")).ok()?.flatten().map(|package| package.path());
    for package in packages {
        if let Some(file) =
            FOLDERS.map(|folder| package.join(folder).join(name)).into_iter().find(|file| file.is_file())
        {
            let mut command = Command::new(file);
            command.env("LD_LIBRARY_PATH", env::join_paths(libraries(&package)).ok()?);
            return Some(command);
        }
    }
    None
}

fn libraries(package: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for lib in ["usr/lib", "lib"].map(|lib| package.join(lib)) {
        let inner = fs::read_dir(&lib).into_iter().flatten().flatten().map(|entry| entry.path());
        found.extend(inner.filter(|path| path.is_dir()));
        found.push(lib);
    }
    found
}

fn fetch() -> Result<(), String> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(root()).args(["xtask", "tools"]).stdin(Stdio::null());
    let output = command.output().map_err(|error| format!("could not run cargo: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(stderr.lines().last().unwrap_or("`cargo xtask tools` failed").to_owned())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
