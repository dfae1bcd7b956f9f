//! Presence of real processes, on a real Redis server and on Coracle clusters.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use coracle::{MemoryNetwork, Node as CoracleNode, level::Level};
use coracle_presence::{Error, Event, Node, Observer, Options, Presence, Store};
use coracle_tests::{
    binary::binary,
    cli::coracle,
    cluster::Cluster,
    redis::Redis,
    scope::{has_redis, require, runs_long_tests},
    wait::TIMEOUT,
};
use coracle_wait::until;
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinSet,
    time::timeout,
};

const PROCESSES: usize = 50;
/// Time without a heartbeat at which the server may still declare a death: the timeout, and the longest pause between
/// two requests.
const SILENCE_MAX_MS: u64 = 1400;

/// Held by each test with 50 or more processes or clients, because two of them would starve each other.
pub(crate) static CROWD: Mutex<()> = Mutex::const_new(());

fn options(id: &str) -> Options {
    Options { node_id: id.to_owned(), ..Options::default() }
}

async fn join(store: &Store, id: &str) -> Presence {
    Presence::join(store, options(id)).await.unwrap()
}

/// Processes of `coracle presence beat`, which are killed when this is dropped.
struct Processes(Vec<Option<Child>>);

impl Processes {
    /// Starts the processes one by one. On a busy machine, they would all time out if they registered at once.
    async fn start(arguments: &[String], observer: &Observer) -> Processes {
        let mut processes = Processes(Vec::new());
        for id in (0..PROCESSES).map(id) {
            let mut command = Command::new(binary());
            command.args(["presence", "beat", &id, "--exit-with-stdin"]).args(arguments);
            command.stdin(Stdio::piped()).stdout(Stdio::null());
            processes.0.push(None);
            let process = processes.0.last_mut().unwrap().insert(command.spawn().unwrap());
            until("a process is up", || {
                // A process exits if its registration times out.
                if process.try_wait().unwrap().is_some() {
                    *process = command.spawn().unwrap();
                }
                observer.nodes().iter().any(|node| node.id == id)
            })
            .await;
        }
        processes
    }

