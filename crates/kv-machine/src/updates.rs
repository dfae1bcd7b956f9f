//! Executes updates: conditional transactions, leases and replicated pins.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::ClusterFormat::{V0_1_2, V0_1_4, V0_2_0};
use coracle_kv::{
    Condition, Error, KeyRange, LeaseId, Limits, Outcome, Revision, Step, StepResult, WriteRequest, WriteResponse,
    history::{KEY_NOT_FOUND, LEASE_EXISTS},
    limits::within,
    procedure::Notice,
};
use coracle_storage::Result;
use coracle_tables::encoding::MESSAGE_BYTES_MAX;

use super::{
    LevelMachine,
    collections::first_layout,
    commit::Cause,
    expiry::{EXPIRED_STEP, Expiry},
    head::{StoredValue, ValueHead},
    layout,
    transaction::{Changes, Failure, Fallible, Transaction},
    unknown_variant,
};
use crate::internal::probes;

/// Maximum number of keys that a transaction's conditions read in ranges.
pub(super) const CHECKED_KEYS_MAX: usize = 100_000;
/// Maximum number of keys that a transaction clears, apart from the ranges that it hides.
pub(super) const CLEARED_KEYS_MAX: usize = 100_000;

/// Work done by a transaction's steps so far, checked against its limits.
#[derive(Default)]
pub(crate) struct Totals {
    cleared_keys: usize,
    returned_bytes: usize,
    member_bytes: usize,
    /// The keys that range steps and nested conditions have read.
    checked: Checked,
    past_ranges: usize,
    /// The number of results before the current step.
    pub(super) results: usize,
}

impl Totals {
    /// Counts a range step at a past revision. It also scans the range's history, whose size differs between replicas.
    pub(super) fn add_past_range(&mut self) -> coracle_kv::Result<()> {
        const PAST_RANGES_MAX: usize = 16;
        self.past_ranges += 1;
        within("past_ranges_max", PAST_RANGES_MAX, self.past_ranges)
    }

    /// Returns how many more keys the steps may read in ranges.
    pub(super) fn check_room(&self) -> usize {
        CHECKED_KEYS_MAX.saturating_sub(self.checked.keys)
    }

    pub(super) fn add_checked(&mut self, keys: usize) -> coracle_kv::Result<()> {
        self.checked.keys += keys;
        within("checked_keys_max", CHECKED_KEYS_MAX, self.checked.keys)
    }

    /// Returns how many more keys the transaction may clear.
    pub(super) fn clear_room(&self) -> usize {
        CLEARED_KEYS_MAX - self.cleared_keys
    }

    pub(super) fn add_cleared(&mut self, keys: usize) -> coracle_kv::Result<()> {
        self.cleared_keys = self.cleared_keys.saturating_add(keys);
        within("cleared_keys_max", CLEARED_KEYS_MAX, self.cleared_keys)
    }

    pub(super) fn add_returned(&mut self, bytes: usize) -> coracle_kv::Result<()> {
        self.returned_bytes += bytes;
        within("answer_bytes_max", Limits::CEILING.answer_bytes_max, self.returned_bytes)
    }

    /// Counts the ranking members in a step's result, which a reply must have room for beside the values.
    fn add_returned_members(&mut self, result: &StepResult) -> coracle_kv::Result<()> {
        /// Encoded size of a member's score and of its name's length.
        const MEMBER_BYTES: usize = 16;
        if let StepResult::Members(members) = result {
            self.member_bytes += members.iter().map(|(name, _)| MEMBER_BYTES + name.len()).sum::<usize>();
        }
        within("answer_bytes_max", MESSAGE_BYTES_MAX, self.member_bytes + self.returned_bytes)
    }

    /// Counts a value, and returns it as a step result.
    fn value(&mut self, found: Option<StoredValue>) -> coracle_kv::Result<StepResult> {
        self.add_returned(found.as_ref().map_or(0, |found| found.value.len()))?;
        Ok(StepResult::Value(found.map(Into::into)))
    }
}

