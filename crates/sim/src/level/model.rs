//! Simple model of the key-value store. It replays the committed log by the rules of `docs/guides/key-value.md` and of
//! C22 and C27, and remembers every version of every key.

mod history;
mod procedures;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    fmt,
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Entry, EntryKind, LogTime, Membership};
use coracle_level::{
    Change, Condition, Error, Expiry, KeyRange, LeaseId, Outcome, Result, Revision, Step, StepResult, Transaction,
    Value, Versioned,
    handle::Committed,
    history::LEASE_EXISTS,
    machine::{
        LevelMachine,
        wire::{
            Command, CommandReply, Op, Query, QueryReply, Txn, decode_command, decode_query, decode_reply,
            decode_update, decode_updated,
        },
    },
    store::{IdempotencyKey, ScanPage, ScanSpec, SessionId, WriteRequest, WriteResponse},
};

use self::history::without_estimates;
use crate::{Counts, linearizability::integer};

/// First cluster format with updates, expiry, pins and watches.
const UPDATES: u32 = 3;
/// First cluster format with history.
const HISTORY: u32 = 9;
/// First cluster format with a time resolution of 5 ms.
const FINE_TIME: u32 = 19;
/// Number of later deletions up to which `Condition::Unchanged` can hold.
const DELETIONS_MAX: usize = 10_000;

/// State of the store at every index of the log.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// Versions of each key with their revisions. `None` stands for an absent key.
    keys: BTreeMap<Bytes, Vec<(u64, Option<Stored>)>>,
    /// Changes in the order of their keys, by revision.
    changes: BTreeMap<u64, Vec<Change>>,
    /// Revision of each deletion.
    deletions: Vec<u64>,
    /// Replayed entries, beginning with index 1.
    log: Vec<Replayed>,
    /// Index from which on the cluster has a format with updates.
    updates_since: Option<u64>,
    format: u32,
    leases: BTreeMap<LeaseId, Deadline>,
    pins: BTreeMap<u64, Pin>,
    sessions: BTreeMap<SessionId, Session>,
    /// Rows and versions of the heads that were removed since the last time entry.
    ended: Vec<(Bytes, u64)>,
    /// The oldest readable revision from each index on, or `None` while history is disabled.
    floors: BTreeMap<u64, Option<u64>>,
    /// Revisions that changed a key, including garbage collection.
    revisions: BTreeSet<u64>,
    pub(super) milestones: Counts,
}

#[derive(Clone, Debug)]
pub(super) struct Stored {
    value: Value,
    ends: Ends,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ends {
    Never,
    At(LogTime),
    WithLease(LeaseId),
}

/// Deadline of a lease, which its time to live extends.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    ttl: Duration,
    at: LogTime,
}

#[derive(Clone, Copy, Debug)]
struct Pin {
    deadline: LogTime,
    /// Index of the entry that ended the pin.
    ended: Option<u64>,
}

#[derive(Debug, Default)]
struct Session {
    floor: u64,
    /// Index of the entry that executed each write.
    executed: BTreeMap<u64, u64>,
}

/// Log entry after its replay.
#[derive(Debug)]
struct Replayed {
    /// Time of the log at the entry.
    time: LogTime,
    /// `None` if the entry is no command.
    reply: Option<Reply>,
}

/// Reply to a command.
#[derive(Clone, Debug)]
struct Reply {
    expected: Expected,
    /// Index of the entry that executed the command. A repeated command has the reply of an earlier entry.
    executed: u64,
    /// Encoded reply of the first replica. All others have to return the same bytes.
    seen: Option<Bytes>,
}

#[derive(Clone, Debug)]
enum Expected {
    Command(Result<CommandReply>),
    Update(Result<WriteResponse>),
    /// A command of a replica comparison, which changes no key. Its reply only has to be the same on all replicas.
    Comparison,
}

/// New values of the keys that an entry changes, or `None` for a deleted key.
pub(super) type Draft = BTreeMap<Bytes, Option<Stored>>;

impl Model {
    /// Returns the last index of the log.
    pub(super) fn newest(&self) -> u64 {
        self.log.len() as u64
    }