    /// Kills processes (SIGKILL) at the same time.
    fn kill(&mut self, numbers: std::ops::Range<usize>) {
        let mut killed: Vec<Child> = self.0[numbers].iter_mut().filter_map(Option::take).collect();
        killed.iter_mut().for_each(|process| process.kill().unwrap());
        for mut process in killed {
            process.wait().unwrap();
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.kill(0..self.0.len());
    }
}

fn id(number: usize) -> String {
    format!("process-{number:02}")
}

/// Starts three processes that confirm deaths. Returns the deaths in the order of their reports.
async fn start_reporters(store: &Store, timeout: Duration) -> (JoinSet<()>, mpsc::UnboundedReceiver<Node>) {
    let (sender, deaths) = mpsc::unbounded_channel();
    let mut reporters = JoinSet::new();
    for id in ["a", "b", "c"] {
        let presence = Presence::join(store, Options { timeout, ..options(id) }).await.unwrap();
        let sender = sender.clone();
        reporters.spawn(async move {
            while let Some(death) = presence.next_death().await {
                let _ = sender.send(death.node().clone());
                // Only a process that ends cannot confirm.
                let _ = death.confirm().await;
            }
        });
    }
    (reporters, deaths)
}

/// Functions that stop and start the server of a store, and disturb it.
type Steps<S> = (fn(&mut S), fn(&mut S), fn(&mut S));

/// Kills 50 processes in three groups: while the store is available, while it is stopped, and after a disturbance.
async fn expect_each_death_once<S>(
    store: &Store,
    arguments: &[String],
    dead_after: Duration,
    server: &mut S,
    (stop, start, disturb): Steps<S>,
) {
    let _crowd = CROWD.lock().await;
    let (_reporters, mut deaths) = start_reporters(store, dead_after).await;
    let observer = Observer::start(store, Options { timeout: dead_after, ..options("observer") }).await.unwrap();
    let mut events = observer.events();
    let arguments = [arguments, &[format!("--dead-after={}s", dead_after.as_secs())]].concat();
    let mut processes = Processes::start(&arguments, &observer).await;
    let up = |from: usize| observer.nodes().iter().filter(|node| node.id >= id(from)).count();
    processes.kill(0..20);
    until("20 deaths are declared", || up(0) == up(20)).await;
    stop(server);
    processes.kill(20..30);
    start(server);
    until("30 deaths are declared", || up(0) == up(30)).await;
    disturb(server);
    processes.kill(30..PROCESSES);
    until("all deaths are declared", || up(0) == 0).await;
    drop(observer);
    // On a busy machine, a process may be silent for too long, and return with another incarnation. Each incarnation
    // has one death.
    let (mut joined, mut is_reporter_dead) = (Vec::new(), false);
    while let Some(event) = events.next().await {
        match event {
            Event::Up(node) | Event::Recovered(node) if node.id >= id(0) => joined.push(node),
            Event::Down(node) => is_reporter_dead |= node.id < id(0),
            event => assert!(!matches!(event, Event::Left(_) | Event::Missed), "{event:?}"),
        }
    }
    let mut reported = Vec::new();
    while !joined.iter().all(|node| reported.contains(node)) {
        let Ok(Some(death)) = timeout(TIMEOUT, deaths.recv()).await else { panic!("a death is not reported") };
        reported.extend((death.id >= id(0)).then_some(death));
    }
    // Any further report would be a repetition.
    reported.extend(std::iter::from_fn(|| deaths.try_recv().ok()).filter(|death| death.id >= id(0)));
    reported.sort();
    let mut once = reported.clone();
    once.dedup();
    // After the death of a reporter, another one repeats its work. The observer may have missed an incarnation that was
    // silent at once.
    assert!(reported == once || is_reporter_dead, "a death was reported twice: {reported:?}");
}

/// Sets the clock of the presence on a Redis server: changing all of its times has the same effect.
fn set_clock(redis: &mut Redis, by_ms: i64) {
    const SCRIPT: &str = "
        local state, deadlines = 'presence:{default}:state', 'presence:{default}:deadlines'
        redis.call('HSET', state, 'time', redis.call('HGET', state, 'time') - ARGV[1])
        for _, id in ipairs(redis.call('ZRANGE', deadlines, 0, -1)) do
          redis.call('ZADD', deadlines, redis.call('ZSCORE', deadlines, id) - ARGV[1], id)
        end
        return redis.call('ZCARD', deadlines)";
    let changed = redis.command(&["EVAL", SCRIPT, "0", &by_ms.to_string()]).unwrap();
    assert!(changed.starts_with(':') && changed != ":0\r\n", "{changed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_50_killed_processes_is_reported_once_on_redis() {
    require!(has_redis());
    const HOUR: i64 = 3_600_000;
    let mut redis = Redis::start();
    let url = redis.url("unused");
    let restart = |redis: &mut Redis| {
        redis.restart();
        set_clock(redis, -HOUR);
    };
    let steps: Steps<Redis> = (Redis::kill, restart, |redis| set_clock(redis, HOUR));
    let arguments = ["--redis".to_owned(), url.clone()];
    expect_each_death_once(&Store::redis(&url).unwrap(), &arguments, Duration::from_secs(1), &mut redis, steps).await;
    // The server's own times show that no death was declared late, however busy this machine is.
    const SCRIPT: &str = "
        local longest, deaths = 0, 0
        for _, change in ipairs(redis.call('LRANGE', 'presence:{default}:changes', 0, -1)) do
          local silence = string.match(change, '^down %x+ (%d+)')
          if silence then longest, deaths = math.max(longest, silence), deaths + 1 end
        end
        return deaths >= 50 and longest";
    let longest = redis.command(&["EVAL", SCRIPT, "0"]).unwrap();
    let longest: u64 = longest.trim().strip_prefix(':').and_then(|number| number.parse().ok()).expect(&longest);
    assert!((1000..=SILENCE_MAX_MS).contains(&longest), "{longest} ms");
}

/// Executes requests of a process on Redis, without the process.
struct Requests(Redis);

impl Requests {
    /// Sends a request of incarnation 1 of node `a`.
    fn execute(&self, timeout: &str, request: &str, detail: &str) {
        const SCRIPT: &str = include_str!("../../../crates/presence/src/redis_store.lua");
        let keys = ["8", "nodes", "deadlines", "deaths", "unclaimed", "claims", "confirmed", "changes", "state"];
        let arguments = [timeout, "", request, "a", "1", detail];
        self.0.command(&[&["EVAL", SCRIPT], &keys[..], &arguments].concat()).unwrap();
    }

    /// Returns the time until the process is declared dead, in ms.
    fn send(&self, timeout: &str, request: &str) -> i64 {
        const REMAINING: &str = "return redis.call('ZSCORE', 'deadlines', 'a') - redis.call('TIME')[1] * 1000";
        self.execute(timeout, request, "up");
        let remaining = self.0.command(&["EVAL", REMAINING, "0"]).unwrap();
        remaining.trim().strip_prefix(':').and_then(|number| number.parse().ok()).expect(&remaining)
    }
}

#[test]
fn repeated_registration_on_redis_is_a_heartbeat() {
    require!(has_redis());
    let requests = Requests(Redis::start());
    assert!(requests.send("30000", "join") <= 31_000);
    assert!(requests.send("60000", "join") > 31_000);
}

#[test]
fn registration_on_redis_is_refused_until_the_confirmed_death_is_forgotten() {
    require!(has_redis());
    let requests = Requests(Redis::start());
    let is_registered_after_joining = || {
        requests.execute("60000", "join", "up");
        requests.0.command(&["HEXISTS", "nodes", "a"]).unwrap().trim() == ":1"
    };
    requests.execute("60000", "confirm", "1");
    requests.execute("60000", "confirm", "2");
    assert!(!is_registered_after_joining());
    // The first confirmation is now old, and the next one removes it.
    requests.0.command(&["ZINCRBY", "confirmed", "-3600000", "1"]).unwrap();
    requests.execute("60000", "confirm", "3");
    assert!(is_registered_after_joining());
}

#[test]
fn observer_on_redis_keeps_the_timeout_of_the_nodes() {
    require!(has_redis());
    let requests = Requests(Redis::start());
    requests.send("60000", "join");
    // No request has come for long, so all nodes get the full timeout.
    requests.0.command(&["HSET", "state", "time", "0"]).unwrap();
    assert!(requests.send("1000", "poll") > 30_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_50_killed_processes_is_reported_once_on_a_cluster() {
    require!(runs_long_tests());
    let mut cluster = Cluster::start(&[]);
    let arguments = ["--endpoints".to_owned(), cluster.endpoints()];
    let store = Store::level(&Level::new(Arc::new(cluster.client(TIMEOUT))));
    let kill_leader = |cluster: &mut Cluster| {
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        cluster.nodes[leader].wait();
    };
    let steps: Steps<Cluster> = (Cluster::kill_all, Cluster::restart_all, kill_leader);
    // A request is abandoned within the timeout. On a busy machine, a debug build needs more than a second for some.
    expect_each_death_once(&store, &arguments, Duration::from_secs(5), &mut cluster, steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_continues_at_other_nodes_of_a_cluster_in_the_process() {
    let network = MemoryNetwork::new();
    let addresses = ["/memory/1", "/memory/2", "/memory/3"];
    let start =
        |address| CoracleNode::builder().address(address).peers(addresses).storage("memory:").network(&network).build();
    let (first, second, third) =
        tokio::try_join!(start(addresses[0]), start(addresses[1]), start(addresses[2])).unwrap();
    let (one, other) = (join(&Store::level(&first.db()), "a").await, join(&Store::level(&second.db()), "b").await);
    let crashing = join(&Store::level(&third.db()), "c").await.node();
    let death = timeout(TIMEOUT, one.next_death()).await.unwrap().unwrap();
    assert_eq!(death.node(), &crashing);
    death.confirm().await.unwrap();
    // A process whose database node has stopped cannot send heartbeats, and the others go on.
    first.shutdown().await;
    let death = timeout(TIMEOUT, other.next_death()).await.unwrap().unwrap();
    assert_eq!(death.node(), &one.node());
    until("the other process is alone", || other.nodes() == [other.node()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_and_wrong_options_are_rejected_on_the_command_line() {
    require!(has_redis());
    let redis = Redis::start();
    let url = redis.url("unused");
    let store = Store::redis(&url).unwrap();
    // On a busy machine, the owner would otherwise be declared dead. A longer timeout also delays the error.
    let owner = Options { timeout: Duration::from_secs(4), ..options("a") };
    let owner = Presence::join(&store, owner).await.unwrap();
    let run = |arguments: &[&str]| coracle([&["presence"], arguments, &["--redis", url.as_str()]].concat());
    let duplicate = run(&["beat", "a", "--json", "--dead-after", "4s"]).expect(77);
    duplicate.stderr_has(&[r#"{"error":"node ID \"a\" is already in use"#]);
    run(&["beat", "b", "--dead-after", "10ms"]).expect(2).stderr_has(&["timeout is 10ms"]);
    let listed = run(&["list"]).expect(0).stdout;
    assert_eq!(listed, format!("up\ta\t{}\n", owner.node().incarnation));
    let listed = run(&["list", "--json", "--cluster", "other"]).expect(0).stdout;
    assert_eq!(listed, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_server_that_can_lose_deaths_is_refused() {
    require!(has_redis());
    // The setting, a part of the error, and whether weaker durability accepts it.
    for (change, cause, is_allowed) in [
        ("CONFIG SET appendonly no", "no append-only file", true),
        ("CONFIG SET appendfsync everysec", "appendfsync always", true),
        ("CONFIG SET no-appendfsync-on-rewrite yes", "no-appendfsync-on-rewrite no", true),
        ("ACL SETUSER default -info", "allow INFO", true),
        ("ACL SETUSER default -config", "allow CONFIG GET", true),
        ("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru", "allkeys-lru", false),
    ] {
        let redis = Redis::start();
        redis.command(&change.split(' ').collect::<Vec<_>>()).unwrap();
        let url = redis.url("unused");
        let store = Store::redis(&url).unwrap();
        let refused = Presence::join(&store, options("a")).await.map(drop);
        assert!(matches!(&refused, Err(Error::Refused(text)) if text.contains(cause)), "{change}: {refused:?}");
        assert_eq!(coracle(["presence", "list", "--redis", &url]).expect(0).stdout, "");

        let weaker = Options { allow_weaker_durability: true, ..options("a") };
        assert_eq!(Presence::join(&store, weaker).await.is_ok(), is_allowed, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn process_rejoins_an_emptied_redis_server_only_once_that_is_durable() {
    require!(has_redis());
    let redis = Redis::start();
    let presence = Presence::join(&Store::redis(&redis.url("unused")).unwrap(), options("a")).await.unwrap();
    let mut events = presence.events();
    redis.command(&["CONFIG", "SET", "appendonly", "no"]).unwrap();
    redis.command(&["FLUSHALL"]).unwrap();
    let mut wait_for = async |is_wanted: fn(&Event) -> bool| {
        timeout(TIMEOUT, async { while !is_wanted(&events.next().await.unwrap()) {} }).await.unwrap();
    };
    wait_for(|event| matches!(event, Event::Unavailable(reason) if reason.contains("append-only"))).await;
    redis.command(&["CONFIG", "SET", "appendonly", "yes"]).unwrap();
    wait_for(|event| matches!(event, Event::Available)).await;
    until("the process is up again", || presence.nodes() == [presence.node()]).await;
}

#[test]
fn heartbeats_on_a_redis_server_without_an_append_only_file_need_the_flag() {
    require!(has_redis());
    let redis = Redis::start();
    redis.command(&["CONFIG", "SET", "appendonly", "no"]).unwrap();
    let beat = ["presence", "beat", "a", "--dead-after", "20s", "--redis", &redis.url("unused")];
    let refused = coracle(beat).stderr_has(&["--allow-weaker-durability"]);
    assert!(refused.code != Some(0) && !refused.stderr.contains("InvalidClientConfig"), "{refused:?}");
    let mut accepted =
        Command::new(binary()).args(beat).arg("--allow-weaker-durability").stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(accepted.stdout.take().unwrap()).lines().next();
    accepted.kill().unwrap();
    accepted.wait().unwrap();
    assert!(line.unwrap().unwrap().starts_with("up\ta\t"));
}
