//! Deleting replicas and groups, and rejoining (C32).

use coracle::{BuildError, Configuration, DeleteError, JoinRole, StartError, core::GroupId, level::ReadAt};
use coracle_wait::until;

use super::*;

fn is_refused_as_deleted(error: &BuildError) -> bool {
    matches!(error, BuildError::Start(StartError::Configuration(Configuration::ReplicaDeleted { .. })))
}

fn has_data(store: &dyn Store, number: u64) -> bool {
    !store.log().recover(GroupId(number), 0).unwrap().is_empty()
}

#[tokio::test(start_paused = true)]
async fn c32_a_member_cannot_delete_its_replica() {
    let processes = Processes::open(3).await;
    processes.create([1]).await;
    let process = &processes.all[0];
    assert!(matches!(process.delete_replica(1).await, Err(DeleteError::NotRemoved { .. })));
    assert!(matches!(process.abandon_replica(1).await, Err(DeleteError::InUse { .. })));
    assert!(matches!(process.delete_replica(2).await, Err(DeleteError::NotFound { .. })));
    processes.node(0, 1).db().put("still", "running").await.unwrap();
    processes.node(0, 1).shutdown().await;
    assert!(matches!(process.delete_replica(1).await, Err(DeleteError::NotRemoved { .. })));
    assert!(matches!(process.delete_group(1).await, Err(DeleteError::NotRunning { .. })));
    assert_eq!((process.list(), has_data(&*processes.stores[0], 1)), (vec![(1, GroupState::Stopped)], true));
}

