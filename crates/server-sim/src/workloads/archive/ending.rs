//! The checks of an archive after the faults.

use std::{cmp::Reverse, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use coracle::core::Index;
use coracle_archive::{Archive, ArchiveError, Keys, ObjectStore, Timeline, Until};
use fastrand::Rng;
use futures_util::future::join_all;

use super::{Archived, Client, contains, replay, replay_state, timelines};
use crate::{
    application::{
        self, Call,
        journal::{Line, Request, lines},
    },
    bucket::{FAULT_TIME_MAX, JOURNAL, KEY_VALUES, KEYS},
    clients::{ADMIN, Clients, eventually},
    node::grpc_address,
    os,
    shape::Shape,
    trace::{count, counted, violation},
};

/// The log is kept for an archive up to this multiple of its usual length.
const HELD_LOGS: u64 = 16;
const SHORT_LOG: u64 = 50;
const DAMAGE_CANDIDATES: usize = 6;

/// Turns an error into a violation.
fn expect<T>(what: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| violation(format_args!("{what}: {error:#}")))
}

impl Archived {
    pub(super) fn check_ending(&self, client: &mut Client) {
        let Client { clients, rng, .. } = client;
        sleep(FAULT_TIME_MAX);
        let last = self.wait_until_archived(clients);
        self.replay_states(&clients.shape);
        self.writes.check_healthy(clients);
        for bucket in [KEY_VALUES.copy(), KEY_VALUES.copy_without_pruning()] {
            expect("the archive is incomplete", check_completeness(&clients.shape, &bucket.archive()));
        }
        for _ in 0..3 {
            expect("cannot damage the archive", self.check_damage(last, rng));
        }
        if clients.shape.has_journal() {
            eventually("the journal is restored from its archive", || check_journal(clients, rng));
        }
        if clients.shape.log_entries_max == SHORT_LOG && !clients.shape.may_be_full() {
            self.check_long_outage(clients);
        }
    }

    /// Waits until a new state can be replayed, and returns its index.
    fn wait_until_archived(&self, clients: &Clients) -> Index {
        eventually("the archive has caught up", || {
            let index = self.record_state(clients)?;
            sleep(Duration::from_secs(4));
            let bucket = KEY_VALUES.copy();
            let archive = bucket.archive();
            bucket.throttle_until(os::now() + Duration::from_millis(500));
            let timelines = timelines(&archive);
            let timeline =
                timelines.iter().rfind(|it| contains(it, index)).with_context(|| format!("{timelines:?}"))?;
            let state = self.states.lock()[&index].clone();
            replay_state(&archive, timeline, index, &state).map(|()| index)
        })
    }

    /// Checks that neither a damaged object nor a wrong key yields a wrong state.
    fn check_damage(&self, index: Index, rng: &mut Rng) -> Result<()> {
        let bucket = KEY_VALUES.copy();
        let mut objects = bucket.list("")?;
        // The replay needs the newest objects.
        objects.sort_by_key(|object| Reverse(object.modified));
        objects.truncate(DAMAGE_CANDIDATES);
        rng.shuffle(&mut objects);
        let [name, other] = [&objects[0].name, &objects[1].name];
        let mut content = bucket.get(name)?;
        let at = rng.usize(..content.len());
        match rng.u8(..3) {
            0 => content.truncate(at),
            1 => content[at] ^= 1 << rng.u8(..8),
            _ => content = bucket.get(other)?,
        }
        if rng.u8(..4) == 0 {
            bucket.delete(name)?
        } else {
            bucket.put(name, &content)?
        }
        let archive = bucket.archive();
        let state = self.states.lock()[&index].clone();
        for timeline in archive.timelines().unwrap_or_default() {
            let is_restored = replay_state(&archive, &timeline, index, &state).is_ok();
            count(if is_restored { "damaged archives replayed" } else { "damaged archives refused" });
        }
        if KEYS.get().is_some() {
            let folder = tempfile::tempdir()?;
            let wrong = Archive::encrypted(KEY_VALUES.copy(), Keys::create(folder.path().join("key"))?);
            let replayed = wrong.replay(Until::Latest).key_values();
            ensure!(matches!(replayed, Err(ArchiveError::WrongKey { .. })), "a wrong key gives {replayed:?}");
        }
        Ok(())
    }

