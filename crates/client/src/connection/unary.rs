//! Sends a call to `KeyValueStore` as a request of its own.

use coracle_level::{
    Result, Revision,
    store::{Answer, Call, SessionId},
};

use super::{ClusterChannel, Request, failure::RpcResult};
use crate::{
    pb::{self, key_value_store_client::KeyValueStoreClient, pipeline_call, pipeline_reply::Response},
    wire,
};

type Stub = KeyValueStoreClient<ClusterChannel>;

/// Returns the RPC's error, or the result of converting its messages.
pub(super) async fn send(mut stub: Stub, request: &Request) -> RpcResult<Result<Answer>> {
    Ok(Ok(match *request {
        Request::Pipelined(ref request) => return send_converted(stub, request).await,
        Request::Unary(Call::Snapshot { hold }) => {
            let response = stub.open_snapshot(pb::SnapshotRequest { hold_ms: wire::whole_ms(hold) }).await?;
            Answer::Snapshot(Revision(response.into_inner().revision))
        }
        Request::Unary(Call::Release(Revision(revision))) => {
            stub.release_snapshot(pb::ReleaseRequest { revision }).await.map(|_| Answer::Done)?
        }
        Request::Unary(Call::OpenSession) => {
            Answer::Session(SessionId(stub.open_session(pb::OpenSessionRequest {}).await?.into_inner().session))
        }
        Request::Unary(Call::CloseSession(SessionId(session))) => {
            stub.close_session(pb::CloseSessionRequest { session }).await.map(|_| Answer::Done)?
        }
        Request::Unary(ref call) => match wire::request_to_wire(call.clone()) {
            Ok(request) => return send_converted(stub, &request).await,
            Err(error) => return Ok(Err(error)),
        },
    }))
}

/// Calls the unary RPC that takes the same message as a pipelined call.
async fn send_converted(mut stub: Stub, request: &pipeline_call::Request) -> RpcResult<Result<Answer>> {
    macro_rules! dispatch {
        ($($variant:ident => $method:ident,)*) => {
            match request.clone() {
                $(pipeline_call::Request::$variant(message) => {
                    Response::$variant(stub.$method(message).await?.into_inner())
                })*
                _ => return Ok(Err(wire::unsupported_call())),
            }
        };
    }
    let response = dispatch! {
        GetMany => get_many,
        ContainsMany => contains_many,
        Scan => scan,
        Count => count,
        Query => query,
        GetTtl => get_ttl,
        Transact => transact,
        GrantLease => grant_lease,
        RenewLeases => renew_leases,
        RevokeLease => revoke_lease,
        GetLease => get_lease,
        ListLeases => list_leases,
        GetHistory => get_history,
        ChangeHistory => change_history,
        ListEvents => list_events,
        PinRevision => pin_revision,
        UnpinRevision => unpin_revision,
    };
    Ok(wire::response_from_wire(request, response))
}
