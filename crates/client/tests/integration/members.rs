//! Tests that a client follows the cluster's membership.

use std::{sync::atomic::Ordering, time::Duration};

use crate::common::{Node, leader, put, unused_address};
use coracle_client::{Client, ClientOptions, pb};
use coracle_level::{ReadAt, machine::wire::Txn, store::KvExt};
use coracle_wait::until_async;

fn options() -> ClientOptions {
    let mut options = ClientOptions::default().with_deadline(Duration::from_secs(60));
    (options.member_refresh, options.status) = (Some(Duration::from_millis(10)), Duration::from_secs(20));
    options
}

/// Makes a node report itself as the leader of these members, in a term that equals its ID.
fn lead(node: &Node, id: u64, members: &[(u64, String)]) {
    let member = |(node_id, client_address)| pb::Member { node_id, client_address, ..Default::default() };
    let members = members.iter().cloned().map(member).collect();
    node.set_status(pb::StatusResponse { node_id: id, leader_id: Some(id), members, ..leader(id, 1) });
}

/// Waits until a node has received enough status requests for a whole refresh.
async fn refreshed(node: &Node) {
    let statuses = || node.state.statuses.load(Ordering::SeqCst);
    let before = statuses();
    until_async("the client refreshes its members", async || statuses() > before + 4).await;
}

async fn write_and_read(client: &Client) {
    client.commit(Txn { ops: vec![put("k", "v")] }, None).await.unwrap();
    client.get_many(ReadAt::Stale, vec!["k".into()]).await.unwrap();
}

#[tokio::test]
async fn idle_client_survives_the_replacement_of_all_members() {
    let mut old = Node::start();
    lead(&old, 1, &[(1, old.address())]);
    let client = Client::connect([old.address()], options()).await.unwrap();
    let given = client.endpoints();
    for id in 2..5 {
        let new = Node::start();
        lead(&new, id, &[(id, new.address())]);
        lead(&old, id - 1, &[(id - 1, old.address()), (id, new.address())]);
        refreshed(&old).await;
        old = new;
        refreshed(&old).await;
    }
    write_and_read(&client).await;
    assert_eq!((old.commits(), old.reads(), client.endpoints()), (1, 1, given));
}

#[tokio::test]
async fn removed_member_that_still_runs_gets_no_requests() {
    let (old, new) = (Node::start(), Node::start());
    let both = [(1, old.address()), (2, new.address())];
    lead(&old, 1, &both);
    lead(&new, 2, &both[1..]);
    let client = Client::connect([old.address()], options()).await.unwrap();
    old.state.status.lock().unwrap().leader_id = None;
    refreshed(&new).await;
    write_and_read(&client).await;
    assert_eq!((old.commits(), old.reads()), (0, 0));
}

#[tokio::test]
async fn client_behind_a_load_balancer_ignores_unreachable_and_foreign_addresses() {
    let (balancer, foreign) = (Node::start(), Node::start());
    foreign.set_status(leader(9, 2));
    lead(&balancer, 1, &[(1, unused_address()), (2, foreign.address()), (3, "invalid".to_owned())]);
    let client = Client::connect([balancer.address()], options()).await.unwrap();
    refreshed(&foreign).await;
    // The node behind the load balancer is replaced.
    lead(&balancer, 4, &[(4, unused_address()), (2, foreign.address())]);
    refreshed(&balancer).await;
    write_and_read(&client).await;
    assert_eq!((balancer.commits(), balancer.reads(), foreign.commits(), foreign.reads()), (1, 1, 0, 0));
}

#[tokio::test]
async fn disabled_refresh_contacts_no_other_member() {
    let (mut given, other) = (Node::start(), Node::start());
    lead(&given, 1, &[(1, given.address()), (2, other.address())]);
    let mut options = options().with_deadline(Duration::from_millis(600));
    options.member_refresh = None;
    let client = Client::connect_lazy([given.address()], options).unwrap();
    until_async("the client connects", async || client.get_many(ReadAt::Stale, vec![]).await.is_ok()).await;
    given.kill();
    client.get_many(ReadAt::Stale, vec![]).await.unwrap_err();
    assert_eq!(other.state.statuses.load(Ordering::SeqCst), 0);
}
