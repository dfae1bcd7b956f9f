//! Locks and elections through the remote client.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use coracle::{
    client::{Client, ClientOptions, Credentials},
    level::{Election, Error, Level, Lock, Prefix},
};
use coracle_tests::{
    cluster::Cluster,
    scope::{require, runs_long_tests},
    wait::{TIMEOUT, eventually, wait_until},
};
use tokio::time::timeout;

const CLIENTS: usize = 50;
const KILLS: usize = 4;

/// State that the contenders share outside the cluster, as if it were the resource that the lock protects.
struct Resource {
    is_in_use: AtomicBool,
    last_token: AtomicU64,
    /// Number of acquisitions by each client.
    acquisitions: [AtomicU64; CLIENTS],
    is_closed: AtomicBool,
}

impl Resource {
    fn acquisitions(&self) -> [u64; CLIENTS] {
        self.acquisitions.each_ref().map(|count| count.load(SeqCst))
    }
}

async fn contend(db: Level, client: usize, resource: Arc<Resource>) {
    // No lease expires on a busy machine, so no holder has an excuse for overlapping with the next.
    let lock = Lock::new(&db, "lock").with_ttl(2 * TIMEOUT);
    while !resource.is_closed.load(SeqCst) {
        let guard = lock.lock().await.unwrap();
        assert!(!resource.is_in_use.swap(true, SeqCst), "two clients hold the lock");
        let (token, previous) = (guard.token().0, resource.last_token.swap(guard.token().0, SeqCst));
        assert!(token > previous, "token {token} follows token {previous}");
        let mut batch = db.batch();
        batch.increment("uses", 1);
        assert!(db.write_if([guard.condition()], batch).await.unwrap().is_some(), "the holder was fenced");
        resource.acquisitions[client].fetch_add(1, SeqCst);
        resource.is_in_use.store(false, SeqCst);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_clients_take_turns_while_leaders_are_killed() {
    require!(runs_long_tests());
    let _crowd = crate::presence::CROWD.lock().await;
    let mut cluster = Cluster::start(&[]);
    let resource = Arc::new(Resource {
        is_in_use: AtomicBool::new(false),
        last_token: AtomicU64::new(0),
        acquisitions: [const { AtomicU64::new(0) }; CLIENTS],
        is_closed: AtomicBool::new(false),
    });
    let start = Instant::now();
    let clients: Vec<_> =
        (0..CLIENTS).map(|client| tokio::spawn(contend(cluster.level(), client, resource.clone()))).collect();
    // A client that has failed is reported when it is joined.
    let serve_everyone = || {
        let before = resource.acquisitions();
        // Each turn has its own deadline, because a whole round can take minutes on an overloaded machine.
        for turn in 1..=CLIENTS {
            wait_until("another client acquires the lock again", || {
                let served = resource.acquisitions().into_iter().zip(before).filter(|(now, before)| now > before);
                served.count() >= turn || clients.iter().any(|client| client.is_finished())
            });
        }
    };
    serve_everyone();
    for _ in 0..KILLS {
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        cluster.nodes[leader].wait();
        serve_everyone();
        cluster.nodes[leader].start();
        cluster.nodes[leader].expect_ready();
    }
    resource.is_closed.store(true, SeqCst);
    for client in clients {
        timeout(TIMEOUT, client).await.expect("deadline missed: the queue drains").unwrap();
    }

    let (db, counts) = (cluster.level(), resource.acquisitions());
    let total: u64 = counts.iter().sum();
    assert_eq!(db.prefix("").collect_all().await.unwrap(), [("uses".into(), total.to_string().into())]);
    let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
    println!("{total} acquisitions and {KILLS} kills in {:.1?}; {least} to {most} per client", start.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_for_the_name_is_enough_to_campaign_or_observe() {
    let cluster = Cluster::with_nodes(1, &[]);
    let admin = cluster.folder().join("admin.token").display().to_string();
    let token = eventually("the first user is added", || {
        let output = cluster.cli(&["user", "add", "ada", "--role", "admin"]);
        if output.code == Some(0) { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    });
    fs::write(&admin, token).unwrap();
    let connect = |user, role| {
        let token = cluster.cli(&["--credentials", &admin, "user", "add", user, "--role", role]).expect(0).stdout;
        let credentials = Credentials::Token(token.trim().to_owned());
        let options = ClientOptions::default().with_deadline(TIMEOUT).with_credentials(credentials);
        Level::new(Arc::new(Client::connect_lazy([cluster.nodes[0].endpoint()], options).unwrap()))
    };
    let (one, two, reader) = (connect("one", "write:a/"), connect("two", "write:a/"), connect("reader", "read:a/"));
    let mut leaders = Election::new(&reader, "a").observe().await.unwrap();

    let first = Election::new(&one, "a").with_ttl(TIMEOUT).campaign("one").await.unwrap();
    let lease = two.grant(TIMEOUT).await.unwrap().with_keep_alive();
    let election = Election::new(&two, "a").with_lease(&lease);
    let resign = async {
        while reader.count(Prefix("a/#0")).await.unwrap() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        first.resign().await.unwrap();
    };
    let (second, ()) = timeout(TIMEOUT, async { tokio::join!(election.campaign("two"), resign) }).await.unwrap();
    let second = second.unwrap();
    second.proclaim("three").await.unwrap();
    second.resign().await.unwrap();
    for expected in [None, Some("one"), None, Some("two"), Some("three"), None] {
        let leader = timeout(TIMEOUT, leaders.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(leader.map(|leader| leader.value), expected.map(Into::into));
    }

    for lock in [Lock::new(&one, "b"), Lock::new(&reader, "a")] {
        let denied = lock.lock().await;
        assert!(matches!(denied, Err(Error::PermissionDenied(_))), "{denied:?}");
    }
}