    /// Returns the time of the log at an index, or the newest one.
    pub(super) fn time_at(&self, index: u64) -> LogTime {
        let entries = &self.log[..self.log.len().min(index as usize)];
        entries.last().map_or(LogTime::ZERO, |entry| entry.time)
    }

    /// Returns the index from which on the cluster has updates and watches.
    pub(super) fn updates_since(&self) -> Option<u64> {
        self.updates_since
    }

    /// Returns whether the cluster format has history, comparisons and range steps.
    pub(super) fn supports_history(&self) -> bool {
        self.format >= HISTORY
    }

    /// Returns the newest value of a key.
    pub(super) fn value(&self, key: &Bytes) -> Option<&Value> {
        self.keys.get(key)?.last()?.1.as_ref().map(|stored| &stored.value)
    }

    /// Returns the revisions that are pinned on a replica that has applied the log up to `applied`.
    pub(super) fn pinned(&self, applied: u64) -> impl Iterator<Item = Revision> {
        let pins = self.pins.range(..=applied);
        pins.filter(move |(_, pin)| pin.ended.is_none_or(|ended| applied < ended)).map(|(pinned, _)| Revision(*pinned))
    }

    /// Returns the first changes after a revision, up to another one, in a range of keys.
    pub(super) fn next_changes(&self, range: &KeyRange, after: u64, to: u64) -> Option<(Revision, Vec<Change>)> {
        let in_range = |changes: &Vec<Change>| {
            changes.iter().filter(|change| range.contains(change.key())).cloned().collect::<Vec<Change>>()
        };
        let later = self.changes.range(after + 1..).take_while(|(revision, _)| **revision <= to);
        let mut affected = later.map(|(revision, changes)| (Revision(*revision), in_range(changes)));
        affected.find(|(_, changes)| !changes.is_empty())
    }

    /// Replays the entry after the newest one.
    pub(super) fn replay(&mut self, entry: &Entry) {
        let index = self.newest() + 1;
        let mut replayed = Replayed { time: self.time_at(index - 1), reply: None };
        match entry.kind {
            EntryKind::Command => replayed.reply = Some(self.command(index, &entry.data)),
            EntryKind::Membership => {
                self.format = Membership::decode(entry.data.clone()).map_or(1, |membership| membership.format);
                if self.format >= UPDATES {
                    self.updates_since.get_or_insert(index);
                }
            }
            EntryKind::Noop => {
                if let Some(time) = entry.log_time().filter(|_| self.updates_since.is_some()) {
                    replayed.time = replayed.time.max(time);
                    let ended =
                        if entry.is_light_time() { Default::default() } else { std::mem::take(&mut self.ended) };
                    self.expire(index, replayed.time);
                    self.collect(index, ended);
                }
            }
        }
        self.log.push(replayed);
    }

    /// Deletes the keys that have expired, and ends such leases and pins.
    fn expire(&mut self, index: u64, now: LogTime) {
        self.leases.retain(|_, lease| lease.at > now);
        for pin in self.pins.values_mut().filter(|pin| pin.deadline <= now) {
            pin.ended.get_or_insert(index);
        }
        let leases = &self.leases;
        let is_due = |ends| match ends {
            Ends::Never => false,
            Ends::At(deadline) => deadline <= now,
            Ends::WithLease(lease) => !leases.contains_key(&lease),
        };
        let due = self.delete_if(is_due);
        self.commit(index, due, true);
    }

    /// Returns the deletion of all keys that end in a certain way.
    fn delete_if(&self, is_due: impl Fn(Ends) -> bool) -> Draft {
        let newest = self.keys.iter().filter_map(|(key, versions)| Some((key, versions.last()?.1.as_ref()?)));
        newest.filter(|(_, stored)| is_due(stored.ends)).map(|(key, _)| (key.clone(), None)).collect()
    }

