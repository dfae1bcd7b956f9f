//! Change data capture: subscriptions to committed commands.

use std::time::Duration;

use coracle::{
    Builder, CommittedCommand, MemoryNetwork, Node, Subscription, SubscriptionError, core::Index, storage::InMemory,
    testing::TestCluster,
};
use coracle_wait::until;
use tokio::time::timeout;

use crate::{any_backup::Text, common::DEADLINE};

fn with_text(builder: Builder) -> Builder {
    builder.state_machine(InMemory::new(Text::default())).options(|options| options.replica.log_entries_kept = 2)
}

async fn single(storage: &str) -> Node {
    let builder = Node::builder().network(&MemoryNetwork::new()).address("/memory/1").storage(storage);
    let node = with_text(builder).build().await.unwrap();
    node.wait_for_leader(DEADLINE).await.unwrap();
    node
}

async fn next(subscription: &mut Subscription) -> Result<CommittedCommand, SubscriptionError> {
    timeout(DEADLINE, subscription.next()).await.expect("an item arrives in time").expect("the stream is open")
}

#[tokio::test(start_paused = true)]
async fn every_node_streams_the_same_commands_and_never_an_uncommitted_one() {
    let cluster = TestCluster::start_with(3, |_, builder| with_text(builder)).await;
    let old = cluster.leader().await;
    let mut expected = vec![(cluster.node(old).propose("before").await.unwrap().index, "before".into())];
    let mut subscriptions: Vec<_> = cluster.nodes().iter().map(|node| node.subscribe(Index::ZERO)).collect();
    assert_eq!(next(&mut subscriptions[old]).await.unwrap().data, "before");
    cluster.isolate(old);
    let deposed = cluster.node(old);
    let (lost, early) = tokio::join!(deposed.propose("lost"), timeout(DEADLINE, subscriptions[old].next()));
    assert!(lost.is_err() && early.is_err(), "{lost:?}, {early:?}");
    subscriptions[old] = deposed.subscribe(Index(1));
    expected.push((cluster.node(cluster.leader().await).propose("after").await.unwrap().index, "after".into()));
    cluster.heal();
    for subscription in &mut subscriptions {
        let commands = [next(subscription).await.unwrap(), next(subscription).await.unwrap()];
        assert!(commands[0].term < commands[1].term);
        assert_eq!(commands.map(|command| (command.index, command.data)).to_vec(), expected);
        assert_eq!(subscription.next_index(), expected[1].0.next());
    }
}

#[tokio::test(start_paused = true)]
async fn live_commands_arrive_without_waiting_for_a_timer() {
    let cluster = TestCluster::start_with(1, |_, builder| with_text(builder)).await;
    let node = cluster.node(0);
    let mut subscription = node.subscribe(node.group().applied_index().next());
    for _ in 0..10 {
        let index = node.propose("x").await.unwrap().index;
        let replied = tokio::time::Instant::now();
        assert_eq!(next(&mut subscription).await.unwrap().index, index);
        assert_eq!(replied.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_ends_a_slow_or_late_subscription_with_the_first_available_index() {
    let node = single("memory:").await;
    let mut slow = node.subscribe(Index(1));
    node.propose("first").await.unwrap();
    next(&mut slow).await.unwrap();
    for _ in 0..10 {
        node.propose("x").await.unwrap();
    }
    node.snapshot().await.unwrap();
    until("the log is compacted", || node.status().base_index > slow.next_index()).await;
    let first_available = node.status().base_index.next();
    for mut subscription in [slow, node.subscribe(Index(1))] {
        let requested = subscription.next_index();
        assert_eq!(next(&mut subscription).await, Err(SubscriptionError::Compacted { requested, first_available }));
        assert_eq!(subscription.next().await, None);
    }
    assert_eq!(next(&mut node.subscribe(first_available)).await.unwrap().data, "x");
}

#[tokio::test(start_paused = true)]
async fn installed_snapshot_ends_a_waiting_subscription() {
    let cluster = TestCluster::start_with(3, |_, builder| with_text(builder)).await;
    let (leader, follower) = (cluster.node(cluster.leader().await), cluster.follower().await);
    let mut subscription = cluster.node(follower).subscribe(Index(1));
    cluster.isolate(follower);
    for _ in 0..20 {
        leader.propose("x").await.unwrap();
    }
    let first_available = leader.snapshot().await.unwrap().next();
    let (ended, ()) = tokio::join!(next(&mut subscription), async {
        tokio::time::sleep(DEADLINE / 2).await;
        cluster.heal();
    });
    assert_eq!(ended, Err(SubscriptionError::Compacted { requested: subscription.next_index(), first_available }));
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_ends_with_the_node_and_does_not_keep_it_running() {
    let node = single("memory:").await;
    let mut subscription = node.subscribe(Index(1));
    let (ended, ()) = tokio::join!(next(&mut subscription), async { drop(node) });
    assert_eq!((ended, subscription.next().await), (Err(SubscriptionError::Stopped), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_policy_keeps_the_log_for_a_consumer_of_a_backup() {
    let policy = coracle::CompactionPolicy::new(|_| Some(Index::ZERO));
    let builder = Node::builder().network(&MemoryNetwork::new()).address("/memory/1").storage("memory:");
    let node = with_text(builder).options(|options| options.replica.compaction = Some(policy)).build().await.unwrap();
    for _ in 0..10 {
        node.propose("old").await.unwrap();
    }
    let backup = node.backup().await.unwrap();
    node.propose("new").await.unwrap();
    assert_eq!(next(&mut node.subscribe(backup.index().next())).await.unwrap().data, "new");
    assert_eq!(next(&mut node.subscribe(Index(1))).await.unwrap().data, "old");
}

#[cfg(feature = "file-redb")]
#[tokio::test(flavor = "multi_thread")]
async fn file_log_is_streamed_in_pieces_up_to_a_damaged_entry() {
    use std::{fs, io::Read};

    let folder = tempfile::tempdir().unwrap();
    let node = single(&format!("file:{}", folder.path().display())).await;
    let mut indexes = Vec::new();
    for byte in b'a'..=b'h' {
        indexes.push(node.propose(vec![byte; 100_000]).await.unwrap().index);
    }
    for segment in fs::read_dir(folder.path().join("log")).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = vec![0; 1 << 20];
        let file = fs::OpenOptions::new().read(true).write(true).open(segment).unwrap();
        let len = (&file).read(&mut bytes).unwrap();
        if let Some(at) = bytes[..len].windows(64).position(|window| window == [b'f'; 64]) {
            coracle::storage::files::write_all_at(&file, b"!", at as u64 + 100).unwrap();
        }
    }
    let mut subscription = node.subscribe(Index(1));
    for index in &indexes[..5] {
        assert_eq!(next(&mut subscription).await.unwrap().index, *index);
    }
    assert_eq!(next(&mut subscription).await, Err(SubscriptionError::Damaged { index: indexes[5] }));
    node.shutdown().await;
}
