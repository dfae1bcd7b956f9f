//! A generated job queue runs through a rolling deploy and a restore, with workers and watchers in its members and
//! outside. The [`audit`] checks each action under faults, and the modules here check what needs a calm cluster.

mod context;
mod deploy;
mod waits;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::ensure;
use coracle::{
    client::typed::RemoteHandle,
    typed::{Protocol, TypedError},
};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::timeout};

use super::{
    Client, Workload,
    service::{add_user, compare_replicas, connect, roll_out},
};
use crate::{
    clients::{ADMIN, APPLICATION, Clients, Failure, Outcome, RECOVERY_TIMEOUT, User, eventually},
    os,
    service::{
        self, Release,
        jobs::{
            audit,
            releases::{AnyRelease, first, second},
            tasks::{self, Place},
        },
    },
    shape::{millis, pick, up_to},
    trace::{count, note, violation},
};

/// A worker with the first release's client.
const OLD_WORKER: User = User("old-worker");
const NEW_WORKER: User = User("new-worker");
/// The users that each run a remote worker and a watcher.
const REMOTE_USERS: [User; 3] = [ADMIN, OLD_WORKER, NEW_WORKER];
/// More timers than two entries can fire.
const BACKLOG: u64 = 2500;
/// Number of timers that are due together in a seed with crowds.
const CROWD_OF_TIMERS: u64 = 100_000;

type OldClient = first::JobsClient<RemoteHandle<first::Jobs>>;
type NewClient = second::JobsClient<RemoteHandle<second::Jobs>>;

#[derive(Default)]
pub(super) struct Jobs {
    last_id: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    rejected: Mutex<BTreeSet<u64>>,
    /// The remote workers and watchers, whose waits last through the faults.
    remote: Mutex<JoinSet<()>>,
}

impl Workload for Jobs {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            0 => roll_out(&client.clients, &mut client.rng),
            1 | 2 => self.produce(client),
            _ => set_alarms(client),
        }
    }

    fn check(&self, client: &mut Client) {
        let Client { clients, rng, .. } = client;
        let jobs = NewClient::new(handle(clients, APPLICATION));
        self.check_deployed(clients, &jobs);
        self.dismiss_workers(clients, &jobs);
        check_backlog(clients, &jobs);
        self.check_commit_during_poll(clients, &jobs);
        // A steady seed may have no election.
        if !clients.shape.is_steady {
            waits::check_snapshot(clients, &jobs);
        }
        self.check_idle_workers(clients, &jobs);
        waits::check_removed_user(clients);
        context::check_wall_time(clients, &jobs, rng);
        deploy::check_unmarked(clients, &jobs, rng);
        drain(clients, &jobs);
        waits::expect_final_answers(clients);
        compare_replicas(clients);
        self.check_outcomes();
        self.remote.lock().abort_all();
        context::check_restores(clients, &jobs);
        (1..=clients.shape.nodes).for_each(|host| service::install(host, Release::Uninstalled));
    }
}

impl Jobs {
    /// Waits until every replica has started, adds the users, and starts the remote workers and watchers.
    pub(super) fn open(clients: &Clients) -> Jobs {
        audit::start(&clients.shape);
        for host in 1..=clients.shape.nodes {
            let jobs = OldClient::new(RemoteHandle::new(connect(clients, Some(ADMIN), Some(host)), first::Jobs::NAME));
            eventually("the job queue has started", || Ok(clients.block_on(jobs.draw())?));
        }
        add_user(clients, ADMIN, "admin");
        [APPLICATION, OLD_WORKER, NEW_WORKER].into_iter().for_each(|user| add_user(clients, user, "write"));
        compare_replicas(clients);
        let mut remote = JoinSet::new();
        for user in REMOTE_USERS {
            match user {
                OLD_WORKER => start_remote::<first::Jobs>(clients, user, &mut remote),
                _ => start_remote::<second::Jobs>(clients, user, &mut remote),
            }
        }
        Jobs { remote: Mutex::new(remote), ..Jobs::default() }
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Relaxed) + 1
    }

    /// Sends requests with both releases' clients. Only those that differ between the releases may be refused.
    fn produce(&self, client: &mut Client) {
        let clients = client.clients.clone();
        // With a short timeout, commands are still in flight when their client gives up.
        let patience = if client.number == 1 { millis(300) } else { millis(5000) };
        let old = OldClient::new(handle(&clients, APPLICATION).with_timeout(patience));
        let new = NewClient::new(handle(&clients, APPLICATION).with_timeout(patience));
        while client.think(2) {
            let id = self.next_id();
            match client.rng.u8(..10) {
                0..=2 => self.record(id, send(&clients, old.add(id, false))),
                3..=5 => self.record(id, send(&clients, new.submit(false, id, None))),
                6 => self.record(id, send_changed(&clients, new.submit(false, id, Some(true)))),
                7 => drop(send(&clients, new.draw())),
                8 => drop(send_changed(&clients, old.count())),
                _ => drop(send_changed(&clients, new.count(true))),
            }
        }
    }

    fn record(&self, id: u64, outcome: Outcome<()>) {
        note(format_args!("jobs: add {id}: {outcome:?}"));
        match outcome {
            Ok(()) => self.acknowledged.lock().insert(id),
            Err(Failure::Unknown(_)) => false,
            Err(_) => self.rejected.lock().insert(id),
        };
    }

    /// Adds a job once the faults are over.
    fn add(&self, clients: &Clients, jobs: &NewClient, id: u64, is_last: bool) {
        eventually("a job is added", || Ok(send(clients, jobs.submit(is_last, id, None))?));
        self.record(id, Ok(()));
    }

    /// Checks that exactly the accepted jobs have finished.
    fn check_outcomes(&self) {
        let (added, finished) = audit::read(|history| (history.added.clone(), history.finished.clone()));
        if let Some(id) = self.acknowledged.lock().union(&added).find(|id| !finished.contains(id)) {
            violation(format_args!("job {id} was accepted, but has never finished"));
        }
        if let Some(id) = self.rejected.lock().intersection(&added).next() {
            violation(format_args!("job {id} was rejected, but has been added"));
        }
    }
}

