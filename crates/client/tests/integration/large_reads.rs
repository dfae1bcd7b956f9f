//! Reads that take longer than an attempt.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use coracle_client::{Client, ClientOptions};
use coracle_level::{
    KeyRange, ReadAt, Result,
    store::{KvExt, ReadRequest, ReadResponse},
};
use coracle_wait::until_async;
use tokio::task::JoinHandle;

use crate::common::{Mode, Node};

const ATTEMPT: Duration = Duration::from_secs(2);

fn connect(nodes: &[&Node]) -> Client {
    let mut options = ClientOptions::default().with_deadline(Duration::from_secs(300));
    options.attempt = ATTEMPT;
    Client::connect_lazy(nodes.iter().map(|node| node.address()), options).unwrap()
}

fn count(client: &Client, at: ReadAt) -> JoinHandle<Result<ReadResponse>> {
    let client = client.clone();
    tokio::spawn(async move { client.lookup(at, ReadRequest::Count(KeyRange::all())).await.map(|read| read.value) })
}

#[tokio::test]
async fn running_count_is_not_retried() {
    let node = Node::start();
    let client = connect(&[&node]);
    let pinned = ReadAt::Revision(client.snapshot(Duration::from_secs(600)).await.unwrap());
    let counts = [ReadAt::Linearizable, pinned].map(|at| count(&client, at));
    // Each count probes at most every 400 ms, so this takes longer than an attempt.
    until_async("the client probes the node", async || node.reads() >= 14 || node.state.lookups.load(SeqCst) > 2).await;
    assert_eq!(node.state.lookups.load(SeqCst), 2);
    node.state.slow.notify_waiters();
    for counted in counts {
        assert_eq!(counted.await.unwrap(), Ok(ReadResponse::Count(5)));
    }
}

#[tokio::test]
async fn count_moves_on_from_a_node_that_hangs_or_dies() {
    for is_killed in [false, true] {
        let (mut first, second) = (Node::start(), Node::start());
        second.state.slow.notify_one();
        let counted = count(&connect(&[&first, &second]), ReadAt::Linearizable);
        until_async("the count has arrived", async || first.state.lookups.load(SeqCst) == 1).await;
        if is_killed {
            first.kill()
        } else {
            first.set(Mode::Hang)
        }
        until_async("the count has moved", async || counted.is_finished()).await;
        assert_eq!(counted.await.unwrap(), Ok(ReadResponse::Count(5)));
    }
}

#[tokio::test]
async fn dropped_count_is_cancelled_on_its_node() {
    let node = Node::start();
    let client = connect(&[&node]);
    let counted = count(&client, ReadAt::Linearizable);
    until_async("the count has arrived", async || node.state.running_lookups.load(SeqCst) == 1).await;
    counted.abort();
    until_async("the count is cancelled", async || node.state.running_lookups.load(SeqCst) == 0).await;
}
