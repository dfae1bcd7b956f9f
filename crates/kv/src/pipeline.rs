//! Request pipelining: many calls in flight from one task.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};

use crate::{Answer, Call, Kv, Result};

/// Maximum number of answers that [`KvPipeline`] returns per poll, because each may be large.
const ANSWERS_MAX: usize = 16;

/// Keeps many calls in flight from one task. Created by [`Kv::pipeline`].
///
/// Calls are submitted in batches, and one wake-up delivers many answers.
/// Every call gets exactly one answer, in any order.
/// Dropping the pipeline cancels its calls and leaves the outcome of their writes unknown.
pub trait Pipeline: Send {
    /// Adds a call to the next batch. Its answer is tagged with `number`.
    fn push(&mut self, number: u64, call: Call);

    /// Returns `true` if the pipeline accepts [`Call::After`].
    fn supports_order(&self) -> bool {
        false
    }

    /// Submits the calls pushed so far. Poll for the answers afterwards.
    fn submit(&mut self);

    /// Appends the answers received so far to `answers`, or returns `Pending` if there are none.
    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()>;
}

/// A pipeline that runs one future per call, for stores without a [native pipeline](Kv::pipeline).
pub struct KvPipeline {
    kv: Arc<dyn Kv>,
    calls: FuturesUnordered<BoxFuture<'static, (u64, Result<Answer>)>>,
}

impl KvPipeline {
    /// Creates an empty pipeline.
    pub fn new(kv: Arc<dyn Kv>) -> KvPipeline {
        KvPipeline { kv, calls: FuturesUnordered::new() }
    }
}

impl Pipeline for KvPipeline {
    fn push(&mut self, number: u64, call: Call) {
        let kv = self.kv.clone();
        self.calls.push(Box::pin(async move { (number, kv.call(call).await) }));
    }

    fn submit(&mut self) {}

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        // Other pipelines embed this one for rare calls, and polling an empty set costs as much as taking a lock.
        if self.calls.is_empty() {
            return Poll::Pending;
        }
        let before = answers.len();
        while answers.len() - before < ANSWERS_MAX
            && let Poll::Ready(Some(answer)) = self.calls.poll_next_unpin(cx)
        {
            answers.push(answer);
        }
        if answers.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}
