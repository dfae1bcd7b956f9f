//! `coracle demo words`: counts words with one replicated increment per word, and compares the result with a local
//! count.
//!
//! A match shows that each acknowledged increment took effect exactly once, even if nodes stop and restart in the
//! meantime.

mod report;
mod watch;
mod words;
mod work;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    process,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::{Args, Subcommand};
use coracle::client::Client;
use encoding_rs::Encoding;
use tokio::{task::JoinSet, time};

use self::{
    report::{Progress, Rate, Report},
    watch::Watch,
    work::{Measured, Work},
};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
    shutdown::watch_input,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Demo {
    /// Count words with one replicated increment each, and check the result against a local count
    Words(WordsArgs),
}

#[derive(Debug, Args)]
pub(crate) struct WordsArgs {
    /// Text files to count. Default: a short built-in text, repeated
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub(crate) input: Vec<PathBuf>,
    /// Encoding of the input files, such as windows-1252. Default: UTF-8, or what a byte-order mark says
    #[arg(long, value_name = "NAME", value_parser = parse::encoding)]
    pub(crate) encoding: Option<&'static Encoding>,
    /// Number of concurrent clients, each with its own session
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) clients: u16,
    /// Stop when standard input closes, so that the demo does not outlive its parent process
    #[arg(long)]
    pub(crate) exit_with_stdin: bool,
}

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(150);
/// Maximum number of attempts to read the counts. An attempt fails if the node that responds stops.
const READS_MAX: usize = 10;

pub(crate) async fn words(cluster: &ClusterArgs, args: WordsArgs) -> Outcome {
    if !args.exit_with_stdin {
        return count_and_compare(cluster, &args).await;
    }
    let closed = watch_input()?;
    tokio::select! {
        outcome = count_and_compare(cluster, &args) => outcome,
        // The parent process has exited, so nobody would read the result. The counts remain in the cluster.
        _ = closed => Err(Failure::new(Code::Io, "standard input closed before the demo finished")),
    }
}

async fn count_and_compare(cluster: &ClusterArgs, args: &WordsArgs) -> Outcome {
    let words = words::read(&args.input, args.encoding)?;
    if words.is_empty() {
        return Err(Failure::new(Code::Usage, "--input: the files contain no words"));
    }
    let client = connect::client(cluster)?;
    let prefix = format!("word/{}/", run_id());
    if !cluster.json {
        out::line(format_args!("counting {} words under the prefix {prefix}", words.len()))?;
    }
    let work = Arc::new(Work::new(prefix.clone(), words));
    let began = Instant::now();
    let measured = count(&client, cluster, args, &work).await?;
    let took = began.elapsed();
    let found = read_counts(cluster, &prefix).await?;
    let report = Report::new(&work, took, measured, &found);
    out::result(cluster, report.as_json(), report.as_text())?;
    if report.is_equal() { Ok(()) } else { Err(Failure::silent(Code::NotFound)) }
}

/// Returns a unique ID for this run, so that its keys do not collide with another run's.
pub(crate) fn run_id() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{:x}-{:x}", since.as_micros(), process::id())
}

/// Runs all clients until they have counted all words, and shows the progress.
async fn count(client: &Client, cluster: &ClusterArgs, args: &WordsArgs, work: &Arc<Work>) -> Outcome<Measured> {
    let mut clients = JoinSet::new();
    for _ in 0..args.clients {
        let level = connect::level_on(connect::client(cluster)?, cluster.timeout().max(work::GAP_MAX));
        let work = Arc::clone(work);
        clients.spawn(async move { work.client(level).await });
    }
    let watch = Watch::start(client);
    let progress = Progress::new(cluster.json, work.total(), cluster.endpoints.len());
    let mut rate = Rate::new();
    let mut ticks = time::interval(PROGRESS_INTERVAL);
    let mut measured = Measured::new()?;
    let ended = loop {
        tokio::select! {
            ended = clients.join_next() => match ended {
                None => break Ok(()),
                Some(Ok(Ok(one))) => measured.add(&one),
                Some(Ok(Err(failure))) => break Err(failure),
                Some(Err(error)) => break Err(Failure::new(Code::Internal, format!("client task failed: {error}"))),
            },
            _ = ticks.tick() => {
                progress.show(work.done(), work.total(), rate.update(work.done()), &watch.states())?;
            }
        }
    };
    progress.show(work.done(), work.total(), rate.update(work.done()), &watch.states())?;
    progress.end();
    ended.map(|()| measured)
}

/// Reads the word counts from the cluster. Starts over if the responding node stops.
async fn read_counts(cluster: &ClusterArgs, prefix: &str) -> Outcome<BTreeMap<String, String>> {
    let level = connect::level(cluster)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut attempts = 1;
    loop {
        let failure = match level.prefix(prefix).collect_all().await {
            Ok(found) => {
                return Ok(found.iter().map(|(key, count)| (text(&key[prefix.len()..]), text(count))).collect());
            }
            Err(error) => Failure::from(error),
        };
        if failure.code != Code::Unavailable || attempts == READS_MAX {
            return Err(failure);
        }
        attempts += 1;
    }
}
