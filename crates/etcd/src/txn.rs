//! Translates a transaction to the store's steps, and their results back.

use std::{
    collections::{BTreeSet, HashSet},
    ops::Bound,
    vec,
};

use bytes::Bytes;
use coracle_level::{
    Condition, Expiry, KeyRange, Outcome, Revision, Step, StepResult, Transaction,
    history::{RangePage, RangeQuery},
    store::WriteRequest,
};
use coracle_listener::Reservation;
use coracle_proto::etcd::count_operations;
use tonic::Status;

use crate::{
    convert,
    error::{Result, invalid, too_many_operations, unexpected},
    internal::probes,
    pb::{self, request_op::Request, response_op::Response},
    read_txn,
    store::{Store, latest_query},
};

/// Maximum number of compares and operations in a transaction, including nested transactions.
const OPERATIONS_MAX: usize = 4096;

/// Checks the number of operations in an encoded request, before it is decoded.
pub(crate) fn check_size(request: &[u8]) -> Result<()> {
    // An operation takes at least two bytes.
    if request.len() > 2 * OPERATIONS_MAX && count_operations(request)? > OPERATIONS_MAX {
        return Err(too_many_operations());
    }
    Ok(())
}

/// Runs a transaction. Also returns the memory that was reserved for the response and its encoding.
pub(crate) async fn txn(store: &Store, request: pb::TxnRequest) -> Result<(pb::TxnResponse, Option<Reservation>)> {
    let mut writes = Writes::default();
    let mut transaction = translate(&request, &mut writes)?;
    for steps in [&mut transaction.then, &mut transaction.otherwise] {
        steps.push(Step::Range(Box::new(latest_query())));
    }
    let is_read = writes.puts.is_empty() && writes.deletes.is_empty();
    if is_read && let Some((response, memory)) = Box::pin(read_txn::evaluate(store, &request)).await? {
        return Ok((response, Some(memory)));
    }
    for step in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
        if let Step::Range(query) = step
            && let Some(revision) = query.revision
        {
            query.revision = Box::pin(store.origin.replacement(revision)).await.or(query.revision);
        }
    }
    let run = async |transaction| -> Result<Outcome> {
        let update = WriteRequest::Transaction(transaction);
        if is_read { store.retry(update).await } else { store.write(update).await }
    };
    let (held, mut results) = loop {
        let conditions = no_due_keys(&transaction);
        if !conditions.is_empty() {
            let then = transaction.clone().into_steps().collect();
            match run(Transaction { conditions, then, otherwise: Vec::new() }).await {
                Ok(Outcome { held: false, .. }) => {
                    probes::TXN_FINDS_DUE_KEYS.reach();
                    continue;
                }
                Ok(Outcome { mut results, .. }) => {
                    break (results.drain(..results.len().min(1)).eq([StepResult::Branch(true)]), results);
                }
                // The conditions cover both branches, and must not make a transaction exceed a limit.
                Err(error) if !exceeds_limit(&error) => return Err(error),
                Err(_) => {}
            }
        }
        break run(transaction).await.map(|outcome| (outcome.held, outcome.results))?;
    };
    let Some(StepResult::Range(RangePage { latest, .. })) = results.pop() else { return Err(unexpected()) };
    Ok((Results { rest: results.into_iter(), header: store.header(latest) }.txn(&request, held)?, None))
}

fn exceeds_limit(error: &Status) -> bool {
    ["checked_keys_max", "read_bytes_max"].iter().any(|limit| error.message().contains(limit))
        || error.message() == too_many_operations().message()
}

/// Returns conditions that fail while a range read by the transaction contains an expired but undeleted key. The
/// transaction would omit that key, although it still exists at that revision. Each failure deletes some of these keys.
fn no_due_keys(transaction: &Transaction) -> Vec<Condition> {
    let mut conditions = Vec::from_iter(&transaction.conditions);
    let mut ranges = Vec::new();
    for step in transaction.then.iter().chain(&transaction.otherwise) {
        match step {
            Step::Range(query) if query.revision.is_none() => ranges.push(&query.range),
            Step::If { conditions: nested, .. } => conditions.extend(nested),
            _ => {}
        }
    }
    for condition in conditions {
        if let Condition::Compare(range, ..) = condition {
            ranges.push(range);
        }
    }
    let mut seen = HashSet::new();
    ranges.retain(|range| !range.is_empty() && seen.insert((range.from.clone(), range.to.clone())));
    ranges.into_iter().map(|range| Condition::Unchanged(range.clone(), Revision(u64::MAX))).collect()
}

/// The keys that a list of operations may write.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl Writes {
    fn puts_in(&self, range: &KeyRange) -> bool {
        !range.is_empty() && self.puts.range::<Bytes, _>((range.from.as_ref(), range.to.as_ref())).next().is_some()
    }

    /// Returns whether both put the same key, or one puts a key that the other deletes.
    fn conflicts_with(&self, other: &Writes) -> bool {
        !self.puts.is_disjoint(&other.puts)
            || other.deletes.iter().any(|range| self.puts_in(range))
            || !other.puts.is_empty() && self.deletes.iter().any(|range| other.puts_in(range))
    }

    fn extend(&mut self, other: Writes) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

