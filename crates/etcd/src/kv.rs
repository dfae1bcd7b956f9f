//! The `KV` service's writes, which are [transactions](crate::txn).

use coracle_level::{
    Revision,
    history::{HistoryCommand, HistoryStatus},
    store::WriteRequest,
};

use crate::{
    convert,
    error::{Result, unexpected},
    pb::{self, request_op::Request, response_op::Response},
    store::Store,
    txn,
};

async fn write(store: &Store, request: Request) -> Result<Response> {
    let success = vec![pb::RequestOp { request: Some(request) }];
    let (mut response, _) = txn::txn(store, pb::TxnRequest { success, ..pb::TxnRequest::default() }).await?;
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
