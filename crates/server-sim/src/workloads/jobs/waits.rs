//! Checks that waits miss no change, cost nothing while they are idle, and end with their user (C42).

use std::{thread::sleep, time::Duration};

use anyhow::{Context, ensure};
use coracle::typed::TypedError;
use futures_util::future::join_all;
use tokio::task::JoinSet;

use super::{Jobs, NEW_WORKER, NewClient, REMOTE_USERS, drain, handle, send, within_timeout};
use crate::{
    clients::{ADMIN, Clients, RECOVERY_TIMEOUT, User, eventually},
    os,
    service::{
        self,
        jobs::{
            audit,
            tasks::{DISMISSED, Place, WATCHED},
        },
    },
    shape::millis,
    trace::{count, counted, note, violation},
    workloads::service::{add_user, complete_status, connect},
};

const IDLE_WORKERS: usize = 40;
/// Number of idle workers in a seed with crowds.
const CROWD_OF_WORKERS: usize = 10_000;
/// Time after which a node grants another permit for a job that is still ready.
const PERMIT_LIFETIME: Duration = Duration::from_secs(1);
/// More commands than the service's log keeps after a snapshot.
const MISSED_COMMANDS: usize = 20;
const LEAVER: User = User("leaver");

fn places(clients: &Clients) -> impl Iterator<Item = Place> {
    (1..=clients.shape.nodes).map(Place::Member).chain(REMOTE_USERS.map(Place::Remote))
}

/// Returns a time in which a command usually completes.
fn command_time(clients: &Clients) -> Duration {
    millis(20) + clients.shape.link_delay_max * 6 + clients.shape.sync_time_max * 3
}

/// Waits until every watcher has seen the latest action.
pub(super) fn expect_final_answers(clients: &Clients) {
    eventually("every watch has the final answer", || {
        let last = audit::read(audit::History::events);
        let watched = WATCHED.lock().clone();
        ensure!(places(clients).all(|place| watched.get(&place) == Some(&last)), "it is {last}, not {watched:?}");
        Ok(())
    });
}

impl Jobs {
    /// Lets the workers empty the queue, and then stops one per job, so each wait must have survived the faults.
    pub(super) fn dismiss_workers(&self, clients: &Clients, jobs: &NewClient) {
        eventually("the workers have finished all jobs", || {
            let unfinished = audit::read(|history| history.added.len() - history.finished.len());
            ensure!(unfinished == 0, "{unfinished} are left");
            Ok(())
        });
        for dismissed in 0..places(clients).count() {
            self.add(clients, jobs, self.next_id(), true);
            eventually("a waiting worker takes a ready job", || {
                let gone = DISMISSED.lock().clone();
                ensure!(gone.len() > dismissed, "only {gone:?} have taken one");
                Ok(())
            });
        }
        drain(clients, jobs);
        expect_final_answers(clients);
    }

    /// Adds a job while the leader repeats a slow query for it. Nothing follows that could wake the watch.
    pub(super) fn check_commit_during_poll(&self, clients: &Clients, jobs: &NewClient) {
        let id = self.next_id();
        let duration = command_time(clients).min(millis(500));
        let mut answers = eventually("a slow watch has started", || {
            let mut answers = jobs.search(id, duration).watch();
            ensure!(!clients.block_on(answers.next()).context("it has ended")??, "it has found a job too early");
            Ok(answers)
        });
        let found = clients.runtime.spawn(async move { answers.next().await });
        // The watch's next wait starts with a poll, and each poll is followed by a pause.
        sleep(duration * 12);
        eventually("a command causes a poll", || Ok(send(clients, jobs.draw())?));
        self.add(clients, jobs, id, false);
        match within_timeout(clients, "a watch sees a command that has committed during a poll", found) {
            Ok(Some(Ok(true))) => count("job commits during a poll checked"),
            Ok(Some(Err(error))) if error.is_retryable() => {}
            other => violation(format_args!("a watch for job {id} has returned {other:?}")),
        }
        drain(clients, jobs);
    }

