//! Collections from a release survive a rolling upgrade while clients use them on old and new nodes (C26).

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use coracle::level::procedure::{CollectionHead, PACKED};
use coracle_core::FORMAT_MIN;
use coracle_tests::{
    cluster::Cluster,
    release::{Release, V0_1_1, V0_1_3, V0_1_4},
    wait::{eventually, wait_until},
};
use redis::{Commands, Connection, Direction, RedisResult};

use super::{
    format_hold::{hold, remove_hold},
    redis_clients::{connect, start},
    rolling_upgrade::wait_for_latest_format,
};

/// Number of elements in each collection that no client touches during the upgrade.
const IDLE_LEN: usize = 3000;
const IDLE_KEYS: [&str; 4] = ["idle-hash", "idle-list", "idle-set", "idle-zset"];

/// What a client knows about its jobs.
#[derive(Default)]
struct Journal {
    acknowledged: Vec<usize>,
    popped: Vec<usize>,
    /// Number of pops that have failed, each of which may have removed a job.
    failed_pops: usize,
}

impl Journal {
    /// Adds a job to a collection of each type, and takes a job from the queue.
    fn work(&mut self, connection: &mut Connection, job: usize) -> RedisResult<()> {
        let mut pipeline = redis::pipe();
        if job.is_multiple_of(5) {
            pipeline.atomic();
        }
        pipeline.rpush("jobs", job).hset("hash", job, job).sadd("set", job).zadd("zset", job, job).exec(connection)?;
        self.acknowledged.push(job);
        if job.is_multiple_of(2) {
            return connection.lmove("jobs", "done", Direction::Left, Direction::Right).map(|_: Option<usize>| ());
        }
        let popped: Option<(String, usize)> = connection.blpop("jobs", 0.05).inspect_err(|_| self.failed_pops += 1)?;
        self.popped.extend(popped.map(|(_, job)| job));
        Ok(())
    }
}

/// Starts a client that stays with one node. Returns it with the number of its completed rounds.
fn start_client(address: String, node: usize, is_over: Arc<AtomicBool>) -> (JoinHandle<Journal>, Arc<AtomicUsize>) {
    let rounds = Arc::new(AtomicUsize::new(0));
    let completed = rounds.clone();
    let client = thread::spawn(move || {
        let (mut journal, mut connection, mut last_round) = (Journal::default(), None, Duration::ZERO);
        for job in (node..).step_by(3).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            // Before format 9, LMOVE starves beside clients that pause for less than a round takes.
            thread::sleep(Duration::from_millis(10) + 3 * last_round);
            let started = Instant::now();
            let Ok(mut connected) = connection.take().map_or_else(|| connect(&address), Ok) else { continue };
            match journal.work(&mut connected, job) {
                Ok(()) => connection = Some(connected),
                Err(error) => {
                    let expected = ["UNKNOWN", "CLUSTERDOWN", "TRYAGAIN", "LOADING"];
                    assert!(error.code().is_none_or(|code| expected.contains(&code)), "node {node}: {error}");
                    continue;
                }
            }
            last_round = started.elapsed().min(Duration::from_millis(500));
            completed.fetch_add(1, Ordering::Relaxed);
        }
        journal
    });
    (client, rounds)
}

fn fill_idle(connection: &mut Connection) -> RedisResult<()> {
    let numbers = Vec::from_iter(0..IDLE_LEN);
    let pairs: Vec<_> = numbers.iter().map(|number| (number, number)).collect();
    let mut pipeline = redis::pipe();
    pipeline.del(&IDLE_KEYS).hset_multiple("idle-hash", &pairs).rpush("idle-list", &numbers).sadd("idle-set", &numbers);
    pipeline.zadd_multiple("idle-zset", &pairs).expire("idle-hash", 100_000).exec(connection)
}

/// Returns the numbers in a hash, a list, a set and a sorted set, after checking their sizes and a rank.
fn read(connection: &mut Connection, [hash, list, set, zset]: [&str; 4]) -> RedisResult<[Vec<usize>; 4]> {
    let mut all = redis::pipe();
    all.atomic().hvals(hash).lrange(list, 0, -1).smembers(set).zrange(zset, 0, -1);
    all.hlen(hash).llen(list).scard(set).zcard(zset).zcount(zset, "-inf", "+inf");
    let (values, items, members, ranked, hlen, llen, scard, zcard, zcount) = all.query(connection)?;
    let (mut contents, sizes): ([Vec<usize>; 4], [usize; 5]) =
        ([values, items, members, ranked], [hlen, llen, scard, zcard, zcount]);
    assert_eq!(sizes, [0, 1, 2, 3, 3].map(|at| contents[at].len()), "sizes of {hash} and the others");
    let middle = contents[3].len() / 2;
    assert_eq!(connection.zrank::<_, _, usize>(zset, contents[3][middle])?, middle);
    contents[0].sort_unstable();
    contents[2].sort_unstable();
    Ok(contents)
}

