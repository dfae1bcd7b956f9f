//! Read-only transactions, which read the history at one revision instead of going through the log.

use std::{collections::HashMap, future::ready};

use coracle_level::{
    Condition, Error, KeyRange, ReadAt, Revision,
    history::{Operand, RangeQuery, Record, Relation},
};
use coracle_listener::Reservation;
use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};

use crate::{
    convert,
    error::{Result, status, unexpected},
    internal::probes,
    pb::{self, request_op::Request, response_op::Response},
    range::{Collector, RESTARTS_MAX},
    store::{Store, latest_query},
};

/// Number of permission checks in flight.
const PROBES_MAX: usize = 16;

/// A transaction's parts, converted and checked.
struct Plan<'a> {
    /// The comparisons, grouped by their keys so that each range is read once.
    comparisons: HashMap<KeyRange, Vec<(Relation, Operand)>>,
    /// The failure branch, and the success branch.
    branches: [Vec<Operation<'a>>; 2],
}

enum Operation<'a> {
    Range(&'a pb::RangeRequest, RangeQuery),
    Nested(Plan<'a>),
}

/// Evaluates a transaction that has no writes in any branch. Returns `None` if compactions keep overtaking it.
pub(crate) async fn evaluate(
    store: &Store,
    request: &pb::TxnRequest,
) -> Result<Option<(pb::TxnResponse, Reservation)>> {
    let mut ranges = Vec::new();
    let plan = Plan::new(request, &mut ranges)?;
    let operations = || request.success.iter().chain(&request.failure).map(|operation| &operation.request);
    let is_stale =
        |request: &_| matches!(request, &Some(Request::RequestRange(pb::RangeRequest { serializable: true, .. })));
    let at =
        if operations().next().is_some() && operations().all(is_stale) { ReadAt::Stale } else { ReadAt::Linearizable };
    for _ in 0..=RESTARTS_MAX {
        let latest = store.range(at, latest_query()).await.map_err(status)?.latest;
        let revision = without_expired_keys(store, &ranges, latest).await.map_err(status)?;
        let mut collector = Collector::new(store);
        // As in etcd, the client needs permission for both branches.
        let checks = stream::iter(ranges.clone()).map(|range| async move { store.probe(&range).await.map(drop) });
        checks.buffer_unordered(PROBES_MAX).try_collect::<()>().await.map_err(status)?;
        probes::READ_TXN_AUTHORIZED.widen();
        loop {
            match plan.run(store, &mut collector, revision).await {
                Ok(response) => return Ok(Some((response, collector.memory))),
                Err(Error::Compacted { after, .. }) if after == revision => break,
                Err(error) => collector.make_room(error).await.map_err(status)?,
            }
        }
    }
    Ok(None)
}

/// Returns a revision from `latest` on, whose `ranges` contain no key that had expired by `latest`.
async fn without_expired_keys(store: &Store, ranges: &[KeyRange], latest: Revision) -> coracle_level::Result<Revision> {
    let wait = |range| {
        let query = RangeQuery { limit: 0, values: false, count: false, ..RangeQuery::new(range) };
        store.client_range(ReadAt::Stale, query)
    };
    let pages = stream::iter(ranges.to_vec()).map(wait).buffer_unordered(PROBES_MAX);
    pages.try_fold(latest, |latest, page| ready(Ok(latest.max(page.latest)))).await
}

impl<'a> Plan<'a> {
    /// Adds the ranges that the transaction may read to `ranges`.
    fn new(request: &'a pb::TxnRequest, ranges: &mut Vec<KeyRange>) -> Result<Plan<'a>> {
        let mut comparisons = HashMap::<_, Vec<_>>::new();
        for compare in &request.compare {
            let Condition::Compare(range, relation, operand) = convert::condition(compare)? else {
                return Err(unexpected());
            };
            comparisons.entry(range).or_default().push((relation, operand));
        }
        ranges.extend(comparisons.keys().cloned());
        let mut operation = |operation: &'a pb::RequestOp| match &operation.request {
            Some(Request::RequestRange(range)) => {
                let query = convert::query(range)?;
                ranges.push(query.range.clone());
                Ok(Operation::Range(range, query))
            }
            Some(Request::RequestTxn(nested)) => Plan::new(nested, ranges).map(Operation::Nested),
            _ => Err(unexpected()),
        };
        let failure = request.failure.iter().map(&mut operation).collect::<Result<_>>()?;
        let success = request.success.iter().map(&mut operation).collect::<Result<_>>()?;
        Ok(Plan { comparisons, branches: [failure, success] })
    }

    fn run<'b>(
        &'b self,
        store: &'b Store,
        collector: &'b mut Collector,
        revision: Revision,
    ) -> BoxFuture<'b, coracle_level::Result<pb::TxnResponse>> {
        async move {
            let succeeded = self.holds(collector, revision).await?;
            let header = store.header(revision);
            let mut responses = Vec::new();
            for operation in &self.branches[usize::from(succeeded)] {
                let response = match operation {
                    Operation::Nested(nested) => Response::ResponseTxn(nested.run(store, collector, revision).await?),
                    Operation::Range(_, RangeQuery { revision: Some(own), .. }) if *own > revision => {
                        return Err(Error::SnapshotGone(*own));
                    }
                    Operation::Range(request, query) => {
                        let query = RangeQuery { revision: query.revision.or(Some(revision)), ..query.clone() };
                        Response::ResponseRange(convert::range_response(request, collector.read(&query).await?, header))
                    }
                };
                responses.push(pb::ResponseOp { response: Some(response) });
            }
            Ok(pb::TxnResponse { header, succeeded, responses })
        }
        .boxed()
    }

    /// Returns whether every key in each range satisfies its comparisons. An empty range counts as one absent key.
    async fn holds(&self, collector: &mut Collector, revision: Revision) -> coracle_level::Result<bool> {
        for (range, comparisons) in &self.comparisons {
            let values = comparisons.iter().any(|(_, operand)| matches!(operand, Operand::Value(_)));
            let query = RangeQuery { revision: Some(revision), values, ..RangeQuery::new(range.clone()) };
            let all_hold =
                |record: Option<&Record>| comparisons.iter().all(|(it, operand)| holds(record, *it, operand));
            if !collector.all(query, comparisons.len(), all_hold).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn holds(record: Option<&Record>, relation: Relation, operand: &Operand) -> bool {
    let value = record.map(|record| &record.value);
    relation.holds(match operand {
        Operand::Version(other) => value.map_or(0, |value| value.version).cmp(other),
        Operand::Created(other) => value.map_or(0, |value| value.created.0).cmp(&other.0),
        Operand::Modified(other) => value.map_or(0, |value| value.modified.0).cmp(&other.0),
        Operand::Lease(other) => record.and_then(|record| record.lease).map_or(0, |lease| lease.0).cmp(&other.0),
        Operand::Value(other) => match value {
            Some(value) => value.value.cmp(other),
            None => return false,
        },
    })
}
