//! Estimates what entries and queries cost, so that a node keeps expensive ones off the thread that sends heartbeats.
//!
//! A request's size says little about its cost: a few bytes can count or delete a large range. An estimate only selects
//! the thread, and never changes a result.

use coracle_core::{ClusterFormat::V0_1_2, EntryBatch, EntryKind, LogTime};
use coracle_kv::{
    Condition, KeyRange, LeaseId, Ranked, RankingKeys, ReadRequest, Step, WriteRequest, history::Operand,
};
use coracle_storage::{Detail, ScanRange};

use super::{
    LevelMachine,
    collections::garbage,
    layout::{self, FIRST_SCAN_ROWS},
    unknown_variant,
};
use crate::command::{self, Outline, Query, decode_lookup, decode_query, decode_update};
use crate::layout::RangeRows;

/// Maximum work that counts as quick. One unit is roughly one row access.
const BUDGET: usize = 4096;
/// Cost to read a value of unknown size, or to start a scan.
const READ: usize = 16;
/// Number of request bytes per unit. The smallest operations take about this much.
const REQUEST_BYTES: usize = 32;
/// Number of copied bytes per unit.
const COPIED_BYTES: usize = 4096;
/// Maximum number of rows in a quick range. Checking a longer range would cost more than switching threads.
const RANGE_ROWS_MAX: usize = 64;

/// Running estimate. Its methods return `None` once the work is no longer quick.
pub(super) struct Estimate<'a> {
    machine: &'a LevelMachine,
    remaining: usize,
    /// Whether earlier work in the batch may have deleted a key that the store still contains.
    may_have_deleted: bool,
}