fn check_idle(address: &str) {
    let read = || RedisResult::Ok((read(&mut connect(address)?, IDLE_KEYS)?, connect(address)?.ttl("idle-hash")?));
    let (contents, ttl): (_, i64) = eventually("the collections can be read", || read().map_err(|it| it.to_string()));
    assert!(contents.iter().all(|numbers| numbers.iter().copied().eq(0..IDLE_LEN)), "{address}: {contents:?}");
    assert!((90_000..=100_001).contains(&ttl), "{address}: {ttl}");
}

fn check_jobs(connection: &mut Connection, journals: &[Journal]) {
    let [hash, waiting, set, zset] = read(connection, ["hash", "jobs", "set", "zset"]).unwrap();
    let acknowledged: BTreeSet<usize> = journals.iter().flat_map(|it| it.acknowledged.iter().copied()).collect();
    for (name, jobs) in [("hash", hash), ("set", set), ("zset", zset)] {
        let lost: Vec<_> = acknowledged.iter().filter(|job| jobs.binary_search(job).is_err()).collect();
        assert!(lost.is_empty(), "{name} has lost {lost:?}");
    }
    let mut jobs: Vec<usize> = connection.lrange("done", 0, -1).unwrap();
    jobs.extend(waiting.iter().chain(journals.iter().flat_map(|journal| &journal.popped)));
    let distinct = BTreeSet::from_iter(jobs.iter().copied());
    assert_eq!(distinct.len(), jobs.len(), "some jobs were delivered twice");
    let lost: Vec<_> = acknowledged.difference(&distinct).collect();
    assert!(lost.len() <= journals.iter().map(|journal| journal.failed_pops).sum(), "lost jobs: {lost:?}");
}

/// Restarts all nodes at once with this version.
fn upgrade_all(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster.nodes.iter_mut().for_each(|node| node.program = None);
    cluster.restart_all();
}

fn upgrade_under_queue_traffic(release: Release) {
    let Some(program) = release.binary() else { return };
    let is_rolling = release.format >= FORMAT_MIN;
    let (mut cluster, addresses) = start(|nodes| {
        for node in nodes {
            node.program = Some(program.clone());
            if is_rolling {
                hold(node, release);
            }
        }
    });
    let fill = || fill_idle(&mut connect(&addresses[0])?);
    eventually("the collections are written", || fill().map_err(|error| error.to_string()));
    let is_over = Arc::new(AtomicBool::new(false));
    let clients = [0, 1, 2].map(|node| start_client(addresses[node].clone(), node, is_over.clone()));
    let wait_for_progress = || {
        let goals = clients.each_ref().map(|(_, rounds)| rounds.load(Ordering::Relaxed) + 10);
        for ((client, rounds), goal) in clients.iter().zip(goals) {
            wait_until("each node serves its client", || {
                rounds.load(Ordering::Relaxed) >= goal || client.is_finished()
            });
        }
    };
    for node in 0..3 {
        wait_for_progress();
        addresses.iter().for_each(|address| check_idle(address));
        if is_rolling {
            remove_hold(&mut cluster, node);
        } else if node == 0 {
            upgrade_all(&mut cluster);
        }
    }
    wait_for_latest_format(&cluster);
    wait_for_progress();
    is_over.store(true, Ordering::Relaxed);
    let journals = clients.map(|(client, _)| client.join().unwrap());

    let db = cluster.level();
    for key in IDLE_KEYS.into_iter().chain(["hash", "set", "zset", "done"]) {
        let head = || tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(db.get(key)));
        wait_until(&format!("{key} is converted"), || {
            let head = head().unwrap().unwrap();
            // Only collections that were created in format 15 or later can be packed.
            CollectionHead::parse(&head).is_some() || (is_rolling && head.starts_with(PACKED))
        });
    }
    for address in &addresses {
        check_idle(address);
        check_jobs(&mut connect(address).unwrap(), &journals);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn c26_collections_from_0_1_1_are_converted_under_queue_traffic() {
    upgrade_under_queue_traffic(V0_1_1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn c26_collections_from_0_1_3_survive_an_upgrade_under_queue_traffic() {
    upgrade_under_queue_traffic(V0_1_3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn c26_collections_from_0_1_4_survive_an_upgrade_under_queue_traffic() {
    upgrade_under_queue_traffic(V0_1_4);
}
