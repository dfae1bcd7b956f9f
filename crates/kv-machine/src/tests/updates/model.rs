//! The reference model: plain maps, and every earlier state.

use coracle_kv::{LeaseId, ListPositions, Outcome, Ranked, RankedScan, RankingKeys, Score, StepResult, WriteResponse};

use super::*;
use crate::command::{decode_command, decode_update, encode_updated};

/// Interval between time entries, which deadlines allow for.
const RESOLUTION: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ends {
    Never,
    At(u64),
    WithLease(u64),
}

type State = BTreeMap<Bytes, (Value, Ends)>;

pub(super) struct Model {
    /// State at each revision.
    states: Vec<State>,
    /// Changes at each revision, by key.
    changes: Vec<BTreeMap<Bytes, Change>>,
    deletions: Vec<(u64, Bytes)>,
    /// The log time, and the time that the leader has reached.
    time: u64,
    pub(super) clock: u64,
    /// TTLs and deadlines.
    leases: BTreeMap<u64, (u64, u64)>,
    /// Deadlines.
    pub(super) pins: BTreeMap<u64, u64>,
    /// All leases and pins that ever existed, and one that did not.
    pub(super) granted: Vec<u64>,
    pub(super) pinned: Vec<u64>,
}

impl Model {
    pub(super) fn new() -> Model {
        Model {
            states: vec![State::new()],
            changes: vec![BTreeMap::new()],
            deletions: Vec::new(),
            time: 0,
            clock: 0,
            leases: BTreeMap::new(),
            pins: BTreeMap::new(),
            granted: vec![0],
            pinned: vec![0],
        }
    }

