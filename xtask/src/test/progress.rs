//! Reports how far the running test binaries have got.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader},
    process::{Command, Output, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use parking_lot::Mutex;

const REPORT_INTERVAL: Duration = Duration::from_secs(20);

/// Test counts of the running suites, by name.
#[derive(Default)]
pub(super) struct Progress {
    running: Mutex<BTreeMap<String, Tests>>,
}

#[derive(Default)]
struct Tests {
    finished: u64,
    total: u64,
}

impl Progress {
    /// Runs `work`, and prints the progress at intervals until it returns.
    pub(super) fn report_during<T>(&self, work: impl FnOnce() -> T) -> T {
        thread::scope(|scope| {
            let (_working, done) = mpsc::channel::<()>();
            scope.spawn(move || {
                while done.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    println!("{:>9}  {}", "running", self.describe());
                }
            });
            work()
        })
    }

    /// Like [`Command::output`], but counts the suite's tests as they finish.
    pub(super) fn output_of(&self, suite: &str, command: &mut Command) -> io::Result<Output> {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let pipe = child.stdout.take().expect("standard output is piped");
        self.running.lock().insert(suite.to_owned(), Tests::default());
        let mut stdout = Vec::new();
        let output = thread::scope(|scope| {
            scope.spawn(|| {
                for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                    self.record(suite, &String::from_utf8_lossy(&line));
                    stdout.extend(line);
                    stdout.push(b'\n');
                }
            });
            child.wait_with_output()
        });
        self.running.lock().remove(suite);
        Ok(Output { stdout, ..output? })
    }

    fn record(&self, suite: &str, line: &str) {
        let mut running = self.running.lock();
        let tests = running.entry(suite.to_owned()).or_default();
        if let Some((count, _)) = line.strip_prefix("running ").and_then(|rest| rest.split_once(" test")) {
            tests.total += count.parse().unwrap_or(0);
        } else if line.starts_with("test ") && line.contains(" ... ") {
            tests.finished += 1;
        }
    }

    fn describe(&self) -> String {
        let describe = |(suite, tests): (&String, &Tests)| format!("{suite} {}/{}", tests.finished, tests.total);
        self.running.lock().iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finished_tests_are_counted() {
        let progress = Progress::default();
        let output = "running 3 tests\ntest a ... ok\ntest b has been running for over 60 seconds\ntest c ... FAILED";
        output.lines().for_each(|line| progress.record("core", line));
        progress.record("node", "running 1 test");
        assert_eq!(progress.describe(), "core 2/3, node 0/1");
    }

    #[test]
    fn finished_suite_returns_its_whole_output_and_leaves_the_report() {
        let progress = Progress::default();
        let mut command = Command::new("sh");
        command.args(["-c", "echo running 1 test; echo failed >&2; exit 3"]);
        let output = progress.report_during(|| progress.output_of("core", &mut command)).unwrap();
        assert_eq!(output.stdout, b"running 1 test\n");
        assert_eq!(output.stderr, b"failed\n");
        assert_eq!(output.status.code(), Some(3));
        assert_eq!(progress.describe(), "");
    }
}
