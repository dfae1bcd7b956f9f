//! Remote workers use the queue through leader kills, a member replacement, a rolling deploy and a restore.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod cluster;
#[path = "../../src/main.rs"]
#[allow(dead_code, unreachable_pub, reason = "the workers need only its types")]
mod queue;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use coracle::prelude::*;
use coracle_test_scope::{require, runs_long_tests};
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use self::{
    cluster::{Cluster, FIRST, Jobs, PATIENCE, SECOND, wait_for},
    queue::Job,
};

type Ids = Arc<Mutex<BTreeSet<String>>>;

/// Works on jobs until a call fails.
async fn work(jobs: &Jobs, mut on_finish: impl FnMut(Job)) -> Result<(), TypedError> {
    loop {
        let job = jobs.take().wait().await?;
        if jobs.finish(job.id.clone(), job.token, job.input.to_uppercase()).await? {
            on_finish(job);
        }
    }
}

/// The clients, which stay at the first release.
#[derive(Default)]
struct Clients {
    acknowledged: Ids,
    finished: Ids,
    producers: JoinSet<()>,
    workers: JoinSet<()>,
}

impl Clients {
    fn start_producer(&mut self, cluster: &Cluster, prefix: &'static str) {
        let jobs = cluster.connect("web");
        let acknowledged = self.acknowledged.clone();
        self.producers.spawn(async move {
            for id in (0..).map(|number| format!("{prefix}-{number}")) {
                assert_eq!(jobs.add(id.clone(), id.clone()).await, Ok(true));
                acknowledged.lock().insert(id);
                sleep(Duration::from_millis(50)).await;
            }
        });
    }

    fn start_workers(&mut self, cluster: &Cluster) {
        for _ in 0..3 {
            let jobs = cluster.connect("worker");
            let finished = self.finished.clone();
            let check = move |job: Job| {
                let age = SystemTime::now().duration_since(job.added).unwrap_or_default();
                assert!(job.worker.as_deref() == Some("worker") && age < 10 * PATIENCE);
                assert!(finished.lock().insert(job.id.clone()), "{} was finished twice", job.id);
            };
            self.workers.spawn(async move { work(&jobs, check).await.unwrap() });
        }
    }

    /// Fails if a client has.
    fn check(&mut self) {
        let ended = self.producers.try_join_next().or_else(|| self.workers.try_join_next());
        ended.into_iter().for_each(Result::unwrap);
    }

    async fn wait_for_more(&mut self, ids: Ids) {
        let goal = ids.lock().len() + 10;
        let deadline = tokio::time::Instant::now() + PATIENCE;
        while ids.lock().len() < goal {
            self.check();
            assert!(tokio::time::Instant::now() < deadline, "the clients make no progress");
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn progress(&mut self) {
        self.wait_for_more(self.finished.clone()).await;
    }

    /// Stops the clients once every acknowledged job has its output.
    async fn drain(&mut self, cluster: &Cluster) {
        self.check();
        self.producers.shutdown().await;
        let jobs = cluster.connect("web");
        let acknowledged = self.acknowledged.lock().clone();
        for id in &acknowledged {
            let output = timeout(PATIENCE, jobs.output(id.clone()).wait()).await;
            assert_eq!(output.unwrap_or_else(|_| panic!("{id} is lost")), Ok(id.to_uppercase()));
        }
        wait_for("the last replies", || acknowledged.is_subset(&self.finished.lock()).ok_or_else(String::new)).await;
        self.check();
        self.workers.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_job_is_lost_or_finished_twice_through_kills_a_replacement_a_deploy_and_a_restore() {
    require!(runs_long_tests());
    let mut cluster = Cluster::new();
    let archive = "--archive archive --archive-key key";
    let options = format!("--peers {} {archive}", cluster.peers.join(","));
    (0..3).for_each(|at| cluster.start(at, FIRST, "data", &options));
    cluster.settle().await;
    cluster.until(FIRST, "user list").await;
    cluster.run(FIRST, "user add ada --role admin --certificate --timeout 60s").unwrap();
    for user in ["web", "worker"] {
        cluster.run(FIRST, &format!("user add {user} --role read:none/ --output {user}.token --timeout 60s")).unwrap();
    }
    let mut clients = Clients::default();
    clients.start_producer(&cluster, "first");
    clients.start_workers(&cluster);
    let refused = cluster.connect("worker").add("own".to_owned(), String::new()).await;
    assert!(matches!(refused, Err(TypedError::Denied(_))), "{refused:?}");

    for _ in 0..2 {
        let leader = cluster.settle().await;
        cluster.kill(leader);
        clients.progress().await;
        cluster.start(leader, FIRST, "data", &options);
    }
    let lost = cluster.settle().await;
    cluster.kill(lost);
    clients.progress().await;
    cluster.until(FIRST, &format!("leave n{lost}")).await;
    let storage = |at| if at == lost { "new" } else { "data" };
    let options = format!("--join {} {archive}", cluster.peers[(lost + 1) % 3]);
    cluster.start(lost, FIRST, storage(lost), &options);

    let cancel = r#"call cancel {"id":"unknown"}"#;
    for at in 0..3 {
        cluster.settle().await;
        assert!(cluster.run(SECOND, cancel).is_err());
        cluster.start(at, SECOND, storage(at), archive);
        clients.progress().await;
    }
    assert_eq!(cluster.until(SECOND, cancel).await, "false");
    clients.drain(&cluster).await;
    restore(&mut cluster, clients).await;
}

/// Restores a time at which some jobs were finished, and others were waiting for a worker.
async fn restore(cluster: &mut Cluster, mut clients: Clients) {
    clients.start_producer(cluster, "second");
    clients.wait_for_more(clients.acknowledged.clone()).await;
    let restorable = clients.acknowledged.lock().clone();
    let until = SystemTime::now() + Duration::from_secs(3);
    wait_for("the time to pass", || (SystemTime::now() > until + Duration::from_secs(1)).ok_or_else(String::new)).await;
    // Without a change, the users' archive would pass that time only minutes later.
    cluster.run(SECOND, "user add latecomer --role admin --certificate --timeout 60s").unwrap();
    let until = humantime::format_rfc3339_seconds(until);
    cluster.until(SECOND, &format!("restore archive --archive-key key --until {until} --storage file:restored0")).await;
    clients.check();
    clients.producers.shutdown().await;
    (0..3).for_each(|at| cluster.kill(at));

    let join = format!("--join {}", cluster.peers[0]);
    (0..3).for_each(|at| cluster.start(at, SECOND, "restored", if at == 0 { "" } else { &join }));
    cluster.settle().await;
    assert!(!cluster.until(SECOND, "user list").await.contains("latecomer"));
    *clients.acknowledged.lock() = restorable;
    clients.start_producer(cluster, "third");
    clients.start_workers(cluster);
    clients.wait_for_more(clients.acknowledged.clone()).await;
    clients.drain(cluster).await;
    assert!(cluster.until(SECOND, "verify").await.contains("agreed"));
}
