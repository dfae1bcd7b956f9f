//! Executes a stream's calls on the key-value store.

use std::task::{Context, Poll};

use coracle::{
    client::{
        pb::{self, pipeline_reply},
        status, wire,
    },
    level::{
        Error, Result,
        store::{Answer, Call, KvPipeline, Pipeline},
    },
};
use futures_util::Stream;
use prost::Message;
use tonic::{Request, Status};

use super::{ANSWER_OVERHEAD, Executor, PipelineStream};
use crate::grpc::{
    kv::{KvService, too_large, with_defaults},
    protocol::answer_bytes_max,
};

/// The executor for `KeyValueStore.Pipeline`.
pub(in crate::grpc) struct KvExecutor {
    pipeline: Box<dyn Pipeline>,
    /// Maximum answer size for this client.
    answer_bytes_max: usize,
}

impl PipelineStream<KvExecutor> {
    /// Opens a stream.
    pub(in crate::grpc) fn open(
        service: &KvService,
        request: Request<impl Stream<Item = std::result::Result<Vec<pb::PipelineCall>, Status>> + Send + 'static>,
    ) -> std::result::Result<Self, Status> {
        let KvService { kv, limits, stopping } = service;
        let headers = request.metadata().as_ref();
        let executor = KvExecutor {
            pipeline: kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone()))),
            answer_bytes_max: answer_bytes_max(headers, limits.message_bytes_max),
        };
        PipelineStream::new(executor, *limits, stopping.clone(), request)
    }
}

impl Executor for KvExecutor {
    type Call = pb::PipelineCall;
    type Answer = Answer;
    type Reply = pb::PipelineReply;

    fn message_bytes_max(&self) -> usize {
        self.answer_bytes_max
    }

    fn push(&mut self, pb::PipelineCall { id: number, request }: pb::PipelineCall) -> (u64, Result<&'static str>) {
        let unknown = || Error::Unsupported("missing or unknown call type; it may require a newer version".to_owned());
        let name = request.ok_or_else(unknown).and_then(wire::request_from_wire).map(|call| {
            let name = name(&call);
            self.pipeline.push(number, with_defaults(call));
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

    fn encode(&self, number: u64, answer: Result<Answer>) -> (pb::PipelineReply, usize) {
        let is_write = matches!(answer, Ok(Answer::Committed(_) | Answer::Updated(_)));
        let mut reply = reply_to(number, answer);
        let mut len = reply.encoded_len() + ANSWER_OVERHEAD;
        if len > self.answer_bytes_max {
            reply = reply_to(number, Err(too_large(len, self.answer_bytes_max, is_write)));
            len = reply.encoded_len() + ANSWER_OVERHEAD;
        }
        (reply, len)
    }
}

fn reply_to(id: u64, answer: Result<Answer>) -> pb::PipelineReply {
    let failed = |error| pipeline_reply::Response::Error(status::to_wire(&error));
    pb::PipelineReply { id, response: Some(answer.and_then(wire::response_to_wire).unwrap_or_else(failed)) }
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