#[tokio::test(start_paused = true)]
async fn c32_a_deleted_replica_comes_back_only_by_joining() {
    let mut processes = Processes::open(3).await;
    processes.create([1, 2]).await;
    for round in 0..3 {
        let (stayer, id) = (processes.node(0, 1), processes.all[2].id());
        stayer.leave(id).await.unwrap();
        processes.all[2].delete_replica(1).await.unwrap();
        processes.all[2].delete_replica(1).await.unwrap();
        stayer.db().put("round", round.to_string()).await.unwrap();
        if round == 1 {
            processes.all[2].shutdown().await;
            processes.restart(2).await;
        }
        let process = &processes.all[2];
        assert_eq!(process.list(), [(1, GroupState::Deleted), (2, GroupState::Running)]);
        assert!(!has_data(&*processes.stores[2], 1));
        assert!(is_refused_as_deleted(&process.group(1).start().await.unwrap_err()));
        assert!(is_refused_as_deleted(&process.group(1).peers(THREE).start().await.unwrap_err()));

        let back = if round == 2 {
            let standby = process.group(1).standby().keep_running().start();
            let invite = async {
                sleep(SECOND).await;
                stayer.join(&process.addresses()[0], JoinRole::Voter).await.unwrap()
            };
            tokio::join!(standby, invite).0.unwrap()
        } else {
            process.group(1).join(THREE).keep_running().start().await.unwrap()
        };
        stayer.wait_until_voter(id, 20 * SECOND).await.unwrap();
        back.transfer(Some(id)).await.unwrap();
        assert_eq!(back.db().get("round").await.unwrap().unwrap(), round.to_string());
        assert_eq!(back.status().role, "leader");
    }
    processes.all[2].shutdown().await;
    processes.restart(2).await;
    processes.node(2, 1).db().put("restarted", "yes").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c32_a_replica_that_missed_its_removal_asks_the_members() {
    let mut processes = Processes::open(3).await;
    processes.create([1]).await;
    processes.kill(2).await;
    processes.node(0, 1).leave(processes.all[2].id()).await.unwrap();
    sleep(60 * SECOND).await;
    processes.all[2] = processes.open_one(2).await;
    assert!(matches!(processes.all[2].delete_replica(1).await, Err(DeleteError::NotRemoved { .. })), "it is cut off");
    processes.network.heal();
    processes.all[2].delete_replica(1).await.unwrap();
    assert!(!has_data(&*processes.stores[2], 1));
}

#[tokio::test(start_paused = true)]
async fn c32_a_replica_that_was_added_again_is_not_deleted() {
    let processes = Processes::open(3).await;
    processes.create([1]).await;
    let (stayer, process) = (processes.node(0, 1), &processes.all[2]);
    stayer.leave(process.id()).await.unwrap();
    within(10 * SECOND, "it is removed", || processes.node(2, 1).status().role == "removed").await;
    stayer.join(&process.addresses()[0], JoinRole::Learner).await.unwrap();
    assert!(matches!(process.delete_replica(1).await, Err(DeleteError::NotRemoved { .. })));
}

#[tokio::test(start_paused = true)]
async fn c32_a_deleted_group_disappears_everywhere_even_from_a_process_that_was_down() {
    let mut processes = Processes::open(3).await;
    processes.create([1, 2]).await;
    processes.kill(2).await;
    processes.all[0].delete_group(1).await.unwrap();
    processes.all[0].delete_group(1).await.unwrap();
    let expected = [(1, GroupState::Deleted), (2, GroupState::Running)];
    within(3 * SECOND, "the other member follows", || processes.all[1].list() == expected).await;
    processes.all[0].shutdown().await;
    processes.restart(0).await;
    processes.restart(2).await;
    within(30 * SECOND, "the absent member follows", || processes.all[2].list() == expected).await;
    within(SECOND, "no data is left", || processes.stores.iter().all(|store| !has_data(&**store, 1))).await;
    processes.node(2, 2).db().put("other", "group").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c32_a_replica_that_has_not_caught_up_cannot_delete_its_group() {
    let processes = Processes::open(4).await;
    processes.create([1]).await;
    let joiner = processes.all[3].group(1).join(THREE).start().await.unwrap();
    processes.network.isolate(4);
    assert_eq!(joiner.status().role, "joining");
    assert!(matches!(processes.all[3].delete_group(1).await, Err(DeleteError::NotRunning { .. })));
}

#[tokio::test(start_paused = true)]
async fn c32_an_abandoned_replica_can_join_another_cluster() {
    let processes = Processes::open(4).await;
    processes.create([1]).await;
    let successor = processes.all[3].group(1).start().await.unwrap();
    successor.db().put("cluster", "new").await.unwrap();
    processes.node(0, 1).shutdown().await;
    processes.all[0].abandon_replica(1).await.unwrap();
    let node = processes.all[0].group(1).join(["/memory/4"]).start().await.unwrap();
    node.wait_until_voter(node.id(), 20 * SECOND).await.unwrap();
    let found = node.db().reading_at(ReadAt::Linearizable).get_many(["cluster", "created"]).await.unwrap();
    assert_eq!(found, [Some("new".into()), None]);
}

#[cfg(feature = "file-redb")]
#[tokio::test(flavor = "multi_thread")]
async fn c32_deleting_a_replica_on_disk_reclaims_its_space() {
    const MIB: u64 = 1 << 20;
    let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let path = dir.path().join("2");
    let open = |number, storage: String| Groups::builder().address(number).network(&network).storage(storage).open();
    let first = open(THREE[0], "memory:".to_owned()).await.unwrap();
    let second = open(THREE[1], format!("file:{}", path.display())).await.unwrap();
    let node = first.group(7).start().await.unwrap();
    let learner = second.group(7).join(THREE).join_role(JoinRole::Learner).start().await.unwrap();
    for key in 0..80 {
        node.db().put(key.to_string(), vec![7; 1_000_000]).await.unwrap();
    }
    assert!(learner.db().get("79").await.unwrap().is_some());
    node.leave(second.id()).await.unwrap();
    second.delete_replica(7).await.unwrap();
    // The log keeps its current segment and a spare one.
    let size = || coracle::storage::files::directory_bytes(&path);
    until("the space is free", || size() < 40 * MIB).await;
    second.shutdown().await;

    let second = open(THREE[1], format!("file:{}", path.display())).await.unwrap();
    node.db().clear(..).await.unwrap();
    node.db().put("later", "yes").await.unwrap();
    let back = second.group(7).join(THREE).start().await.unwrap();
    node.wait_until_voter(back.id(), crate::common::DEADLINE).await.unwrap();
    // A voter has the log, but may still need longer than a request's timeout to apply it.
    let applied = node.status().applied_index;
    until("the replica has applied the log", || back.status().applied_index >= applied).await;
    assert_eq!(back.db().get_many(["0", "later"]).await.unwrap(), [None, Some("yes".into())]);
}