    /// Adds the changes of an entry. Returns whether there are any.
    fn commit(&mut self, index: u64, draft: Draft, is_expiry: bool) -> bool {
        let mut changes = Vec::new();
        for (key, stored) in draft {
            changes.push(match &stored {
                Some(stored) => Change::Put { key: key.clone(), value: stored.value.clone() },
                // A key that was absent before the entry, and is so after it, has not changed.
                None if self.value(&key).is_none() => continue,
                None if is_expiry => Change::Expired { key: key.clone() },
                None => Change::Deleted { key: key.clone() },
            });
            if stored.is_none() && self.updates_since.is_some() {
                self.deletions.push(index);
            }
            self.end_collection(&key, stored.as_ref().map(|stored| &stored.value));
            self.keys.entry(key).or_default().push((index, stored));
        }
        let is_changed = !changes.is_empty();
        if is_changed {
            self.changes.insert(index, changes);
            self.revisions.insert(index);
        }
        is_changed
    }

    fn command(&mut self, index: u64, data: &[u8]) -> Reply {
        let reply = |expected| Reply { expected, executed: index, seen: None };
        let (update, once, is_plain) = match decode_command(data) {
            Ok(Command::Txn { txn, once }) => {
                (WriteRequest::Transaction(Transaction { then: steps(txn), ..Transaction::default() }), once, true)
            }
            Ok(Command::OpenSession { .. }) => {
                self.sessions.insert(SessionId(index), Session::default());
                return reply(Expected::Command(Ok(CommandReply::SessionOpened(SessionId(index)))));
            }
            Ok(Command::CloseSession { session }) => {
                self.sessions.remove(&session);
                return reply(Expected::Command(Ok(CommandReply::SessionClosed)));
            }
            Err(error) => match decode_update(data) {
                Ok(_) if self.updates_since.is_none() => {
                    return reply(Expected::Update(Err(Error::Unsupported(String::new()))));
                }
                Ok((update, once)) => (update, once, false),
                Err(_) if LevelMachine::is_command(data) => return reply(Expected::Comparison),
                Err(_) => return reply(Expected::Command(Err(error))),
            },
        };
        let updated = match once.map_or(Ok(index), |once| self.admit(index, once)) {
            Ok(executed) if executed == index => self.update(index, update),
            Ok(earlier) => {
                let repeated = self.log.get(earlier as usize - 1).and_then(|entry| entry.reply.clone());
                return repeated.unwrap_or_else(|| unreachable!("the entry at {earlier} has executed a command"));
            }
            Err(error) => Err(error),
        };
        if let (Ok(WriteResponse::Conflict(_)), Some(once)) = (&updated, once) {
            self.sessions.entry(once.session).and_modify(|session| _ = session.executed.remove(&once.sequence));
        }
        reply(if is_plain {
            Expected::Command(updated.map(|it| committed(index, it)))
        } else {
            Expected::Update(updated)
        })
    }

    /// Returns the index of the entry that executes a write of a session: `index`, or that of an earlier attempt.
    fn admit(&mut self, index: u64, once: IdempotencyKey) -> Result<u64> {
        let session = self.sessions.get_mut(&once.session).filter(|session| once.sequence > session.floor);
        let session = session.ok_or(Error::SessionExpired(once.session))?;
        session.floor = session.floor.max(once.floor);
        Ok(match session.executed.entry(once.sequence) {
            btree_map::Entry::Occupied(earlier) => *earlier.get(),
            btree_map::Entry::Vacant(new) => *new.insert(index),
        })
    }

