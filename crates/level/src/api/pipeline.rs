//! Many calls in flight from one task.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};

use crate::{Answer, Call, Kv, Result};

/// Maximum number of answers that [`KvPipeline`] returns at once. Each of them may be large.
const ANSWERS_MAX: usize = 16;

/// Keeps many calls in flight from one task. [`Kv::pipeline`](crate::Kv::pipeline) returns one.
///
/// Calls are submitted in batches, and the task wakes once for many answers.
/// Every call gets exactly one answer, and answers come in any order.
/// Dropping the pipeline cancels all calls; the outcome of their commits stays unknown.
pub trait Pipeline: Send {
    /// Adds a call to the next batch. The caller chooses `number`, which the answer carries.
    fn push(&mut self, number: u64, call: Call);

    /// Returns whether the pipeline accepts [`Call::After`]. A cluster does from format 4 on.
    fn supports_order(&self) -> bool {
        false
    }

    /// Submits the calls pushed so far. Poll for the answers afterwards.
    fn submit(&mut self);

    /// Appends the numbered answers that have arrived to `answers`. Returns `Pending` if there are none.
    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()>;
}

/// Pipeline over any [`Kv`], with a future for each call. It is for stores without a [pipeline of their own](Kv::pipeline).
pub struct KvPipeline {
    kv: Arc<dyn Kv>,
    calls: FuturesUnordered<BoxFuture<'static, (u64, Result<Answer>)>>,
}

impl KvPipeline {
    /// Returns a pipeline without calls.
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
        // Other pipelines keep one of these for rare calls, and polling an empty set takes as long as a lock.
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

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;

    use super::*;
    use crate::{MemoryKv, ReadAt};

    #[test]
    fn each_call_gets_one_answer_and_few_come_at_once() {
        let mut pipeline = KvPipeline::new(Arc::new(MemoryKv::new()));
        for number in 0..20 {
            pipeline.push(number, Call::ContainsMany { at: ReadAt::Linearizable, keys: vec![Bytes::from("k")] });
        }
        pipeline.submit();
        let (mut answers, mut cx) = (Vec::new(), Context::from_waker(Waker::noop()));
        for expected in [16, 20] {
            assert!(pipeline.poll_answers(&mut cx, &mut answers).is_ready());
            assert_eq!(answers.len(), expected);
        }
        assert!(pipeline.poll_answers(&mut cx, &mut answers).is_pending());
        answers.sort_by_key(|(number, _)| *number);
        assert!(answers.iter().map(|(number, _)| *number).eq(0..20));
        assert!(
            answers.iter().all(|(_, answer)| matches!(answer, Ok(Answer::Contained(read)) if read.value == [false]))
        );
    }
}
