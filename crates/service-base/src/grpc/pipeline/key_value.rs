//! Executes a stream's calls on the key-value store.

use std::task::{Context, Poll};

use coracle::level::{
    Result,
    store::{Answer, Call, KvPipeline, Pipeline},
};
use futures_util::Stream;
use prost::Message;
use tonic::{Request, Status};

use super::{ANSWER_OVERHEAD, Executor, PipelineStream};
use crate::grpc::{
    kv::{KvService, too_large, with_defaults},
    protocol::{answer_bytes_max, is_old_client},
};

/// The executor for one service's calls (`Q`) and replies (`A`).
pub(in crate::grpc) struct KvExecutor<Q, A> {
    pipeline: Box<dyn Pipeline>,
    decode: fn(Q) -> (u64, Result<Call>),
    encode: fn(u64, Result<Answer>) -> A,
    /// Maximum answer size for this client.
    answer_bytes_max: usize,
    is_old_client: bool,
}

impl<Q: Unpin + 'static, A: Message + Unpin> PipelineStream<KvExecutor<Q, A>> {
    /// Opens a stream. `decode` returns a call with its ID, and `encode` builds the reply for an ID.
    pub(in crate::grpc) fn open(
        service: &KvService,
        request: Request<impl Stream<Item = std::result::Result<Vec<Q>, Status>> + Send + 'static>,
        decode: fn(Q) -> (u64, Result<Call>),
        encode: fn(u64, Result<Answer>) -> A,
    ) -> std::result::Result<Self, Status> {
        let KvService { kv, limits, stopping } = service;
        let headers = request.metadata().as_ref();
        let executor = KvExecutor {
            pipeline: kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone()))),
            decode,
            encode,
            answer_bytes_max: answer_bytes_max(headers, limits.message_bytes_max),
            is_old_client: is_old_client(headers),
        };
        PipelineStream::new(executor, *limits, stopping.clone(), request)
    }
}

impl<Q: Unpin + 'static, A: Message + Unpin> Executor for KvExecutor<Q, A> {
    type Call = Q;
    type Answer = Answer;
    type Reply = A;

    fn message_bytes_max(&self) -> usize {
        self.answer_bytes_max
    }

    fn push(&mut self, call: Q) -> (u64, Result<&'static str>) {
        let (number, call) = (self.decode)(call);
        let name = call.map(|call| {
            let name = name(&call);
            self.pipeline.push(number, with_defaults(call, self.is_old_client));
            name
        });
        (number, name)
    }

    fn submit(&mut self) {
        self.pipeline.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        self.pipeline.poll_answers(cx, answers)
    }

    fn encode(&self, number: u64, answer: Result<Answer>) -> (A, usize) {
        let is_write = matches!(answer, Ok(Answer::Committed(_) | Answer::Updated(_)));
        let mut reply = (self.encode)(number, answer);
        let mut len = reply.encoded_len() + ANSWER_OVERHEAD;
        if len > self.answer_bytes_max {
            reply = (self.encode)(number, Err(too_large(len, self.answer_bytes_max, is_write)));
            len = reply.encoded_len() + ANSWER_OVERHEAD;
        }
        (reply, len)
    }
}

/// Describes a call for the log.
fn name(call: &Call) -> &'static str {
    match call {
        Call::GetMany { .. } | Call::ContainsMany { .. } => "get",
        Call::Page { .. } => "scan",
        Call::Lookup { .. } => "query",
        Call::Commit { .. } | Call::Update { .. } => "write",
        _ => "call",
    }
}
