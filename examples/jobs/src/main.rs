//! A replicated job queue. The user `web` adds jobs, and other users work on them under a lease.
#![allow(missing_docs, reason = "this is a program, not a library")]

use std::{
    collections::{BTreeMap, VecDeque},
    process::ExitCode,
    time::{Duration, SystemTime},
};

use coracle::prelude::*;
use coracle_app::{App, TypedAccess};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub struct Queue {
    jobs: BTreeMap<String, Job>,
    ready: VecDeque<String>,
    leases: Timers<String>,
    finished: Timers<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Job {
    pub id: String,
    pub input: String,
    pub added: SystemTime,
    pub worker: Option<String>,
    pub token: u64,
    pub output: Option<String>,
}

#[coracle::machine(name = "jobs")]
impl Queue {
    /// Adds a job, unless its ID is known. Returns false if the queue is full.
    pub fn add(&mut self, context: &mut ApplyContext, id: String, input: String) -> bool {
        if !self.jobs.contains_key(&id) && self.jobs.len() < 100_000 {
            let job = Job { id: id.clone(), input, added: context.now(), worker: None, token: 0, output: None };
            self.jobs.insert(id.clone(), job);
            self.ready.push_back(id.clone());
        }
        self.jobs.contains_key(&id)
    }

    /// Leases the oldest job for 30 seconds.
    #[wait(available)]
    pub fn take(&mut self, context: &mut ApplyContext) -> Option<Job> {
        let job = self.jobs.get_mut(&self.ready.pop_front()?)?;
        job.worker = context.caller().map(|user| user.name().to_owned());
        job.token = context.random_u64();
        self.leases.set(context, job.id.clone(), Duration::from_secs(30));
        Some(job.clone())
    }

    /// Keeps a job's output for an hour. Returns false if the lease has expired.
    pub fn finish(&mut self, context: &mut ApplyContext, id: String, token: u64, output: String) -> bool {
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        if job.token != token || !self.leases.cancel(&id) {
            return false;
        }
        job.output = Some(output);
        self.finished.set(context, id, Duration::from_secs(3600));
        true
    }

    pub fn available(&self) -> usize {
        self.ready.len()
    }

    pub fn output(&self, id: String) -> Option<String> {
        self.jobs.get(&id)?.output.clone()
    }

    #[timer(leases)]
    fn requeue(&mut self, id: String) {
        self.ready.push_back(id);
    }

    #[timer(finished)]
    fn forget(&mut self, id: String) {
        self.jobs.remove(&id);
    }
}

fn main() -> ExitCode {
    use QueueCommand::{Finish, Take};
    let access = TypedAccess::default()
        .commands(|user, command| user == "web" || matches!(command, Take { .. } | Finish { .. }))
        .queries(|user, query| user == "web" || matches!(query, QueueQuery::Available { .. }));
    App::new(Queue::default).access(access).run()
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn lease_expires_despite_a_failover() -> Result<(), TypedError> {
    let cluster = coracle::testing::TestCluster::of(3, Queue::default).await;
    let jobs = QueueClient::new(cluster.handle());
    jobs.add("a".into(), "resize".into()).await?;
    let first = jobs.take().wait().await?;
    cluster.crash(cluster.leader().await).await;
    let second = jobs.take().wait().await?;
    assert!(!jobs.finish(first.id, first.token, "late".into()).await?);
    assert!(jobs.finish(second.id, second.token, "done".into()).await?);
    assert_eq!(jobs.output("a".into()).wait().await?, "done");
    Ok(())
}
