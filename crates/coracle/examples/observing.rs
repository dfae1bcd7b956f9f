//! Follow a cluster's leader, its members and its connections.
#![allow(clippy::print_stdout, reason = "the example shows what it observes")]

use std::time::Duration;

use coracle::{Detail, Observation, prelude::*};

const ADDRESSES: [&str; 3] = ["/memory/41", "/memory/42", "/memory/43"];

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // If the bootstrap times out, the error lists the nodes that did not respond.
    let timeout = Duration::from_secs(60);
    let builder =
        |address| Node::builder().address(address).peers(ADDRESSES).storage("memory:").bootstrap_timeout(timeout);

    // Subscribing on the builder includes startup events. Use `Node::observe` to subscribe later.
    let observed = builder(ADDRESSES[0]);
    let mut observer = observed.observe(Detail::Changes);
    let (first, second, third) =
        tokio::try_join!(observed.build(), builder(ADDRESSES[1]).build(), builder(ADDRESSES[2]).build())?;

    let leader = first.wait_for_leader(timeout).await.ok_or("no leader was elected")?;
    let status = first.status();
    println!("the leader is {leader}; this node is a {} in term {}", status.role, status.term);

    // After a read barrier, a node has applied every acknowledged write and can serve reads locally.
    first.db().put("boat", "coracle").await?;
    third.read_barrier().await?;
    let boat = third.db().get_with(ReadAt::Stale, "boat").await?.value;
    assert!(boat.is_some_and(|boat| boat.value == "coracle"));

    for peer in first.peers() {
        println!("{}: connected since {:?}, {} messages sent", peer.id, peer.connected_since, peer.messages_sent);
    }

    tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    // The stream ends when the node stops.
    while let Some(observation) = observer.next().await {
        match observation {
            Observation::LeaderChanged { term, leader } => println!("term {term}: the leader is {leader:?}"),
            Observation::PeerConnected { peer } => println!("connected to {peer}"),
            Observation::Missed { count } => println!("missed {count} observations"),
            other => println!("{other:?}"),
        }
    }
    Ok(())
}