fn start_remote<J: AnyRelease>(clients: &Clients, user: User, remote: &mut JoinSet<()>) {
    let place = Place::Remote(user);
    let watched = handle::<J>(clients, user);
    remote.spawn_on(tasks::work(watched.clone(), place, tasks::lease(&clients.shape)), &clients.runtime);
    remote.spawn_on(async move { match tasks::watch(watched, place).await {} }, &clients.runtime);
}

/// Sets timers that are due together, and cancels some with each release's command, before or after they fire.
fn set_alarms(client: &mut Client) {
    let clients = client.clients.clone();
    let old = OldClient::new(handle(&clients, APPLICATION));
    let new = NewClient::new(handle(&clients, APPLICATION));
    let mut crowd = clients.shape.has_crowds.then_some(CROWD_OF_TIMERS);
    let mut keys = 0..0;
    while client.think(8) {
        let rng = &mut client.rng;
        let key = rng.u64(keys.start..=keys.end);
        send_changed(&clients, old.cancel_alarm(key)).ok();
        send_changed(&clients, new.cancel_alarms(key..key + 3)).ok();
        let count = crowd.take().unwrap_or_else(|| pick(rng, &[1, 1, 5, 5, 20, 20, 20, 1001]));
        keys = send(&clients, new.set_alarms(count, up_to(rng, millis(3000)), os::now())).unwrap_or(keys);
    }
}

/// Checks that a backlog of timers fires although no command, and no other timer, wakes the state machine.
fn check_backlog(clients: &Clients, jobs: &NewClient) {
    eventually("timers are set", || Ok(send(clients, jobs.set_alarms(BACKLOG, millis(100), os::now()))?));
    eventually("a backlog of timers has fired", || {
        let pending = audit::read(audit::History::pending_timers);
        ensure!(pending == 0, "{pending} are left");
        Ok(())
    });
    waits::expect_final_answers(clients);
    count("job timer backlogs checked");
}

/// Finishes the jobs that no worker is left for, and waits until all timers have fired.
fn drain(clients: &Clients, jobs: &NewClient) {
    eventually("the job queue is empty", || {
        while send(clients, jobs.available())? > 0
            && let Some(job) = send(clients, jobs.take(tasks::lease(&clients.shape)))?
        {
            send(clients, jobs.finish(job.id, job.token))?;
        }
        let progress = send(clients, jobs.progress())?;
        ensure!(progress.jobs + progress.timers == 0, "it has {progress:?}");
        Ok(())
    });
}

fn handle<M: Protocol>(clients: &Clients, user: User) -> RemoteHandle<M> {
    RemoteHandle::new(connect(clients, Some(user), None), first::Jobs::NAME)
}

/// Sends a request that every release accepts.
fn send<T>(clients: &Clients, call: impl IntoFuture<Output = Result<T, TypedError>>) -> Outcome<T> {
    clients.block_on(call.into_future()).map_err(|error| match error {
        TypedError::UnsupportedVersion { .. } => violation(format_args!("an unchanged request has failed: {error}")),
        error => error.into(),
    })
}

/// Sends a request that only one release accepts.
fn send_changed<T>(clients: &Clients, call: impl IntoFuture<Output = Result<T, TypedError>>) -> Outcome<T> {
    clients.block_on(call.into_future()).map_err(|error| match error {
        TypedError::Refused(_) | TypedError::UnsupportedVersion { .. } => {
            count("job requests refused during a deploy");
            Failure::Rejected(error.to_string())
        }
        error => error.into(),
    })
}

/// Returns the result of a wait that must end once the faults are over.
fn within_timeout<T>(clients: &Clients, what: &str, wait: impl Future<Output = T>) -> T {
    let result = clients.block_on(async { timeout(RECOVERY_TIMEOUT, wait).await });
    result.unwrap_or_else(|_| violation(format_args!("timed out after {RECOVERY_TIMEOUT:?} waiting until {what}")))
}