/// Keys that a transaction's conditions have read.
#[derive(Default)]
struct Checked {
    /// Number of keys read in ranges.
    keys: usize,
    /// The first keys that must be unchanged, but have expired and are not deleted yet.
    expired: Vec<Bytes>,
}

impl Checked {
    /// Returns whether a stored key was last written at or before `revision`, and records it if it has expired.
    fn is_unchanged(&mut self, key: &[u8], head: ValueHead, revision: Revision, expiry: &Expiry) -> bool {
        if head.is_expired(expiry.expired_at()) && self.expired.len() < EXPIRED_STEP {
            self.expired.push(Bytes::copy_from_slice(key));
        }
        !probes::KEY_WRITTEN_SINCE_READ.finds(head.modified > revision)
    }
}

impl LevelMachine {
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn update(&mut self, index: u64, update: &WriteRequest) -> Fallible<WriteResponse> {
        if self.format >= V0_2_0 {
            Limits::CEILING.check_update(update)?;
        } else {
            Limits::CEILING.check_update_within(update, coracle_kv::limits::LEASE_TTL_MAX)?;
        }
        self.check_owners(update)?;
        Ok(match update {
            WriteRequest::Transaction(transaction) => {
                WriteResponse::Transaction(self.transact_conditionally(index, transaction)?)
            }
            WriteRequest::Grant(ttl) | WriteRequest::GrantWithId(LeaseId(0), ttl) => self.grant(index, None, *ttl)?,
            WriteRequest::GrantWithId(id, ttl) => self.grant(index, Some(id.0), *ttl)?,
            WriteRequest::History(command) => {
                self.past.change_history(index, *command, &mut self.batch)?;
                WriteResponse::History(self.past.history.status())
            }
            WriteRequest::KeepAlive(leases) => {
                WriteResponse::KeptAlive(leases.iter().map(|lease| self.keep_alive(*lease)).collect::<Result<_>>()?)
            }
            WriteRequest::Revoke(lease) => WriteResponse::Revoked(self.revoke(index, *lease)? as u64),
            WriteRequest::Pin { hold, revision } => {
                WriteResponse::Pinned(self.pin_replicated(index, *hold, *revision)?)
            }
            WriteRequest::Unpin(revision) => {
                self.past.pins.unpin(revision.0, &mut self.batch);
                WriteResponse::Unpinned
            }
            WriteRequest::Effects(effects) => self.apply_effects(index, effects)?,
            WriteRequest::Signal(data) => {
                self.procedures.notify(|| Notice::Signal { author: self.author, data: data.clone() });
                WriteResponse::Signaled
            }
            _ => unknown_variant(),
        })
    }

    /// Returns whether an update reads row ranges, which requires all earlier entries to be in the store.
    pub(super) fn reads_ranges(&self, update: &WriteRequest) -> bool {
        match update {
            WriteRequest::Transaction(transaction) => {
                let mut steps = transaction.then.iter().chain(&transaction.otherwise);
                let is_range = |step: &Step| {
                    if let Step::Range(query) = step {
                        return !query.range.is_empty()
                            && (query.revision.is_some() || query.range.single_key().is_none());
                    }
                    let is_of_collection = matches!(step, Step::Create { .. } | Step::DeleteEmpty { .. });
                    is_of_collection || matches!(step, Step::Clear { .. } | Step::Trim { .. } | Step::Unrank { .. })
                };
                steps.any(is_range) || transaction.all_conditions().any(reads_range)
            }
            WriteRequest::Effects(effects) => effects.conditions.iter().any(reads_range),
            update => matches!(update, WriteRequest::Revoke(_)) || self.renewal_reads_keys(update),
        }
    }

