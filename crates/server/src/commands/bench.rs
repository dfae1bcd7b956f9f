//! `coracle bench`: measures the latency of reads and writes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use clap::Args;
use coracle::{
    core::Rng,
    level::{KeyRange, Level},
};
use hdrhistogram::Histogram;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use crate::{
    commands::{demo, latency},
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, parse,
        shutdown::ShutdownRequest,
        text,
    },
};

const BENCH_HELP: &str = "\
Clients read and write random keys under a unique prefix, which is deleted afterwards.
Each client keeps one request in flight, so throughput is the number of clients divided by the latency.
Press Ctrl-C to stop early.

Examples:
  coracle bench --clients 64 --duration 30s
  coracle bench --reads 90 --value-bytes 4KiB";

#[derive(Debug, Args)]
#[command(after_help = BENCH_HELP)]
pub(crate) struct BenchArgs {
    /// Number of concurrent clients, each with its own session and connection
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) clients: u16,
    /// How long to run
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse::duration)]
    pub(crate) duration: Duration,
    /// Percentage of requests that are linearizable reads
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) reads: u8,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) keys: u32,
    /// Value size, such as 100 or 4KiB (at most 1MiB)
    #[arg(long, value_name = "SIZE", default_value_t = 100, value_parser = parse::size_in(0..=1 << 20))]
    pub(crate) value_bytes: u64,
}

/// Quantiles in the report, with their names.
const QUANTILES: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)];
/// Width of the longest bar, in characters.
const BAR_WIDTH: u64 = 40;

/// Settings that all clients share.
struct Load {
    prefix: String,
    args: BenchArgs,
    end: Instant,
    is_interrupted: AtomicBool,
}

/// Latencies in microseconds.
struct Latencies {
    reads: Histogram<u64>,
    writes: Histogram<u64>,
}

impl Latencies {
    fn new() -> Outcome<Latencies> {
        Ok(Latencies { reads: latency::histogram()?, writes: latency::histogram()? })
    }
}

pub(crate) async fn run(cluster: &ClusterArgs, args: BenchArgs) -> Outcome {
    let prefix = format!("bench/{}/", demo::run_id());
    let level = connect::level(cluster)?;
    // An initial write fails fast if the cluster is unavailable.
    level.put(format!("{prefix}0"), "").await?;
    let start = Instant::now();
    let end = start + args.duration;
    let load = Arc::new(Load { prefix: prefix.clone(), args, end, is_interrupted: AtomicBool::new(false) });
    let measured = measure(cluster, &load).await;
    let took = start.elapsed();
    let removed = level.clear(KeyRange::prefix(&prefix)).await;
    connect::close(level).await;
    let measured = measured?;
    let parts = [("reads", &measured.reads), ("writes", &measured.writes)];
    let parts = parts.into_iter().filter(|(_, latencies)| !latencies.is_empty());
    if cluster.json {
        let parts = parts.map(|(name, latencies)| (name.to_owned(), as_json(latencies, took)));
        out::line(Json::Object(parts.collect()))?;
    } else {
        for (name, latencies) in parts {
            out::line(table(name, latencies, took))?;
        }
    }
    match removed {
        Ok(_) => Ok(()),
        Err(error) => {
            Err(Failure::from(error)
                .hint(format!("Run `coracle clear --prefix {prefix}` to delete the benchmark's keys.")))
        }
    }
}

/// Runs all clients until the time is up, or the process is asked to stop.
async fn measure(cluster: &ClusterArgs, load: &Arc<Load>) -> Outcome<Latencies> {
    let mut shutdown = ShutdownRequest::watch(false)?;
    let mut clients = JoinSet::new();
    for number in 0..load.args.clients {
        let level = connect::level(cluster)?;
        clients.spawn(run_client(level, Arc::clone(load), u64::from(number)));
    }
    let mut all = Latencies::new()?;
    loop {
        let client = tokio::select! {
            client = clients.join_next() => client,
            _ = shutdown.wait() => {
                // The clients complete their requests, so that no key appears after the cleanup.
                load.is_interrupted.store(true, Ordering::Relaxed);
                continue;
            }
        };
        let Some(client) = client else { return Ok(all) };
        let failed = |error| Failure::new(Code::Internal, format!("client task failed: {error}"));
        let latencies = client.map_err(failed)??;
        // Histograms with equal bounds can always be added.
        let _ = all.reads.add(latencies.reads).and_then(|()| all.writes.add(latencies.writes));
    }
}