    fn update(&mut self, index: u64, update: WriteRequest) -> Result<WriteResponse> {
        let now = self.time_at(index - 1);
        Ok(match update {
            WriteRequest::Transaction(transaction) => WriteResponse::Transaction(self.transact(index, transaction)?),
            WriteRequest::Grant(ttl) => {
                self.leases.insert(LeaseId(index), Deadline { ttl, at: deadline(self.format, now, ttl) });
                WriteResponse::Granted(LeaseId(index))
            }
            WriteRequest::GrantWithId(lease, _) if self.leases.contains_key(&lease) => {
                return Err(Error::Rejected(LEASE_EXISTS.to_owned()));
            }
            WriteRequest::GrantWithId(lease, ttl) => {
                self.leases.insert(lease, Deadline { ttl, at: deadline(self.format, now, ttl) });
                WriteResponse::Granted(lease)
            }
            WriteRequest::History(command) => self.change_history(index, command)?,
            WriteRequest::KeepAlive(leases) => {
                let mut renewed = Vec::new();
                for lease in leases {
                    let lease = self.leases.get_mut(&lease);
                    renewed.push(lease.is_some());
                    if let Some(lease) = lease {
                        lease.at = deadline(self.format, now, lease.ttl);
                    }
                }
                WriteResponse::KeptAlive(renewed)
            }
            WriteRequest::Revoke(lease) => {
                let owned = self.delete_if(|ends| ends == Ends::WithLease(lease));
                let count = owned.len() as u64;
                self.leases.remove(&lease);
                self.commit(index, owned, true);
                WriteResponse::Revoked(count)
            }
            WriteRequest::Pin { hold, revision } => {
                let pinned = revision.unwrap_or(Revision(index));
                if revision.is_some() && !self.pinned(index).any(|alive| alive == pinned) {
                    return Err(Error::SnapshotGone(pinned));
                }
                self.pins.insert(pinned.0, Pin { deadline: deadline(self.format, now, hold), ended: None });
                WriteResponse::Pinned(pinned)
            }
            WriteRequest::Unpin(revision) => {
                if let Some(pin) = self.pins.get_mut(&revision.0) {
                    pin.ended.get_or_insert(index);
                }
                WriteResponse::Unpinned
            }
            WriteRequest::Effects(effects) => self.apply_effects(index, *effects)?,
            WriteRequest::Signal(_) => WriteResponse::Signaled,
            other => return Err(missing(&other)),
        })
    }

    fn transact(&mut self, index: u64, transaction: Transaction) -> Result<Outcome> {
        let mut draft = Draft::new();
        let mut results = Vec::new();
        let held = self.all_hold(&transaction.conditions)?;
        self.run(index, if held { transaction.then } else { transaction.otherwise }, &mut draft, &mut results)?;
        let is_changed = self.commit(index, draft, false);
        Ok(Outcome { revision: Revision(if is_changed { index } else { index - 1 }), held, results })
    }

    fn run(&self, index: u64, steps: Vec<Step>, draft: &mut Draft, results: &mut Vec<StepResult>) -> Result<()> {
        let mut steps = steps.into_iter();
        while let Some(step) = steps.next() {
            let Step::If { conditions, then, otherwise } = step else {
                results.push(self.step(index, step, draft)?);
                continue;
            };
            let [then, otherwise] = [then, otherwise].map(|len| steps.by_ref().take(len as usize).collect());
            let held = self.all_hold(&conditions)?;
            results.push(StepResult::Branch(held));
            self.run(index, if held { then } else { otherwise }, draft, results)?;
        }
        Ok(())
    }

    fn all_hold(&self, conditions: &[Condition]) -> Result<bool> {
        conditions.iter().try_fold(true, |held, condition| Ok(held && self.holds(condition)?))
    }

    fn holds(&self, condition: &Condition) -> Result<bool> {
        Ok(match condition {
            Condition::Exists(key) => self.value(key).is_some(),
            Condition::Absent(key) => self.value(key).is_none(),
            Condition::RevisionIs(key, revision) => self.value(key).is_some_and(|value| value.modified == *revision),
            Condition::ValueIs(key, expected) => self.value(key).is_some_and(|value| value.value == *expected),
            Condition::Unchanged(range, revision) => {
                let deletions = self.deletions.len() - self.deletions.partition_point(|at| *at <= revision.0);
                // Deletions are remembered since the cluster has a format with updates.
                deletions <= DELETIONS_MAX
                    && self.updates_since.is_some_and(|since| since <= revision.0)
                    && self.next_changes(range, revision.0, u64::MAX).is_none()
            }
            Condition::Compare(range, relation, operand) => self.compare_keys(range, *relation, operand),
            other => return Err(missing(other)),
        })
    }

