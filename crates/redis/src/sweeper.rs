//! The leader's background work on collections: it purges expired hash fields, settles collections after renames and
//! range removals, converts first-layout collections, and deletes that layout's dead rows. The state machine
//! garbage-collects the rows of deleted collections itself.
//!
//! The sweeper keeps no state, so a new leader simply starts over.

use std::{collections::BTreeSet, ops::Bound, sync::Weak, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Change, Condition, Error, Expiry, KeyRange, ReadAt, Result, Step, StepResult, Transaction,
    procedure::CLAIMS,
    store::{KvExt, ScanSpec, WriteRequest},
};
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, interval, sleep};

use crate::{
    data::{
        Head, Kind,
        hash::{ALARMS, TIMERS},
        keys::{self, RESERVED, SWEPT},
    },
    internal::probes,
    node::Node,
    number,
    procedure::{Invocation, Outcome},
};

/// Interval at which a node checks whether it leads and has work.
const TICK: Duration = Duration::from_secs(1);
/// Minimum time between two passes over the first layout.
const PASS_INTERVAL: Duration = Duration::from_secs(60);
/// From cluster format 9 on, the time between passes is at least this multiple of a pass's duration.
const PASS_SPACING: u32 = 20;
/// Interval at which all timers are checked, to remove those of deleted hashes.
const TIMER_INTERVAL: Duration = Duration::from_secs(600);
/// Time after which they are checked again if a hash could not be purged.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two warnings about the same kind of work.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between steps within a pass.
const PAUSE: Duration = Duration::from_millis(20);
/// Rows per page, and the maximum that one transaction deletes.
const PAGE_LEN: u32 = 1000;
/// Maximum number of claims in one command.
const CLAIMS_PER_STEP: u32 = 100;

pub(crate) async fn run(node: Weak<Node>) {
    let Some(node) = node.upgrade() else { return };
    // Each has one command in flight, like a connection.
    let sweeper = || Sweeper { node: node.for_connection(node.caller.account.clone()), warned_at: Mutex::default() };
    tokio::join!(sweeper().tend_first_layout(), sweeper().tend_timers(), sweeper().tend_claims());
}

struct Sweeper {
    node: Node,
    warned_at: Mutex<Option<Instant>>,
}

impl Sweeper {
    fn is_leader(&self) -> bool {
        (self.node.options.status)().is_leader
    }

    async fn tend_first_layout(self) {
        let mut next_pass = Instant::now() + PASS_INTERVAL;
        let mut has_switched = false;
        loop {
            sleep(TICK).await;
            let started = Instant::now();
            let is_versioned = self.node.caller.has_executor();
            if !self.is_leader() || started < next_pass && has_switched == is_versioned {
                continue;
            }
            match self.sweep(is_versioned).await {
                // Nothing can add such rows anymore.
                Ok(false) if is_versioned => return,
                Ok(_) => has_switched = is_versioned,
                Err(error) => tracing::debug!(%error, "failed to sweep Redis collections"),
            }
            let spacing = if is_versioned { started.elapsed() * PASS_SPACING } else { Duration::ZERO };
            next_pass = Instant::now() + spacing.max(PASS_INTERVAL);
        }
    }

    /// Visits each collection that has rows in the first layout. Returns whether there are any.
    async fn sweep(&self, is_versioned: bool) -> Result<bool> {
        let mut has_rows = false;
        for kind in Kind::FIRST_LAYOUT {
            // The key's length follows the letter. The versioned layout has a plus sign there.
            let bound = |byte: u8| Bytes::from([RESERVED, &[kind.letter(), byte]].concat());
            let mut rest = KeyRange::new(bound(b'0')..bound(b'9' + 1));
            loop {
                let rows = self.page(&rest, PAGE_LEN).await?;
                let Some(last) = rows.last() else { break };
                // One row per collection is enough.
                let owner = keys::first_layout_owner(last);
                rest.from = match owner.map(|(_, key)| KeyRange::prefix(keys::first_layout_prefix(kind, &key)).to) {
                    Some(Bound::Excluded(end)) => Bound::Included(end),
                    _ => Bound::Excluded(last.clone()),
                };
                let mut owners: Vec<Bytes> = rows.iter().filter_map(keys::first_layout_owner).map(|it| it.1).collect();
                owners.dedup();
                has_rows |= !owners.is_empty();
                if is_versioned {
                    self.convert(kind, &owners).await?;
                } else {
                    for key in self.select(&owners, |value| *value != kind.marker()).await? {
                        self.delete_rows(kind, &key).await?;
                    }
                }
                self.pause(PAUSE).await?;
            }
        }
        Ok(has_rows)
    }

