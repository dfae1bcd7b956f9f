//! No client can hurt another: a user with few rights sends every command and call, as expensively as the limits allow.
//!
//! Each entry of the tables in `greedy/` first runs alone, which shows that it is valid and expensive. It then runs on
//! many connections to the leader and a follower, most of which never read. Meanwhile, another user's small requests
//! must succeed without a retry, the term must not change, and each node must stay below the memory cap.
//!
//! `CORACLE_GREEDY_FULL=1` selects the full scale, and `CORACLE_GREEDY_ONLY` the entries that contain a text.

mod connection;
mod memory;
mod request;
mod site;
mod table;
mod template;

use std::{
    collections::BTreeSet,
    env, mem,
    pin::pin,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use coracle_tests::{
    cluster::Cluster,
    http,
    redis::Redis,
    scope::{has_redis, quick_or_full, require, runs_long_tests, skip},
    wait::eventually_correct,
};
use tokio::{
    runtime::{Builder, Handle},
    task::JoinSet,
    time,
};

use self::{
    connection::Connection,
    memory::Cap,
    request::Request,
    site::{Modest, Site},
    table::{Api, Entry, Kind},
};
use crate::presence::CROWD;

/// The budgets that a node derives from a cgroup with [`memory::CAP_BYTES`].
const BUDGETS: [&str; 4] = ["--memory-budget", "128MiB", "--client-memory", "256MiB"];
const PORTS: [&str; 5] = ["--etcd", "--redis", "127.0.0.1:0", "--http", "127.0.0.1:0"];
/// Memory that may stay reserved at the end, for the connections that read the gauge and the status.
const RESERVED_BYTES_MAX: f64 = 1_048_576.0;
/// Pause between two rounds of small requests, and before a retry.
const PAUSE: Duration = Duration::from_millis(100);
/// Timeout for an entry on its own, which first waits for the backlog that the previous entry has left.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
/// Separates a failed entry and its problems, which stay on one line for the summary of the test run.
const SEPARATOR: &str = " -- ";
const ELECTION: &str = "the terms changed";
/// Parts of the problems that a timeout causes, in lower case.
const TIMEOUTS: [&str; 4] = ["timed out", "deadline has elapsed", "it takes over", "no leader"];

struct Scale {
    timeouts: &'static [&'static str],
    /// Number of connections for an entry.
    connections: usize,
    /// Number of connections for entries of the kinds `huge` and `feed`.
    crowd: usize,
    listeners: usize,
    /// Number of times that each connection has the entry in flight.
    depth: usize,
    /// Time after which connections that still wait are closed. The server may make a heavy user wait indefinitely.
    window: Duration,
    /// Number of large values that the admin writes and publishes for watchers and subscribers.
    feeds: usize,
    value_bytes: usize,
    /// Number of elements in a collection, and of arguments in a long request.
    items: usize,
    /// Further variables, which `table.rs` describes.
    variables: &'static [(&'static str, &'static str)],
}

/// The scale for debug builds on a busy machine.
const SHORT: Scale = Scale {
    timeouts: &["--election-timeout", "5s..6s"],
    connections: 2,
    crowd: 32,
    listeners: 6,
    depth: 1,
    window: Duration::from_millis(500),
    feeds: 4,
    value_bytes: 64 << 10,
    items: 20,
    variables: &[
        ("values", "3"),
        ("batches", "1"),
        ("many", "3"),
        ("huge", "1600"),
        ("spins", "1e4"),
        ("wait", "0.01"),
        ("lcs", "300"),
    ],
};

const FULL: Scale = Scale {
    timeouts: &[],
    connections: 64,
    crowd: 128,
    listeners: 128,
    depth: 4,
    window: Duration::from_secs(2),
    feeds: 16,
    value_bytes: 1_500_000,
    items: 10_000,
    variables: &[
        ("values", "32"),
        ("batches", "10"),
        ("many", "64"),
        ("huge", "160"),
        ("spins", "1e12"),
        ("wait", "1"),
        ("lcs", "4800"),
    ],
};

