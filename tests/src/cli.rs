//! Runs commands of the binary to their end.

use std::{
    fs::File,
    io::{Read, Seek, Write},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{binary::binary, wait::TIMEOUT};

/// Result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    /// Exit code; `None` if a signal ended the process.
    pub code: Option<i32>,
    /// Text on standard output.
    pub stdout: String,
    /// Text on standard error.
    pub stderr: String,
    /// Duration of the process.
    pub duration: Duration,
}

impl CommandOutput {
    /// Checks the exit code.
    ///
    /// # Panics
    /// Panics if the command had another one.
    #[track_caller]
    pub fn expect(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    /// Checks that standard error contains all of these parts.
    ///
    /// # Panics
    /// Panics if a part is missing.
    #[track_caller]
    pub fn stderr_has(self, parts: &[&str]) -> CommandOutput {
        for part in parts {
            assert!(self.stderr.contains(part), "\"{part}\" is missing: {self:#?}");
        }
        self
    }

    /// Parses standard output as JSON.
    ///
    /// # Panics
    /// Panics if it is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:#?}"))
    }
}

/// Runs the binary with these arguments.
///
/// # Panics
/// Panics if the process does not end in time.
#[track_caller]
pub fn coracle<A: AsRef<str>>(args: impl IntoIterator<Item = A>) -> CommandOutput {
    coracle_with(args, b"")
}

/// Runs the binary with these arguments and this standard input.
///
/// # Panics
/// Panics if the process does not end in time.
#[track_caller]
pub fn coracle_with<A: AsRef<str>>(args: impl IntoIterator<Item = A>, input: &[u8]) -> CommandOutput {
    let args: Vec<String> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
    // The first call may build the binary, which takes longer than any command.
    let mut command = Command::new(binary());
    command.args(&args).current_dir(std::env::temp_dir());
    command.env_remove("CORACLE_ENDPOINTS").env_remove("CORACLE_CREDENTIALS");
    run(&mut command, &format!("coracle {}", args.join(" ")), input)
}

/// Runs a command line that a user would type. In it, `coracle` is the binary under test.
///
/// # Panics
/// Panics if the process does not end in time.
#[track_caller]
pub fn shell(line: &str, folder: &Path, variables: &[(&str, &str)], input: &str) -> CommandOutput {
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("coracle() {{ \"$CORACLE\" \"$@\"; }}\n{line}")).env("CORACLE", binary());
    command.current_dir(folder).envs(variables.iter().copied());
    run(&mut command, line, input.as_bytes())
}

/// Returns the commands that a message has on lines of their own.
pub fn printed_commands(message: &str) -> Vec<&str> {
    message.lines().filter_map(|line| line.strip_prefix("  ")).collect()
}

#[track_caller]
fn run(command: &mut Command, description: &str, input: &[u8]) -> CommandOutput {
    // A pipe can fill up and block the process; a file cannot.
    let [mut stdin, mut stdout, mut stderr] = [(); 3].map(|()| tempfile::tempfile().unwrap());
    stdin.write_all(input).unwrap();
    stdin.rewind().unwrap();
    let start = Instant::now();
    let mut child = command
        .stdin(Stdio::from(stdin))
        .stdout(stdout.try_clone().unwrap())
        .stderr(stderr.try_clone().unwrap())
        .spawn()
        .unwrap();
    let code = wait(&mut child, start + TIMEOUT);
    let duration = start.elapsed();
    let output = CommandOutput { code: code.flatten(), stdout: text(&mut stdout), stderr: text(&mut stderr), duration };
    assert!(code.is_some(), "deadline missed: `{description}` did not end in time: {output:#?}");
    output
}

/// Waits for the exit code. Returns `None` if the process had to be killed at the deadline, and `Some(None)` if another
/// signal ended it.
fn wait(child: &mut Child, deadline: Instant) -> Option<Option<i32>> {
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status.code());
        }
        thread::sleep(Duration::from_millis(2));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    None
}

fn text(file: &mut File) -> String {
    file.rewind().unwrap();
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}
