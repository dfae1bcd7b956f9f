//! The job queue's state, which all releases share. It reports each of its actions to the [`audit`].

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::{Duration, SystemTime},
};

use coracle::typed::{ApplyContext, Timers};
use serde::{Deserialize, Serialize};

use super::audit::{self, Action, Event, Field};

/// Time for which a finished job keeps its output.
const KEPT: Duration = Duration::from_secs(3);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Queue {
    jobs: BTreeMap<u64, Job>,
    ready: VecDeque<u64>,
    pub(super) leases: Timers<u64>,
    pub(super) finished: Timers<u64>,
    /// Timers without an effect, of which many can be due together.
    pub(super) alarms: Timers<u64>,
    next_alarm: u64,
    pub(super) migrations: u32,
    /// The number of actions so far.
    events: usize,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: u64,
    /// Whether the worker that takes this job stops.
    pub(super) is_last: bool,
    /// The caller that has taken the job, and whether it is an admin.
    pub(super) worker: Option<(String, bool)>,
    pub(crate) token: u64,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) events: usize,
    pub(crate) jobs: usize,
    pub(crate) timers: usize,
}

impl Queue {
    pub(super) fn add(&mut self, context: &mut ApplyContext, id: u64, is_last: bool, is_urgent: bool) {
        if self.jobs.contains_key(&id) {
            return;
        }
        self.jobs.insert(id, Job { id, is_last, worker: None, token: 0, is_finished: false });
        self.ready.insert(if is_urgent { 0 } else { self.ready.len() }, id);
        self.report(context, Action::Added(id));
    }

    pub(super) fn take(&mut self, context: &mut ApplyContext, lease: Duration) -> Option<Job> {
        let job = self.ready.pop_front().and_then(|id| self.jobs.get_mut(&id)).map(|job| {
            job.worker = context.caller().map(|user| (user.name().to_owned(), user.is_admin()));
            job.token = context.random_u64();
            job.clone()
        });
        self.report(context, Action::Taken(job.as_ref().map(|job| (job.id, job.token))));
        job.inspect(|job| self.set(context, Field::Leases, job.id..job.id + 1, lease, Duration::ZERO))
    }

    pub(super) fn finish(&mut self, context: &mut ApplyContext, id: u64, token: u64) -> bool {
        if self.jobs.get(&id).is_none_or(|job| job.token != token) || !self.cancel(context, Field::Leases, id) {
            return false;
        }
        self.jobs.entry(id).and_modify(|job| job.is_finished = true);
        self.report(context, Action::Finished(id));
        self.set(context, Field::Finished, id..id + 1, KEPT, Duration::ZERO);
        true
    }

    pub(super) fn set_alarms(
        &mut self,
        context: &mut ApplyContext,
        count: u64,
        delay: Duration,
        sent_at: Duration,
    ) -> Range<u64> {
        let keys = self.next_alarm..self.next_alarm + count;
        self.next_alarm = keys.end;
        self.set(context, Field::Alarms, keys.clone(), delay, sent_at);
        keys
    }

    /// Draws random numbers in each way, and returns the entry's index and wall time.
    pub(super) fn draw(&mut self, context: &mut ApplyContext) -> (u64, SystemTime) {
        let mut bytes = [0; 8];
        context.random_bytes(&mut bytes);
        let numbers = [u64::from_le_bytes(bytes), context.random_u64(), context.random_below(u64::MAX)];
        self.report(context, Action::Drawn(numbers));
        (context.index().0, context.now())
    }

    pub(super) fn cancel(&mut self, context: &mut ApplyContext, field: Field, key: u64) -> bool {
        let was_pending = self.timers(field).cancel(&key);
        self.report(context, Action::Canceled { field, key, was_pending });
        was_pending
    }

    pub(super) fn fire(&mut self, context: &mut ApplyContext, field: Field, key: u64) {
        match field {
            Field::Leases => self.ready.push_back(key),
            Field::Finished => drop(self.jobs.remove(&key)),
            Field::Alarms => {}
        }
        self.report(context, Action::Fired { field, key });
    }

    pub(super) fn available(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.jobs.contains_key(&id)
    }

    /// Returns the token with which a job was finished.
    pub(super) fn output(&self, id: u64) -> Option<u64> {
        self.jobs.get(&id).filter(|job| job.is_finished).map(|job| job.token)
    }

    pub(super) fn progress(&self) -> Progress {
        let timers = self.leases.len() + self.finished.len() + self.alarms.len();
        Progress { events: self.events, jobs: self.jobs.len(), timers }
    }

    fn timers(&mut self, field: Field) -> &mut Timers<u64> {
        match field {
            Field::Leases => &mut self.leases,
            Field::Finished => &mut self.finished,
            Field::Alarms => &mut self.alarms,
        }
    }

    fn set(&mut self, context: &mut ApplyContext, field: Field, keys: Range<u64>, delay: Duration, sent_at: Duration) {
        keys.clone().for_each(|key| self.timers(field).set(context, key, delay));
        self.report(context, Action::Set { field, keys, delay, sent_at });
    }

    fn report(&mut self, context: &ApplyContext, action: Action) {
        audit::record(self.events, Event::new(context, self.migrations, action));
        self.events += 1;
    }
}