#[test]
fn every_command_and_call_has_an_entry() {
    let cluster = Cluster::with_nodes(1, &PORTS);
    let redis = redis::Client::open(format!("redis://{}", http::address(&cluster.nodes[0], "redis"))).unwrap();
    let commands: Vec<String> = redis::cmd("COMMAND").arg("LIST").query(&mut redis.get_connection().unwrap()).unwrap();
    let entries = table::all();
    for api in Api::ALL {
        let offered: BTreeSet<String> = match api {
            // Subcommands, such as `client|list`, share their command's entry.
            Api::Redis => commands.iter().filter(|name| !name.contains('|')).map(|name| name.to_uppercase()).collect(),
            Api::Grpc | Api::Etcd => request::methods(api).keys().cloned().collect(),
        };
        let listed: BTreeSet<String> = entries.iter().filter(|it| it.api == api).flat_map(Entry::names).collect();
        let (missing, unknown): (Vec<_>, Vec<_>) =
            (offered.difference(&listed).collect(), listed.difference(&offered).collect());
        assert!(missing.is_empty() && unknown.is_empty(), "{}: add {missing:?}, and remove {unknown:?}", api.table());
    }
}

/// Returns the selected entries, in the order in which they must run.
fn entries(scale: &Scale) -> Vec<Entry> {
    let only = env::var("CORACLE_GREEDY_ONLY").unwrap_or_default();
    let mut entries = table::all();
    entries.retain(|entry| entry.to_string().contains(&only));
    assert!(!entries.is_empty(), "no entry contains {only:?}");
    if scale.items < FULL.items {
        entries.iter_mut().filter(|entry| entry.kind == Kind::Limit).for_each(|entry| entry.kind = Kind::Large);
    }
    // The other entries write so much that the seeded history is compacted.
    entries.sort_by_key(|entry| !entry.text.contains("$revision"));
    entries
}

/// Runs each entry alone on the stores that the main test leaves out. Every replica applies all entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c34_every_entry_runs_on_sled_redis_and_memory() {
    let scale = &SHORT;
    let redis = has_redis().then(Redis::start);
    let cluster = Cluster::configured(3, &[&PORTS[..], &BUDGETS].concat(), |nodes| {
        nodes.iter_mut().for_each(|node| node.timeouts = scale.timeouts);
        nodes[0].store_in_sled();
        nodes[1].storage = redis.as_ref().map(|redis| redis.url(&nodes[1].peer_port.to_string()));
        nodes[2].storage = Some("memory:".to_owned());
    });
    let site = Site::prepare(&cluster, scale).await;
    for entry in entries(scale).into_iter().step_by(quick_or_full(10, 1)) {
        assert_eq!(probe(&site, &entry).await, Ok(()), "{entry}");
    }
    site.verify(&cluster);
}

#[test]
fn greedy_user_hurts_neither_the_nodes_nor_another_user() {
    require!(runs_long_tests());
    let scale = if env::var_os("CORACLE_GREEDY_FULL").is_some() { &FULL } else { &SHORT };
    let entries = entries(scale);
    let _crowd = CROWD.blocking_lock();
    let options = [&PORTS[..], &BUDGETS].concat();
    let cluster =
        Cluster::configured(3, &options, |nodes| nodes.iter_mut().for_each(|it| it.timeouts = scale.timeouts));
    if cluster.nodes[0].peak_bytes().is_none() {
        return skip("procfs", "the memory cap reads /proc");
    }
    // Parsing the greedy user's replies can starve a runtime's I/O for seconds, so each user has a separate runtime.
    let greedy_runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let modest_runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (site, failures) = thread::scope(|scope| {
        let cap = Cap::enforce(scope, &cluster.nodes);
        modest_runtime.block_on(async {
            let site = Arc::new(Site::prepare(&cluster, scale).await);
            let failures = run_all(&site, &entries, &cap, greedy_runtime.handle()).await;
            (site, failures)
        })
    });
    // A starved machine causes timeouts and elections too. The test is then rerun alone, and must pass.
    let marker = if failures.iter().all(|failure| is_late(failure)) { "deadline missed" } else { "wrong result" };
    assert!(failures.is_empty(), "{marker}: {}", failures.join("\n"));
    drop((greedy_runtime, modest_runtime));
    for node in &cluster.nodes {
        eventually_correct("the reserved memory is released", || match site.reserved_bytes(node) {
            bytes if bytes <= RESERVED_BYTES_MAX => Ok(()),
            bytes => Err(format!("{} still reserves {bytes} bytes", node.name)),
        });
    }
}

fn is_late(failure: &str) -> bool {
    let is_timeout = |problem: &str| TIMEOUTS.iter().any(|text| problem.to_lowercase().contains(text));
    let follows_election = |problem: &str| failure.contains(ELECTION) && !problem.starts_with("expected");
    failure.split(SEPARATOR).skip(1).all(|problem| is_timeout(problem) || follows_election(problem))
}

