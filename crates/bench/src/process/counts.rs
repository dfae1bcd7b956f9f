//! `cargo xtask bench counts`: instructions and allocations per request, which barely depend on the machine's load.

use std::{
    env, fs,
    io::{self, Write},
    process::Command,
};

use tokio::runtime::Runtime;

use super::{
    Counted, Failure, SETTINGS, Settings, Subject, Threads, count,
    generated::{ByHand, CalledNodes, Generated},
    keys::{Get, KeyNodes, Put, Scan},
    request_each,
    typed::{Inline, TypedNodes},
};

/// Requests per client in two runs, whose difference leaves out starting and stopping.
const SHORT_RUN: usize = 300;
const LONG_RUN: usize = 1000;
/// Factor on those lengths for a lone client, so that the start varies little in comparison.
const LONE_FACTOR: usize = 16;

/// The requests, and their limits on x86-64 Linux with Rust 1.100. Lower a limit when the nodes improve, and raise it
/// only with a reason in the commit.
const REQUESTS: [Request; 7] = [
    Request::of::<TypedNodes<Inline>>("typed", 64, Cost { instructions: 5_400.0, allocations: 6.0 }),
    Request::of::<TypedNodes<Inline>>("lone-typed", 1, Cost { instructions: 57_270.0, allocations: 22.0 }),
    Request::of::<CalledNodes<ByHand>>("by-hand", 64, Cost { instructions: 9_300.0, allocations: 6.0 }),
    Request::of::<CalledNodes<Generated>>("generated", 64, Cost { instructions: 9_300.0, allocations: 6.0 }),
    Request::of::<KeyNodes<Put>>("put", 64, Cost { instructions: 32_800.0, allocations: 26.3 }),
    Request::of::<KeyNodes<Get>>("get", 64, Cost { instructions: 10_900.0, allocations: 10.0 }),
    Request::of::<KeyNodes<Scan>>("scan", 64, Cost { instructions: 82_000.0, allocations: 98.0 }),
];

/// Instructions and allocations for a typed command, a put, a get and a scan. Fails if one exceeds its limit. Needs
/// Valgrind.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Count only this request.
    #[arg(long, value_parser = REQUESTS.map(|request| request.name))]
    only: Option<String>,
    /// Only send this many requests from each client, for Valgrind to count.
    #[arg(long, hide = true, requires = "only")]
    each: Option<usize>,
}

struct Request {
    name: &'static str,
    clients: usize,
    limit: Cost,
    send: fn(usize, usize) -> Result<(), Failure>,
    count: fn(&Runtime, &Settings, usize, usize) -> Result<Counted, Failure>,
}

/// The cost of one request, for three nodes and the client together.
#[derive(Clone, Copy, Debug)]
struct Cost {
    instructions: f64,
    allocations: f64,
}

impl Request {
    const fn of<S: Subject>(name: &'static str, clients: usize, limit: Cost) -> Request {
        Request { name, clients, limit, send: send::<S>, count: count::<S> }
    }

    fn measure(&self) -> Result<Cost, Failure> {
        let factor = if self.clients == 1 { LONE_FACTOR } else { 1 };
        let (short, long) = (SHORT_RUN * factor, LONG_RUN * factor);
        let counted = (self.count)(&Threads::One.runtime()?, &SETTINGS, self.clients, self.clients * short)?;
        let added = self.instructions(long)? - self.instructions(short)?;
        Ok(Cost { instructions: added / (self.clients * (long - short)) as f64, allocations: counted.allocations })
    }

    /// Returns the number of instructions in a process in which each client sends `each` requests.
    fn instructions(&self, each: usize) -> Result<f64, Failure> {
        let report = tempfile::NamedTempFile::new()?;
        let output = Command::new("valgrind")
            .args(["--quiet", "--tool=cachegrind", "--cache-sim=no"])
            .arg(format!("--cachegrind-out-file={}", report.path().display()))
            .arg(env::current_exe()?)
            .args(["counts", "--only", self.name, "--each", &each.to_string()])
            .output()
            .map_err(|error| format!("cannot run valgrind: {error}; is it installed?"))?;
        if !output.status.success() {
            return Err(format!("the run under valgrind failed: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        let report = fs::read_to_string(report.path())?;
        let total = report.lines().find_map(|line| line.strip_prefix("summary:"));
        Ok(total.ok_or("valgrind's report has no summary")?.trim().parse()?)
    }
}

fn send<S: Subject>(clients: usize, each: usize) -> Result<(), Failure> {
    Threads::One.runtime()?.block_on(async {
        let subject = S::start(&SETTINGS).await?;
        request_each::<S>((0..clients).map(|number| subject.client(number)).collect(), each).await?;
        subject.finish(&vec![each as u64; clients]).await
    })
}

/// Returns the names of the counts that exceed their limit.
fn exceeded(cost: Cost, limit: Cost) -> impl Iterator<Item = &'static str> {
    // Other processors need other numbers of instructions.
    let instructions = cfg!(target_arch = "x86_64") && cost.instructions > limit.instructions;
    let allocations = cost.allocations > limit.allocations;
    instructions.then_some("instructions").into_iter().chain(allocations.then_some("allocations"))
}

/// Prints the counts beside their limits.
///
/// # Errors
/// If a count exceeds its limit, or cannot be measured.
pub fn run(options: Options) -> io::Result<()> {
    let mut requests = REQUESTS.iter().filter(|request| options.only.as_ref().is_none_or(|only| only == request.name));
    if let Some(each) = options.each {
        return requests.try_for_each(|request| (request.send)(request.clients, each)).map_err(io::Error::other);
    }
    let mut out = io::stdout();
    writeln!(out, "Three in-memory nodes and their clients on one thread. Counts are per request.\n")?;
    writeln!(out, "| Request | Clients | Instructions | Limit | Allocations | Limit |\n|---|---|---|---|---|---|")?;
    let mut failures = Vec::new();
    for request @ Request { name, clients, limit, .. } in requests {
        let cost = request.measure().map_err(io::Error::other)?;
        writeln!(
            out,
            "| {name} | {clients} | {:.0} | {:.0} | {:.2} | {:.2} |",
            cost.instructions, limit.instructions, cost.allocations, limit.allocations
        )?;
        failures.extend(exceeded(cost, *limit).map(|count| format!("{name} {count}")));
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other(format!("counts exceed their limits: {}", failures.join(", ")))),
    }
}
