//! Watches and permits.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use coracle::{prelude::*, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const MINUTE: Duration = Duration::from_secs(60);
static EVALUATIONS: AtomicUsize = AtomicUsize::new(0);

#[derive(Default, Serialize, Deserialize)]
struct Board {
    values: BTreeMap<u32, String>,
    jobs: BTreeMap<String, VecDeque<u32>>,
    takes: usize,
}

#[coracle::machine(name = "board")]
impl Board {
    pub fn set(&mut self, key: u32, value: String) {
        self.values.insert(key, value);
    }

    pub fn add(&mut self, topic: String, job: u32) {
        self.jobs.entry(topic).or_default().push_back(job);
    }

    #[wait(available)]
    pub fn take(&mut self, _worker: u32, topic: String) -> Option<u32> {
        self.takes += 1;
        self.jobs.get_mut(&topic)?.pop_front()
    }

    #[wait(takes_so_far)]
    pub fn never(&mut self) -> Option<()> {
        self.takes += 1;
        None
    }

    pub fn available(&self, topic: String) -> usize {
        self.jobs.get(&topic).map_or(0, VecDeque::len)
    }

    pub fn takes_so_far(&self) -> usize {
        self.takes
    }

    pub fn get(&self, key: u32) -> Option<String> {
        self.values.get(&key).inspect(|value| assert_ne!(*value, "poison")).cloned()
    }

    pub fn counted(&self) -> Option<String> {
        EVALUATIONS.fetch_add(1, Ordering::Relaxed);
        self.values.get(&0).cloned()
    }

    pub fn all(&self) -> HashMap<u32, String> {
        self.values.clone().into_iter().collect()
    }
}

fn on(node: &Node) -> BoardClient<TypedHandle<Board>> {
    BoardClient::new(node.typed().unwrap())
}

fn topic() -> String {
    "mail".to_owned()
}

