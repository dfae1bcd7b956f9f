//! An application's own state: in memory or external, alone or in one of several groups.

use coracle::{
    ExternalError, Groups,
    typed::{ApplyContext, Record, RecordChange, Typed, TypedExternal, TypedExternalState, TypedMachine},
};
use coracle_wait::until;
use serde::{Deserialize, Serialize};

use super::*;

/// The amount that makes a [`Counter`] panic.
const UNLUCKY: i64 = 13;

#[derive(Default, Serialize, Deserialize)]
struct Counter(i64);

impl TypedMachine for Counter {
    type Command = i64;
    type Reply = ();
    type Query = ();
    type Answer = i64;

    fn apply(&mut self, amount: i64, _: &mut ApplyContext) {
        assert_ne!(amount, UNLUCKY);
        self.0 += amount;
    }

    fn query(&self, (): ()) -> i64 {
        self.0
    }
}

fn combined(builder: Builder) -> Builder {
    builder.state_machine(Typed::new(Counter::default())).state_machine_name("counter").key_value_store(true)
}

impl TypedExternalState for Counter {
    type Command = i64;
    type Reply = ();
    type Query = ();
    type Answer = i64;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        Ok(Vec::new())
    }

    async fn apply(&mut self, amount: i64, _: &mut ApplyContext) -> Result<(), ExternalError> {
        self.0 += amount;
        Ok(())
    }

    async fn commit(&mut self, _: &[RecordChange]) -> Result<(), ExternalError> {
        Ok(())
    }

    async fn query(&mut self, (): ()) -> Result<i64, ExternalError> {
        Ok(self.0)
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(io::Cursor::new(self.0.to_string())))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, _: &[Record]) -> Result<(), ExternalError> {
        self.0 = io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

async fn restored_sum(replay: Replay, machine: Typed<Counter>) -> i64 {
    let store = restored_store(replay.state_machine(machine).unwrap());
    let node = single(&store).state_machine(Typed::new(Counter::default())).build().await.unwrap();
    node.typed::<Counter>().unwrap().query(()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn typed_state_is_restored_with_its_store_even_if_one_of_them_was_idle() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let cluster = TestCluster::start_with(3, move |_, builder| combined(builder).archive(archive.clone())).await;
    sleep(5 * SECOND).await;
    let node = cluster.node(cluster.leader().await);
    let mut targets = Vec::new();
    for (typed, keys) in [(1, 0), (2, 0), (2, 1), (2, 2)] {
        if keys == 0 {
            node.typed::<Counter>().unwrap().propose(1).await.unwrap();
        } else {
            count(&node, 1).await;
        }
        sleep(2 * SECOND).await;
        targets.push((Until::Time(now()), typed, keys));
        sleep(SECOND).await;
    }
    targets[3].0 = Until::Latest;
    sleep(11 * SECOND).await;
    count(&node, 25).await;
    // The typed state might have later writes, until its next upload proves otherwise.
    let refused =
        bucket.archive().replay(Until::Time(now() - 15 * SECOND)).state_machine(Typed::new(Counter::default()));
    assert!(matches!(refused, Err(ArchiveError::Unreachable { .. })), "{refused:?}");
    let uploads = bucket.0.lock().uploads;
    sleep(10 * MINUTE).await;
    assert!(bucket.0.lock().uploads - uploads <= 10);
    targets[3].2 = 27;

    for (target, typed, keys) in targets {
        let backup = bucket.archive().replay(target).state_machine(Typed::new(Counter::default())).unwrap();
        let restored = combined(single(&restored_store(backup))).build().await.unwrap();
        assert_eq!(restored.typed::<Counter>().unwrap().query(()).await, Ok(typed));
        assert_eq!(restored.db().increment("count", 0).await.unwrap(), keys);
    }
    let refused = bucket.archive().replay(Until::Latest).key_values();
    assert!(matches!(refused, Err(ArchiveError::WrongMachine { .. })), "{refused:?}");
    let store = bucket.archive().timelines().unwrap().into_iter().find(|timeline| timeline.is_store).unwrap();
    assert_eq!(replayed_count(bucket.archive().replay(Until::Latest).timeline(store.id)).unwrap(), 27);

    bucket.0.lock().objects.retain(|name, _| !name.contains("-store/"));
    let refused = bucket.archive().replay(Until::Latest).state_machine(Typed::new(Counter::default()));
    assert!(matches!(refused, Err(ArchiveError::StoreMissing)), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn groups_are_archived_and_restored_independently() {
    let bucket = Bucket::default();
    let process = Groups::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
    let groups = process.open().await.unwrap();
    for group in [1, 2] {
        let builder = groups.group(group).state_machine(Typed::new(Counter::default())).archive(bucket.archive());
        let node = builder.keep_running().start().await.unwrap();
        sleep(5 * SECOND).await;
        node.typed::<Counter>().unwrap().propose(group as i64 * 10).await.unwrap();
    }
    sleep(MINUTE).await;
    let timelines = bucket.archive().timelines().unwrap();
    assert_eq!(timelines.len(), 2);
    for timeline in timelines {
        let replay = bucket.archive().replay(Until::Latest).timeline(timeline.id);
        assert_eq!(restored_sum(replay, Typed::new(Counter::default())).await, timeline.group as i64 * 10);
    }
}

#[tokio::test(start_paused = true)]
async fn c20_replay_fails_at_a_skipped_entry_unless_it_skips_it_too() {
    let bucket = Bucket::default();
    let store = memory_store();
    let start = |machine| single(&store).state_machine(machine).archive(bucket.archive()).build();
    let node = start(Typed::new(Counter::default())).await.unwrap();
    let counter = node.typed::<Counter>().unwrap();
    counter.propose(1).await.unwrap();
    sleep(20 * SECOND).await;
    counter.propose(UNLUCKY).await.unwrap_err();
    node.stopped().await;
    let unlucky = node.status().last_index;
    let skipping = || Typed::new(Counter::default()).skip_entry(unlucky);
    let node = start(skipping()).await.unwrap();
    node.typed::<Counter>().unwrap().propose(1).await.unwrap();
    sleep(MINUTE).await;

    let replay = bucket.archive().replay(Until::Latest);
    let error = replay.clone().state_machine(Typed::new(Counter::default())).unwrap_err().to_string();
    assert!(error.contains(&format!("skip_entry(Index({unlucky}))")), "{error}");
    assert_eq!(restored_sum(replay, skipping()).await, 2);
}

/// An external state has its own thread, which a paused clock would not wait for.
#[tokio::test(flavor = "multi_thread")]
async fn external_state_is_restored() {
    let bucket = Bucket::default();
    let external = async || TypedExternal::new(Counter::default()).await.unwrap();
    let builder = |store| Node::builder().address("/memory/1").network(&MemoryNetwork::new()).store(store);
    let node = builder(memory_store()).state_machine(external().await).archive(bucket.archive()).build().await.unwrap();
    for amount in [1, 2] {
        let index = Some(node.group().applied_index().next());
        node.typed::<TypedExternal<Counter>>().unwrap().propose(amount).await.unwrap();
        until("the command is archived", || node.archive_status().and_then(|it| it.restorable) >= index).await;
    }
    node.shutdown().await;

    let machine = external().await;
    let restore = move || restored_store(bucket.archive().replay(Until::Latest).state_machine(machine).unwrap());
    let store = tokio::task::spawn_blocking(restore).await.unwrap();
    let restored = builder(store).state_machine(external().await).build().await.unwrap();
    assert_eq!(restored.typed::<TypedExternal<Counter>>().unwrap().query(()).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn c40_idle_typed_state_is_restored_with_its_busy_store_up_to_a_shutdown() {
    let archive = Bucket::default().archive();
    let node = combined(single(&memory_store())).archive(archive.clone()).build().await.unwrap();
    node.typed::<Counter>().unwrap().propose(1).await.unwrap();
    let (time, keys) = count(&node, 40).await[37];
    node.shutdown().await;
    let backup = archive.replay(Until::Time(time)).state_machine(Typed::new(Counter::default())).unwrap();
    let restored = combined(single(&restored_store(backup))).build().await.unwrap();
    assert_eq!(restored.db().increment("count", 0).await.unwrap(), keys);
}

#[tokio::test(start_paused = true)]
async fn index_inside_a_run_is_refused_with_the_nearest_valid_ones() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let machine = || Typed::new(Counter::default());
    let cluster = TestCluster::start_with(1, move |_, it| it.state_machine(machine()).archive(archive.clone())).await;
    sleep(5 * SECOND).await;
    let counter = cluster.node(0).typed::<Counter>().unwrap();
    counter.propose(0).await.unwrap();
    // The first command travels alone.
    let replies =
        tokio::join!(biased; counter.propose(1), counter.propose(10), counter.propose(20), counter.propose(40));
    assert_eq!(replies, (Ok(()), Ok(()), Ok(()), Ok(())));
    let (end, _) = counter.query_with_index(()).await.unwrap();
    sleep(5 * SECOND).await;

    let refused = bucket.archive().replay(Until::Index(end.prev())).state_machine(machine());
    let Err(ArchiveError::InsideRun { before, after: Some(after), .. }) = refused else { panic!("{refused:?}") };
    assert_eq!((before.plus(3), after), (end, end));
    assert_eq!(restored_sum(bucket.archive().replay(Until::Index(before)), machine()).await, 1);
    assert_eq!(restored_sum(bucket.archive().replay(Until::Index(after)), machine()).await, 71);
}

#[tokio::test(start_paused = true)]
async fn c40_full_segment_does_not_end_inside_a_run() {
    const CALLERS: i64 = 1000;
    const ROUNDS: i64 = 70;
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let machine = || Typed::new(Counter::default());
    let cluster = TestCluster::start_with(1, move |_, it| it.state_machine(machine()).archive(archive.clone())).await;
    sleep(5 * SECOND).await;
    let counter = cluster.node(0).typed::<Counter>().unwrap();
    let (start, _) = counter.query_with_index(()).await.unwrap();
    for _ in 0..ROUNDS {
        futures_util::future::try_join_all((0..CALLERS).map(|_| counter.propose(1))).await.unwrap();
    }
    let (end, _) = counter.query_with_index(()).await.unwrap();
    sleep(15 * SECOND).await;

    let ends = bucket.names(".log").into_iter().map(|name| crate::name::Name::parse(&name).unwrap().end());
    let full = ends.filter(|index| (start.next()..end).contains(index)).max().unwrap();
    let sum = restored_sum(bucket.archive().replay(Until::Index(full)), machine()).await;
    assert!((49_000..CALLERS * ROUNDS).contains(&sum), "{sum}");
}
