//! Fills a cluster of three processes, and adds a fourth while writes continue.

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use coracle::ExternalError;

/// Size of the rows that fill the database, and of those written during the join.
const FILL_BYTES: usize = 256 << 10;
const LOAD_BYTES: usize = 1 << 10;
/// Maximum time for a node to catch up.
const TIMEOUT: Duration = Duration::from_secs(600);

type Result<T> = std::result::Result<T, ExternalError>;

/// A node's process, which is killed when this is dropped.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
    address: String,
}

struct Status {
    role: String,
    term: u64,
    applied: u64,
    snapshots: u64,
}

impl Process {
    fn start(directory: &Path, log_mib: u32, arguments: &[&str]) -> Result<Process> {
        let mut command = Command::new(env::current_exe()?);
        command.arg("node").arg(directory).args(["--log-mib", &log_mib.to_string()]).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("the node has no output")?);
        let mut process = Process { child, output, address: String::new() };
        process.address = process.response()?.replace("ok: listening on ", "");
        Ok(process)
    }

    /// Reads a response, and returns its first line.
    fn response(&mut self) -> Result<String> {
        let mut first = None;
        for line in (&mut self.output).lines() {
            let line = line?;
            if let Some(error) = line.strip_prefix("error: ") {
                return Err(error.into());
            } else if line.starts_with("ok") {
                return Ok(first.unwrap_or(line));
            }
            first.get_or_insert(line);
        }
        Err("a node has exited".into())
    }

    fn send(&mut self, line: &str) -> Result<String> {
        writeln!(self.child.stdin.as_ref().ok_or("the node has no input")?, "{line}")?;
        self.response()
    }

    fn status(&mut self) -> Result<Status> {
        let line = self.send(".status")?;
        let [_, role, _, term, _, applied, _, snapshots] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!("invalid status \"{line}\"").into());
        };
        Ok(Status {
            role: role.to_owned(),
            term: term.parse()?,
            applied: applied.parse()?,
            snapshots: snapshots.parse()?,
        })
    }

    fn wait_until(&mut self, what: &str, condition: impl Fn(&Status) -> bool) -> Result<()> {
        let start = Instant::now();
        while !condition(&self.status()?) {
            if start.elapsed() > TIMEOUT {
                return Err(format!("timed out waiting for {what}").into());
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns the peak resident set size, which only Linux reports.
    fn peak_mib(&self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).ok()?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.split_whitespace().next()?;
        kib.parse::<u64>().ok().map(|kib| kib / 1024)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Inserts rows through every voter while `continues` returns true, and runs `meanwhile`. Counts the rows in `rows`.
fn write<T>(
    voters: &mut [Process],
    bytes: usize,
    rows: &AtomicU64,
    continues: impl Fn() -> bool + Sync,
    meanwhile: impl FnOnce() -> T,
) -> Result<T> {
    let insert = format!("INSERT INTO pages (body) VALUES ('{}')", "x".repeat(bytes));
    thread::scope(|scope| {
        let writer = |voter: &mut Process| -> Result<()> {
            while continues() {
                voter.send(&insert)?;
                rows.fetch_add(1, Relaxed);
            }
            Ok(())
        };
        let writers: Vec<_> = voters.iter_mut().map(|voter| scope.spawn(move || writer(voter))).collect();
        let result = meanwhile();
        writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| "a writer panicked")?)?;
        Ok(result)
    })
}

pub(crate) fn run(mib: u32) -> Result<()> {
    let (directory, mut out) = (tempfile::tempdir()?, io::stdout());
    // The log must be shorter than the data, or the learner would need no snapshot.
    let log_mib = (mib / 4).clamp(1, 256);
    let start = |name: &str, arguments: &[&str]| Process::start(&directory.path().join(name), log_mib, arguments);
    let mut nodes = vec![start("1", &[])?];
    let member = nodes[0].address.clone();
    for name in ["2", "3"] {
        let mut node = start(name, &["--join", &member])?;
        node.wait_until("a promotion", |status| status.role == "follower")?;
        nodes.push(node);
    }
    nodes[0].send("CREATE TABLE pages (id INTEGER PRIMARY KEY, body TEXT)")?;

    let (rows, began) = (AtomicU64::new(0), Instant::now());
    let wanted = (u64::from(mib) << 20) / FILL_BYTES as u64;
    write(&mut nodes, FILL_BYTES, &rows, || rows.load(Relaxed) < wanted, || ())?;
    let (before, filled) = (nodes[0].status()?, rows.load(Relaxed));
    writeln!(out, "Wrote {mib} MiB in {:.1} s. The term is {}.", began.elapsed().as_secs_f64(), before.term)?;

    let (has_joined, began) = (AtomicBool::new(false), Instant::now());
    let join = || {
        let learner = start("4", &["--join", &member, "--learner"]).and_then(|mut learner| {
            // Each row is at least one entry, so this index keeps moving with the writers.
            let is_current = |status: &Status| status.applied >= before.applied + rows.load(Relaxed) - filled;
            learner.wait_until("the learner to catch up", is_current).map(|()| learner)
        });
        has_joined.store(true, Relaxed);
        learner
    };
    let learner = write(&mut nodes, LOAD_BYTES, &rows, || !has_joined.load(Relaxed), join)??;
    let (seconds, rows) = (began.elapsed().as_secs_f64(), rows.load(Relaxed));
    writeln!(out, "The learner caught up in {seconds:.1} s, while {} more rows were written.\n", rows - filled)?;
    nodes.push(learner);

    writeln!(out, "| Node | Role | Term | Rows | Snapshots installed | Peak RSS (MiB) |\n|---|---|---|---|---|---|")?;
    let mut problem = None;
    for (number, node) in (1..).zip(&mut nodes) {
        let (count, Status { role, term, snapshots, .. }) = (node.send("SELECT count(*) FROM pages")?, node.status()?);
        let peak = node.peak_mib().map_or("-".to_owned(), |peak| peak.to_string());
        writeln!(out, "| {number} | {role} | {term} | {count} | {snapshots} | {peak} |")?;
        if count != rows.to_string() {
            problem = Some(format!("node {number} has {count} rows, expected {rows}"));
        }
    }
    problem.map_or(Ok(()), |problem| Err(problem.into()))
}
