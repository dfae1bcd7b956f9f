//! Conversions for the MVCC history, range queries and conditions.

use std::time::Duration;

use coracle_level::{
    Condition, Error, KeyRange, LeaseId, Result, Revision,
    history::{
        Event, EventPage, EventQuery, HistoryCommand, HistoryStatus, Operand, Position, RangePage, RangeQuery, Record,
        Relation, Retention, SortBy,
    },
};

use super::{
    change_from_wire, change_to_wire, range_from_wire, range_to_wire, unknown, unsupported_call, value_from_wire,
    value_to_wire, whole_ms,
};
use crate::pb::{self, change_history_request::Change, compare::Operand as PbOperand};

const SORT_ORDERS: [(SortBy, pb::SortBy); 5] = [
    (SortBy::Key, pb::SortBy::Unspecified),
    (SortBy::Version, pb::SortBy::Version),
    (SortBy::Created, pb::SortBy::Created),
    (SortBy::Modified, pb::SortBy::Modified),
    (SortBy::Value, pb::SortBy::Value),
];

const RELATIONS: [(Relation, pb::Relation); 4] = [
    (Relation::Equal, pb::Relation::Equal),
    (Relation::NotEqual, pb::Relation::NotEqual),
    (Relation::Less, pb::Relation::Less),
    (Relation::Greater, pb::Relation::Greater),
];

fn enum_to_wire<T: PartialEq, W: Copy + Into<i32>>(table: &[(T, W)], value: T) -> i32 {
    table.iter().find(|(known, _)| *known == value).map_or(-1, |(_, wire)| (*wire).into())
}

fn enum_from_wire<T: Copy, W: Copy + Into<i32>>(table: &[(T, W)], number: i32, kind: &str) -> Result<T> {
    table.iter().find(|(_, wire)| (*wire).into() == number).map(|(value, _)| *value).ok_or_else(|| unknown(kind))
}

pub(super) fn command_to_wire(command: HistoryCommand) -> Result<Change> {
    Ok(match command {
        HistoryCommand::Enable(retention) => Change::Enable(retention_to_wire(retention)),
        HistoryCommand::Disable => Change::Disable(pb::Empty {}),
        HistoryCommand::Compact(Revision(revision)) => Change::Compact(revision),
        _ => return Err(unsupported_call()),
    })
}

pub(super) fn command_from_wire(change: Option<Change>) -> Result<HistoryCommand> {
    Ok(match change {
        Some(Change::Enable(retention)) => HistoryCommand::Enable(retention_from_wire(retention)),
        Some(Change::Disable(pb::Empty {})) => HistoryCommand::Disable,
        Some(Change::Compact(revision)) => HistoryCommand::Compact(Revision(revision)),
        _ => return Err(unknown("change")),
    })
}

fn retention_to_wire(Retention { age, bytes }: Retention) -> pb::Retention {
    pb::Retention { age_ms: whole_ms(age).max(1), bytes: bytes.max(1) }
}

fn retention_from_wire(pb::Retention { age_ms, bytes }: pb::Retention) -> Retention {
    let default = Retention::default();
    Retention {
        age: if age_ms == 0 { default.age } else { Duration::from_millis(age_ms) },
        bytes: if bytes == 0 { default.bytes } else { bytes },
    }
}

pub(super) fn status_to_wire(HistoryStatus { oldest, latest, bytes, retention }: HistoryStatus) -> pb::HistoryStatus {
    pb::HistoryStatus { oldest: oldest.0, latest: latest.0, bytes, retention: Some(retention_to_wire(retention)) }
}

pub(super) fn status_from_wire(status: pb::HistoryStatus) -> HistoryStatus {
    let retention = retention_from_wire(status.retention.unwrap_or_default());
    HistoryStatus { oldest: Revision(status.oldest), latest: Revision(status.latest), bytes: status.bytes, retention }
}

pub(super) fn query_to_wire(query: RangeQuery) -> pb::RangeQuery {
    let revisions = |(min, max): (Revision, Revision)| Some(pb::RevisionRange { min: min.0, max: Some(max.0) });
    pb::RangeQuery {
        range: Some(range_to_wire(query.range)),
        revision: query.revision.map(|revision| revision.0),
        limit: Some(query.limit),
        keys_only: !query.values,
        count: query.count,
        sort_by: enum_to_wire(&SORT_ORDERS, query.sort_by),
        descending: query.descending,
        created: revisions(query.created),
        modified: revisions(query.modified),
    }
}

