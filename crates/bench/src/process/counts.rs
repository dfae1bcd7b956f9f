//! `cargo xtask bench counts`: instructions and allocations per request, which barely depend on the machine's load.

use std::{
    env, fs,
    io::{self, Write},
    process::Command,
};

use clap::ValueEnum;

use super::{
    Failure, SETTINGS, Subject, Threads, count,
    keys::{Gets, Puts},
    request_each,
    typed::{Inline, TypedNodes},
};

const CLIENTS: usize = 64;
/// Requests per client in two runs, whose difference leaves out starting and stopping.
const SHORT_RUN: usize = 300;
const LONG_RUN: usize = 1000;
/// Largest accepted multiple of a recorded count.
const GROWTH_MAX: f64 = 1.1;

/// Instructions and allocations for a typed command, a put and a get. Fails if one has grown by more than 10%. Needs
/// Valgrind.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only send these requests, for Valgrind to count.
    #[arg(long, hide = true, requires = "each")]
    send: Option<Request>,
    #[arg(long, hide = true, requires = "send")]
    each: Option<usize>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Request {
    Typed,
    Put,
    Get,
}

/// The cost of one request, for three nodes and the client together.
#[derive(Clone, Copy, Debug)]
struct Cost {
    instructions: f64,
    allocations: f64,
}

impl Request {
    fn name(self) -> &'static str {
        match self {
            Request::Typed => "typed",
            Request::Put => "put",
            Request::Get => "get",
        }
    }

    /// Returns the cost on x86-64 Linux with Rust 1.95. Lower it when the nodes improve, and raise it only with a
    /// reason in the commit.
    fn recorded(self) -> Cost {
        match self {
            Request::Typed => Cost { instructions: 12_000.0, allocations: 7.22 },
            Request::Put => Cost { instructions: 31_570.0, allocations: 25.27 },
            Request::Get => Cost { instructions: 11_050.0, allocations: 11.17 },
        }
    }

    fn send(self, each: usize) -> Result<(), Failure> {
        match self {
            Request::Typed => send::<TypedNodes<Inline>>(each),
            Request::Put => send::<Puts>(each),
            Request::Get => send::<Gets>(each),
        }
    }

    fn measure(self) -> Result<Cost, Failure> {
        let count = match self {
            Request::Typed => count::<TypedNodes<Inline>>,
            Request::Put => count::<Puts>,
            Request::Get => count::<Gets>,
        };
        let allocations = count(&Threads::One.runtime()?, CLIENTS, CLIENTS * SHORT_RUN)?.allocations;
        let added = self.instructions(LONG_RUN)? - self.instructions(SHORT_RUN)?;
        Ok(Cost { instructions: added / (CLIENTS * (LONG_RUN - SHORT_RUN)) as f64, allocations })
    }

    /// Returns the number of instructions in a process in which each client sends `each` requests.
    fn instructions(self, each: usize) -> Result<f64, Failure> {
        let report = tempfile::NamedTempFile::new()?;
        let output = Command::new("valgrind")
            .args(["--quiet", "--tool=cachegrind", "--cache-sim=no"])
            .arg(format!("--cachegrind-out-file={}", report.path().display()))
            .arg(env::current_exe()?)
            .args(["counts", "--send", self.name(), "--each", &each.to_string()])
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

fn send<S: Subject>(each: usize) -> Result<(), Failure> {
    Threads::One.runtime()?.block_on(async {
        let subject = S::start(&SETTINGS).await?;
        request_each(&subject, CLIENTS, each).await?;
        subject.stop().await;
        Ok(())
    })
}

/// Returns the names of the counts that have grown too much.
fn grown(cost: Cost, recorded: Cost) -> impl Iterator<Item = &'static str> {
    // Other processors need other numbers of instructions.
    let instructions = cfg!(target_arch = "x86_64") && cost.instructions > recorded.instructions * GROWTH_MAX;
    let allocations = cost.allocations > recorded.allocations * GROWTH_MAX;
    instructions.then_some("instructions").into_iter().chain(allocations.then_some("allocations"))
}

/// Prints the counts beside the recorded ones.
///
/// # Errors
/// If a count has grown too much, or cannot be measured.
pub fn run(options: Options) -> io::Result<()> {
    if let Some((request, each)) = options.send.zip(options.each) {
        return request.send(each).map_err(io::Error::other);
    }
    let mut out = io::stdout();
    writeln!(out, "Three in-memory nodes and {CLIENTS} clients on one thread. Counts are per request.\n")?;
    writeln!(out, "| Request | Instructions | Recorded | Allocations | Recorded |\n|---|---|---|---|---|")?;
    let mut failures = Vec::new();
    for request in Request::value_variants() {
        let name = request.name();
        let cost = request.measure().map_err(io::Error::other)?;
        let recorded = request.recorded();
        writeln!(
            out,
            "| {name} | {:.0} | {:.0} | {:.2} | {:.2} |",
            cost.instructions, recorded.instructions, cost.allocations, recorded.allocations
        )?;
        failures.extend(grown(cost, recorded).map(|count| format!("{name} {count}")));
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other(format!("counts have grown by more than 10%: {}", failures.join(", ")))),
    }
}