    /// Checks that idle workers propose nothing, and that each job wakes one of them.
    pub(super) fn check_idle_workers(&self, clients: &Clients, jobs: &NewClient) {
        let idle = if clients.shape.has_crowds { CROWD_OF_WORKERS } else { IDLE_WORKERS };
        let shared = NewClient::new(handle(clients, NEW_WORKER).with_timeout(RECOVERY_TIMEOUT));
        // Waits that start before the client knows the leader may stay at followers, which grant their own permits.
        eventually("the workers are connected", || Ok(send(clients, shared.available())?));
        let takes = || audit::read(|history| history.takes);
        let mut before = takes();
        let mut workers = JoinSet::new();
        for jobs in std::iter::repeat_n(shared, idle) {
            let work = async move {
                let job = jobs.take(RECOVERY_TIMEOUT).wait().await?;
                jobs.finish(job.id, job.token).await.map(|is_finished| is_finished.then_some(job.token))
            };
            workers.spawn_on(work, &clients.runtime);
        }
        sleep(Duration::from_secs(2) + command_time(clients) * 4);
        note(format_args!("jobs: client memory with idle workers: {:?}", client_memory(clients)));
        for _ in 0..3 {
            let id = self.next_id();
            let output = clients.runtime.spawn(jobs.output(id).wait());
            let start = os::now();
            self.add(clients, jobs, id, false);
            let worked = within_timeout(clients, "an idle worker finishes a job", workers.join_next());
            let elapsed = (os::now() - start) * clients.shape.clock_percents.1 / 100;
            let output = within_timeout(clients, "a client sees a job's output", output);
            if !matches!((&worked, &output), (Some(Ok(Ok(Some(token)))), Ok(Ok(output))) if token == output) {
                violation(format_args!("job {id} has ended with {worked:?}, and has the output {output:?}"));
            }
            sleep(command_time(clients) * 2);
            let cost = takes() - before;
            if cost > 1 + elapsed.div_duration_f64(PERMIT_LIFETIME) as u64 {
                violation(format_args!("with {idle} idle workers, a job has cost {cost} takes in {elapsed:?}"));
            }
            count(&format!("jobs for {idle} idle workers, with {cost} takes"));
            before += cost;
        }
    }
}

/// Returns each node's client memory, which shows where the waits are.
fn client_memory(clients: &Clients) -> Vec<Option<u64>> {
    let admin = connect(clients, Some(ADMIN), None);
    let usage = |host| clients.block_on(admin.heaviest_clients(&service::address(host).to_string())).ok();
    (1..=clients.shape.nodes).map(|host| Some(usage(host)?.memory_bytes)).collect()
}

/// Cuts a follower off so briefly that it keeps its leader, and its waits. A snapshot then brings the last change.
pub(super) fn check_snapshot(clients: &Clients, jobs: &NewClient) {
    let hosts = || 1..=clients.shape.nodes;
    let follower = eventually("the job queue has a follower", || {
        let follows = |host: &_| complete_status(clients, *host).is_ok_and(|it| it.leader_id != Some(it.node_id));
        hosts().find(follows).context("no node follows")
    });
    let admin = connect(clients, Some(ADMIN), None);
    eventually("an admin is connected", || Ok(clients.block_on(admin.members())?));
    drain(clients, jobs);
    expect_final_answers(clients);
    let links = || hosts().filter(|host| *host != follower).flat_map(|host| [(host, follower), (follower, host)]);
    let cut = |until| links().for_each(|hosts| clients.network.with_link(hosts, |link| link.down_until = until));
    let installed = counted("nodes: installed a snapshot");
    cut(os::now() + RECOVERY_TIMEOUT);
    clients.block_on(join_all((0..MISSED_COMMANDS).map(|_| jobs.draw())));
    let snapshot = clients.block_on(admin.take_snapshot(None));
    note(format_args!("jobs: n{follower} has missed the entries up to {snapshot:?}"));
    // The entries that are in flight would otherwise still arrive.
    links().for_each(|hosts| clients.network.with_link(hosts, |link| link.reset.notify_waiters()));
    cut(os::now());
    expect_final_answers(clients);
    if counted("nodes: installed a snapshot") > installed {
        count("job watches woken by a snapshot");
    }
}

/// Checks that each kind of wait fails once its user is removed.
pub(super) fn check_removed_user(clients: &Clients) {
    add_user(clients, LEAVER, "write");
    let jobs = NewClient::new(handle(clients, LEAVER).with_timeout(RECOVERY_TIMEOUT / 2));
    eventually("a new user is accepted", || Ok(clients.block_on(jobs.available().into_future())?));
    let mut waits = JoinSet::new();
    let output = jobs.output(0).wait();
    waits.spawn_on(async move { output.await.map(drop) }, &clients.runtime);
    waits.spawn_on(async move { jobs.take(RECOVERY_TIMEOUT).wait().await.map(drop) }, &clients.runtime);
    sleep(command_time(clients) * 4);
    if let Some(ended) = waits.try_join_next() {
        violation(format_args!("a wait has ended with {ended:?} before its user was removed"));
    }
    let admin = connect(clients, Some(ADMIN), None);
    eventually("a user is removed", || {
        let users = clients.block_on(admin.users())?;
        if users.iter().any(|user| user.name == LEAVER.0) {
            clients.block_on(admin.remove_user(LEAVER.0))?;
        }
        Ok(())
    });
    for ended in within_timeout(clients, "a removed user's waits end", waits.join_all()) {
        if !matches!(ended, Err(TypedError::Denied(_))) {
            violation(format_args!("a removed user's wait has ended with {ended:?}"));
        }
        count("job waits ended with their user");
    }
}
