use std::future::poll_fn;

use bytes::Bytes;
use coracle::level::{MemoryKv, store::KvPipeline};
use coracle_listener::Budget;

use super::*;

const MIB: usize = 1 << 20;

/// An in-memory store with a pipeline, as a node's store has.
struct Pipelined(Arc<dyn Kv>);

impl store::Backend for Pipelined {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.0.call(call).await
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(KvPipeline::new(self.0.clone())))
    }
}

/// Returns a store with a small and a large value, and a reservation that leaves no room for large reads.
async fn short_of_memory() -> (Arc<dyn Kv>, Reservation) {
    let (kv, account) = (Arc::new(Pipelined(Arc::new(MemoryKv::new()))), Budget::new(64 * MIB).account("test", None));
    let kv: Arc<dyn Kv> = Arc::new(MeteredKv::new(kv.clone(), SharedHistory::new(kv), account.clone()));
    kv.call(Call::write(vec![Step::put("small", "1"), Step::put("large", vec![0; MIB])], None)).await.unwrap();
    (kv, account.try_reserve(Purpose::Read, 16 * MIB).unwrap())
}

fn get(key: &'static str) -> Call {
    Call::GetMany { at: ReadAt::Linearizable, keys: vec![Bytes::from(key)] }
}

fn len(answer: Result<Answer>) -> usize {
    let Ok(Answer::Values(values)) = answer else { panic!("{answer:?}") };
    values.value[0].as_ref().unwrap().value.len()
}

async fn next(pipeline: &mut dyn Pipeline) -> Vec<(u64, Result<Answer>)> {
    let mut answers = Vec::new();
    poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
    answers
}

#[tokio::test(start_paused = true)]
async fn c34_large_read_waits_for_memory_while_small_ones_pass() {
    let (kv, held) = short_of_memory().await;
    let (budget, mut large) = (held.account().budget().clone(), kv.call(get("large")));
    assert!(large.as_mut().now_or_never().is_none());
    assert_eq!(len(kv.call(get("small")).now_or_never().unwrap()), 1);
    drop(held);
    assert_eq!((len(large.await), budget.bytes()), (MIB, 0));
}

#[tokio::test(start_paused = true)]
async fn c34_pipelined_large_read_waits_without_blocking_later_calls() {
    let (kv, held) = short_of_memory().await;
    let (budget, mut pipeline) = (held.account().budget().clone(), kv.pipeline().unwrap());
    pipeline.push(7, get("large"));
    pipeline.push(8, get("small"));
    let lengths = |answers: Vec<_>| Vec::from_iter(answers.into_iter().map(|(number, it)| (number, len(it))));
    assert_eq!(lengths(next(&mut *pipeline).await), [(8, 1)]);
    drop(held);
    assert_eq!((lengths(next(&mut *pipeline).await), budget.bytes()), (vec![(7, MIB)], 0));
}

#[tokio::test(start_paused = true)]
async fn c34_writes_wait_in_order_for_their_share_of_the_queue() {
    let (kv, held) = short_of_memory().await;
    let (queued, mut pipeline) =
        (held.account().try_reserve(Purpose::Queue, 20 * MIB).unwrap(), kv.pipeline().unwrap());
    pipeline.push(1, Call::write(vec![Step::put("key", vec![0; MIB])], None));
    pipeline.push(2, Call::write(vec![Step::put("key", "1")], None));
    assert!(next(&mut *pipeline).now_or_never().is_none());
    drop(queued);
    assert_eq!(next(&mut *pipeline).await.len(), 2);
    assert_eq!(len(kv.call(get("key")).await), 1);
}
