use std::{
    future::pending,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{Notify, oneshot},
    time::{Instant, advance, timeout},
};

use super::*;

const IDLE_TIME_MIN: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Fake {
    idle_since: Option<Instant>,
    bytes: usize,
    is_evicted: AtomicBool,
    draining: Notify,
    account: Option<Account>,
}

impl Activity for Fake {
    fn idle_since(&self) -> Option<Instant> {
        self.idle_since
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn evict(&self) {
        self.is_evicted.store(true, Ordering::Relaxed);
    }

    fn drain(&self) {
        self.draining.notify_one();
    }

    fn account(&self) -> Option<&Account> {
        self.account.as_ref()
    }
}

/// Adds a connection that never closes on its own.
fn open(slots: &Slots, tasks: &mut JoinSet<()>, is_idle: bool, bytes: usize) -> Arc<Fake> {
    let fake = Arc::new(Fake { idle_since: is_idle.then(Instant::now), bytes, ..Fake::default() });
    slots.spawn(tasks, fake.clone(), pending());
    fake
}

fn is_evicted(fake: &Arc<Fake>) -> bool {
    fake.is_evicted.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn only_the_longest_idle_connection_is_closed_for_a_new_one() {
    let slots = Slots::new("test", 3, IDLE_TIME_MIN);
    let mut tasks = JoinSet::new();
    let [busy, longest] = [false, true].map(|is_idle| open(&slots, &mut tasks, is_idle, 0));
    assert!(slots.make_room());
    advance(IDLE_TIME_MIN / 2).await;
    let recent = open(&slots, &mut tasks, true, 0);
    assert!(!slots.make_room(), "no connection has been idle long enough");
    advance(IDLE_TIME_MIN).await;
    assert!(slots.make_room() && slots.make_room());
    assert_eq!([&busy, &longest, &recent].map(is_evicted), [false, true, false]);
    open(&slots, &mut tasks, false, 0);
    assert!(slots.make_room());
    assert_eq!([&busy, &recent].map(is_evicted), [false, true]);
    open(&slots, &mut tasks, false, 0);
    assert!(!slots.make_room(), "a connection is evicted once");
}

#[tokio::test]
async fn c34_last_slots_are_kept_from_a_user_with_most_connections() {
    let slots = Slots::new("test", 32, IDLE_TIME_MIN);
    let budget = Budget::default();
    let mut tasks = JoinSet::new();
    let mut connect = |user: u64| {
        let account = budget.account("test", None);
        slots.spawn(&mut tasks, Arc::new(Fake { account: Some(account.clone()), ..Fake::default() }), pending());
        account.set_user(user, "user");
    };
    (0..31).for_each(|_| connect(1));
    connect(2);
    tasks.join_next().await.unwrap().unwrap();
    yield_now().await;
    assert_eq!(slots.connections(), 31);
}

#[tokio::test]
async fn evicted_connections_that_linger_are_aborted() {
    let slots = Slots::new("test", 1, Duration::ZERO);
    let mut tasks = JoinSet::new();
    for _ in 0..1 + EVICTED_MAX + 3 {
        assert!(slots.make_room());
        open(&slots, &mut tasks, true, 0);
    }
    for _ in 0..3 {
        assert!(tasks.join_next().await.unwrap().unwrap_err().is_cancelled());
    }
    assert_eq!((reap(&mut tasks), slots.connections()), (1 + EVICTED_MAX, 1));
}

#[tokio::test]
async fn closed_connection_frees_its_slot() {
    let slots = Slots::new("test", 1, IDLE_TIME_MIN);
    let mut tasks = JoinSet::new();
    slots.spawn(&mut tasks, Arc::new(Fake::default()), async {});
    assert!(!slots.make_room());
    tasks.join_next().await.unwrap().unwrap();
    assert!(slots.make_room());
}

#[tokio::test]
async fn full_port_rejects_a_bounded_number_of_clients_and_drains_the_others() {
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (address, (stop, stopped)) = (listener.local_addr().unwrap(), oneshot::channel());
    let admit = |mut stream: TcpStream| -> (Arc<dyn Activity>, _) {
        let fake = Arc::new(Fake::default());
        (fake.clone(), async move {
            fake.draining.notified().await;
            stream.write_all(b"bye").await.unwrap();
        })
    };
    let reject = |mut stream: TcpStream| async move {
        stream.write_all(b"full").await.unwrap();
        pending().await
    };
    let slots = Slots::new("test", 1, Duration::ZERO);
    let clients = async {
        let mut clients = vec![TcpStream::connect(address).await.unwrap()];
        for surplus in 0..SURPLUS_MAX {
            let mut client = TcpStream::connect(address).await.unwrap();
            let is_told = client.read(&mut [0; 4]).await.unwrap() > 0;
            assert_eq!(is_told, surplus < SURPLUS_MAX - EVICTED_MAX, "client {surplus}");
            clients.push(client);
        }
        stop.send(()).unwrap();
        let mut last_words = String::new();
        clients[0].read_to_string(&mut last_words).await.unwrap();
        assert_eq!(last_words, "bye");
    };
    tokio::join!(serve(listener, &slots, admit, reject, async { stopped.await.unwrap() }), clients);
}

#[tokio::test]
async fn port_in_use_is_rejected() {
    let first = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    assert_eq!(bind(first.local_addr().unwrap()).unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
}

#[tokio::test]
async fn many_clients_connect_before_the_first_is_accepted() {
    coracle_test_scope::require!(coracle_test_scope::is_linux("the test reads the backlog limit from /proc"));
    let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut clients = Vec::new();
    for client in 0..system_max.trim().parse::<u32>().unwrap().min(300) {
        let connected = timeout(Duration::from_secs(30), TcpStream::connect(listener.local_addr().unwrap())).await;
        clients.push(connected.unwrap_or_else(|_| panic!("the backlog has no room for client {client}")).unwrap());
    }
}

#[tokio::test]
async fn other_tasks_run_between_two_new_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    }
    let turns = Arc::new(AtomicUsize::new(0));
    let counted = turns.clone();
    let other = tokio::spawn(async move {
        loop {
            counted.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
        }
    });
    for accepted in 0..clients.len() {
        let before = turns.load(Ordering::Relaxed);
        accept(&listener, &LogLimit::new(1, LOG_INTERVAL)).await;
        assert!(turns.load(Ordering::Relaxed) > before, "{accepted}");
    }
    other.abort();
}