    fn step(&self, index: u64, step: Step, draft: &mut Draft) -> Result<StepResult> {
        Ok(match step {
            Step::Get(key) => StepResult::Value(self.stored(draft, &key).map(|stored| stored.value.clone())),
            Step::Put { key, value, expiry } => {
                let ends = match expiry {
                    Expiry::Never => Ends::Never,
                    Expiry::Keep => self.stored(draft, &key).map_or(Ends::Never, |old| old.ends),
                    Expiry::After(ttl) => Ends::At(deadline(self.format, self.time_at(index - 1), ttl)),
                    Expiry::Lease(lease) if self.leases.contains_key(&lease) => Ends::WithLease(lease),
                    Expiry::Lease(lease) => return Err(Error::LeaseExpired(lease)),
                    other => return Err(missing(&other)),
                };
                self.write(index, key, value, ends, draft);
                StepResult::Done
            }
            Step::Delete(key) => {
                let existed = self.stored(draft, &key).is_some();
                draft.insert(key, None);
                StepResult::Removed(u64::from(existed))
            }
            Step::Increment(key, by) => {
                let old = self.stored(draft, &key);
                let ends = old.map_or(Ends::Never, |old| old.ends);
                let sum = integer(old.map(|old| &old.value.value)).and_then(|number| number.checked_add(by));
                let sum = sum.ok_or_else(|| Error::NotAnInteger { key: key.escape_ascii().to_string() })?;
                self.write(index, key, sum.to_string().into(), ends, draft);
                StepResult::Integer(sum)
            }
            Step::Clear { range, limit, reverse } => {
                let mut keys: Vec<Bytes> = self.keys.keys().chain(draft.keys()).cloned().collect();
                keys.sort();
                keys.dedup();
                keys.retain(|key| range.contains(key) && self.stored(draft, key).is_some());
                if reverse {
                    keys.reverse();
                }
                keys.truncate(limit.map_or(usize::MAX, |limit| limit as usize));
                let count = keys.len() as u64;
                draft.extend(keys.into_iter().map(|key| (key, None)));
                StepResult::Removed(count)
            }
            Step::Range(query) => StepResult::Range(self.range(index - 1, draft, &query)?),
            other => return Err(missing(&other)),
        })
    }

    fn write(&self, index: u64, key: Bytes, value: Bytes, ends: Ends, draft: &mut Draft) {
        let modified = Revision(index);
        let old = self.stored(draft, &key).map(|old| (old.value.created, old.value.version + 1));
        let (created, version) = old.unwrap_or((modified, 1));
        draft.insert(key, Some(Stored { value: Value { value, created, modified, version }, ends }));
    }

    /// Returns the value of a key after the steps in `draft`.
    fn stored<'a>(&'a self, draft: &'a Draft, key: &Bytes) -> Option<&'a Stored> {
        match draft.get(key) {
            Some(changed) => changed.as_ref(),
            None => self.keys.get(key)?.last()?.1.as_ref(),
        }
    }

    /// Checks the encoded reply of a replica to the command at `index`.
    pub(super) fn check_reply(&mut self, index: u64, bytes: &Bytes) -> std::result::Result<(), String> {
        let entry = self.log.get_mut(index as usize - 1);
        let Some(reply) = entry.and_then(|entry| entry.reply.as_mut()) else {
            return Err(format!("entry {index} has a reply but is not a command"));
        };
        if reply.seen.as_ref() == Some(bytes) {
            return Ok(());
        }
        let compared = match &reply.expected {
            Expected::Command(expected) => compare(expected, &decode_reply(bytes)),
            Expected::Update(expected) => compare(expected, &decode_updated(bytes).map(without_estimates)),
            Expected::Comparison => Ok(()),
        };
        compared.map_err(|differs| format!("the reply to the command at {index} is {differs}"))?;
        match reply.seen.replace(bytes.clone()) {
            None => Ok(()),
            Some(seen) => {
                Err(format!("the replies to the command at {index} have two encodings: {seen:?} and {bytes:?}"))
            }
        }
    }

    /// Returns the reply of all replicas to the command at `index`, and the index of the entry that executed the
    /// command.
    pub(super) fn reply(&self, index: u64) -> Option<(&Bytes, u64)> {
        let reply = self.log.get(index.checked_sub(1)? as usize)?.reply.as_ref()?;
        Some((reply.seen.as_ref()?, reply.executed))
    }

