//! The deprecated `Kv` and `Store` services.
//!
//! Nodes older than version 0.1.2 lack `KeyValueStore`. The client therefore uses it only for its call pipeline and for
//! range queries, and sends other unary requests and watches to these services. That way it never has to detect a
//! node's version or resend a unary request.

use coracle_kv::{
    Error, Revision, Versioned,
    store::{Answer, Call, SessionId},
};
use tonic::Status;

use crate::{
    endpoint::Endpoint,
    failure::Failure,
    pb,
    pipeline::is_unsupported,
    routing::AttemptResult,
    wire::{compat as wire, read_at_to_wire, unsupported_call, values_from_wire, whole_ms},
};

/// Sends a call as a unary request.
pub(crate) async fn unary_call(node: &Endpoint, call: Call) -> AttemptResult<Answer> {
    let mut kv = node.kv();
    Ok(match call {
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
            let response = node.store().update(wire::update_to_wire(update, once)).await;
            Answer::Updated(wire::updated_from_wire(response.map_err(explain_unsupported)?.into_inner())?)
        }
        Call::Lookup { at, lookup } => {
            let response = node.store().lookup(wire::lookup_to_wire(at, lookup)?).await;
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

/// Explains the failure if the node runs version 0.1.0, which has no `Store` service.
pub(crate) fn explain_unsupported(status: Status) -> Failure {
    if !is_unsupported(&status) {
        return status.into();
    }
    let why = "the node's version is too old for transactions, TTLs, leases, pins, counts and watches; upgrade it";
    Failure::Error(Error::Unsupported(why.to_owned()))
}
