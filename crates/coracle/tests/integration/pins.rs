//! Replicated pins on followers that lag, and the snapshots of users.
#![cfg(feature = "memory")]

use std::{future::poll_fn, ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    MemoryNetwork, Node,
    level::{
        Error, KeyRange, ReadAt, Revision,
        auth::{UserChange, UserCommand, UserRole},
        store::{Call, Kv, KvExt, KvPipeline, ReadRequest, ScanSpec},
    },
};
use tokio::time::timeout;

use crate::common::{DEADLINE, build_all, leader};

const HOUR: Duration = Duration::from_secs(3600);

async fn cluster(network: &MemoryNetwork, count: u64) -> Vec<Node> {
    let builder = |at: u64| {
        let peers = (1..=count).map(|peer| format!("/memory/{peer}"));
        let builder = Node::builder().address(format!("/memory/{at}")).peers(peers).network(network);
        builder.storage("memory:").options(|options| options.replica.leader_wait = Duration::from_millis(300))
    };
    build_all((1..=count).map(builder).collect()).await
}

fn first_key() -> ScanSpec {
    ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 1, values: true }
}

/// Sends every kind of read at a revision, both through the node's pipeline and as single calls.
async fn read_all_ways(node: &Node, revision: Revision) -> Vec<Result<(), Error>> {
    let (at, keys) = (ReadAt::Revision(revision), vec![Bytes::from("k")]);
    let calls = [
        Call::GetMany { at, keys: keys.clone() },
        Call::ContainsMany { at, keys },
        Call::Page { at, scan: first_key() },
        Call::Lookup { at, lookup: ReadRequest::Count(KeyRange::all()) },
        Call::Lookup { at, lookup: ReadRequest::Open { scan: first_key(), hold: HOUR } },
    ];
    let mut pipelines = [node.kv().pipeline().unwrap(), Box::new(KvPipeline::new(node.kv()))];
    let mut answers = Vec::new();
    for pipeline in &mut pipelines {
        (0..).zip(calls.clone()).for_each(|(number, call)| pipeline.push(number, call));
        pipeline.submit();
        let expected = answers.len() + calls.len();
        while answers.len() < expected {
            timeout(DEADLINE, poll_fn(|cx| pipeline.poll_answers(cx, &mut answers))).await.unwrap();
        }
    }
    answers.into_iter().map(|(_, answer)| answer.map(drop)).collect()
}

/// Repeats the reads while a leader is missing.
async fn read_with_leader(node: &Node, revision: Revision) -> Vec<Result<(), Error>> {
    let settled = async {
        loop {
            let results = read_all_ways(node, revision).await;
            if !results.iter().any(|result| result.as_ref().is_err_and(Error::is_retryable)) {
                return results;
            }
        }
    };
    timeout(DEADLINE, settled).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn read_waits_for_a_pin_that_the_follower_has_not_applied() {
    let network = MemoryNetwork::new();
    let nodes = cluster(&network, 3).await;
    let first = leader(&nodes).await;
    let (db, lagging) = (nodes[first].db(), (first + 1) % 3);
    let follower = &nodes[lagging];
    let applied = db.pin(HOUR).await.unwrap().revision();
    assert_eq!(read_with_leader(follower, applied).await, vec![Ok(()); 10]);
    follower.wait_until_applied(follower.id(), coracle::core::Index(applied.0), DEADLINE).await.unwrap();

    network.isolate(lagging as u64 + 1);
    let fresh = db.pin(HOUR).await.unwrap().revision();
    assert_eq!(read_all_ways(follower, applied).await, vec![Ok(()); 10], "an applied pin needs no leader");
    for result in read_all_ways(follower, fresh).await {
        assert!(result.as_ref().is_err_and(Error::is_retryable), "{result:?}");
    }
    network.heal();
    assert_eq!(read_with_leader(follower, fresh).await, vec![Ok(()); 10]);
    let never = Revision(u64::MAX);
    assert_eq!(read_with_leader(follower, never).await, vec![Err(Error::SnapshotGone(never)); 10]);
}

async fn add_user(node: &Node, name: &str, role: UserRole) -> Arc<dyn Kv> {
    let users = node.kv().users().unwrap();
    let change = UserChange { roles: Some(vec![role]), has_certificate: Some(true), ..UserChange::default() };
    users.administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
    users.store_of(users.table()[name].id)
}

/// Takes snapshots of new revisions, alternating with scans, until a limit is reached. Returns the revisions.
async fn fill_snapshots(node: &Node, kv: &dyn Kv) -> Vec<Revision> {
    let mut revisions = Vec::new();
    loop {
        node.db().put("b", "").await.unwrap();
        let scan = ReadRequest::Open { scan: first_key(), hold: HOUR };
        let taken = match revisions.len() % 2 {
            0 => kv.snapshot(HOUR).await,
            _ => kv.lookup(ReadAt::Linearizable, scan).await.map(|read| read.revision),
        };
        match taken {
            Ok(revision) => revisions.push(revision),
            Err(Error::LimitExceeded { .. }) => return revisions,
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_of_a_user_are_limited_protected_and_released_with_it() {
    let node = &cluster(&MemoryNetwork::new(), 1).await[0];
    node.db().put("a", "").await.unwrap();
    let ada = add_user(node, "ada", UserRole::Admin).await;
    let bob = add_user(node, "bob", UserRole::Read(Bytes::new())).await;
    let eve = add_user(node, "eve", UserRole::Write(Bytes::new())).await;
    let of_bob = fill_snapshots(node, &*bob).await;
    assert_eq!(of_bob.len(), 512);
    assert_eq!(fill_snapshots(node, &*eve).await.len(), 256);
    assert_eq!(fill_snapshots(node, &*ada).await.len(), 256 + 128);

    let read = async |revision| ada.contains_many(ReadAt::Revision(revision), Vec::new()).await.map(drop);
    for revision in &of_bob[..2] {
        assert!(matches!(eve.release(*revision).await, Err(Error::PermissionDenied(_))));
        assert_eq!(read(*revision).await, Ok(()));
    }
    node.kv().users().unwrap().administer(UserCommand::Remove { name: "bob".to_owned() }).await.unwrap();
    for revision in of_bob {
        assert_eq!(read(revision).await, Err(Error::SnapshotGone(revision)));
    }
    assert!(matches!(bob.snapshot(HOUR).await, Err(Error::Unauthenticated(_))));
    ada.snapshot(HOUR).await.unwrap();
}
