//! The fallback to the deprecated `Kv` and `Store` services, for nodes without `KeyValueStore`.
//!
//! Version 0.1.0 serves only `Kv`, and version 0.1.1 adds `Store`. Both reject `KeyValueStore` requests with
//! `UNIMPLEMENTED` without executing them, so even a write without an idempotency key can be sent again here.

use std::{sync::Arc, time::Duration};

use coracle_kv::{
    Error, Result, Revision, Versioned,
    store::{Answer, Call, ReadRequest, SessionId, WriteRequest},
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

use super::{
    ClusterChannel, Endpoint, Request,
    failure::{AttemptResult, Failure, RpcResult, is_unsupported},
};
use crate::{
    pb::{self, kv_client::KvClient, store_client::StoreClient},
    wire::{compat as wire, read_at_to_wire, request_from_wire, unsupported_call, values_from_wire, whole_ms},
};

/// Time after which a rejected service is tried again, in case the node has been upgraded.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(60);

/// The last time at which a node rejected a service as unsupported. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Rejection(Arc<Mutex<Option<Instant>>>);

impl Rejection {
    pub(super) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < UNSUPPORTED_FOR)
    }
}

fn call_of(request: &Request) -> Result<Call> {
    match request {
        Request::Pipelined(request) => request_from_wire(request.clone()),
        Request::Unary(call) => Ok(call.clone()),
    }
}

/// Returns whether the deprecated services have an RPC for a request.
pub(super) fn supports(request: &Request) -> bool {
    call_of(request).is_ok_and(|call| has_rpc(&call))
}

fn has_rpc(call: &Call) -> bool {
    use {ReadRequest::*, WriteRequest::*};
    match call {
        Call::Lookup { lookup, .. } => matches!(lookup, Count(_) | TimesToLive(_) | Lease(_) | Open { .. }),
        Call::Update { update, .. } => {
            matches!(update, Transaction(_) | Grant(_) | KeepAlive(_) | Revoke(_) | Pin { .. } | Unpin(_))
        }
        _ => true,
    }
}

/// Sends a call as a unary request.
pub(super) async fn send(node: &Endpoint, request: &Request) -> AttemptResult<Answer> {
    let max = node.message_bytes_max;
    let mut kv = KvClient::new(node.channel.clone()).max_decoding_message_size(max).max_encoding_message_size(max);
    let store = || StoreClient::new(node.channel.clone()).max_decoding_message_size(max).max_encoding_message_size(max);
    Ok(match call_of(request)? {
        call if !has_rpc(&call) => {
            return Err(Error::Unsupported("the node's version is too old for this call; upgrade it".to_owned()).into());
        }
        Call::GetMany { at, keys } => {
            let request = pb::GetManyRequest { at: Some(read_at_to_wire(at)?), keys };
            Answer::Values(values_from_wire(kv.get_many(request).await?.into_inner()))
        }
        Call::ContainsMany { at, keys } => {
            let request = pb::ContainsManyRequest { at: Some(read_at_to_wire(at)?), keys };
            let response = kv.contains_many(request).await?.into_inner();
            Answer::Contained(Versioned { value: response.present, revision: Revision(response.revision) })
        }
        Call::Page { at, scan } => {
            Answer::Page(wire::page_from_wire(kv.page(wire::scan_to_wire(at, scan)?).await?.into_inner()))
        }
        Call::Commit { txn, once } => {
            Answer::Committed(wire::committed_from_wire(kv.commit(wire::commit_to_wire(txn, once)).await?.into_inner()))
        }
        Call::Update { update, once } => {
            let response = store().update(wire::update_to_wire(update, once)).await;
            Answer::Updated(wire::updated_from_wire(response.map_err(explain_unsupported)?.into_inner())?)
        }
        Call::Lookup { at, lookup } => {
            let response = store().lookup(wire::lookup_to_wire(at, lookup)?).await;
            Answer::Found(wire::found_from_wire(response.map_err(explain_unsupported)?.into_inner())?)
        }
        Call::Snapshot { hold } => {
            let response = kv.snapshot(pb::SnapshotRequest { hold_ms: whole_ms(hold) }).await?;
            Answer::Snapshot(Revision(response.into_inner().revision))
        }
        Call::Release(Revision(revision)) => kv.release(pb::ReleaseRequest { revision }).await.map(|_| Answer::Done)?,
        Call::OpenSession => {
            Answer::Session(SessionId(kv.open_session(pb::OpenSessionRequest {}).await?.into_inner().session))
        }
        Call::CloseSession(SessionId(session)) => {
            kv.close_session(pb::CloseSessionRequest { session }).await.map(|_| Answer::Done)?
        }
        _ => return Err(unsupported_call().into()),
    })
}

/// Opens a watch on a stream of its own.
pub(super) async fn watch(
    channel: ClusterChannel,
    message_bytes_max: usize,
    request: pb::WatchRequest,
) -> RpcResult<Response<Streaming<pb::WatchResponse>>> {
    StoreClient::new(channel).max_decoding_message_size(message_bytes_max).watch(request).await
}

/// Explains the failure if the node runs version 0.1.0, which has no `Store` service.
pub(super) fn explain_unsupported(status: Status) -> Failure {
    if !is_unsupported(&status) {
        return status.into();
    }
    let why = "the node's version is too old for transactions, TTLs, leases, pins, counts and watches; upgrade it";
    Failure::Error(Error::Unsupported(why.to_owned()))
}