impl Estimate<'_> {
    pub(super) fn new(machine: &LevelMachine) -> Estimate<'_> {
        Estimate { machine, remaining: BUDGET, may_have_deleted: false }
    }

    pub(super) fn entries(&mut self, entries: &[EntryBatch]) -> Option<()> {
        let entries = || entries.iter().flat_map(EntryBatch::entries);
        // Skip decoding if the updates' sizes alone exceed the budget.
        let commands = entries().filter(|it| it.kind == EntryKind::Command).map(|it| bare_command(&it.data));
        let update_bytes: usize = commands.filter(|data| command::is_update(data)).map(<[u8]>::len).sum();
        self.remaining.checked_sub(update_bytes / REQUEST_BYTES)?;
        entries().try_for_each(|entry| match entry.kind {
            EntryKind::Command => self.command(bare_command(&entry.data)),
            _ if entry.is_light_time() => self.light_time(entry.log_time()?),
            // Any number of keys may have expired during an outage.
            _ if self.machine.expiry.outages.is_interrupted() => None,
            EntryKind::Noop if entry.data.is_empty() && self.machine.expiry.outages.origin().is_some() => None,
            _ => entry.log_time().map_or(Some(()), |time| self.time(time)),
        })
    }

    pub(super) fn query(&mut self, query: &[u8]) -> Option<()> {
        let (_, query) = command::split_user(query);
        if command::read_key(query).is_some() {
            return Some(());
        }
        self.charge(query.len() / REQUEST_BYTES)?;
        // A page has a size limit, but at a pinned revision it also skips any number of newer keys.
        if command::is_update(query) {
            return match decode_lookup(query) {
                Ok((Some(_), ReadRequest::Count(_) | ReadRequest::Open { .. })) => None,
                Ok((None, ReadRequest::Count(range))) => self.range(&range),
                Ok((_, ReadRequest::TimesToLive(keys) | ReadRequest::Deadlines(keys))) => {
                    self.charge(READ * keys.len())
                }
                Ok((_, ReadRequest::Lease(lease))) => self.lease(lease),
                Ok((_, ReadRequest::Range(query))) => {
                    (query.range.is_empty() || query.range.single_key().is_some()).then_some(())
                }
                Ok((_, ReadRequest::Events(query) | ReadRequest::ManyEvents { query, .. })) => {
                    let behind = self.machine.applied.0.saturating_sub(query.from.revision.0);
                    self.machine.past.history.span().and_then(|_| self.reads(behind))
                }
                Ok((_, ReadRequest::Leases { limit, .. })) => self.charge(limit as usize),
                Ok((None, ReadRequest::Open { .. }) | (_, ReadRequest::History)) | Err(_) => Some(()),
                _ => unknown_variant(),
            };
        }
        match decode_query(query) {
            Ok(Query::GetMany { keys, .. } | Query::ContainsMany { keys, .. }) => self.charge(READ * keys.len()),
            Ok(Query::Page { at: Some(_), .. }) => None,
            _ => Some(()),
        }
    }

    fn charge(&mut self, units: usize) -> Option<()> {
        self.remaining = self.remaining.checked_sub(units)?;
        Some(())
    }

    fn command(&mut self, data: &[u8]) -> Option<()> {
        if command::read_put(data).is_some() {
            return self.charge(1 + data.len() / COPIED_BYTES);
        }
        // Removing a user releases everything that it holds, and starting a comparison copies the tables.
        if command::is_user_command(data) || coracle_tables::comparison::is_comparison(data) {
            return None;
        }
        // An expiry visits every session.
        if coracle_tables::session::ReplyExpiry::decode(data).is_some() {
            return None;
        }
        self.charge(1 + data.len() / REQUEST_BYTES)?;
        if !command::is_update(data) {
            self.may_have_deleted = true;
            return Some(());
        }
        match command::outline(data) {
            Some(Outline::Effects { writes, key_bytes, expected }) => return self.effects(writes, key_bytes, expected),
            Some(Outline::Signal) => return Some(()),
            None => {}
        }
        match decode_update(data) {
            Ok((WriteRequest::Transaction(transaction), _)) => {
                self.conditions(&transaction.conditions)?;
                transaction.then.iter().chain(&transaction.otherwise).try_for_each(|step| self.step(step))
            }
            Ok((WriteRequest::Effects(effects), _)) => {
                self.conditions(&effects.conditions)?;
                let key_bytes = effects.writes.iter().map(|(key, _)| key.len()).sum();
                self.effects(effects.writes.len(), key_bytes, effects.expected.len())
            }
            Ok((WriteRequest::Revoke(lease), _)) => {
                self.may_have_deleted = true;
                self.lease(lease)
            }
            // A renewal checks the owner's roles for each key, unless the result is cached.
            Ok((WriteRequest::KeepAlive(leases), _)) => leases.into_iter().try_for_each(|id| {
                let lease = self.machine.expiry.leases.live(id.0, LogTime::ZERO);
                self.charge(lease.filter(|it| it.owner.is_some() && it.is_writable.is_none()).map_or(0, |it| it.keys))
            }),
            _ => Some(()),
        }
    }

    fn conditions(&mut self, conditions: &[Condition]) -> Option<()> {
        conditions.iter().try_for_each(|condition| match condition {
            // It may search the leased keys, whatever the range's size.
            Condition::Compare(range, _, Operand::Lease(_)) if range.single_key().is_none() => None,
            Condition::Unchanged(range, _) | Condition::Compare(range, ..) if range.single_key().is_none() => {
                self.range(range)
            }
            _ => Some(()),
        })
    }

    fn effects(&mut self, writes: usize, key_bytes: usize, expected: usize) -> Option<()> {
        self.may_have_deleted = true;
        self.charge(writes.saturating_add(key_bytes / COPIED_BYTES).saturating_add(expected))
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn step(&mut self, step: &Step) -> Option<()> {
        let only_adds = matches!(
            step,
            Step::Get(_) | Step::Put { .. } | Step::Increment(..) | Step::TryIncrement(..) | Step::Push { .. }
        );
        self.may_have_deleted |= !only_adds && !matches!(step, Step::Create { .. });
        match step {
            Step::Put { .. } | Step::Delete(_) | Step::Increment(..) | Step::TryIncrement(..) => Some(()),
            Step::Get(_) | Step::Expire { .. } | Step::Push { .. } | Step::Rank { .. } | Step::DeleteEmpty { .. } => {
                self.charge(READ)
            }
            Step::Rewrite { .. } => self.charge(READ),
            Step::If { conditions, .. } => self.conditions(conditions),
            Step::Range(query) if query.range.is_empty() || query.range.single_key().is_some() => self.charge(READ),
            Step::Range(query) => self.range(&query.range).filter(|()| query.revision.is_none()),
            Step::Clear { limit: Some(limit), .. } if *limit as usize <= RANGE_ROWS_MAX => self.reads(*limit),
            Step::Clear { range, .. } => self.range(range),
            // The step clears leftover elements only if the collection is absent.
            Step::Create { key, .. } if !self.may_have_deleted && self.exists(key) => self.charge(READ),
            Step::Create { elements, .. } => self.range(elements),
            // Pops count from the ends. Other trims can remove a whole list.
            Step::Trim { first: first @ 0.., last: last @ ..0, .. } => self.reads(first.saturating_sub(*last)),
            Step::Trim { .. } => None,
            Step::Unrank { ranking, members, .. } => match *members {
                Ranked::Ranks(0.., last @ 0..) => self.reads(last.saturating_add(1)),
                Ranked::Ranks(first @ ..0, ..0) => self.reads(first.saturating_neg()),
                Ranked::Ranks(..) => self.range(&KeyRange::prefix(ranking)),
                Ranked::Scores(from, to) => self.range(&RankingKeys(ranking).entries(from, to)),
            },
            _ => unknown_variant(),
        }
    }

    fn reads(&mut self, count: impl TryInto<usize>) -> Option<()> {
        self.charge(count.try_into().ok()?.max(1).checked_mul(READ)?)
    }

    fn exists(&self, key: &[u8]) -> bool {
        let mut exists = false;
        self.machine.kv.inspect(&layout::data_key(key), Detail::Start, &mut |value| exists = value.is_some()).is_ok()
            && exists
    }

    fn lease(&mut self, lease: LeaseId) -> Option<()> {
        self.charge(self.machine.expiry.leases.live(lease.0, LogTime::ZERO).map_or(0, |lease| lease.keys))
    }

    /// Charges for the keys and leases that expire at `time`, and for garbage collection.
    fn time(&mut self, time: LogTime) -> Option<()> {
        if self.machine.is_counting() || !self.machine.garbage.is_empty() || !self.machine.past.hidden.is_empty() {
            return None;
        }
        // Any earlier work in the batch, even a put, may have removed a large collection.
        if self.machine.format >= V0_1_2 && self.remaining < BUDGET {
            self.charge(garbage::STEP as usize)?;
        }
        self.expiry(time)
    }

    fn light_time(&mut self, time: LogTime) -> Option<()> {
        if self.machine.expiry.has_light_work(time) { self.expiry(time) } else { Some(()) }
    }

    fn expiry(&mut self, time: LogTime) -> Option<()> {
        let expiry = &self.machine.expiry;
        let time = time.max(expiry.time());
        if expiry.next_deadline().is_none_or(|next| next > time) {
            return Some(());
        }
        self.may_have_deleted = true;
        expiry.leases.expired(time).try_for_each(|(_, keys)| self.charge(1 + keys))?;
        expiry.due_rows(time).map_or(Some(()), |rows| self.rows(rows))
    }

    fn range(&mut self, range: &KeyRange) -> Option<()> {
        self.rows(range.data(false))
    }

    fn rows(&mut self, range: ScanRange) -> Option<()> {
        self.charge(READ)?;
        let mut seen = 0;
        let mut is_quick = true;
        let kv = &*self.machine.kv;
        let visited = layout::visit(kv, range, FIRST_SCAN_ROWS, |key, value| {
            seen += 1;
            is_quick = seen <= RANGE_ROWS_MAX && self.charge(1 + (key.len() + value.len()) / COPIED_BYTES).is_some();
            Ok(is_quick)
        });
        // A storage error is left for the real access to report.
        visited.ok().filter(|()| is_quick)
    }
}

/// Strips a command's ordering and user prefixes.
fn bare_command(data: &[u8]) -> &[u8] {
    command::split_user(command::split_previous(data).1).1
}

#[cfg(test)]
mod tests;