    fn grant(&mut self, index: u64, chosen: Option<u64>, ttl: Duration) -> coracle_kv::Result<WriteResponse> {
        let deadline = self.expiry.deadline(ttl);
        let leases = &mut self.expiry.leases;
        // If a client has already chosen this index as an ID, vary the top byte, since later entries need the next IDs.
        let mut candidates = (0..128).map(|attempt| index ^ (attempt << 56));
        let id = chosen.or_else(|| candidates.find(|id| !leases.contains(*id))).filter(|id| !leases.contains(*id));
        let id = id.ok_or_else(|| Error::Rejected(LEASE_EXISTS.to_owned()))?;
        leases.add((id, id != index), ttl, deadline, self.actor, &mut self.batch)?;
        Ok(WriteResponse::Granted(LeaseId(id)))
    }

    fn pin_replicated(
        &mut self,
        index: u64,
        hold: Duration,
        revision: Option<Revision>,
    ) -> coracle_kv::Result<Revision> {
        let revision = match revision {
            None => Revision(index),
            Some(revision) if self.past.pins.is_replicated(revision.0) => revision,
            Some(revision) => return Err(Error::SnapshotGone(revision)),
        };
        self.past.pins.pin_until(revision.0, self.expiry.deadline(hold), self.actor, &mut self.batch)?;
        self.past.is_any_pinned = true;
        Ok(revision)
    }

    fn transact_conditionally(&mut self, index: u64, transaction: &coracle_kv::Transaction) -> Fallible<Outcome> {
        if self.format >= V0_1_2 {
            first_layout::check(transaction.then.iter().chain(&transaction.otherwise), self.format)?;
        }
        let (held, expired) = self.check_conditions(&transaction.conditions)?;
        let steps = if held { &transaction.then } else { &transaction.otherwise };
        let clears = steps.iter().any(|step| {
            matches!(step, Step::Clear { .. } | Step::Create { .. } | Step::Trim { .. } | Step::Unrank { .. })
        });
        let cause = if clears { Cause::Ranges } else { Cause::Steps };
        let (results, revision) = self.transact(index, cause, |machine, transaction| {
            expired.iter().try_for_each(|key| transaction.delete(key).map(drop))?;
            let mut results = machine.run_steps(index, transaction, steps)?;
            if transaction.hidden().next().is_some() {
                // A count is not metered, so a transaction must not be able to repeat it by failing afterwards.
                machine.check_changes(transaction.changes())?;
                transaction.count_hidden(&machine.past.blocks, &mut results)?;
            }
            Ok(results)
        })?;
        Ok(Outcome { revision, held, results })
    }

    /// Calls `run` with a new transaction, and commits it unless that fails or exceeds a limit. Returns the result,
    /// and the entry's revision, or the previous one if no key has changed.
    pub(super) fn transact<T>(
        &mut self,
        index: u64,
        cause: Cause,
        run: impl FnOnce(&LevelMachine, &mut Transaction<'_>) -> Fallible<T>,
    ) -> Fallible<(T, Revision)> {
        let mut transaction = Transaction::new(self.values(), Revision(index), self.expiry.expired_at());
        let result = run(self, &mut transaction)?;
        let changes = transaction.into_changes();
        self.check_changes(&changes)?;
        let is_changed = self.commit(index, changes, cause)?;
        Ok((result, Revision(if is_changed { index } else { index - 1 })))
    }

    fn check_changes(&self, changes: &Changes) -> coracle_kv::Result<()> {
        // Pins also cause copies, but they differ between replicas.
        let copied =
            changes.iter().filter(|(_, change)| change.after.is_some()).filter_map(|(_, change)| change.before);
        self.meter.check_with(if self.past.history.is_enabled() { copied.map(|it| it.value_len).sum() } else { 0 })?;
        // Plain writes and effects always pass: they attach no lease, and add expiring keys only without a limit.
        self.expiry.check_room(changes)?;
        self.size.check(changes)
    }

    /// Returns whether all conditions hold, and the expired keys that the entry must delete.
    ///
    /// The client may have read an expired key before its deadline. Deleting it now lets the retry succeed.
    pub(super) fn check_conditions(&self, conditions: &[Condition]) -> Fallible<(bool, Vec<Bytes>)> {
        let mut checked = Checked::default();
        for condition in conditions {
            if !self.holds(condition, &mut checked)? {
                return Ok((false, checked.expired));
            }
        }
        Ok((checked.expired.is_empty(), checked.expired))
    }

    /// Returns whether a condition holds. Adds the keys that it reads to `checked`.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn holds(&self, condition: &Condition, checked: &mut Checked) -> Fallible<bool> {
        let modified = |key: &Bytes| self.current(key, false, |found| found.map(|(head, _)| head.modified));
        let holds = match condition {
            Condition::Exists(key) => modified(key)?.is_some(),
            Condition::Absent(key) => modified(key)?.is_none(),
            Condition::RevisionIs(key, revision) => modified(key)? == Some(*revision),
            Condition::ValueIs(key, value) => {
                self.current(key, true, |found| found.is_some_and(|(_, it)| it == &value[..]))?
            }
            Condition::Compare(range, relation, operand) => {
                self.compare_keys((range, *relation, operand), &mut checked.keys)?
            }
            Condition::Unchanged(range, revision) => {
                self.meter.add_comparisons(self.past.deletions.count_after(revision.0));
                !probes::KEY_DELETED_SINCE_READ.finds(!self.past.deletions.is_none_after(revision.0, range))
                    && match range.single_key() {
                        Some(key) => self
                            .stored(key)?
                            .is_none_or(|head| checked.is_unchanged(key, head, *revision, &self.expiry)),
                        None => self.is_none_written_after(*revision, range, checked)?,
                    }
            }
            _ => unknown_variant(),
        };
        self.meter.check()?;
        Ok(holds)
    }

