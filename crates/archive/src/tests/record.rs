//! Members whose options differ from the cluster's record, and the commands that change it.

use super::*;
use crate::DAY;

/// Starts three nodes that have archived a few writes.
async fn started(archive: Archive) -> TestCluster {
    let cluster = start(3, archive).await;
    count(&cluster.node(0), 3).await;
    sleep(20 * SECOND).await;
    cluster
}

async fn restart_with(cluster: &TestCluster, index: usize, archive: Option<Archive>) -> Node {
    cluster.reconfigure(move |_, builder: Builder| archive.clone().into_iter().fold(builder, Builder::archive));
    cluster.restart(index).await
}

#[tokio::test(start_paused = true)]
async fn c40_member_that_cannot_archive_is_reported_everywhere_and_does_not_lead() {
    let key = new_key();
    let bucket = Bucket::default();
    let read_only = Bucket::default();
    let cases = [
        (None, "was started without one"),
        (Some(bucket.encrypted(&new_key())), "wrong archive key"),
        (Some(bucket.archive()), "this node has no key"),
        (Some(Bucket::default().encrypted(&key)), "not mounted or not shared"),
        (Some(read_only.encrypted(&key)), "the bucket is read-only"),
    ];
    for (archive, reason) in cases {
        bucket.0.lock().objects.clear();
        let cluster = started(bucket.encrypted(&key)).await;
        *read_only.0.lock() =
            Contents { objects: bucket.0.lock().objects.clone(), is_read_only: true, ..Contents::default() };
        let odd = cluster.follower().await;
        let node = restart_with(&cluster, odd, archive).await;
        sleep(SECOND).await;
        node.transfer(Some(node.id())).await.ok();
        sleep(2 * SECOND).await;
        assert!(diagnosed(&cluster.node((odd + 1) % 3)).await.contains(reason), "{reason}");

        count(&node, 70).await;
        assert_ne!(cluster.leader().await, odd, "{reason}");
        assert!(node.transfer(Some(node.id())).await.is_err(), "{reason}");
        sleep(20 * SECOND).await;
        assert_eq!(replayed_count(bucket.encrypted(&key).replay(Until::Latest)).unwrap(), 73, "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn c40_outage_is_reported_through_a_follower_and_moves_no_leadership() {
    let bucket = Bucket::default();
    let cluster = started(bucket.archive()).await;
    let follower = cluster.follower().await;
    let term = cluster.node(follower).group().raft_status().term;
    bucket.set_down(true);
    count(&cluster.node(follower), 120).await;
    assert!(diagnosed(&cluster.node(follower)).await.contains("s behind: cannot write to the archive"));
    assert_eq!(cluster.node(follower).group().raft_status().term, term);

    let restarted = cluster.restart(follower).await;
    sleep(2 * SECOND).await;
    assert!(restarted.archive_status().unwrap().lag >= 2 * MINUTE);
    bucket.set_down(false);
    sleep(20 * SECOND).await;
    assert_eq!(diagnosed(&restarted).await, "");
    assert_eq!(restarted.archive_status().unwrap().lag, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn c40_retention_changes_only_by_command() {
    let bucket = Bucket::default();
    let store = memory_store();
    let node = single(&store).archive(bucket.archive().keep(30 * DAY)).build().await.unwrap();
    let first = count(&node, 9).await[5];
    node.shutdown().await;
    let starts = [(2, None, ""), (10, None, ""), (2, Some(DAY), "for 1d, but the")];
    for (days, window, problem) in starts {
        sleep(days * DAY).await;
        let node = single(&store).archive(Archive { window, ..bucket.archive() }).build().await.unwrap();
        sleep(5 * MINUTE).await;
        expect_restorable(&bucket.archive(), first);
        assert!(warnings(&node).contains(problem) && warnings(&node).is_empty() == problem.is_empty());
        node.shutdown().await;
    }
    let node = single(&store).archive(bucket.archive().keep(DAY)).build().await.unwrap();
    node.enable_archive().await.unwrap();
    sleep(5 * MINUTE).await;
    assert_eq!(warnings(&node), "");
    let pruned = replayed_count(bucket.archive().replay(Until::Time(first.0)));
    assert!(matches!(pruned, Err(ArchiveError::Unreachable { .. })), "{pruned:?}");
}

#[tokio::test(start_paused = true)]
async fn c40_record_starts_with_the_longest_retention() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let configure =
        move |index: usize, builder: Builder| builder.archive(archive.clone().keep((1 + index as u32) * DAY));
    let cluster = TestCluster::start_with(3, configure).await;
    sleep(20 * SECOND).await;
    assert_eq!(
        cluster.nodes().iter().map(|node| warnings(node).contains("the cluster's for 3d")).collect::<Vec<_>>(),
        [true, true, false]
    );
}

#[tokio::test(start_paused = true)]
async fn c40_commands_turn_archiving_off_and_move_it_to_another_place() {
    let bucket = Bucket::default();
    let cluster = started(bucket.archive()).await;
    let follower = cluster.node(cluster.follower().await);
    follower.disable_archive().await.unwrap();
    let names = bucket.names("");
    count(&follower, 200).await;
    assert_eq!(bucket.names(""), names);
    assert!(warnings(&follower).contains("archiving is turned off"));
    let node = restart_with(&cluster, 0, None).await;
    sleep(5 * SECOND).await;
    assert_eq!(node.archive_status(), None);

    let other = Bucket::default();
    let moved = other.encrypted(&new_key());
    for index in 0..3 {
        restart_with(&cluster, index, Some(moved.clone())).await;
    }
    cluster.node(cluster.follower().await).enable_archive().await.unwrap();
    let record = count(&cluster.node(0), 30).await;
    assert_eq!(diagnosed(&cluster.node(0)).await, "");
    expect_restorable(&moved, record[10]);
    assert_eq!(bucket.names(""), names);
}

#[tokio::test(start_paused = true)]
async fn c40_recovered_cluster_succeeds_its_former_one() {
    let archive = Bucket::default().archive();
    let store = memory_store();
    let former = single(&store).archive(archive.clone()).build().await.unwrap();
    count(&former, 5).await;
    former.shutdown().await;
    let timeline = archive.timelines().unwrap()[0].id;
    let index = Recovery::from_store(store.clone()).unwrap().recover(1).unwrap().data_index;

    let recovered = single(&store).archive(archive.clone()).build().await.unwrap();
    count(&recovered, 5).await;
    recovered.shutdown().await;
    let parents = Vec::from_iter(archive.timelines().unwrap().into_iter().filter_map(|timeline| timeline.parent));
    assert_eq!(parents, [Parent { timeline, index }]);
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 10);
}

#[tokio::test(start_paused = true)]
async fn c40_restored_cluster_archives_only_if_asked_and_names_its_parent() {
    let bucket = Bucket::default();
    let archive = bucket.archive();
    let parent = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    count(&parent, 5).await;
    parent.shutdown().await;
    let backup = archive.replay(Until::Latest).key_values().unwrap();
    let expected = Parent { timeline: backup.timeline(), index: backup.point().index };
    let store = restored_store(backup);
    let drill = single(&store).build().await.unwrap();
    count(&drill, 5).await;
    assert_eq!(drill.archive_status(), None);
    drill.shutdown().await;

    let restored = single(&store).archive(archive.clone()).build().await.unwrap();
    count(&restored, 5).await;
    restored.shutdown().await;
    let parents = Vec::from_iter(archive.timelines().unwrap().into_iter().filter_map(|timeline| timeline.parent));
    assert_eq!(parents, [expected]);
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 15);

    archive.delete_timeline(expected.timeline).unwrap();
    assert!(
        bucket
            .names("")
            .iter()
            .all(|name| name.starts_with(&restored.group().raft_status().membership.cluster.to_string()))
    );
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 15);
}