pub(super) fn query_from_wire(query: pb::RangeQuery) -> Result<Box<RangeQuery>> {
    let revisions = |range: Option<pb::RevisionRange>| {
        let pb::RevisionRange { min, max } = range.unwrap_or_default();
        (Revision(min), Revision(max.unwrap_or(u64::MAX)))
    };
    Ok(Box::new(RangeQuery {
        range: range_from_wire(query.range),
        revision: query.revision.map(Revision),
        limit: query.limit.unwrap_or(u64::MAX),
        values: !query.keys_only,
        count: query.count,
        sort_by: enum_from_wire(&SORT_ORDERS, query.sort_by, "sort")?,
        descending: query.descending,
        created: revisions(query.created),
        modified: revisions(query.modified),
    }))
}

pub(super) fn page_to_wire(RangePage { records, more, count, latest }: RangePage) -> pb::RangePage {
    pb::RangePage { records: records.into_iter().map(record_to_wire).collect(), more, count, latest: latest.0 }
}

pub(super) fn page_from_wire(pb::RangePage { records, more, count, latest }: pb::RangePage) -> RangePage {
    RangePage { records: records.into_iter().map(record_from_wire).collect(), more, count, latest: Revision(latest) }
}

fn record_to_wire(Record { key, value, lease }: Record) -> pb::Record {
    pb::Record { key, value: Some(value_to_wire(value)), lease: lease.map(|lease| lease.0) }
}

fn record_from_wire(pb::Record { key, value, lease }: pb::Record) -> Record {
    Record { key, value: value_from_wire(value.unwrap_or_default()), lease: lease.map(LeaseId) }
}

pub(super) fn compare_to_wire(range: KeyRange, relation: Relation, operand: Operand) -> pb::Compare {
    let operand = Some(match operand {
        Operand::Version(version) => PbOperand::Version(version),
        Operand::Created(Revision(revision)) => PbOperand::Created(revision),
        Operand::Modified(Revision(revision)) => PbOperand::Modified(revision),
        Operand::Lease(LeaseId(lease)) => PbOperand::Lease(lease),
        Operand::Value(value) => PbOperand::Value(value),
    });
    pb::Compare { range: Some(range_to_wire(range)), relation: enum_to_wire(&RELATIONS, relation), operand }
}

pub(super) fn compare_from_wire(pb::Compare { range, relation, operand }: pb::Compare) -> Result<Condition> {
    let operand = match operand {
        Some(PbOperand::Version(version)) => Operand::Version(version),
        Some(PbOperand::Created(revision)) => Operand::Created(Revision(revision)),
        Some(PbOperand::Modified(revision)) => Operand::Modified(Revision(revision)),
        Some(PbOperand::Lease(lease)) => Operand::Lease(LeaseId(lease)),
        Some(PbOperand::Value(value)) => Operand::Value(value),
        _ => return Err(unknown("operand")),
    };
    Ok(Condition::Compare(range_from_wire(range), enum_from_wire(&RELATIONS, relation, "relation")?, operand))
}

fn position_to_wire(Position { revision, index }: Position) -> pb::Position {
    pb::Position { revision: revision.0, index }
}

fn position_from_wire(position: Option<pb::Position>) -> Position {
    let pb::Position { revision, index } = position.unwrap_or_default();
    Position { revision: Revision(revision), index }
}

pub(super) fn event_query_to_wire(at: Option<pb::ReadAt>, query: EventQuery) -> pb::ListEventsRequest {
    let range = Some(range_to_wire(query.range));
    let from = Some(position_to_wire(query.from));
    pb::ListEventsRequest { at, range, from, keys_only: !query.values, previous: query.previous }
}

pub(super) fn event_query_from_wire(request: pb::ListEventsRequest) -> EventQuery {
    let range = range_from_wire(request.range);
    let from = position_from_wire(request.from);
    EventQuery { range, from, values: !request.keys_only, previous: request.previous }
}

pub(super) fn events_to_wire(page: EventPage, revision: u64) -> pb::ListEventsResponse {
    let event = |Event { revision, change, lease, previous }| pb::PastEvent {
        revision: revision.0,
        change: Some(change_to_wire(change)),
        lease: lease.map(|lease| lease.0),
        previous: previous.map(record_to_wire),
    };
    let events = page.events.into_iter().map(event).collect();
    let next = Some(position_to_wire(page.next));
    pb::ListEventsResponse { events, next, more: page.more, latest: page.latest.0, revision }
}

pub(super) fn events_from_wire(page: pb::ListEventsResponse) -> Result<EventPage> {
    let event = |pb::PastEvent { revision, change, lease, previous }| {
        let change = change_from_wire(change.unwrap_or_default())?;
        let previous = previous.map(record_from_wire);
        Ok::<_, Error>(Event { revision: Revision(revision), change, lease: lease.map(LeaseId), previous })
    };
    let events = page.events.into_iter().map(event).collect::<Result<_>>()?;
    let next = position_from_wire(page.next);
    Ok(EventPage { events, next, more: page.more, latest: Revision(page.latest) })
}
