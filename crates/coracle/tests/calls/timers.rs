//! Timers in a replicated state.

use std::time::Duration;

use coracle::{prelude::*, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

#[derive(Default, Serialize, Deserialize)]
struct Alarms {
    timers: Timers<u32>,
    repeating: Timers<()>,
    /// Each fired key, with its entry's index.
    fired: Vec<(u32, u64)>,
    ticks: u32,
}

#[coracle::machine(name = "alarms")]
impl Alarms {
    pub fn set(&mut self, context: &mut ApplyContext, keys: Vec<u32>, seconds: u64) {
        keys.into_iter().for_each(|key| self.timers.set(context, key, Duration::from_secs(seconds)));
    }

    pub fn cancel(&mut self, key: u32) -> bool {
        self.timers.cancel(&key)
    }

    pub fn start_ticking(&mut self, context: &mut ApplyContext) {
        self.tick(context, ());
    }

    pub fn fired(&self, count: usize) -> Option<Vec<(u32, u64)>> {
        (self.fired.len() >= count).then(|| self.fired.clone())
    }

    pub fn ticks(&self) -> u32 {
        self.ticks
    }

    #[timer(timers)]
    fn fire(&mut self, key: u32, context: &ApplyContext) {
        self.fired.push((key, context.index().0));
    }

    #[timer(repeating)]
    fn tick(&mut self, context: &mut ApplyContext, (): ()) {
        self.ticks += 1;
        self.repeating.set(context, (), Duration::from_secs(10));
    }
}

fn keys(fired: &[(u32, u64)]) -> Vec<u32> {
    fired.iter().map(|(key, _)| *key).collect()
}

#[tokio::test(start_paused = true)]
async fn c43_timers_fire_once_in_order_and_never_early_through_restarts() {
    let cluster = TestCluster::of(3, Alarms::default).await;
    let alarms = AlarmsClient::new(cluster.handle());
    let start = Instant::now();
    alarms.set(vec![1], 1000).await.unwrap();
    alarms.set(vec![5, 4, 3], 100).await.unwrap();
    alarms.set(vec![2], 5).await.unwrap();
    alarms.set(vec![2], 200).await.unwrap();
    assert_eq!([alarms.cancel(3).await, alarms.cancel(3).await], [Ok(true), Ok(false)]);
    for node in 0..3 {
        cluster.node(node).snapshot().await.unwrap();
        cluster.crash(node).await;
        cluster.restart(node).await;
    }
    for (count, seconds) in [(2, 100), (3, 200), (4, 1000)] {
        assert_eq!(alarms.fired(count).wait().await.unwrap().len(), count);
        assert!((seconds..seconds + 30).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(keys(&alarms.fired(0).wait().await.unwrap()), [4, 5, 2, 1]);
    assert_eq!(alarms.cancel(1).await, Ok(false));
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c43_many_due_timers_fire_a_thousand_per_entry_without_delay() {
    let cluster = TestCluster::of(1, Alarms::default).await;
    let alarms = AlarmsClient::new(cluster.handle());
    alarms.set((0..5500).collect(), 10).await.unwrap();
    let fired = timeout(Duration::from_millis(10_300), alarms.fired(5500).wait()).await.unwrap().unwrap();
    assert_eq!(keys(&fired), Vec::from_iter(0..5500));
    let per_entry: Vec<_> = fired.chunk_by(|a, b| a.1 == b.1).map(<[_]>::len).collect();
    assert_eq!(per_entry, [1000, 1000, 1000, 1000, 1000, 500]);
}

#[tokio::test(start_paused = true)]
async fn c43_timer_method_can_set_its_timer_again_beside_another_field() {
    let cluster = TestCluster::of(1, Alarms::default).await;
    let alarms = AlarmsClient::new(cluster.handle());
    alarms.start_ticking().await.unwrap();
    alarms.set(vec![1], 10).await.unwrap();
    alarms.set(vec![2], 15).await.unwrap();
    sleep(Duration::from_secs(55)).await;
    assert_eq!(alarms.ticks().await, Ok(6));
    assert_eq!(keys(&alarms.fired(0).wait().await.unwrap()), [1, 2]);
}