async fn run_client(level: Level, load: Arc<Load>, seed: u64) -> Outcome<Latencies> {
    let mut latencies = Latencies::new()?;
    let mut rng = Rng::new(seed);
    while Instant::now() < load.end && !load.is_interrupted.load(Ordering::Relaxed) {
        let key = format!("{}{}", load.prefix, rng.below(load.args.keys.into()));
        let is_read = rng.below(100) < u64::from(load.args.reads);
        let start = Instant::now();
        let latencies = if is_read {
            level.get(key).await?;
            &mut latencies.reads
        } else {
            level.put(key, value(&mut rng, load.args.value_bytes as usize)).await?;
            &mut latencies.writes
        };
        latency::record(latencies, start);
    }
    connect::close(level).await;
    Ok(latencies)
}

/// Returns an incompressible value of this size.
fn value(rng: &mut Rng, bytes: usize) -> Vec<u8> {
    let mut value = Vec::with_capacity(bytes + 8);
    while value.len() < bytes {
        value.extend(rng.next_u64().to_le_bytes());
    }
    value.truncate(bytes);
    value
}

/// Returns the request counts in power-of-two microsecond buckets, from the first non-empty bucket to the last.
fn buckets(latencies: &Histogram<u64>) -> Vec<(u64, u64)> {
    let mut buckets = Vec::new();
    let mut below = 0;
    let mut up_to = 1;
    while below < latencies.len() {
        let count = latencies.count_between(0, up_to) - below;
        if count > 0 || !buckets.is_empty() {
            buckets.push((up_to, count));
        }
        below += count;
        up_to *= 2;
    }
    buckets
}

fn per_second(latencies: &Histogram<u64>, took: Duration) -> f64 {
    latencies.len() as f64 / took.as_secs_f64().max(1e-6)
}

fn as_json(latencies: &Histogram<u64>, took: Duration) -> Json {
    let quantile = |(name, quantile): (&str, f64)| (name.to_owned(), json!(latencies.value_at_quantile(quantile)));
    let bucket = |(up_to, count): (u64, u64)| json!({ "up_to_us": up_to, "count": count });
    json!({
        "count": latencies.len(),
        "per_second": per_second(latencies, took).round(),
        "latency_us": Json::Object(QUANTILES.into_iter().map(quantile).collect()),
        "histogram": buckets(latencies).into_iter().map(bucket).collect::<Vec<_>>(),
    })
}

fn table(name: &str, latencies: &Histogram<u64>, took: Duration) -> String {
    let quantiles =
        QUANTILES.map(|(name, quantile)| format!("{name} {}", millis(latencies.value_at_quantile(quantile))));
    let buckets = buckets(latencies);
    let highest = buckets.iter().map(|(_, count)| *count).max().unwrap_or(1);
    let row = |(up_to, count): &(u64, u64)| {
        let bar = "█".repeat((count * BAR_WIDTH).div_ceil(highest) as usize);
        [format!("  up to {}", millis(*up_to)), count.to_string(), bar]
    };
    let rows: Vec<[String; 3]> = buckets.iter().map(row).collect();
    let rate = per_second(latencies, took);
    format!("{} {name}, {rate:.0}/s: {}\n{}", latencies.len(), quantiles.join(", "), text::columns(&rows))
}

fn millis(micros: u64) -> String {
    format!("{} ms", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_have_all_requests_once() {
        let mut latencies = Latencies::new().unwrap().writes;
        for micros in [3, 4, 5, 900, 1_000_000] {
            latencies.record(micros).unwrap();
        }
        let buckets = buckets(&latencies);
        assert_eq!(buckets[..2], [(4, 2), (8, 1)]);
        assert_eq!(buckets.iter().map(|(_, count)| count).sum::<u64>(), 5);
        let (last, count) = *buckets.last().unwrap();
        assert!(last >= 1_000_000 && count == 1, "{buckets:?}");
        let table = table("writes", &latencies, Duration::from_secs(5));
        assert!(table.starts_with("5 writes, 1/s: p50 ") && table.contains("up to 0.004 ms"), "{table}");
        assert_eq!(as_json(&latencies, Duration::from_secs(5))["histogram"][0], json!({ "up_to_us": 4, "count": 2 }));
    }

    #[test]
    fn values_have_the_requested_size() {
        assert_eq!([0, 1, 100].map(|bytes| value(&mut Rng::new(7), bytes).len()), [0, 1, 100]);
    }
}
