//! The `KV` service. Writes are [transactions](crate::txn).

use std::ops::Bound;

use coracle_kv::{
    Error, ReadAt, Revision,
    history::{HistoryCommand, HistoryStatus, RangePage, RangeQuery, Record, SortBy},
    internal::{simulation::Bug, within},
    store::WriteRequest,
};
use tokio::sync::Semaphore;

use crate::{
    convert,
    error::{Result, status, unexpected},
    pb::{self, request_op::Request, response_op::Response},
    store::Store,
    txn,
};

/// Maximum size of the keys and values in a response.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// Limits concurrent multi-page reads, which no other limit covers until they complete.
static LARGE_READS: Semaphore = Semaphore::const_new(4);
/// Maximum number of restarts when a compaction overtakes a read of the latest state.
const RESTARTS_MAX: usize = 3;

pub(crate) async fn range(store: &Store, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
    let (query, mut restarts) = (convert::query(&request)?, 0);
    let at = if request.serializable || Bug::StaleRange.is_on() { ReadAt::Stale } else { ReadAt::Linearizable };
    loop {
        let page = match read_all(store, at, query.clone()).await {
            Err(Error::LimitExceeded { .. }) if query.sort_by != SortBy::Key => read_and_sort(store, at, &query).await,
            page => page,
        };
        match page {
            Err(Error::Compacted { .. }) if query.revision.is_none() && restarts < RESTARTS_MAX => restarts += 1,
            page => {
                let page = page.map_err(status)?;
                let header = store.header(page.latest);
                return Ok(convert::range_response(&request, page, header));
            }
        }
    }
}

/// Runs a query, and fetches further pages at the same revision if the store truncates the result.
async fn read_all(store: &Store, at: ReadAt, mut query: RangeQuery) -> coracle_kv::Result<RangePage> {
    let (mut all, limit) = (store.range(at, query.clone()).await?, query.limit);
    let size = |records: &[Record]| records.iter().map(|it| it.key.len() + it.value.value.len()).sum::<usize>();
    let mut bytes = size(&all.records);
    let is_large = all.more && (all.records.len() as u64) < limit;
    let _permit = if is_large { LARGE_READS.acquire().await.ok() } else { None };
    while let Some(last) = all.records.last().filter(|_| all.more && (all.records.len() as u64) < limit) {
        *if query.descending { &mut query.range.to } else { &mut query.range.from } = Bound::Excluded(last.key.clone());
        (query.limit, query.count) = (limit - all.records.len() as u64, false);
        query.revision.get_or_insert(all.latest);
        let page = store.range(ReadAt::Stale, query.clone()).await?;
        bytes += size(&page.records);
        within("answer_bytes_max", RESPONSE_BYTES_MAX, bytes)?;
        all.more = page.more;
        all.records.extend(page.records);
    }
    // The store also sets `more` if it merely stopped scanning.
    all.more &= all.count > all.records.len() as u64;
    Ok(all)
}

/// Runs a sorted query whose result is too large for a single store response.
async fn read_and_sort(store: &Store, at: ReadAt, query: &RangeQuery) -> coracle_kv::Result<RangePage> {
    let values = query.values || query.sort_by == SortBy::Value;
    let by_key = RangeQuery { limit: u64::MAX, sort_by: SortBy::Key, descending: false, values, ..query.clone() };
    let mut page = read_all(store, at, by_key).await?;
    page.records.sort_unstable_by(|one, other| query.compare(one, other));
    page.more = page.records.len() as u64 > query.limit;
    page.records.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
    page.records.iter_mut().filter(|_| !query.values).for_each(|record| record.value.value.clear());
    Ok(page)
}

async fn write(store: &Store, request: Request) -> Result<Response> {
    let success = vec![pb::RequestOp { request: Some(request) }];
    let mut response = txn::txn(store, pb::TxnRequest { success, ..pb::TxnRequest::default() }).await?;
    response.responses.pop().and_then(|op| op.response).ok_or_else(unexpected)
}

pub(crate) async fn put(store: &Store, request: pb::PutRequest) -> Result<pb::PutResponse> {
    let Response::ResponsePut(response) = write(store, Request::RequestPut(request)).await? else {
        return Err(unexpected());
    };
    Ok(response)
}

pub(crate) async fn delete_range(store: &Store, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
    let Response::ResponseDeleteRange(response) = write(store, Request::RequestDeleteRange(request)).await? else {
        return Err(unexpected());
    };
    Ok(response)
}

pub(crate) async fn compact(store: &Store, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
    let command = HistoryCommand::Compact(convert::revision(request.revision).unwrap_or(Revision(0)));
    let history: Option<HistoryStatus> = store.write(WriteRequest::History(command)).await?;
    Ok(pb::CompactionResponse { header: store.header(history.ok_or_else(unexpected)?.latest) })
}
