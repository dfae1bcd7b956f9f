//! Builds the Go applications with Debian's compiler and libraries.

use std::{env, fs, path::Path, process::Command};

use anyhow::Result;

use crate::{
    debian,
    process::{root, stdout_of},
};

/// A Debian release, and its version of Go.
const GO: (&str, &str) = ("trixie", "1.24");
/// go-redis 9 and its dependencies, each with a Debian release that has it.
const LIBRARIES: [(&str, &str); 3] = [
    ("forky", "golang-github-redis-go-redis-dev"),
    ("trixie", "golang-github-cespare-xxhash-dev"),
    ("trixie", "golang-github-dgryski-go-rendezvous-dev"),
];

/// Returns the command for a compiled program, because killing `go run` would leave it running.
pub(super) fn build(file: &Path) -> Result<Command> {
    // Without modules, Go resolves an import such as `go-redis/v9` only in a package on its path with a `go.mod`.
    let folder = root().join("target/applications/go");
    let package = folder.join("src/application");
    let program = folder.join("application");
    fs::create_dir_all(&package)?;
    fs::write(package.join("go.mod"), "module application\n")?;
    fs::copy(file, package.join("main.go"))?;
    let mut path = vec![folder.clone()];
    for (release, library) in LIBRARIES {
        path.push(debian::fetch_from(release, library)?.join("usr/share/gocode"));
    }
    let mut go = compiler()?;
    go.envs([("GO111MODULE", "off"), ("GOFLAGS", ""), ("CGO_ENABLED", "0")]).env_remove("GOROOT");
    go.env("GOPATH", env::join_paths(path)?).env("GOCACHE", folder.join("cache"));
    stdout_of(go.args(["build", "-o"]).arg(&program).arg("application"))?;
    Ok(Command::new(program))
}

fn compiler() -> Result<Command> {
    let (release, version) = GO;
    let tools = debian::fetch_from(release, &format!("golang-{version}-go"))?;
    let shared = format!("usr/share/go-{version}");
    // The compiler's package has links to the standard library, which is in another one.
    if !tools.join(&shared).join("src/fmt").is_dir() {
        let sources = debian::fetch_from(release, &format!("golang-{version}-src"))?;
        stdout_of(Command::new("cp").arg("-RT").arg(sources.join(&shared)).arg(tools.join(&shared)))?;
    }
    Ok(Command::new(tools.join(format!("usr/lib/go-{version}/bin/go"))))
}
