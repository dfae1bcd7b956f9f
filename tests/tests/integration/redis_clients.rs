//! Clients use the Redis ports of three processes, while leaders are killed or isolated.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use coracle_tests::{
    cluster::Cluster,
    network::Network,
    node::Node,
    ports,
    recorder::Recorder,
    rng::SeededRng,
    scope::require,
    wait::{TIMEOUT, eventually, wait_until},
};
use redis::{Connection, RedisResult};

use super::other_languages::{Language, NODE, PYTHON};

const CLIENTS: u64 = 64;
/// Number of times that each client counts.
const REQUESTS: u64 = 12;
/// Pause of a client after an error.
const PAUSE: Duration = Duration::from_millis(20);

/// Starts three nodes. Returns their addresses for Redis clients, too.
pub(crate) fn start(mut configure: impl FnMut(&mut [Node])) -> (Cluster, Vec<String>) {
    let mut addresses = Vec::new();
    let cluster = Cluster::configured(3, &[], |nodes| {
        addresses = nodes.iter().map(|_| format!("127.0.0.1:{}", ports::free())).collect();
        for (node, address) in nodes.iter_mut().zip(&addresses) {
            node.extra.extend(["--redis".to_owned(), address.clone()]);
        }
        configure(nodes);
    });
    (cluster, addresses)
}

/// Starts three nodes like [`start`], whose peer ports are behind the proxies of `network`.
pub(crate) fn start_behind(network: &Network) -> (Cluster, Vec<String>) {
    start(|nodes| put_behind(network, nodes))
}

pub(crate) fn put_behind(network: &Network, nodes: &mut [Node]) {
    nodes.iter_mut().for_each(|node| network.add(node));
    let peers: Vec<String> = nodes.iter().map(Node::address).collect();
    nodes.iter_mut().for_each(|node| node.peers.clone_from(&peers));
}

/// Kills the leader, and starts it again once there is another one.
fn replace_leader(cluster: &mut Cluster) {
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    cluster.nodes[leader].wait();
    cluster.leader_among(&cluster.others(leader));
    cluster.nodes[leader].start();
    cluster.nodes[leader].expect_ready();
}

pub(crate) fn connect(address: &str) -> RedisResult<Connection> {
    connect_with_timeout(address, TIMEOUT)
}

/// Connects with a timeout for the handshake and for each reply.
pub(crate) fn connect_with_timeout(address: &str, timeout: Duration) -> RedisResult<Connection> {
    let connection = redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(timeout)?;
    connection.set_read_timeout(Some(timeout))?;
    Ok(connection)
}

/// Tries to count a request. Returns whether it has been counted, now or earlier.
fn count(connection: &mut Connection, key: &str, request: u64) -> RedisResult<bool> {
    redis::cmd("WATCH").arg(key).exec(connection)?;
    let counted: Option<u64> = redis::cmd("GET").arg(key).query(connection)?;
    if counted == Some(request) {
        redis::cmd("UNWATCH").exec(connection)?;
        return Ok(true);
    }
    let mut transaction = redis::pipe();
    transaction.atomic().cmd("INCR").arg("sum").cmd("SET").arg(key).arg(request).ignore();
    // There is no result if an earlier attempt has changed the key in between.
    let sum: Option<(u64,)> = transaction.query(connection)?;
    Ok(sum.is_some())
}

/// Counts all requests of a client. After an error, the client continues at another node.
fn run_client(addresses: &[String], client: u64, counted: &AtomicU64) {
    let (deadline, key) = (Instant::now() + TIMEOUT, format!("requests/{client}"));
    let mut nodes = addresses.iter().cycle().skip(client as usize % addresses.len());
    let mut connection = None;
    for request in 1..=REQUESTS {
        loop {
            let connected = connection.take().map_or_else(|| connect(nodes.next().unwrap()), Ok);
            let result = connected.and_then(|mut connected| {
                let is_counted = count(&mut connected, &key, request)?;
                connection = Some(connected);
                Ok(is_counted)
            });
            match result {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    assert!(Instant::now() < deadline, "client {client}, request {request}: {error}");
                    thread::sleep(PAUSE);
                }
            }
        }
        counted.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn clients_count_exactly_while_leaders_are_killed() {
    let (mut cluster, addresses) = start(|_| {});
    let counted = AtomicU64::new(0);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (addresses, counted) = (&addresses, &counted);
            scope.spawn(move || run_client(addresses, client, counted));
        }
        for tenths in [2, 5] {
            eventually("the clients make progress", || {
                let counted = counted.load(Ordering::Relaxed);
                if counted >= CLIENTS * REQUESTS * tenths / 10 { Ok(()) } else { Err(format!("{counted} requests")) }
            });
            replace_leader(&mut cluster);
        }
    });
    for address in &addresses {
        let sum: u64 = redis::cmd("GET").arg("sum").query(&mut connect(address).unwrap()).unwrap();
        assert_eq!(sum, CLIENTS * REQUESTS, "at {address}");
    }
}