    /// Calls `inspect` with a key's current header and value. Without `values`, the value may be cut off.
    pub(super) fn current<T>(
        &self,
        key: &[u8],
        values: bool,
        inspect: impl FnOnce(Option<(ValueHead, &[u8])>) -> T,
    ) -> Result<T> {
        let expired_at = self.expiry.expired_at();
        self.values()
            .inspect(&layout::lookup_key(key), values, |it| inspect(it.filter(|it| !it.0.is_expired(expired_at))))
    }

    /// Returns a key's header, even if the key has expired and is not deleted yet.
    pub(super) fn stored(&self, key: &[u8]) -> Result<Option<ValueHead>> {
        self.values().head(&layout::lookup_key(key))
    }

    fn is_none_written_after(&self, revision: Revision, range: &KeyRange, checked: &mut Checked) -> Fallible<bool> {
        let mut is_unchanged = true;
        self.values().visit((range, false), 1, false, |row, head, _| {
            checked.keys += 1;
            is_unchanged = checked.is_unchanged(layout::user_key(row), head, revision, &self.expiry);
            is_unchanged && checked.keys <= CHECKED_KEYS_MAX
        })?;
        within("checked_keys_max", CHECKED_KEYS_MAX, checked.keys)?;
        Ok(is_unchanged)
    }

