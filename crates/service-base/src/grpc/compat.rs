//! The deprecated `Kv` and `Store` services, as conversions around the `KeyValueStore` handlers.

use coracle::{
    client::{
        pb::{self, key_value_store_server::KeyValueStore, kv_server::Kv, store_server::Store},
        wire,
    },
    level::{
        Result,
        store::{Answer, Call},
    },
};
use futures_util::TryStreamExt;
use tonic::{Request, Response, Streaming, codegen::BoxStream};

use super::{
    kv::{KvService, Rpc, RpcResult, implement},
    pipeline::PipelineStream,
    watch::WatchStream,
    watch_many::WatchManyStream,
};

implement! {
    Kv {
        get_many(GetManyRequest) -> GetManyResponse;
        contains_many(ContainsManyRequest) -> ContainsManyResponse;
        page(PageRequest) -> PageResponse;
        commit(CommitRequest) -> CommitResponse;
        snapshot(SnapshotRequest) -> SnapshotResponse;
        release(ReleaseRequest) -> ReleaseResponse;
        open_session(OpenSessionRequest) -> OpenSessionResponse;
        close_session(CloseSessionRequest) -> CloseSessionResponse;
    }

    type ExchangeStream = BoxStream<pb::ExchangeResponse>;

    async fn exchange(&self, request: Request<Streaming<pb::ExchangeRequest>>) -> RpcResult<Self::ExchangeStream> {
        let decode = |pb::Call { number, call }| (number, wire::call_from_wire(call));
        let encode = |number, answer| pb::Answer { number, answer: Some(wire::answer_to_wire(answer)) };
        let calls = request.map(|messages| messages.map_ok(|message| message.calls));
        let answers = PipelineStream::open(self, calls, decode, encode)?;
        Ok(Response::new(Box::pin(answers.map_ok(|answers| pb::ExchangeResponse { answers }))))
    }
}

implement! {
    Store {
        update(UpdateRequest) -> UpdateResponse;
        lookup(LookupRequest) -> LookupResponse;
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> RpcResult<WatchStream> {
        KeyValueStore::watch(self, request).await
    }

    type WatchManyStream = WatchManyStream;

    async fn watch_many(&self, request: Request<Streaming<pb::WatchManyRequest>>) -> RpcResult<WatchManyStream> {
        KeyValueStore::watch_many(self, request).await
    }

    type ExchangeStream = BoxStream<pb::StoreExchangeResponse>;

    async fn exchange(&self, request: Request<Streaming<pb::StoreExchangeRequest>>) -> RpcResult<Self::ExchangeStream> {
        let decode = |pb::StoreCall { number, call }| (number, wire::store_call_from_wire(call));
        let encode = |number, answer| pb::StoreAnswer { number, answer: Some(wire::store_answer_to_wire(answer)) };
        let calls = request.map(|messages| messages.map_ok(|message| message.calls));
        let answers = PipelineStream::open(self, calls, decode, encode)?;
        Ok(Response::new(Box::pin(answers.map_ok(|answers| pb::StoreExchangeResponse { answers }))))
    }
}

/// Implements [`Rpc`] using the `Exchange` stream conversions.
macro_rules! exchanged {
    ($($request:ident -> $response:ident: $decode:ident($variant:path), $encode:ident;)*) => {$(
        impl Rpc for pb::$request {
            type Response = pb::$response;

            fn into_call(self) -> Result<Call> {
                wire::$decode(Some($variant(self)))
            }

            fn response(answer: Answer) -> Result<pb::$response> {
                answer.try_into().map(wire::$encode)
            }
        }
    )*};
}

exchanged! {
    PageRequest -> PageResponse: call_from_wire(pb::call::Call::Page), page_to_wire;
    CommitRequest -> CommitResponse: call_from_wire(pb::call::Call::Commit), committed_to_wire;
    UpdateRequest -> UpdateResponse: store_call_from_wire(pb::store_call::Call::Update), updated_to_wire;
    LookupRequest -> LookupResponse: store_call_from_wire(pb::store_call::Call::Lookup), found_to_wire;
}
