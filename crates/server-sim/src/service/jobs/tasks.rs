//! The workers and watchers, which run both in the members and in remote processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use coracle::typed::{Connection, TypedError};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{queue::Job, releases::AnyRelease};
use crate::{
    clients::{ADMIN, Failure, User},
    os::{self, Host},
    shape::{Shape, millis},
    trace::{count, note, violation},
};

const RETRY_PAUSE: Duration = millis(100);

/// The place where a worker or a watcher runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Member(Host),
    Remote(User),
}

/// The workers that have taken their last job.
pub(crate) static DISMISSED: Mutex<BTreeSet<Place>> = Mutex::new(BTreeSet::new());
/// The number of actions in each watcher's latest answer.
pub(crate) static WATCHED: Mutex<BTreeMap<Place, usize>> = Mutex::new(BTreeMap::new());

/// Returns a lease within which a worker can finish a job, unless there is a fault.
pub(crate) fn lease(shape: &Shape) -> Duration {
    millis(700) + shape.link_delay_max * 20 + shape.sync_time_max * 10
}

/// Takes jobs until it receives a last one. It abandons some, and finishes others as their lease expires.
pub(crate) async fn work<J: AnyRelease>(connection: impl Connection<Machine = J>, place: Place, lease: Duration) {
    while !DISMISSED.lock().contains(&place) {
        let job = match J::wait_for_job(connection.clone(), lease).await {
            Ok(job) => job,
            Err(error) => {
                back_off(place, error).await;
                continue;
            }
        };
        check_caller(place, &job);
        match job.token % 8 {
            _ if job.is_last => _ = os::without_preemption(|| DISMISSED.lock().insert(place)),
            0 => continue,
            1 => sleep(lease + millis(job.token % 200)).await,
            _ => {}
        }
        if let Err(error) = J::finish_job(connection.clone(), job).await {
            back_off(place, error).await;
        }
    }
}

fn check_caller(place: Place, job: &Job) {
    let expected = match place {
        Place::Member(_) => None,
        Place::Remote(user) => Some((user.0.to_owned(), user == ADMIN)),
    };
    if job.worker != expected {
        violation(format_args!("Jobs: {place:?} has taken {job:?}"));
    }
    count("job callers checked");
}

/// Watches the queue's progress, which must increase with each answer. After an error, it must not go back either.
pub(crate) async fn watch<J: AnyRelease>(connection: impl Connection<Machine = J>, place: Place) -> Infallible {
    let mut least = 0;
    loop {
        let mut answers = J::watch_progress(connection.clone());
        let mut previous = None;
        while let Some(answer) = answers.next().await {
            match answer.map(|progress| progress.events) {
                Ok(events) if events < least || previous == Some(events) => {
                    violation(format_args!("Jobs: the watch of {place:?} has gone from {least} to {events}"))
                }
                Ok(events) => {
                    least = events;
                    previous = Some(events);
                    os::without_preemption(|| WATCHED.lock().insert(place, events));
                    count("job watch answers checked");
                }
                Err(error) => back_off(place, error).await,
            }
        }
    }
}

/// Pauses after an error, which a fault must explain.
async fn back_off(place: Place, error: TypedError) {
    note(format_args!("jobs: {place:?}: {}", Failure::from(error)));
    sleep(RETRY_PAUSE).await;
}