    /// Executes steps in a transaction, and returns their results.
    pub(super) fn run_steps(
        &self,
        index: u64,
        transaction: &mut Transaction<'_>,
        steps: &[Step],
    ) -> Fallible<Vec<StepResult>> {
        let mut results = Vec::with_capacity(steps.len());
        let mut totals = Totals::default();
        // Elements that belong to no collection, because the last `Create` found a different value.
        let mut protected: Option<&KeyRange> = None;
        // For each nested transaction whose first branch is running, the positions at which its two branches end.
        let mut next = 0;
        let mut branches = Vec::new();
        loop {
            while let Some((_, end)) = branches.pop_if(|(middle, _)| next >= *middle) {
                next = next.max(end);
            }
            let Some(step) = steps.get(next) else { break };
            next += 1;
            if protected.is_some_and(|elements| step.written_key().is_some_and(|key| elements.contains(key))) {
                results.push(StepResult::Done);
                continue;
            }
            totals.results = results.len();
            let result = self.run_step(index, transaction, step, &mut totals)?;
            self.meter.check()?;
            if self.format >= V0_1_4 {
                totals.add_returned_members(&result)?;
            }
            if let Step::If { then, otherwise, .. } = step {
                let middle = next.saturating_add(*then as usize);
                match result {
                    StepResult::Branch(true) => branches.push((middle, middle.saturating_add(*otherwise as usize))),
                    _ => next = middle,
                }
            }
            if let (Step::Create { value, elements, .. }, StepResult::Value(before)) = (step, &result) {
                protected = before.as_ref().filter(|before| before.value != *value).map(|_| elements);
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Changes a key's expiry. Returns whether the key exists.
    pub(super) fn set_expiry(
        &self,
        transaction: &mut Transaction<'_>,
        key: &[u8],
        expiry: coracle_kv::Expiry,
    ) -> Fallible<bool> {
        let Some(found) = transaction.get(key)? else { return Ok(false) };
        let expiry = self.expiry.key_expiry(expiry, || Ok(found.head.expiry))?;
        if expiry != found.head.expiry {
            transaction.put(key, &found.value, expiry)?;
        }
        Ok(true)
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn run_step(
        &self,
        index: u64,
        transaction: &mut Transaction<'_>,
        step: &Step,
        totals: &mut Totals,
    ) -> Fallible<StepResult> {
        Ok(match step {
            Step::Get(key) => totals.value(transaction.get(key)?)?,
            Step::Put { key, value, expiry } => {
                let expiry = self.expiry.key_expiry(*expiry, || transaction.expiry(key))?;
                transaction.put(key, value, expiry)?;
                StepResult::Done
            }
            Step::Delete(key) => StepResult::Removed(u64::from(transaction.delete(key)?)),
            Step::Increment(key, by) => StepResult::Integer(transaction.increment(key, *by)?),
            Step::TryIncrement(key, by) => match transaction.increment(key, *by) {
                Err(Failure::Rejected(_)) => totals.value(transaction.get(key)?)?,
                sum => StepResult::Integer(sum?),
            },
            Step::Clear { range, limit, reverse } => self.clear_step(transaction, (range, *reverse), *limit, totals)?,
            Step::Expire { key, expiry } => StepResult::Found(self.set_expiry(transaction, key, *expiry)?),
            Step::Create { key, value, elements } => {
                let before = transaction.create(key, value, elements, totals)?;
                totals.value(before)?
            }
            Step::DeleteEmpty { key, value, elements } => {
                let is_collection = transaction.get(key)?.is_some_and(|found| found.value == *value);
                let is_removed =
                    is_collection && transaction.rows(elements, 1, false)?.is_empty() && transaction.delete(key)?;
                StepResult::Removed(u64::from(is_removed))
            }
            Step::Push { list, value, front } => StepResult::Integer(transaction.push(list, value, *front)?),
            Step::Trim { list, first, last, values } => transaction.trim(list, (*first, *last), *values, totals)?,
            Step::Rank { ranking, name, score } => {
                StepResult::Value(transaction.rank(ranking, name, *score)?.map(Into::into))
            }
            Step::Unrank { ranking, members, values } => transaction.unrank(ranking, *members, *values, totals)?,
            Step::Range(query) => StepResult::Range(self.range_step(index, transaction, query, totals)?),
            Step::Rewrite { key, value, expiry } => {
                let found = transaction.get(key)?.ok_or_else(|| Error::Rejected(KEY_NOT_FOUND.to_owned()))?;
                let expiry = self.expiry.key_expiry(*expiry, || Ok(found.head.expiry))?;
                transaction.put(key, value.as_ref().unwrap_or(&found.value), expiry)?;
                StepResult::Done
            }
            Step::If { conditions, .. } => {
                let holds = |held: bool, it| Ok::<_, Failure>(held && self.holds(it, &mut totals.checked)?);
                StepResult::Branch(conditions.iter().try_fold(true, holds)? && totals.checked.expired.is_empty())
            }
            _ => unknown_variant(),
        })
    }
}

fn reads_range(condition: &Condition) -> bool {
    matches!(condition, Condition::Unchanged(range, _) | Condition::Compare(range, ..) if range.single_key().is_none())
}