    /// Deletes the dead rows of some keys, and then converts the others.
    ///
    /// A failure does not end the pass: a conversion may need the space that later deletions free.
    async fn convert(&self, kind: Kind, owners: &[Bytes]) -> Result<()> {
        let is_in_place = |value: &_| Head::decode(value).is_some_and(|it| it.kind == kind && it.is_in_place);
        let dead = self.select(owners, |value| *value != kind.marker() && !is_in_place(value)).await?;
        let may_move = self.node.caller.has_third_layout();
        let mut marked = self.select(owners, |value| *value == kind.marker() || may_move && is_in_place(value)).await?;
        marked.retain(|key| !dead.contains(key));
        for keys in [dead, marked] {
            self.finish_each(&["!sweep", kind.name()], &keys, PAUSE).await?;
        }
        Ok(())
    }

    /// Returns the keys that are absent, or whose value passes a test.
    async fn select(&self, mut keys: &[Bytes], test: impl Fn(&Bytes) -> bool) -> Result<Vec<Bytes>> {
        let mut selected = Vec::new();
        let mut count = keys.len();
        while !keys.is_empty() {
            let (some, rest) = keys.split_at(count.min(keys.len()));
            let values = match self.node.caller.db.kv().get_many(ReadAt::Stale, some.to_vec()).await {
                // Large strings may have replaced the collections.
                Err(Error::LimitExceeded { .. }) if some.len() > 1 => {
                    count = some.len() / 2;
                    continue;
                }
                read => read?.value,
            };
            let found = some.iter().zip(values).filter(|(_, value)| value.as_ref().is_none_or(|it| test(&it.value)));
            selected.extend(found.map(|(key, _)| key.clone()));
            keys = rest;
        }
        Ok(selected)
    }

    /// Deletes a collection's rows unless its key has the marker, before cluster format 9.
    async fn delete_rows(&self, kind: Kind, key: &Bytes) -> Result<()> {
        let range = KeyRange::prefix(keys::first_layout_prefix(kind, key));
        let clear = Step::Clear { range, limit: Some(PAGE_LEN), reverse: false };
        let mark = Step::Put { key: Bytes::from_static(SWEPT), value: Bytes::new(), expiry: Expiry::Never };
        let conditions = vec![Condition::ValueIs(key.clone(), kind.marker())];
        let transaction = Transaction { conditions, then: Vec::new(), otherwise: vec![clear, mark] };
        loop {
            let updated = self.node.caller.db.kv().update(WriteRequest::Transaction(transaction.clone()), None).await?;
            let results = coracle_level::Outcome::try_from(updated)?.results;
            if results.first() != Some(&StepResult::Removed(PAGE_LEN.into())) {
                return Ok(());
            }
            self.pause(PAUSE).await?;
        }
    }

