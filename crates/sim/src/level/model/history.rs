//! The model's rules for the MVCC history, range queries and comparisons.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::{
    Change, Error, KeyRange, LeaseId, Result, Revision, StepResult,
    history::{
        Event, HISTORY_DISABLED, HistoryCommand, HistoryStatus, Operand, RangePage, RangeQuery, Record, Relation,
        Retention,
    },
    store::WriteResponse,
};

use super::{Draft, Ends, Model, Stored, missing};

impl Stored {
    fn record(&self, key: &Bytes) -> Record {
        let lease = if let Ends::WithLease(lease) = self.ends { Some(lease) } else { None };
        Record { key: key.clone(), value: self.value.clone(), lease }
    }
}

impl Model {
    /// The only retention in the model, which never compacts anything.
    pub(in crate::level) const RETENTION: Retention = Retention { age: Duration::from_secs(1 << 27), bytes: u64::MAX };

    /// Returns the oldest readable revision and that of the last change at `applied`, if history is enabled.
    pub(in crate::level) fn span(&self, applied: u64) -> Option<(u64, u64)> {
        let floor = (*self.floors.range(..=applied).next_back()?.1)?;
        Some((floor, self.revisions.range(floor..=applied).next_back().map_or(floor, |last| *last)))
    }

    fn check_revision(&self, applied: u64, revision: Revision) -> Result<()> {
        match self.span(applied).unwrap_or((applied, applied)) {
            (floor, _) if revision.0 < floor => Err(Error::Compacted { after: revision, oldest: Revision(floor) }),
            (_, last) if revision.0 > last => Err(Error::SnapshotGone(revision)),
            _ => Ok(()),
        }
    }

    pub(super) fn change_history(&mut self, index: u64, command: HistoryCommand) -> Result<WriteResponse> {
        let floor = match (command, self.span(index).map(|(floor, _)| floor)) {
            (HistoryCommand::Enable(_), floor) => floor.or(Some(index)),
            (HistoryCommand::Disable, _) => None,
            (HistoryCommand::Compact(_), None) => return Err(Error::Rejected(HISTORY_DISABLED.to_owned())),
            (HistoryCommand::Compact(revision), Some(floor)) if revision.0 == floor => {
                return Err(Error::Compacted { after: revision, oldest: revision });
            }
            (HistoryCommand::Compact(revision), _) => {
                self.check_revision(index, revision).map(|()| Some(revision.0))?
            }
            (other, _) => return Err(missing(&other)),
        };
        self.floors.insert(index, floor);
        Ok(WriteResponse::History(self.span(index).map(|(oldest, latest)| HistoryStatus {
            oldest: Revision(oldest),
            latest: Revision(latest),
            bytes: 0,
            retention: Model::RETENTION,
        })))
    }

    pub(super) fn stored_at(&self, revision: u64, key: &Bytes) -> Option<&Stored> {
        let versions = self.keys.get(key)?;
        versions[..versions.partition_point(|(at, _)| *at <= revision)].last()?.1.as_ref()
    }

    /// Returns the records in a range at a revision, after the steps in `draft`.
    fn records(&self, revision: u64, draft: &Draft, range: &KeyRange) -> Vec<Record> {
        let keys = self.keys.keys().filter(|key| !draft.contains_key(*key) && range.contains(key));
        let stored = keys.map(|key| (key, self.stored_at(revision, key)));
        let drafted = draft.iter().filter(|(key, _)| range.contains(key)).map(|(key, stored)| (key, stored.as_ref()));
        stored.chain(drafted).filter_map(|(key, stored)| Some(stored?.record(key))).collect()
    }

    /// Answers a query at `applied`, after the steps in `draft`. The page has no `latest`.
    pub(in crate::level) fn range(&self, applied: u64, draft: &Draft, query: &RangeQuery) -> Result<RangePage> {
        let mut records = match query.revision {
            Some(past) => {
                self.check_revision(applied, past).map(|()| self.records(past.0, &Draft::new(), &query.range))?
            }
            None => self.records(applied, draft, &query.range),
        };
        let count = if query.count { records.len() as u64 } else { 0 };
        records.sort_by(|one, other| query.compare(one, other));
        let more = records.len() as u64 > query.limit;
        records.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
        Ok(RangePage { records, more, count, latest: Revision(0) })
    }

    pub(super) fn compare_keys(&self, range: &KeyRange, relation: Relation, operand: &Operand) -> bool {
        let holds = |record: Option<&Record>| {
            let value = record.map(|record| &record.value);
            relation.holds(match (operand, value) {
                (Operand::Version(other), _) => value.map_or(0, |value| value.version).cmp(other),
                (Operand::Created(other), _) => value.map_or(0, |value| value.created.0).cmp(&other.0),
                (Operand::Modified(other), _) => value.map_or(0, |value| value.modified.0).cmp(&other.0),
                (Operand::Lease(other), _) => record.and_then(|record| record.lease).unwrap_or(LeaseId(0)).cmp(other),
                (Operand::Value(other), Some(value)) => value.value.cmp(other),
                (Operand::Value(_), None) => return false,
            })
        };
        let records = self.records(self.newest(), &Draft::new(), range);
        if records.is_empty() { holds(None) } else { records.iter().map(Some).all(holds) }
    }

    /// Returns the changes to a range in `first..=last` with their previous values, by revision and key.
    pub(in crate::level) fn events(&self, range: &KeyRange, first: u64, last: u64) -> Vec<Event> {
        let event = |revision: u64, change: &Change| {
            let record = |revision| self.stored_at(revision, change.key()).map(|stored| stored.record(change.key()));
            let lease = record(revision).and_then(|record| record.lease);
            let previous = record(revision - 1);
            Event { revision: Revision(revision), change: change.clone(), lease, previous }
        };
        let revisions = self.changes.range(first..).take_while(|(revision, _)| **revision <= last);
        let changes = revisions.flat_map(|(revision, changes)| changes.iter().map(|change| (*revision, change)));
        changes.filter(|(_, change)| range.contains(change.key())).map(|(at, change)| event(at, change)).collect()
    }
}

/// Clears the parts of a response that the model does not predict.
pub(super) fn without_estimates(mut response: WriteResponse) -> WriteResponse {
    match &mut response {
        WriteResponse::History(Some(status)) => status.bytes = 0,
        WriteResponse::Transaction(outcome) => outcome.results.iter_mut().for_each(|result| {
            if let StepResult::Range(page) = result {
                page.latest = Revision(0);
            }
        }),
        _ => {}
    }
    response
}
