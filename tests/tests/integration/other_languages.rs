//! Clients in other languages, which use a cluster through nothing but the proto files.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use coracle_tests::{
    cluster::Cluster,
    scope::{is_full_run, skip},
};

/// Language of the programs in a folder of `tests/clients`.
pub(super) struct Language {
    folder: &'static str,
    /// Command that runs a file.
    interpreter: &'static str,
    /// Environment variable with the folders of libraries.
    variable: &'static str,
    /// Folder of the libraries that `cargo xtask clients` installs, below that of the language.
    libraries: &'static str,
    /// Arguments with which the interpreter fails unless it finds the libraries.
    check: [&'static str; 2],
    /// Whether the libraries are installed only on request, because they are large.
    is_optional: bool,
}

pub(super) const PYTHON: Language = Language {
    folder: "python",
    interpreter: "python3",
    variable: "PYTHONPATH",
    libraries: "",
    check: ["-c", "import grpc, grpc_status, grpc_tools, redis"],
    is_optional: false,
};

pub(super) const NODE: Language = Language {
    folder: "node",
    interpreter: "node",
    variable: "NODE_PATH",
    libraries: "node_modules",
    check: ["-e", "for (const name of ['@grpc/grpc-js', '@grpc/proto-loader', 'protobufjs', 'ioredis']) require(name)"],
    is_optional: false,
};

const JAVA: Language = Language {
    folder: "java",
    interpreter: "sh",
    variable: "CLIENT_PACKAGES",
    libraries: "",
    check: ["-c", "command -v javac && test -e \"$CLIENT_PACKAGES/usr/bin/grpc_java_plugin\""],
    is_optional: false,
};

const GO: Language = Language {
    folder: "go",
    check: ["-c", "test -e \"$CLIENT_PACKAGES/usr/bin/protoc-gen-go-grpc\""],
    is_optional: true,
    ..JAVA
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

impl Language {
    /// Returns a command for the interpreter, which finds the libraries.
    fn command(&self) -> Command {
        let installed = root().join("target/clients").join(self.folder).join(self.libraries);
        let others = env::var_os(self.variable);
        let folders = env::join_paths(others.iter().flat_map(env::split_paths).chain([installed])).unwrap();
        let mut command = Command::new(self.interpreter);
        command.env(self.variable, folders).stdin(Stdio::null());
        command
    }

    /// Returns a command for a program in the language's folder.
    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = self.command();
        command.arg(root().join("tests/clients").join(self.folder).join(name));
        command
    }

    /// Returns a command for a program that uses the gRPC interface of a cluster.
    pub(super) fn grpc_client(&self, name: &str, cluster: &Cluster) -> Command {
        let mut command = self.program(name);
        command.arg(root().join("proto")).arg(cluster.endpoints());
        command
    }

    fn check_libraries(&self) -> Result<(), String> {
        let output = self.command().args(self.check).output();
        let output = output.map_err(|error| format!("could not run {}: {error}", self.interpreter))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let mut errors = stderr.lines().filter(|line| line.contains("Error"));
        if output.status.success() { Ok(()) } else { Err(errors.next().unwrap_or("a library is missing").to_owned()) }
    }

    /// Returns whether the libraries are installed. A full run installs them if necessary. Reports a skip if they are
    /// missing.
    pub(super) fn is_installed(&self) -> bool {
        let checked = self.check_libraries().or_else(|missing| {
            if self.is_optional {
                return Err(format!("{missing}; `cargo xtask clients --all` installs it"));
            }
            if !is_full_run() {
                return Err(format!("{missing}; `cargo xtask clients` installs the libraries"));
            }
            install();
            self.check_libraries()
        });
        if let Err(missing) = &checked {
            skip(self.folder, missing);
        }
        checked.is_ok()
    }

    /// Runs the gRPC client against a cluster.
    fn use_cluster(&self, client: &str) {
        if !self.is_installed() {
            return;
        }
        let cluster = Cluster::start(&[]);
        let output = self.grpc_client(client, &cluster).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert_eq!(text(&output.stdout), "ok\n", "{}", text(&output.stderr));
    }
}

/// Installs the libraries of all languages, as far as possible.
fn install() {
    static INSTALLED: OnceLock<()> = OnceLock::new();
    INSTALLED.get_or_init(|| {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        // The next check shows whether this has succeeded.
        let _ = Command::new(cargo).current_dir(root()).args(["xtask", "clients"]).stdin(Stdio::null()).output();
    });
}

#[test]
fn python_client_uses_a_cluster() {
    PYTHON.use_cluster("client.py");
}

#[test]
fn node_client_uses_a_cluster() {
    NODE.use_cluster("client.js");
}

#[test]
fn java_client_uses_a_cluster() {
    JAVA.use_cluster("run.sh");
}

#[test]
fn go_client_uses_a_cluster() {
    GO.use_cluster("run.sh");
}