    /// Checks that writes go on and the logs stay bounded while the store is down, and that archiving then resumes.
    fn check_long_outage(&self, clients: &Clients) {
        KEY_VALUES.set_down_until(Duration::MAX);
        let db = clients.level(ADMIN, None);
        for _ in 0..HELD_LOGS + 8 {
            eventually("writes succeed while the archive is down", || {
                let results = clients.block_on(join_all((0..SHORT_LOG).map(|_| db.del("archive/none"))));
                Ok(results.into_iter().try_for_each(|result| result.map(drop))?)
            });
        }
        for host in 1..=clients.shape.nodes {
            eventually("the log is compacted while the archive is down", || {
                let endpoint = grpc_address(host).to_string();
                let status = clients.block_on(clients.native(ADMIN, Some(host)).status(&endpoint))?;
                ensure!(status.last_index - status.base_index <= (HELD_LOGS + 3) * SHORT_LOG, "{status:?}");
                Ok(())
            });
        }
        KEY_VALUES.set_down_until(Duration::ZERO);
        self.wait_until_archived(clients);
        expect("the archive is incomplete", check_completeness(&clients.shape, &KEY_VALUES.copy().archive()));
        count("long archive outages");
    }
}

/// Checks that there is one timeline, and that no entry is missing unless the faults explain that.
fn check_completeness(shape: &Shape, archive: &Archive) -> Result<()> {
    let timelines = timelines(archive);
    ensure!(timelines.len() == 1, "it has several timelines: {timelines:?}");
    // A new leader needs the log from the archive's end.
    let kept_logs = shape.log_entries_max > SHORT_LOG && !shape.has_scarce_disks();
    if shape.store_faults.is_empty() && kept_logs && counted("nodes: installed a snapshot") == 0 {
        ensure!(matches!(&timelines[..], [Timeline { ranges, .. }] if ranges.len() == 1), "{timelines:?}");
        count("archives without a gap");
    }
    if !shape.damages_archive() {
        let mut errors = archive.check(None, &std::env::temp_dir())?.into_iter().flat_map(|findings| findings.errors);
        errors.next().map_or(Ok(()), Err)?;
        count("archives verified");
    }
    Ok(())
}

/// Checks that the journal's archive restores its latest state, and a prefix of that for a random index.
fn check_journal(clients: &Clients, rng: &mut Rng) -> Result<()> {
    let live: Vec<Line> = application::send(clients, 1, &Call::Journal(Request::Read))?;
    let archive = JOURNAL.copy().archive();
    let timelines = timelines(&archive);
    let ranges = timelines.iter().flat_map(|timeline| timeline.ranges.iter().map(move |range| (timeline, range)));
    let (timeline, range) = ranges.max_by_key(|(_, range)| range.end().index).context("it has no snapshot")?;
    let latest = replay::journal(clients, &archive, timeline, Until::Index(range.end().index))?;
    ensure!(lines(latest.clone()) == live, "it has {latest:?} instead of {live:?}");

    let index = rng.u64(range.start().index.0..=range.end().index.0);
    let found = match replay::journal(clients, &archive, timeline, Until::Index(Index(index))) {
        Err(_) if clients.shape.damages_archive() => return Ok(()),
        found => expect("the journal cannot be restored", found),
    };
    let expected = Vec::from_iter(latest.into_iter().filter(|entry| entry.index <= index));
    // The restored node appends the delayed entries that were not due yet.
    if !found.starts_with(&expected) || found[expected.len()..].iter().any(|entry| !entry.is_delayed) {
        violation(format_args!("the journal was restored to {index} as {found:?}, not {expected:?}"));
    }
    count("journals restored from an archive");
    Ok(())
}
