//! An archive restores exactly the states that the replicas had, for as long as its window promises (C40).

mod ending;
mod promise;
mod replay;

use std::{
    collections::BTreeMap,
    thread::sleep,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle::core::Index;
use coracle_archive::{Archive, Timeline, Until};
use parking_lot::Mutex;

pub(crate) use self::promise::check_restored;
use super::{Client, Workload};
use crate::{
    bucket::{JOURNAL, KEY_VALUES, WINDOW},
    clients::{ADMIN, Clients},
    os,
    shape::{Shape, millis},
    trace::{count, note, violation},
};

/// The last snapshot that was replayed, for the `restores` workload.
pub(super) static REPLAYED: Mutex<Option<Bytes>> = Mutex::new(None);

#[derive(Default)]
pub(super) struct Archived {
    /// The replicas' states, by their last index.
    states: Mutex<BTreeMap<Index, State>>,
    writes: promise::Writes,
}

#[derive(Clone)]
struct State {
    hash: String,
    /// A time at which the cluster had not passed this state.
    time: Duration,
    /// The number of deletions from the bucket before the last successful replay.
    replayed_after: Option<usize>,
}

impl Workload for Archived {
    fn clients(&self) -> usize {
        3
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            0 => self.record_states(client),
            1 => self.write(client),
            _ => {
                for bucket in [&KEY_VALUES, &JOURNAL] {
                    bucket.inject(&client.clients.shape.store_faults, client.pace.end, client.rng.fork());
                }
                while os::now() < client.pace.end {
                    sleep(millis(1000));
                    self.replay_states(client.shape());
                    self.writes.check_recent(&client.clients.shape, &mut client.rng);
                }
            }
        }
    }

    fn check(&self, client: &mut Client) {
        self.check_ending(client);
    }
}

fn contains(timeline: &Timeline, index: Index) -> bool {
    timeline.ranges.iter().any(|range| (range.start().index..=range.end().index).contains(&index))
}

fn timelines(archive: &Archive) -> Vec<Timeline> {
    archive.timelines().unwrap_or_else(|error| violation(format_args!("the archive cannot be listed: {error}")))
}

impl Archived {
    fn record_states(&self, client: &mut Client) {
        while client.think(8) {
            self.record_state(&client.clients).ok();
            sleep(millis(700));
        }
    }

    /// Compares the replicas, and records the state that they agree on.
    fn record_state(&self, clients: &Clients) -> Result<Index> {
        let time = os::now();
        let admin = clients.native(ADMIN, None);
        let db = clients.level(ADMIN, None);
        let written = clients.block_on(db.del("archive/none"))?;
        let comparison = clients.block_on(admin.verify(false))?;
        let agreed = comparison.replicas.iter().find(|replica| replica.standing == "agrees");
        // The request may have joined a comparison that began earlier.
        ensure!(agreed.is_some() && comparison.revision > written.0, "{comparison:?}");
        let index = Index(comparison.revision).prev();
        let state = agreed.map(|replica| State { hash: replica.hash.clone(), time, replayed_after: None });
        self.states.lock().extend(state.map(|state| (index, state)));
        Ok(index)
    }

    fn write(&self, client: &mut Client) {
        while client.think(1) {
            let time = SystemTime::now();
            if let Ok(revision) = client.native(async |db| db.del("archive/none").await) {
                self.writes.add(Index(revision.0), time);
            }
        }
    }

    /// Replays each state that the archive lists for the first time, and those in the window that pruning may have hit.
    fn replay_states(&self, shape: &Shape) {
        let bucket = KEY_VALUES.copy();
        let now = os::now();
        let deletions = bucket.deletions();
        let archive = bucket.archive();
        let timelines = timelines(&archive);
        let states = self.states.lock().clone();
        for (index, mut state) in states {
            let is_expired = state.time + WINDOW <= now;
            // Pruning must not leave a damaged snapshot as the first one, which shows in the states that stay listed.
            let is_exempt = is_expired && !(shape.damages_archive() && shape.deletes_atomically());
            if state.replayed_after.is_some_and(|before| before == deletions || is_exempt) {
                continue;
            }
            let candidates = timelines.iter().filter(|timeline| contains(timeline, index));
            let results = Vec::from_iter(candidates.map(|timeline| replay_state(&archive, timeline, index, &state)));
            if results.iter().any(Result::is_ok) {
                count(if state.replayed_after.is_some() { "states replayed after pruning" } else { "states replayed" });
                state.replayed_after = Some(deletions);
                self.states.lock().insert(index, state);
            } else if !results.is_empty() && !shape.damages_archive() {
                violation(format_args!("index {index} is listed, but cannot be replayed: {results:?}, {timelines:?}"));
            } else if state.replayed_after.is_some() && !(is_expired && results.is_empty()) {
                violation(format_args!(
                    "index {index} is listed or within the window, but was lost: {results:?}, {timelines:?}"
                ));
            }
        }
    }
}

/// Replays a state. An error is possible, but a different state is not.
fn replay_state(archive: &Archive, timeline: &Timeline, index: Index, state: &State) -> Result<()> {
    let replayed = replay::key_values(archive.replay(Until::Index(index)).timeline(timeline.id));
    note(format_args!(
        "replay of {} to {index}: {:?}",
        timeline.id,
        replayed.as_ref().map(drop).map_err(ToString::to_string)
    ));
    let (_, snapshot) = replayed?;
    let hash = replay::hash(&snapshot);
    if hash != state.hash {
        violation(format_args!("index {index} was replayed with hash {hash}, but the replicas had {}", state.hash));
    }
    *REPLAYED.lock() = Some(snapshot);
    Ok(())
}