/// Replaces the leader while a program uses all patterns of a client library. Each of its visits has to be counted
/// once.
fn use_patterns(language: &Language, program: &str) {
    if !language.is_installed() {
        return;
    }
    let (mut cluster, addresses) = start(|_| {});
    let mut command = language.program(program);
    command.arg(addresses.join(","));
    let program = thread::spawn(move || command.output().unwrap());
    let visits = |address: &str| {
        let read = || -> RedisResult<Option<u64>> { redis::cmd("GET").arg("visits").query(&mut connect(address)?) };
        eventually("the visits can be read", || read().map_err(|error| error.to_string())).unwrap_or(0)
    };
    let wait_for_visits = || {
        let goal = visits(&addresses[0]) + CLIENTS;
        // The output shows the reason if the program has failed.
        wait_until("the program makes progress", || program.is_finished() || visits(&addresses[0]) >= goal);
    };
    wait_for_visits();
    replace_leader(&mut cluster);
    wait_for_visits();
    wait_until("the program ends after a message", || {
        // A subscriber misses the messages while it connects to another node, so this is repeated.
        let publish = |mut client: Connection| redis::cmd("PUBLISH").arg("stop").arg("now").exec(&mut client);
        connect(&addresses[0]).and_then(publish).is_ok() && program.is_finished()
    });
    let output = program.join().unwrap();
    let counted = String::from_utf8_lossy(&output.stdout).trim().parse::<u64>();
    let counted = counted.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    for address in &addresses {
        assert_eq!(visits(address), counted, "at {address}");
    }
}

#[test]
fn patterns_of_redis_py_survive_the_leader() {
    use_patterns(&PYTHON, "redis_patterns.py");
}

#[test]
fn patterns_of_ioredis_survive_the_leader() {
    use_patterns(&NODE, "redis_patterns.js");
}

#[test]
fn locks_and_messages_survive_the_leader() {
    let (mut cluster, addresses) = start(|_| {});
    let leader = cluster.leader();
    let others = cluster.others(leader);
    let mut subscriber = connect(&addresses[others[0]]).unwrap();
    let mut messages = subscriber.as_pubsub();
    messages.subscribe("news").unwrap();
    let mut client = connect(&addresses[others[1]]).unwrap();
    let mut ask = |words: &[&str]| redis::cmd(words[0]).arg(&words[1..]).query::<Option<String>>(&mut client);
    assert_eq!(ask(&["SET", "lock", "me", "NX", "PX", "600000"]).unwrap().as_deref(), Some("OK"));
    cluster.nodes[leader].kill();
    cluster.nodes[leader].wait();
    eventually("the others accept writes", || ask(&["SET", "a", "1"]).map_err(|error| error.to_string()));
    assert_eq!(ask(&["SET", "lock", "other", "NX", "PX", "600000"]).unwrap(), None);
    assert_eq!(ask(&["DELIFEQ", "lock", "me"]).unwrap().as_deref(), Some("1"));
    ask(&["PUBLISH", "news", "the leader died"]).unwrap();
    assert_eq!(messages.get_message().unwrap().get_payload::<String>().unwrap(), "the leader died");
}

/// Kills and isolates leaders while clients record their common history, which has to be linearizable.
async fn record_with_faults(
    rounds: usize,
    start_clients: impl FnOnce(&Cluster, &[String], &mut SeededRng) -> Recorder,
) {
    require!(Network::can_isolate());
    let (mut rng, network) = (SeededRng::from_env(), Network::default());
    let (mut cluster, addresses) = start_behind(&network);
    let recorder = start_clients(&cluster, &addresses, &mut rng);
    for _ in 0..rounds {
        recorder.wait_for_progress();
        replace_leader(&mut cluster);
        recorder.wait_for_progress();
        let leader = cluster.leader();
        network.isolate(cluster.nodes[leader].peer_port, cluster.nodes[leader].pid());
        cluster.leader_among(&cluster.others(leader));
        recorder.wait_for_progress();
        network.heal();
    }
    recorder.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_of_redis_and_grpc_clients_are_linearizable() {
    record_with_faults(2, Recorder::with_redis_ports).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_of_python_and_rust_clients_are_linearizable() {
    if PYTHON.is_installed() {
        let start_clients = |cluster: &Cluster, _: &[String], rng: &mut SeededRng| {
            Recorder::with_programs(cluster, || PYTHON.grpc_client("operations.py", cluster), rng)
        };
        record_with_faults(1, start_clients).await;
    }
}