/// Runs the entries until a node is lost, and prints each one's peak memory and timings. Returns the failures.
async fn run_all(site: &Arc<Site>, entries: &[Entry], cap: &Cap, greedy: &Handle) -> Vec<String> {
    let mut modest = Modest::default();
    let (mut failures, mut terms) = (Vec::new(), site.terms().await);
    eprintln!("{:5} MiB after seeding", cap.take_peak() >> 20);
    for entry in entries {
        let started = Instant::now();
        let mut problems = run(site, entry, &mut modest, greedy).await;
        let before = mem::replace(&mut terms, site.terms().await);
        if terms != before {
            problems.push(format!("{ELECTION} from {before:?} to {terms:?}"));
        }
        let [total, slowest] = [started.elapsed(), mem::take(&mut modest.slowest)].map(|time| time.as_secs_f64());
        eprintln!("{:5} MiB {total:6.2} s, slowest round {slowest:5.2} s  {entry}", cap.take_peak() >> 20);
        if let Some(violation) = cap.violation() {
            failures.push(format!("{entry}{SEPARATOR}{violation}"));
            break;
        }
        if !problems.is_empty() {
            problems.dedup();
            problems.iter().for_each(|problem| eprintln!("    {problem}"));
            failures.push(format!("{entry}{SEPARATOR}{}", problems.join(SEPARATOR)));
        }
    }
    failures
}

/// Runs one entry beside the small requests. Returns the problems.
async fn run(site: &Arc<Site>, entry: &Entry, modest: &mut Modest, runtime: &Handle) -> Vec<String> {
    let (own_site, entry) = (Arc::clone(site), entry.clone());
    let mut greedy = runtime.spawn(async move { (probe(&own_site, &entry).await, flood(&own_site, &entry).await) });
    let mut problems = Vec::new();
    let (probed, open) = loop {
        match time::timeout(PAUSE, &mut greedy).await {
            Ok(result) => break result.unwrap(),
            Err(_) => problems.extend(modest.round(site).await),
        }
    };
    // The stalled connections hold the most memory now.
    problems.extend(modest.round(site).await);
    drop(open);
    problems.extend(probed.err());
    problems
}

/// Runs an entry alone, and checks its outcome. Retries while the previous entry's work keeps the node busy.
async fn probe(site: &Site, entry: &Entry) -> Result<(), String> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let is_feed = entry.kind == Kind::Feed;
    loop {
        let request = site.request(entry, 0);
        let mut connection = site.connect(entry.api, 0, "greedy").await?;
        let outcome = tokio::select! {
            outcome = connection.send(&request, 1, if is_feed { site.large_bytes() } else { usize::MAX }) => outcome,
            // A stream reports a rejected watcher in a message, and stays open.
            () = site.feed(8 * site.scale.feeds), if is_feed => continue,
            () = time::sleep_until(deadline.into()) => return Err(format!("alone, it takes over {PROBE_TIMEOUT:?}")),
        };
        match entry.kind.check(&outcome, request.len(), site.large_bytes()) {
            Err(_) if outcome.is_transient() && Instant::now() + 2 * PAUSE < deadline => time::sleep(PAUSE).await,
            checked => return checked,
        }
    }
}

/// Runs an entry on many connections, whose outcomes do not matter. They stay open until the result is dropped.
async fn flood(site: &Site, entry: &Entry) -> (JoinSet<Connection>, Vec<Connection>) {
    let Scale { connections, crowd, listeners, depth, window, feeds, .. } = *site.scale;
    let mut ready: Vec<(usize, Connection, Arc<Request>)> = Vec::new();
    let connections = match entry.kind {
        Kind::Huge => crowd,
        Kind::Feed => listeners,
        _ => connections,
    };
    for number in 1..=connections {
        let request = match ready.last() {
            Some((.., request)) if !entry.is_per_connection() => Arc::clone(request),
            _ => Arc::new(site.request(entry, number)),
        };
        if let Ok(connection) = site.connect(entry.api, number, "greedy").await {
            ready.push((number, connection, request));
        }
    }
    let (mut tasks, mut open) = (JoinSet::new(), Vec::new());
    for (number, mut connection, request) in ready {
        // Five is odd, so that both nodes have readers.
        let bytes_max = if number % 5 == 1 { usize::MAX } else { 1 };
        tasks.spawn(async move {
            connection.send(&request, depth, bytes_max).await;
            connection
        });
    }
    if entry.kind == Kind::Feed {
        site.feed(feeds).await;
    } else {
        let mut end = pin!(time::sleep(window));
        while let Some(connection) = tokio::select! { done = tasks.join_next() => done, () = &mut end => None } {
            open.push(connection.unwrap());
        }
    }
    (tasks, open)
}