    pub(super) fn newest(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    pub(super) fn entries(&self, at: Option<Revision>) -> Vec<(Bytes, Bytes)> {
        let state = &self.states[at.map_or(self.newest(), |at| at.0) as usize];
        state.iter().map(|(key, (value, _))| (key.clone(), value.value.clone())).collect()
    }

    pub(super) fn changes(&self, revision: u64, range: &KeyRange, values: bool) -> Vec<Change> {
        let changes = self.changes[revision as usize].values().filter(|change| range.contains(change.key()));
        let mut changes: Vec<Change> = changes.cloned().collect();
        for change in &mut changes {
            if let Change::Put { value, .. } = change
                && !values
            {
                value.value = Bytes::new();
            }
        }
        changes
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        let keys = self.states[self.newest() as usize].values();
        let keys = keys.filter_map(|(_, ends)| if let Ends::At(at) = ends { Some(*at) } else { None });
        keys.chain(self.leases.values().map(|(_, deadline)| *deadline)).chain(self.pins.values().copied()).min()
    }

    /// Applies an entry. Returns the reply to a command.
    pub(super) fn apply(&mut self, entry: &Entry) -> Option<Bytes> {
        let index = self.newest() + 1;
        let before = self.states[index as usize - 1].clone();
        let mut state = before.clone();
        let mut is_expiry = false;
        let mut reply = None;
        if let Some(time) = entry.log_time() {
            is_expiry = true;
            self.pass(time.as_millis(), &mut state);
        } else if is_update(&entry.data) {
            let (update, _) = decode_update(&entry.data).unwrap();
            is_expiry = matches!(update, WriteRequest::Revoke(_));
            let updated = self.update(index, update, &mut state);
            if updated.is_err() {
                state = before.clone();
            }
            reply = Some(encode_updated(&updated));
        } else if entry.kind == EntryKind::Command {
            let Ok(Command::Txn { txn, .. }) = decode_command(&entry.data) else { panic!("expected a transaction") };
            let result = plain(index, txn, &mut state);
            if result.is_err() {
                state = before.clone();
            }
            reply = Some(encode_reply(&result.map(CommandReply::Committed)));
        }
        self.note_changes(index, &before, &state, is_expiry);
        self.states.push(state);
        reply
    }

    fn note_changes(&mut self, index: u64, before: &State, state: &State, is_expiry: bool) {
        let mut changes = BTreeMap::new();
        for key in before.keys().filter(|key| !state.contains_key(*key)) {
            self.deletions.push((index, key.clone()));
            let key = key.clone();
            let change =
                if is_expiry { Change::Expired { key: key.clone() } } else { Change::Deleted { key: key.clone() } };
            changes.insert(key, change);
        }
        for (key, (value, _)) in state.iter().filter(|(_, (value, _))| value.modified.0 == index) {
            changes.insert(key.clone(), Change::Put { key: key.clone(), value: value.clone() });
        }
        self.changes.push(changes);
    }

    fn pass(&mut self, time: u64, state: &mut State) {
        self.time = time;
        self.leases.retain(|_, (_, deadline)| *deadline > time);
        self.pins.retain(|_, deadline| *deadline > time);
        let leases = &self.leases;
        state.retain(|_, (_, ends)| match ends {
            Ends::Never => true,
            Ends::At(deadline) => *deadline > time,
            Ends::WithLease(id) => leases.contains_key(id),
        });
    }

    fn deadline(&self, duration: Duration) -> u64 {
        self.time + RESOLUTION + duration.as_millis() as u64
    }

    fn update(&mut self, index: u64, update: WriteRequest, state: &mut State) -> coracle_kv::Result<WriteResponse> {
        Ok(match update {
            WriteRequest::Effects(_) | WriteRequest::Signal(_) => unreachable!("the model runs no procedures"),
            WriteRequest::GrantWithId(..) | WriteRequest::History(_) => unreachable!("history has its own model"),
            WriteRequest::Transaction(transaction) => {
                WriteResponse::Transaction(self.transact(index, transaction, state)?)
            }
            WriteRequest::Grant(ttl) => {
                self.leases.insert(index, (ttl.as_millis() as u64, self.deadline(ttl)));
                self.granted.push(index);
                WriteResponse::Granted(LeaseId(index))
            }
            WriteRequest::KeepAlive(leases) => {
                let now = self.time;
                let mut renew = |LeaseId(id)| match self.leases.get_mut(&id) {
                    Some((ttl, deadline)) => {
                        *deadline = now + RESOLUTION + *ttl;
                        true
                    }
                    None => false,
                };
                WriteResponse::KeptAlive(leases.into_iter().map(&mut renew).collect())
            }
            WriteRequest::Revoke(LeaseId(id)) => {
                self.leases.remove(&id);
                let before = state.len();
                state.retain(|_, (_, ends)| *ends != Ends::WithLease(id));
                WriteResponse::Revoked((before - state.len()) as u64)
            }
            WriteRequest::Pin { hold, revision } => {
                let revision = revision.unwrap_or(Revision(index));
                if revision.0 != index && !self.pins.contains_key(&revision.0) {
                    return Err(Error::SnapshotGone(revision));
                }
                self.pins.insert(revision.0, self.deadline(hold));
                self.pinned.push(revision.0);
                WriteResponse::Pinned(revision)
            }
            WriteRequest::Unpin(revision) => {
                self.pins.remove(&revision.0);
                WriteResponse::Unpinned
            }
            _ => crate::unknown_variant(),
        })
    }

    fn transact(&self, index: u64, transaction: Transaction, state: &mut State) -> coracle_kv::Result<Outcome> {
        let before = state.clone();
        let held = transaction.conditions.iter().all(|condition| self.holds(condition, &before));
        let steps = if held { transaction.then } else { transaction.otherwise };
        let mut results = Vec::new();
        let mut protected = None::<KeyRange>;
        for step in steps {
            let is_protected = |elements: &KeyRange| step.written_key().is_some_and(|key| elements.contains(key));
            if protected.as_ref().is_some_and(is_protected) {
                results.push(StepResult::Done);
                continue;
            }
            if let Step::Create { key, value, elements } = &step {
                let is_other = state.get(key).is_some_and(|(before, _)| before.value != *value);
                protected = is_other.then(|| elements.clone());
            }
            results.push(self.step(index, step, state)?);
        }
        let revision = Revision(if *state == before { index - 1 } else { index });
        Ok(Outcome { revision, held, results })
    }

    fn holds(&self, condition: &Condition, state: &State) -> bool {
        match condition {
            Condition::Compare(..) => unreachable!("history has its own model"),
            Condition::Exists(key) => state.contains_key(key),
            Condition::Absent(key) => !state.contains_key(key),
            Condition::RevisionIs(key, revision) => {
                state.get(key).is_some_and(|(value, _)| value.modified == *revision)
            }
            Condition::ValueIs(key, expected) => state.get(key).is_some_and(|(value, _)| value.value == expected),
            Condition::Unchanged(range, revision) => {
                let is_later =
                    |(key, (value, _)): (&Bytes, &(Value, Ends))| range.contains(key) && value.modified > *revision;
                // The cluster has been at format 3 since the first entry.
                revision.0 >= 1
                    && !state.iter().any(is_later)
                    && !self.deletions.iter().any(|(at, key)| *at > revision.0 && range.contains(key))
            }
            _ => crate::unknown_variant(),
        }
    }

    fn step(&self, index: u64, step: Step, state: &mut State) -> coracle_kv::Result<StepResult> {
        Ok(match step {
            Step::TryIncrement(..) | Step::Range(_) | Step::Rewrite { .. } | Step::If { .. } => {
                unreachable!("the model generates no such step")
            }
            Step::Get(key) => StepResult::Value(state.get(&key).map(|(value, _)| value.clone())),
            Step::Put { key, value, expiry } => {
                let ends = self.ends(expiry, &key, state)?;
                write(index, state, key, value, ends);
                StepResult::Done
            }
            Step::Delete(key) => StepResult::Removed(u64::from(state.remove(&key).is_some())),
            Step::Increment(key, by) => StepResult::Integer(increment(index, state, key, by)?),
            Step::Clear { range, limit, reverse } => {
                let mut keys: Vec<Bytes> = state.keys().filter(|key| range.contains(key)).cloned().collect();
                if reverse {
                    keys.reverse();
                }
                keys.truncate(limit.map_or(usize::MAX, |limit| limit as usize));
                keys.iter().for_each(|key| drop(state.remove(key)));
                StepResult::Removed(keys.len() as u64)
            }
            Step::Expire { key, expiry } => {
                let Some((value, before)) = state.get(&key).cloned() else { return Ok(StepResult::Found(false)) };
                let ends = self.ends(expiry, &key, state)?;
                if ends != before {
                    write(index, state, key, value.value, ends);
                }
                StepResult::Found(true)
            }
            Step::Create { key, value, elements } => {
                let before = state.get(&key).map(|(value, _)| value.clone());
                if before.is_none() {
                    state.retain(|key, _| !elements.contains(key));
                    write(index, state, key, value, Ends::Never);
                }
                StepResult::Value(before)
            }
            Step::DeleteEmpty { key, value, elements } => {
                let is_collection = state.get(&key).is_some_and(|(found, _)| found.value == value);
                let is_empty = !state.keys().any(|key| elements.contains(key));
                if is_collection && is_empty {
                    state.remove(&key);
                }
                StepResult::Removed(u64::from(is_collection && is_empty))
            }
            Step::Push { list, value, front } => {
                let mut positions = positions(state, &list);
                write(index, state, ListPositions::key(&list, positions.push(front)), value, Ends::Never);
                write(index, state, list, positions.encode(), Ends::Never);
                StepResult::Integer(positions.len())
            }
            Step::Trim { list, first, last, values } => trim(index, state, list, (first, last), values),
            Step::Rank { ranking, name, score } => StepResult::Value(rank(index, state, &ranking, &name, score)?),
            Step::Unrank { ranking, members, values } => {
                let removed = unrank(index, state, &ranking, members)?;
                if values { StepResult::Members(removed) } else { StepResult::Removed(removed.len() as u64) }
            }
            _ => crate::unknown_variant(),
        })
    }

    fn ends(&self, expiry: Expiry, key: &Bytes, state: &State) -> coracle_kv::Result<Ends> {
        Ok(match expiry {
            Expiry::Never => Ends::Never,
            Expiry::After(ttl) => Ends::At(self.deadline(ttl)),
            Expiry::Lease(lease) if self.leases.contains_key(&lease.0) => Ends::WithLease(lease.0),
            Expiry::Lease(lease) => return Err(Error::LeaseExpired(lease)),
            Expiry::Keep => state.get(key).map_or(Ends::Never, |(_, ends)| *ends),
            Expiry::At(deadline) => Ends::At(deadline.as_millis() as u64),
            _ => crate::unknown_variant(),
        })
    }
}

fn write(index: u64, state: &mut State, key: Bytes, value: Bytes, ends: Ends) {
    let revision = Revision(index);
    let (created, version) = state.get(&key).map_or((revision, 1), |(old, _)| (old.created, old.version + 1));
    state.insert(key, (Value { value, created, modified: revision, version }, ends));
}

fn increment(index: u64, state: &mut State, key: Bytes, by: i64) -> coracle_kv::Result<i64> {
    let not_an_integer = Error::NotAnInteger { key: key.escape_ascii().to_string() };
    let (old, ends) = match state.get(&key) {
        Some((old, ends)) => (String::from_utf8_lossy(&old.value).into_owned(), *ends),
        None => ("0".to_owned(), Ends::Never),
    };
    let number: i64 = old.parse().map_err(|_| not_an_integer.clone())?;
    let sum = number.checked_add(by).ok_or(not_an_integer)?;
    write(index, state, key, sum.to_string().into(), ends);
    Ok(sum)
}

fn positions(state: &State, list: &Bytes) -> ListPositions {
    state.get(list).map_or_else(ListPositions::default, |(value, _)| ListPositions::decode(&value.value))
}

fn trim(index: u64, state: &mut State, list: Bytes, (first, last): (i64, i64), values: bool) -> StepResult {
    let positions = positions(state, &list);
    let kept = positions.slice(first, last);
    let removed = positions.range().filter(|position| !kept.range().contains(position));
    let elements: Vec<Option<(Value, Ends)>> =
        removed.map(|position| state.remove(&ListPositions::key(&list, position))).collect();
    let count = elements.len() as u64;
    if count > 0 && kept.is_empty() {
        state.remove(&list);
    } else if count > 0 {
        write(index, state, list, kept.encode(), Ends::Never);
    }
    let elements = elements.into_iter().flatten().map(|(value, _)| value.value).collect();
    if values { StepResult::Elements(elements) } else { StepResult::Removed(count) }
}

/// Sets a member's score. Returns the previous value, if it was a score.
fn rank(
    index: u64,
    state: &mut State,
    ranking: &Bytes,
    name: &[u8],
    score: Option<Score>,
) -> coracle_kv::Result<Option<Value>> {
    let keys = RankingKeys(ranking);
    let member = keys.member(name);
    let found = state.get(&member).map(|(value, _)| value.clone());
    let before = found.and_then(|value| Score::decode(&value.value).map(|score| (value, score)));
    let old = before.as_ref().map(|(_, score)| *score);
    if old != score {
        if let Some(old) = old {
            state.remove(&keys.entry(old, name));
        }
        if let Some(score) = score {
            write(index, state, member, score.encode(), Ends::Never);
            write(index, state, keys.entry(score, name), Bytes::new(), Ends::Never);
        } else {
            state.remove(&member);
        }
        add_members(index, state, ranking, i64::from(score.is_some()) - i64::from(old.is_some()))?;
    }
    Ok(before.map(|(value, _)| value))
}

fn add_members(index: u64, state: &mut State, ranking: &Bytes, count: i64) -> coracle_kv::Result<()> {
    if count != 0 && increment(index, state, ranking.clone(), count)? == 0 {
        state.remove(ranking);
    }
    Ok(())
}

/// Removes members. Returns their names and scores.
fn unrank(index: u64, state: &mut State, ranking: &Bytes, members: Ranked) -> coracle_kv::Result<Vec<(Bytes, Score)>> {
    let keys = RankingKeys(ranking);
    let count = state.get(ranking).and_then(|(value, _)| String::from_utf8_lossy(&value.value).parse().ok());
    let RankedScan { range, reverse, skip, take } = keys.scan(members, count.unwrap_or(0));
    let mut entries: Vec<Bytes> = state.keys().filter(|key| range.contains(key)).cloned().collect();
    if reverse {
        entries.reverse();
    }
    let mut removed = Vec::new();
    for entry in entries.into_iter().skip(skip).take(take) {
        if let Some((name, score)) = keys.parse_entry(&entry) {
            state.remove(&entry);
            state.remove(&keys.member(&name));
            removed.push((name, score));
        }
    }
    if reverse {
        removed.reverse();
    }
    add_members(index, state, ranking, -(removed.len() as i64))?;
    Ok(removed)
}

fn plain(index: u64, txn: Txn, state: &mut State) -> coracle_kv::Result<Committed> {
    let mut integers = Vec::new();
    for op in txn.ops {
        match op {
            Op::Put { key, value } => write(index, state, key, value, Ends::Never),
            Op::Delete { key } => drop(state.remove(&key)),
            Op::Increment { key, by } => integers.push(increment(index, state, key, by)?),
        }
    }
    Ok(Committed { revision: Revision(index), integers })
}