#[tokio::test(start_paused = true)]
async fn c40_record_is_no_membership_change_for_the_application() {
    let cluster = started(Bucket::default().archive()).await;
    let node = cluster.node(0);
    let before = node.group().raft_status().membership_index;
    let mut events = node.observe(coracle::Detail::Changes);
    count(&node, 30).await;
    assert!(node.group().raft_status().membership_index > before);
    assert_eq!(tokio::time::timeout(SECOND, events.next()).await.ok().map(|event| format!("{event:?}")), None);
}

#[tokio::test(start_paused = true)]
async fn c40_leader_that_never_had_an_archive_steps_aside_or_is_reported() {
    for format in [coracle::core::FORMAT_MAX, 19] {
        let archive = Bucket::default().archive();
        let cluster = TestCluster::start_with(3, move |_, builder| builder.hold_format(format)).await;
        sleep(5 * SECOND).await;
        let follower = cluster.follower().await;
        let own = archive.clone();
        cluster.reconfigure(move |_, builder: Builder| builder.hold_format(format).archive(own.clone()));
        let node = cluster.restart(follower).await;
        count(&node, 20).await;
        sleep(20 * SECOND).await;
        assert_eq!(diagnosed(&node).await.matches("was started without").count(), 2, "{}", warnings(&node));
        assert_eq!(replayed_count(archive.replay(Until::Latest)).ok(), (format > 19).then_some(20));
    }
}

#[tokio::test(start_paused = true)]
async fn c40_member_that_cannot_archive_is_elected_if_only_its_log_is_complete() {
    let cluster = started(Bucket::default().archive()).await;
    let leader = cluster.leader().await;
    let [unable, behind] = [1, 2].map(|offset| (leader + offset) % 3);
    let node = restart_with(&cluster, unable, None).await;
    sleep(10 * SECOND).await;
    cluster.isolate(behind);
    count(&node, 1).await;
    cluster.crash(leader).await;
    cluster.heal();
    sleep(20 * SECOND).await;
    assert_eq!(count(&node, 1).await[0].1, 5);
}

#[tokio::test(start_paused = true)]
async fn c40_leader_that_cannot_archive_passes_over_a_voter_that_declines() {
    for declining in [1, 2] {
        let bucket = Bucket::default();
        let mounts = [(); 3].map(|()| Mount { bucket: bucket.clone(), is_down: Arc::default() });
        let own = mounts.clone();
        let archive = move |index: usize| Archive { clock: now, ..Archive::plaintext(own[index].clone()) };
        let cluster = TestCluster::start_with(3, move |index, builder| builder.archive(archive(index))).await;
        sleep(20 * SECOND).await;
        let leader = cluster.leader().await;
        cluster.node((leader + declining) % 3).weaken(HOUR);
        *mounts[leader].is_down.lock() = true;
        sleep(3 * MINUTE).await;
        assert_eq!(cluster.leader().await, (leader + 3 - declining) % 3);
    }
}

/// One member's view of a bucket.
#[derive(Clone, Debug)]
struct Mount {
    bucket: Bucket,
    is_down: Arc<Mutex<bool>>,
}

impl Mount {
    fn reach(&self) -> io::Result<&Bucket> {
        if *self.is_down.lock() { Err(io::Error::other("the mount is down")) } else { Ok(&self.bucket) }
    }
}

impl ObjectStore for Mount {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.reach()?.put(name, content)
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        self.reach()?.get(name)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        self.reach()?.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.reach()?.delete(name)
    }
}
