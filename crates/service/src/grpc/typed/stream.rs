//! Executes a stream's typed calls.
//!
//! They run in a task of their own, because a stream is not polled while its client does not read. A command's reply
//! would then wait outside the client's budget.

use std::{
    mem,
    panic::AssertUnwindSafe,
    task::{Context, Poll},
};

use coracle::{
    client::{
        pb::{self, typed_call, typed_reply},
        status,
    },
    level::{Error, Result},
};
use coracle_listener::{Account, cpu::Scheduler};
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::TypedService;
use crate::{
    grpc::pipeline::{ANSWER_OVERHEAD, Executor},
    typed::calls::Answered,
};

/// Size of the answers that the stream takes at once. It charges for them only after their reservations have ended, and
/// waiting queries may take that memory in between.
const HANDOVER_BYTES: usize = 256 << 10;
const PANICKED: &str = "the node panicked while it handled the request; see its log";

type Batch = Vec<pb::TypedCall>;

/// The stream's side of the task, which ends when this is dropped. The stream limits the number of calls in flight.
pub(super) struct TypedExecutor {
    batch: Batch,
    batches: UnboundedSender<Batch>,
    answers: UnboundedReceiver<(u64, Result<Answered>)>,
    value_bytes_max: usize,
}

impl TypedExecutor {
    pub(super) fn spawn(service: TypedService, account: Account, value_bytes_max: usize) -> TypedExecutor {
        let (batches, mut submitted) = unbounded_channel::<Batch>();
        let (answered, answers) = unbounded_channel();
        let work = async move {
            let start = |pb::TypedCall { id, request }| {
                // A panic must not end the task, which the stream's other calls need.
                let call = AssertUnwindSafe(service.call(request, value_bytes_max)).catch_unwind();
                call.map(move |answer| (id, answer.unwrap_or_else(|_| Err(Error::Unknown(PANICKED.to_owned())))))
            };
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some(answer) = running.next() => drop(answered.send(answer)),
                    batch = submitted.recv() => match batch {
                        Some(batch) => running.extend(batch.into_iter().map(start)),
                        None => return,
                    },
                }
            }
        };
        tokio::spawn(Scheduler::run_for(account, Box::pin(work)));
        TypedExecutor { batch: Vec::new(), batches, answers, value_bytes_max }
    }
}

impl Executor for TypedExecutor {
    type Call = pb::TypedCall;
    type Answer = Answered;
    type Reply = pb::TypedReply;

    fn message_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    fn push(&mut self, call: pb::TypedCall) -> (u64, Result<&'static str>) {
        let number = call.id;
        let is_query = matches!(call.request, Some(typed_call::Request::Query(_)));
        self.batch.push(call);
        (number, Ok(if is_query { "typed query" } else { "typed command" }))
    }

    fn submit(&mut self) {
        if !self.batch.is_empty() {
            // The task ends early only with its runtime.
            let _ = self.batches.send(mem::take(&mut self.batch));
        }
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answered>)>) -> Poll<()> {
        let before = answers.len();
        let mut bytes = 0;
        while bytes < HANDOVER_BYTES
            && let Poll::Ready(Some((id, answer))) = self.answers.poll_recv(cx)
        {
            bytes += answer.as_ref().map_or(0, |answered| answered.memory.0.bytes());
            answers.push((id, answer));
        }
        if answers.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }

    fn encode(&self, id: u64, answer: Result<Answered>) -> (pb::TypedReply, usize) {
        let result = match answer {
            Ok(answered) => typed_reply::Result::Response(answered.response),
            Err(error) => typed_reply::Result::Error(status::to_wire(&error)),
        };
        let reply = pb::TypedReply { id, result: Some(result) };
        let len = reply.encoded_len() + ANSWER_OVERHEAD;
        (reply, len)
    }
}