#[tokio::test(start_paused = true)]
async fn c42_watch_yields_the_current_answer_and_then_only_different_ones() {
    let cluster = TestCluster::of(3, Board::default).await;
    let board = on(&cluster.node(cluster.follower().await));
    // A poll returns small answers, and waiters fetch large ones.
    for (key, len) in [(1, 1), (2, 100_000)] {
        let mut values = board.get(key).watch();
        assert_eq!(values.next().await, Some(Ok(None)));
        for value in ["a", "b", "a"].map(|text| text.repeat(len)) {
            board.set(9, value.clone()).await.unwrap();
            assert!(timeout(MINUTE, values.next()).await.is_err());
            board.set(key, value.clone()).await.unwrap();
            assert_eq!(timeout(MINUTE, values.next()).await.unwrap(), Some(Ok(Some(value))));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c42_hash_map_in_an_answer_does_not_make_an_idle_watch_spin() {
    let cluster = TestCluster::of(1, Board::default).await;
    let board = on(&cluster.node(0));
    for key in 0..20 {
        board.set(key, String::new()).await.unwrap();
    }
    let mut all = board.all().watch();
    assert_eq!(all.next().await.unwrap().unwrap().len(), 20);
    assert!(timeout(MINUTE, all.next()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn c42_equal_queries_share_one_evaluation_and_an_idle_node_makes_none() {
    let cluster = TestCluster::of(1, Board::default).await;
    let board = on(&cluster.node(0));
    let mut waiters: JoinSet<_> = (0..1000).map(|_| board.counted().wait()).collect();
    sleep(MINUTE).await;
    EVALUATIONS.store(0, Ordering::Relaxed);
    sleep(MINUTE).await;
    assert_eq!(EVALUATIONS.load(Ordering::Relaxed), 0);
    board.set(0, "done".to_owned()).await.unwrap();
    while let Some(value) = waiters.join_next().await {
        assert_eq!(value.unwrap().unwrap(), "done");
    }
    assert_eq!(EVALUATIONS.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn c42_every_one_of_many_different_waits_ends_despite_concurrent_commits() {
    let cluster = TestCluster::of(3, Board::default).await;
    let board = on(&cluster.node(0));
    let waiters: JoinSet<_> = (0..500).map(|key| board.get(key).wait()).collect();
    sleep(MINUTE).await;
    for key in (0..500).rev() {
        board.set(key, key.to_string()).await.unwrap();
    }
    let values = timeout(MINUTE, waiters.join_all()).await.unwrap();
    assert_eq!(values.into_iter().map(|value| value.unwrap().parse::<u32>().unwrap()).sum::<u32>(), 499 * 250);
}

#[tokio::test(start_paused = true)]
async fn c42_wait_outlasts_the_timeout_and_a_failover_but_not_a_missing_leader() {
    let cluster = TestCluster::of(3, Board::default).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let board = on(&cluster.node(follower));
    let first = tokio::spawn(board.get(1).wait());
    let second = tokio::spawn(board.get(2).wait());
    sleep(MINUTE).await;
    cluster.crash(leader).await;
    sleep(MINUTE).await;
    board.set(1, "a".to_owned()).await.unwrap();
    assert_eq!(timeout(MINUTE, first).await.unwrap().unwrap(), Ok("a".to_owned()));
    cluster.isolate(follower);
    let outcome = timeout(MINUTE, second).await.unwrap().unwrap();
    assert!(matches!(outcome, Err(TypedError::Unavailable(_))), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn c42_cluster_handle_leaves_a_node_that_is_cut_off_or_down() {
    let cluster = TestCluster::of(3, Board::default).await;
    let board = BoardClient::new(cluster.handle());
    let mut values = board.get(1).watch();
    assert_eq!(values.next().await, Some(Ok(None)));
    for node in [0, 1, 2, 0, 1, 2] {
        for is_crash in [false, true] {
            let value = format!("{node} {is_crash}");
            let disturb = async {
                sleep(Duration::from_secs(1)).await;
                if is_crash {
                    cluster.crash(node).await
                } else {
                    cluster.isolate(node)
                }
                board.set(1, value.clone()).await.unwrap();
            };
            let (next, ()) = tokio::join!(timeout(MINUTE, values.next()), disturb);
            assert_eq!(next.unwrap(), Some(Ok(Some(value))));
            cluster.heal();
            cluster.restart(node).await;
            cluster.converge().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c42_panicking_query_ends_only_its_own_watch() {
    let cluster = TestCluster::of(1, Board::default).await;
    let board = on(&cluster.node(0));
    let poisoned = tokio::spawn(board.get(1).wait());
    let healthy = tokio::spawn(board.get(2).wait());
    sleep(MINUTE).await;
    board.set(1, "poison".to_owned()).await.unwrap();
    assert!(matches!(poisoned.await.unwrap(), Err(TypedError::Query(_))));
    board.set(2, "fine".to_owned()).await.unwrap();
    assert_eq!(healthy.await.unwrap().unwrap(), "fine");
}

#[tokio::test(start_paused = true)]
async fn c42_one_job_costs_one_take_and_goes_to_the_oldest_worker() {
    let cluster = TestCluster::of(3, Board::default).await;
    for (round, node) in [cluster.leader().await, cluster.follower().await].into_iter().enumerate() {
        let board = on(&cluster.node(node));
        let mut workers = JoinSet::new();
        for worker in 0..100 {
            let board = board.clone();
            workers.spawn(async move { (worker, board.take(worker, topic()).wait().await.unwrap()) });
            sleep(Duration::from_millis(10)).await;
        }
        board.add("other".to_owned(), 0).await.unwrap();
        sleep(MINUTE).await;
        for job in 0..10 {
            let start = Instant::now();
            board.add(topic(), job).await.unwrap();
            assert_eq!(workers.join_next().await.unwrap().unwrap(), (job, job));
            assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
        }
        sleep(MINUTE).await;
        assert_eq!(board.takes_so_far().await, Ok(10 * (round + 1)));
    }
}

#[tokio::test(start_paused = true)]
async fn c42_permit_passes_on_when_it_is_dropped_or_after_a_second() {
    let cluster = TestCluster::of(1, Board::default).await;
    let board = on(&cluster.node(0));
    let permit = || board.connection().permit(BoardQuery::Available { topic: topic() });
    board.add(topic(), 7).await.unwrap();
    let start = Instant::now();
    drop(permit().await.unwrap());
    let _held = permit().await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(100));
    let _next = timeout(MINUTE, permit()).await.unwrap().unwrap();
    assert!((1000..1500).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn c42_wrong_count_causes_a_backoff_and_no_count_an_error() {
    let cluster = TestCluster::of(1, Board::default).await;
    let board = on(&cluster.node(0));
    assert_eq!(board.never().await, Ok(None));
    assert!(timeout(MINUTE, board.never().wait()).await.is_err());
    assert!((50..80).contains(&board.takes_so_far().await.unwrap()));
    let error = board.connection().permit(BoardQuery::Get { key: 1 }).await.unwrap_err();
    assert!(error.to_string().contains("integer"), "{error}");
    let error = board.take(0, "x".repeat(70_000)).wait().await.unwrap_err();
    assert!(error.to_string().contains("maximum 65536"), "{error}");
}

#[derive(Default, Serialize, Deserialize)]
struct Counter(i64);

impl TypedMachine for Counter {
    type Command = i64;
    type Reply = ();
    type Query = ();
    type Answer = i64;

    fn apply(&mut self, amount: i64, _: &mut ApplyContext) {
        self.0 += amount;
    }

    fn query(&self, (): ()) -> i64 {
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn c42_hand_written_machine_has_watches_and_permits_until_its_node_stops() {
    let cluster = TestCluster::of(1, Counter::default).await;
    let counter = cluster.node(0).typed::<Counter>().unwrap();
    counter.propose(-1).await.unwrap();
    assert!(timeout(MINUTE, counter.permit(())).await.is_err());
    counter.propose(2).await.unwrap();
    drop(counter.permit(()).await.unwrap());
    let mut totals = counter.watch(());
    assert_eq!(totals.next().await, Some(Ok(1)));
    let (end, ()) = tokio::join!(totals.next(), async {
        sleep(MINUTE).await;
        cluster.stop(0).await;
    });
    assert_eq!((end, totals.next().await), (Some(Err(TypedError::Stopped)), None));
}