/// Adds the writes of both branches to `writes`. Only one of them runs, so they may overlap.
fn translate(request: &pb::TxnRequest, writes: &mut Writes) -> Result<Transaction> {
    let conditions = request.compare.iter().map(convert::condition).collect::<Result<_>>()?;
    let mut branch = |operations: &[pb::RequestOp]| {
        let mut steps = Vec::with_capacity(operations.len() + 1);
        let mut earlier = Writes::default();
        for operation in operations {
            let own = add_steps(operation.request.as_ref().ok_or_else(|| invalid("key not found"))?, &mut steps)?;
            if earlier.conflicts_with(&own) {
                return Err(invalid("duplicate key given in txn request"));
            }
            earlier.extend(own);
        }
        writes.extend(earlier);
        Ok(steps)
    };
    Ok(Transaction { conditions, then: branch(&request.success)?, otherwise: branch(&request.failure)? })
}

fn add_steps(request: &Request, steps: &mut Vec<Step>) -> Result<Writes> {
    let mut writes = Writes::default();
    let read = |range| Step::Range(Box::new(RangeQuery::new(range)));
    match request {
        Request::RequestRange(range) => steps.push(Step::Range(Box::new(convert::query(range)?))),
        Request::RequestPut(put) => {
            let range = convert::range(&put.key, &Bytes::new())?;
            steps.extend(put.prev_kv.then(|| read(range)).into_iter().chain([put_step(put)?]));
            writes.puts.insert(put.key.clone());
        }
        Request::RequestDeleteRange(delete) => {
            let range = convert::range(&delete.key, &delete.range_end)?;
            steps.extend(delete.prev_kv.then(|| read(range.clone())));
            steps.push(match &range.to {
                Bound::Included(key) => Step::Delete(key.clone()),
                _ => Step::clear(range.clone()),
            });
            writes.deletes.push(range);
        }
        Request::RequestTxn(nested) => steps.extend(translate(nested, &mut writes)?.into_steps()),
    }
    Ok(writes)
}

fn put_step(put: &pb::PutRequest) -> Result<Step> {
    let expiry = match (put.ignore_lease, put.lease) {
        _ if put.ignore_value && !put.value.is_empty() => return Err(invalid("value is provided")),
        (true, 0) => Expiry::Keep,
        (true, _) => return Err(invalid("lease is provided")),
        (false, 0) => Expiry::Never,
        (false, id) => Expiry::Lease(convert::lease_id(id)),
    };
    let key = put.key.clone();
    let value = put.value.clone();
    Ok(match put.ignore_value || put.ignore_lease {
        true => Step::Rewrite { key, value: (!put.ignore_value).then_some(value), expiry },
        false => Step::Put { key, value, expiry },
    })
}

/// The results for the steps from [`translate`].
struct Results {
    rest: vec::IntoIter<StepResult>,
    header: Option<pb::ResponseHeader>,
}

impl Results {
    fn txn(&mut self, request: &pb::TxnRequest, succeeded: bool) -> Result<pb::TxnResponse> {
        let operations = if succeeded { &request.success } else { &request.failure };
        let respond = |request| Ok(pb::ResponseOp { response: Some(self.operation(request)?) });
        let responses = operations.iter().filter_map(|it| it.request.as_ref()).map(respond).collect::<Result<_>>()?;
        Ok(pb::TxnResponse { header: self.header, succeeded, responses })
    }

    fn operation(&mut self, request: &Request) -> Result<Response> {
        let header = self.header;
        let has_previous = matches!(
            request,
            Request::RequestPut(pb::PutRequest { prev_kv: true, .. })
                | Request::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, .. })
        );
        let mut previous = match has_previous.then(|| self.rest.next()).flatten() {
            Some(StepResult::Range(page)) => page.records.into_iter().map(convert::key_value).collect(),
            _ => Vec::new(),
        };
        Ok(match (request, self.rest.next()) {
            (Request::RequestRange(range), Some(StepResult::Range(page))) => {
                let header = header.map(|all| pb::ResponseHeader { revision: convert::signed(page.latest.0), ..all });
                Response::ResponseRange(convert::range_response(range, page, header))
            }
            (Request::RequestPut(_), Some(StepResult::Done)) => {
                Response::ResponsePut(pb::PutResponse { header, prev_kv: previous.pop() })
            }
            (Request::RequestDeleteRange(_), Some(StepResult::Removed(keys))) => {
                let deleted = convert::signed(keys);
                Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, deleted, prev_kvs: previous })
            }
            (Request::RequestTxn(nested), Some(StepResult::Branch(held))) => {
                Response::ResponseTxn(self.txn(nested, held)?)
            }
            _ => return Err(unexpected()),
        })
    }
}