    /// Returns the answer of a replica that has applied the log up to `applied`, or `None` for a query that the model
    /// does not check.
    pub(super) fn answer(&self, applied: u64, query: &[u8]) -> Option<Result<QueryReply>> {
        let query = decode_query(query).ok()?;
        // The judge checks reads of single keys at the newest revision, which are the most frequent ones.
        let (Query::GetMany { at: at @ Some(_), .. } | Query::Page { at, .. }) = &query else { return None };
        let revision = at.unwrap_or(Revision(applied));
        let is_in_history = self.span(applied).is_some_and(|(floor, _)| (floor..=applied).contains(&revision.0));
        if at.is_some() && !is_in_history && !self.pinned(applied).any(|pinned| pinned == revision) {
            return Some(Err(Error::SnapshotGone(revision)));
        }
        Some(Ok(match query {
            Query::GetMany { keys, .. } => {
                let value = |key| self.at(revision, key).cloned();
                QueryReply::Values(Versioned { value: keys.iter().map(value).collect(), revision })
            }
            Query::Page { scan, .. } => QueryReply::Page(Versioned { value: self.page(revision, &scan), revision }),
            _ => return None,
        }))
    }

    fn at(&self, revision: Revision, key: &Bytes) -> Option<&Value> {
        self.stored_at(revision.0, key).map(|stored| &stored.value)
    }

    fn page(&self, revision: Revision, scan: &ScanSpec) -> ScanPage {
        let range = KeyRange { from: scan.from.clone(), to: scan.to.clone() };
        let keys = self.keys.keys().filter(|key| range.contains(key));
        let value = |value: &Value| if scan.values { value.value.clone() } else { Bytes::new() };
        let mut entries: Vec<_> = keys.filter_map(|key| Some((key.clone(), value(self.at(revision, key)?)))).collect();
        if scan.reverse {
            entries.reverse();
        }
        let more = entries.len() > scan.limit as usize;
        entries.truncate(scan.limit as usize);
        ScanPage { entries, more }
    }
}

/// Returns a time after which something has lasted for `ttl`. The entry may be later than the time of the log by less
/// than the format's resolution (C27).
fn deadline(format: u32, now: LogTime, ttl: Duration) -> LogTime {
    now.after(ttl + Duration::from_millis(if format >= FINE_TIME { 5 } else { 100 }))
}

/// Returns the operations of a transaction as steps.
pub(super) fn steps(txn: Txn) -> Vec<Step> {
    let step = |op| match op {
        Op::Put { key, value } => Step::Put { key, value, expiry: Expiry::Never },
        Op::Delete { key } => Step::Delete(key),
        Op::Increment { key, by } => Step::Increment(key, by),
    };
    txn.ops.into_iter().map(step).collect()
}

/// Returns the reply to a transaction without conditions, which has a revision even if it changes nothing.
fn committed(index: u64, updated: WriteResponse) -> CommandReply {
    CommandReply::Committed(Committed { revision: Revision(index), integers: integers(&updated) })
}

/// Returns the new value of each increment in a transaction.
pub(super) fn integers(updated: &WriteResponse) -> Vec<i64> {
    let WriteResponse::Transaction(outcome) = updated else { return Vec::new() };
    let integer = |result: &StepResult| if let StepResult::Integer(sum) = result { Some(*sum) } else { None };
    outcome.results.iter().filter_map(integer).collect()
}

/// Compares a result with the expected one, and describes a difference. The text of [`Error::Unsupported`] does not
/// count.
pub(super) fn compare<T: PartialEq + fmt::Debug>(
    expected: &Result<T>,
    found: &Result<T>,
) -> std::result::Result<(), String> {
    match (expected, found) {
        (Err(Error::Unsupported(_)), Err(Error::Unsupported(_))) => Ok(()),
        _ if expected == found => Ok(()),
        _ => Err(format!("{found:?}, expected {expected:?}")),
    }
}

fn missing(what: &dyn fmt::Debug) -> Error {
    Error::Unsupported(format!("the model does not have {what:?}"))
}

#[cfg(test)]
mod tests;
