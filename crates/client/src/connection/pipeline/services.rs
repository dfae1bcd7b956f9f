//! The services that have a call stream.

use tokio_stream::Stream;
use tonic::{Response, Streaming};

#[cfg(feature = "typed")]
use crate::pb::{typed_call, typed_machine_client::TypedMachineClient, typed_reply};
use crate::{
    connection::{ClusterChannel, failure::RpcResult},
    pb::{self, key_value_store_client::KeyValueStoreClient, pipeline_call, pipeline_reply},
};

/// A call's number, with its result unless the reply is empty.
type Reply<A> = (u64, Option<Result<A, pb::Error>>);

/// A stub with a stream that carries batches of numbered calls and replies.
pub(crate) trait Service: Clone + Send + 'static {
    type Call: Clone + Send + Sync;
    type Answer: Send;
    /// A message with calls.
    type Request;
    /// A message with replies.
    type Response: Send;

    fn encoded_len(call: &Self::Call) -> usize;

    fn request(calls: impl Iterator<Item = (u64, Self::Call)>) -> Self::Request;

    fn replies(response: Self::Response) -> impl Iterator<Item = Reply<Self::Answer>>;

    fn open(
        self,
        requests: impl Stream<Item = Self::Request> + Send + 'static,
    ) -> impl Future<Output = RpcResult<Response<Streaming<Self::Response>>>> + Send;
}

impl Service for KeyValueStoreClient<ClusterChannel> {
    type Call = pipeline_call::Request;
    type Answer = pipeline_reply::Response;
    type Request = pb::PipelineRequest;
    type Response = pb::PipelineResponse;

    fn encoded_len(call: &Self::Call) -> usize {
        call.encoded_len()
    }

    fn request(calls: impl Iterator<Item = (u64, Self::Call)>) -> Self::Request {
        pb::PipelineRequest { calls: calls.map(|(id, call)| pb::PipelineCall { id, request: Some(call) }).collect() }
    }

    fn replies(response: Self::Response) -> impl Iterator<Item = Reply<Self::Answer>> {
        let result = |response| match response {
            pipeline_reply::Response::Error(error) => Err(error),
            answer => Ok(answer),
        };
        response.replies.into_iter().map(move |reply| (reply.id, reply.response.map(result)))
    }

    async fn open(
        mut self,
        requests: impl Stream<Item = Self::Request> + Send + 'static,
    ) -> RpcResult<Response<Streaming<Self::Response>>> {
        self.pipeline(requests).await
    }
}

#[cfg(feature = "typed")]
impl Service for TypedMachineClient<ClusterChannel> {
    type Call = typed_call::Request;
    type Answer = pb::TypedResponse;
    type Request = pb::TypedPipelineRequest;
    type Response = pb::TypedPipelineResponse;

    fn encoded_len(call: &Self::Call) -> usize {
        call.encoded_len()
    }

    fn request(calls: impl Iterator<Item = (u64, Self::Call)>) -> Self::Request {
        pb::TypedPipelineRequest { calls: calls.map(|(id, call)| pb::TypedCall { id, request: Some(call) }).collect() }
    }

    fn replies(response: Self::Response) -> impl Iterator<Item = Reply<Self::Answer>> {
        let result = |result| match result {
            typed_reply::Result::Response(response) => Some(Ok(response)),
            typed_reply::Result::Error(error) => Some(Err(error)),
            _ => None,
        };
        response.replies.into_iter().map(move |reply| (reply.id, reply.result.and_then(result)))
    }

    async fn open(
        mut self,
        requests: impl Stream<Item = Self::Request> + Send + 'static,
    ) -> RpcResult<Response<Streaming<Self::Response>>> {
        self.pipeline(requests).await
    }
}
