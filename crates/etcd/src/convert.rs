//! Conversions between etcd's messages and the store's types.

use std::ops::Bound;

use bytes::Bytes;
use coracle_level::{
    Change, Condition, KeyRange, LeaseId, Revision, Value,
    history::{Event, Operand, RangePage, RangeQuery, Record, Relation, SortBy},
};

use crate::{
    error::{Result, invalid},
    pb::{
        self,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
    },
};

pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Converts an etcd revision. Returns `None` if the number means the current revision.
pub(crate) fn revision(number: i64) -> Option<Revision> {
    u64::try_from(number).ok().filter(|number| *number > 0).map(Revision)
}

pub(crate) fn lease_id(id: i64) -> LeaseId {
    LeaseId(id.cast_unsigned())
}

pub(crate) fn range(key: &Bytes, end: &Bytes) -> Result<KeyRange> {
    let to = match &end[..] {
        _ if key.is_empty() => return Err(invalid("key is not provided")),
        [] => Bound::Included(key.clone()),
        [0] => Bound::Unbounded,
        _ => Bound::Excluded(end.clone()),
    };
    Ok(KeyRange { from: Bound::Included(key.clone()), to })
}

pub(crate) fn query(request: &pb::RangeRequest) -> Result<RangeQuery> {
    let range = range(&request.key, &request.range_end)?;
    let (Ok(order), Ok(target)) = (SortOrder::try_from(request.sort_order), SortTarget::try_from(request.sort_target))
    else {
        return Err(invalid("invalid sort option"));
    };
    let bounds = |min: i64, max: i64| {
        let max = if max == 0 { u64::MAX } else { max.try_into().unwrap_or(0) };
        (Revision(min.try_into().unwrap_or(0)), Revision(max))
    };
    let all = RangeQuery { revision: revision(request.revision), count: true, ..RangeQuery::new(range) };
    if request.count_only {
        return Ok(RangeQuery { limit: 0, values: false, ..all });
    }
    Ok(RangeQuery {
        limit: u64::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX),
        values: !request.keys_only,
        sort_by: match target {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::Created,
            SortTarget::Mod => SortBy::Modified,
            SortTarget::Value => SortBy::Value,
        },
        descending: order == SortOrder::Descend,
        created: bounds(request.min_create_revision, request.max_create_revision),
        modified: bounds(request.min_mod_revision, request.max_mod_revision),
        ..all
    })
}

pub(crate) fn range_response(
    request: &pb::RangeRequest,
    page: RangePage,
    header: Option<pb::ResponseHeader>,
) -> pb::RangeResponse {
    let kvs = page.records.into_iter().map(key_value).collect();
    let more = page.more && !request.count_only;
    pb::RangeResponse { header, kvs, more, count: signed(page.count) }
}

pub(crate) fn condition(compare: &pb::Compare) -> Result<Condition> {
    let mut relation = match compare.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    // An operand for another target counts as 0, or as empty.
    let (number, value) = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => (*number, Bytes::new()),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => (0, value.clone()),
        _ => (0, Bytes::new()),
    };
    // Cast to unsigned, a negative operand would compare greater than any other.
    relation = match relation {
        Relation::Less if number < 0 => Relation::Greater,
        Relation::Greater if number < 0 => Relation::Less,
        relation => relation,
    };
    let operand = match (compare.target(), number.cast_unsigned()) {
        (CompareTarget::Version, number) => Operand::Version(number),
        (CompareTarget::Create, number) => Operand::Created(Revision(number)),
        (CompareTarget::Mod, number) => Operand::Modified(Revision(number)),
        (CompareTarget::Lease, number) => Operand::Lease(LeaseId(number)),
        (CompareTarget::Value, _) => Operand::Value(value),
    };
    Ok(Condition::Compare(range(&compare.key, &compare.range_end)?, relation, operand))
}

pub(crate) fn key_value(Record { key, value, lease }: Record) -> pb::KeyValue {
    let Value { value, created, modified, version } = value;
    let create_revision = signed(created.0);
    let mod_revision = signed(modified.0);
    let version = signed(version);
    pb::KeyValue { key, value, create_revision, mod_revision, version, lease: lease.map_or(0, |id| id.0.cast_signed()) }
}

pub(crate) fn event(Event { revision, change, lease, previous }: Event) -> pb::Event {
    let (kind, kv) = match change {
        Change::Put { key, value } => (pb::event::EventType::Put, key_value(Record { key, value, lease })),
        removal => {
            let key = removal.key().clone();
            let mod_revision = signed(revision.0);
            (pb::event::EventType::Delete, pb::KeyValue { key, mod_revision, ..pb::KeyValue::default() })
        }
    };
    pb::Event { r#type: kind.into(), kv: Some(kv), prev_kv: previous.map(key_value) }
}