    async fn tend_claims(self) {
        let mut has_worked = false;
        loop {
            sleep(if has_worked { PAUSE } else { TICK }).await;
            has_worked = self.is_leader()
                && self.settle().await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "failed to settle Redis collections");
                    false
                });
        }
    }

    /// Takes one step for each claim, so that a large collection does not hold up the others. Returns whether any step
    /// succeeded.
    async fn settle(&self) -> Result<bool> {
        let mut rest = KeyRange::prefix(CLAIMS);
        let mut has_worked = false;
        loop {
            let claims = self.page(&rest, CLAIMS_PER_STEP).await?;
            let Some(last) = claims.last() else { return Ok(has_worked) };
            rest.from = Bound::Excluded(last.clone());
            has_worked |= self.finish_each(&["!settle"], &claims, PAUSE).await? < claims.len();
        }
    }

    async fn tend_timers(self) {
        loop {
            sleep(TICK).await;
            if self.is_leader()
                && let Err(error) = self.follow_alarms().await
            {
                tracing::debug!(%error, "failed to purge expired hash fields");
            }
        }
    }

    /// Handles the alarms that have already expired, and then watches for further expiries for a while.
    async fn follow_alarms(&self) -> Result<()> {
        if self.page(&KeyRange::prefix(TIMERS), 1).await?.is_empty() {
            return Ok(());
        }
        let mut alarms = self.node.caller.db.watch(KeyRange::prefix(ALARMS)).await?.ready_chunks(PAGE_LEN as usize);
        let is_complete = self.check_timers().await?;
        let mut until = Instant::now() + if is_complete { TIMER_INTERVAL } else { RETRY_INTERVAL };
        let mut ticks = interval(TICK);
        while self.is_leader() && Instant::now() < until {
            let entries = tokio::select! {
                entries = alarms.next() => entries.ok_or(Error::Closed)?,
                _ = ticks.tick() => continue,
            };
            let mut keys = Vec::new();
            for entry in entries {
                let expired = entry?.changes.into_iter().filter(|change| matches!(change, Change::Expired { .. }));
                keys.extend(expired.map(|change| change.key().slice(ALARMS.len()..)));
            }
            if self.finish_each(&["!wake"], &keys, Duration::ZERO).await? > 0 {
                until = until.min(Instant::now() + RETRY_INTERVAL);
            }
        }
        Ok(())
    }

    /// Handles the timers whose alarm or key is gone. Returns whether none has failed.
    async fn check_timers(&self) -> Result<bool> {
        let mut is_complete = true;
        let mut rest = KeyRange::prefix(TIMERS);
        loop {
            let timers = self.page(&rest, PAGE_LEN).await?;
            let mut keys: Vec<Bytes> = timers.iter().map(|timer| timer.slice(TIMERS.len()..)).collect();
            let Some((first, last)) = keys.first().zip(timers.last()) else { return Ok(is_complete) };
            rest.from = Bound::Excluded(last.clone());
            let from = Bound::Included([ALARMS, first].concat().into());
            let alarms = self.page(&KeyRange { from, ..KeyRange::prefix(ALARMS) }, PAGE_LEN).await?;
            let armed: BTreeSet<&[u8]> = alarms.iter().map(|alarm| &alarm[ALARMS.len()..]).collect();
            let mut exists =
                self.node.caller.db.kv().contains_many(ReadAt::Stale, keys.clone()).await?.value.into_iter();
            keys.retain(|key| exists.next() != Some(true) || !armed.contains(&key[..]));
            is_complete &= self.finish_each(&["!wake"], &keys, Duration::ZERO).await? == 0;
            self.pause(Duration::ZERO).await?;
        }
    }

    /// Returns the first keys in a range. They may be stale, because the writes that follow check the state again.
    async fn page(&self, range: &KeyRange, limit: u32) -> Result<Vec<Bytes>> {
        let KeyRange { from, to } = range.clone();
        let scan = ScanSpec { from, to, reverse: false, limit, values: false };
        let page = self.node.caller.db.kv().page(ReadAt::Stale, scan).await?.value;
        Ok(page.entries.into_iter().map(|(key, _)| key).collect())
    }

    /// Like [`Sweeper::finish`], but a key that fails does not hold up the others. Returns the number of such keys.
    async fn finish_each(&self, command: &[&'static str], keys: &[Bytes], pause: Duration) -> Result<usize> {
        if self.finish(command, keys, pause).await.is_ok() {
            return Ok(0);
        }
        // One collection may be damaged, or need the space that the others will free.
        let mut failed = 0;
        for key in keys.chunks(1) {
            self.pause(Duration::ZERO).await?;
            let Err(error) = self.finish(command, key, pause).await else { continue };
            failed += 1;
            let mut warned_at = self.warned_at.lock();
            if self.is_leader() && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *warned_at = Some(Instant::now());
                tracing::warn!(%error, step = command[0], "background work on a Redis collection failed; retrying");
            }
        }
        Ok(failed)
    }

    /// Reruns an internal command from `command::maintenance` until it has finished all keys.
    async fn finish(&self, command: &[&'static str], mut keys: &[Bytes], pause: Duration) -> Result<()> {
        while !keys.is_empty() {
            let request = command.iter().copied().map(Bytes::from).chain(keys.iter().take(PAGE_LEN as usize).cloned());
            let invocation = Invocation { requests: vec![request.collect()], ..Invocation::default() };
            probes::SWEEPER_KEYS_SELECTED.widen();
            self.node.admit(ReadAt::Linearizable).await?;
            let reply = match self.node.caller.invoke(ReadAt::Linearizable, invocation).await? {
                Outcome::Replies { mut replies, .. } => replies.pop().unwrap_or_default(),
                Outcome::Aborted { .. } | Outcome::Blocked(..) => Bytes::new(),
            };
            let finished = reply.trim_ascii_end().strip_prefix(b":").and_then(number::integer);
            let rest = finished.and_then(|finished| keys.get(usize::try_from(finished).ok()?..));
            keys = rest.ok_or_else(|| Error::Rejected(reply.escape_ascii().to_string()))?;
            if !keys.is_empty() {
                self.pause(pause).await?;
            }
        }
        Ok(())
    }

    /// Lets other work run. Fails if this node no longer leads.
    async fn pause(&self, time: Duration) -> Result<()> {
        sleep(time).await;
        if self.is_leader() { Ok(()) } else { Err(Error::NotLeader { leader: None }) }
    }
}
