//! One node's working directory and ports.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use coracle_test_kit::{ports, process::Process};
use coracle_wait::{TIMEOUT, eventually};
use serde_json::Value;
use tempfile::TempDir;

pub(crate) struct Site {
    program: &'static str,
    folder: TempDir,
    pub(crate) peer: String,
    api: String,
}

impl Site {
    pub(crate) fn new(program: &'static str) -> Site {
        let peer = format!("/ip4/127.0.0.1/tcp/{}", ports::free());
        Site { program, folder: TempDir::new().unwrap(), peer, api: format!("127.0.0.1:{}", ports::free()) }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns a command whose arguments are separated by single spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_notes"));
        command.arg0(self.program).args(line.trim_end().split(' ')).current_dir(&self.folder).env_clear();
        command.env("CORACLE_ENDPOINTS", &self.api).env("TMPDIR", self.folder.path());
        if self.path("admin.token").exists() {
            command.env("CORACLE_CREDENTIALS", "admin.token");
        }
        command
    }

    pub(crate) fn start(&self, options: &str) -> Process {
        let line = format!("serve {} --api {} --exit-with-stdin --disk-reserve 0 {options}", self.peer, self.api);
        Process::start(&mut self.command(&line), &self.path("log")).unwrap()
    }

    /// Starts a node, and waits until it serves clients.
    pub(crate) fn serve(&self, options: &str) -> Process {
        let node = self.start(options);
        node.wait_for("the ready line", TIMEOUT, || node.output().contains("ready node=").then_some(())).unwrap();
        node
    }

    /// Returns a command's exit code, standard output and standard error.
    pub(crate) fn run(&self, line: &str) -> (i32, String, String) {
        let output = self.command(line).stdin(Stdio::null()).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code().unwrap(), out, error)
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        let (code, out, error) = self.run(line);
        assert_eq!(code, 0, "{line}: {out}{error}");
        out.trim_end().to_owned()
    }

    #[track_caller]
    pub(crate) fn json_lines(&self, line: &str) -> Vec<Value> {
        self.ok(line).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Checks a command's exit code and a part of its output.
    #[track_caller]
    pub(crate) fn fails(&self, line: &str, expected: i32, part: &str) {
        let (code, out, error) = self.run(line);
        assert!(code == expected && (out.contains(part) || error.contains(part)), "{line}: {code}: {out}{error}");
    }

    /// Repeats a command until it succeeds with this part in its output.
    #[track_caller]
    pub(crate) fn until(&self, line: &str, part: &str) {
        eventually(line, || match self.run(line) {
            (0, out, _) if out.contains(part) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Adds the first user, as whom later commands run. The key-value store is created shortly after the first start.
    pub(crate) fn add_admin(&self) {
        self.until("user list", "");
        self.ok("user add ada --role admin --output admin.token");
    }
}

#[track_caller]
pub(crate) fn stop(node: &Process) {
    node.close_stdin();
    assert!(node.wait_for_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", node.output());
}
