//! `cargo xtask redis`: finds a Redis server for the tests, or downloads one without installing it.

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

use crate::{debian, process::root};

/// Environment variable with the path of the server, for tests and clusters.
pub(crate) const SERVER_VARIABLE: &str = "CORACLE_REDIS_SERVER";

const PROGRAM: &str = "redis-server";

/// Instructions for the case that no server can be downloaded.
const INSTRUCTIONS: &str =
    "install Redis (Debian: `apt-get install redis-server`) or set CORACLE_REDIS_SERVER to the path of a redis-server";

/// Prints the path of a server, and downloads one if necessary.
pub(crate) fn run() -> Result<()> {
    let server = server()?;
    println!("{}", server.display());
    Ok(())
}

/// Returns the path of a working server: the one in the environment variable, an installed one, or
/// `target/redis/redis-server`, which is downloaded if necessary.
pub(crate) fn server() -> Result<PathBuf> {
    if let Some(path) = env::var_os(SERVER_VARIABLE).map(PathBuf::from) {
        let Some(version) = version_of(&path) else {
            bail!("{SERVER_VARIABLE} is {}, which does not start; {INSTRUCTIONS}", path.display());
        };
        eprintln!("== {version}, from {SERVER_VARIABLE}");
        return Ok(path);
    }
    let wrapper = root().join("target").join("redis").join(PROGRAM);
    for candidate in debian::installed(PROGRAM).into_iter().chain([wrapper.clone()]) {
        if let Some(version) = version_of(&candidate) {
            eprintln!("== {version}");
            return Ok(candidate);
        }
    }
    let folder = debian::fetch(PROGRAM).with_context(|| format!("{PROGRAM} is missing; {INSTRUCTIONS}"))?;
    write_wrapper(&wrapper, &debian::unpacked(&folder, PROGRAM)?)?;
    let version = version_of(&wrapper)
        .with_context(|| format!("the downloaded server in {} does not start; {INSTRUCTIONS}", folder.display()))?;
    eprintln!("== {version}, downloaded");
    Ok(wrapper)
}

/// Returns the version of a server, if it starts.
fn version_of(server: &Path) -> Option<String> {
    if !server.is_file() {
        return None;
    }
    let output = Command::new(server).arg("--version").stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let words: Vec<&str> = text.split_whitespace().take(3).collect();
    output.status.success().then(|| words.join(" "))
}

/// Writes a script that starts a server with its libraries, so that tests only need one path.
///
/// The script replaces its own process with the server, so that the server receives all signals.
fn write_wrapper(path: &Path, server: &Command) -> Result<()> {
    let mut script = "#!/bin/sh\n# Written by `cargo xtask redis`.\n".to_owned();
    for (name, value) in server.get_envs() {
        let value = quote(value.unwrap_or_default());
        script.push_str(&format!("{name}={value}\nexport {name}\n", name = name.to_string_lossy()));
    }
    script.push_str(&format!("exec {} \"$@\"\n", quote(server.get_program())));
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))?;
    // The script is renamed when it is complete, since another process may look for it at the same time.
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let written = fs::write(&temporary, script).and_then(|()| make_executable(&temporary));
    let published = written.and_then(|()| fs::rename(&temporary, path));
    published.with_context(|| format!("could not write {}", path.display()))
}

/// Quotes a word for the shell.
fn quote(text: &OsStr) -> String {
    format!("'{}'", text.to_string_lossy().replace('\'', "'\\''"))
}

#[cfg(unix)]
fn make_executable(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

#[cfg(not(unix))]
fn make_executable(_: &Path) -> std::io::Result<()> {
    Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "the packages are only for Unix"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_does_not_start_has_no_version() {
        assert_eq!(version_of(Path::new("no/such/server")), None);
        assert_eq!(version_of(Path::new(env!("CARGO_MANIFEST_DIR"))), None);
    }

    #[cfg(unix)]
    #[test]
    fn wrapper_passes_arguments_and_sets_the_environment() {
        let path = env::temp_dir().join(format!("coracle wrapper's {}", std::process::id())).join(PROGRAM);
        let mut server = Command::new("/bin/sh");
        server.env("LIBRARIES", "/a b/it's");
        write_wrapper(&path, &server).unwrap();
        let output = Command::new(&path).args(["-c", "echo \"$LIBRARIES $1\"", "x", "y  z"]).output().unwrap();
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "/a b/it's y  z\n");
    }
}
