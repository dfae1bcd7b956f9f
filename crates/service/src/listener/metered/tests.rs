use std::future::poll_fn;

use bytes::Bytes;
use coracle::level::{KeyRange, MemoryKv, Step, store::KvPipeline};
use coracle_listener::Budget;
use tokio::sync::Semaphore;

use super::*;

const MIB: usize = 1 << 20;

/// An in-memory store with a pipeline, as a node's store has.
struct Pipelined(Arc<dyn Kv>);

#[tonic::async_trait]
impl store::Kv for Pipelined {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.0.call(call).await
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(KvPipeline::new(self.0.clone())))
    }
}

/// Returns a store with a small and a large value, and a reservation that leaves no room for large reads.
async fn short_of_memory() -> (Arc<dyn Kv>, Reservation) {
    let kv = Arc::new(Pipelined(Arc::new(MemoryKv::new())));
    let account = Budget::new(64 * MIB).account("test", None);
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
    let budget = held.account().budget().clone();
    let mut large = kv.call(get("large"));
    assert!(large.as_mut().now_or_never().is_none());
    assert_eq!(len(kv.call(get("small")).now_or_never().unwrap()), 1);
    drop(held);
    assert_eq!((len(large.await), budget.bytes()), (MIB, 0));
}

#[tokio::test(start_paused = true)]
async fn c34_pipelined_large_read_waits_without_blocking_later_calls() {
    let (kv, held) = short_of_memory().await;
    let budget = held.account().budget().clone();
    let mut pipeline = kv.pipeline().unwrap();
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
    let queued = held.account().try_reserve(Purpose::LargeCall, 20 * MIB).unwrap();
    let mut pipeline = kv.pipeline().unwrap();
    pipeline.push(1, Call::write(vec![Step::put("key", vec![0; MIB])], None));
    pipeline.push(2, Call::write(vec![Step::put("key", "1")], None));
    assert!(next(&mut *pipeline).now_or_never().is_none());
    drop(queued);
    assert_eq!(next(&mut *pipeline).await.len(), 2);
    assert_eq!(len(kv.call(get("key")).await), 1);
}

#[tokio::test(start_paused = true)]
async fn c34_throttle_delays_large_writes_but_neither_small_ones_nor_reads() {
    let (kv, held) = short_of_memory().await;
    held.account().budget().throttle();
    let mut large = kv.call(Call::write(vec![Step::put("key", vec![0; MIB])], None));
    assert!(large.as_mut().now_or_never().is_none());
    assert_eq!(held.account().budget().bytes(), held.bytes(), "a throttled write holds no place in the queue");
    let clear = Step::Clear { range: KeyRange::prefix("lock/"), limit: None, reverse: false };
    let read = Call::ContainsMany { at: ReadAt::Linearizable, keys: vec![vec![1; 1000].into(); 100] };
    for call in [read, Call::write(vec![clear, Step::put("key", "1")], None)] {
        kv.call(call).now_or_never().unwrap().unwrap();
    }
    large.await.unwrap();
    drop(held);
    assert_eq!(len(kv.call(get("key")).await), MIB);
}

/// A store that answers one call for each permit.
struct Slow(Arc<Semaphore>);

#[tonic::async_trait]
impl store::Kv for Slow {
    async fn call(&self, _: Call) -> Result<Answer> {
        self.0.acquire().await.unwrap().forget();
        Ok(Answer::Done)
    }
}

fn slow_store() -> (Arc<dyn Kv>, Arc<Semaphore>, Budget) {
    let answers = Arc::new(Semaphore::new(0));
    let budget = Budget::new(1024 * MIB);
    let kv = Arc::new(Pipelined(Arc::new(Slow(answers.clone()))));
    (Arc::new(MeteredKv::new(kv.clone(), SharedHistory::new(kv), budget.account("test", None))), answers, budget)
}

#[tokio::test(start_paused = true)]
async fn c34_abandoned_write_is_canceled_but_keeps_its_share_for_a_while() {
    let write = || Call::write(vec![Step::put("key", vec![0; MIB])], None);
    for is_pipelined in [false, true] {
        let (kv, answers, budget) = slow_store();
        match is_pipelined {
            true => kv.pipeline().unwrap().push(1, write()),
            false => assert!(kv.call(write()).now_or_never().is_none()),
        }
        answers.add_permits(1);
        sleep(ABANDONED_WRITE_TIME / 2).await;
        assert!(budget.bytes() > MIB);
        sleep(ABANDONED_WRITE_TIME).await;
        assert_eq!((budget.bytes(), answers.available_permits()), (0, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn c34_short_requests_for_much_work_get_few_places_in_the_queue() {
    let clear = Step::Clear { range: KeyRange::all(), limit: None, reverse: false };
    for steps in [vec![clear; 16], vec![Step::del("k"); 100_000]] {
        let (kv, answers, _) = slow_store();
        let mut calls = FuturesUnordered::from_iter((0..50).map(|_| kv.call(Call::write(steps.clone(), None))));
        assert!(calls.next().now_or_never().is_none());
        answers.add_permits(50);
        // Each call that has reached the store is handed a permit at once.
        assert!((45..50).contains(&answers.available_permits()), "{}", answers.available_permits());
    }
}
