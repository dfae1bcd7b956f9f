//! Procedures that run beside the executor because they take long.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::Semaphore,
    time::{self, timeout},
};

use crate::{
    common::{Client, DEADLINE},
    follower::Follower,
};

/// Number of fields in the hash `big`, whose values have 512 KiB.
const FIELDS: usize = 48;

/// A node on which a copy of `big` pauses at its start.
struct Paused {
    node: Follower,
    address: SocketAddr,
    reached: Arc<Semaphore>,
    gate: Arc<Semaphore>,
}

impl Paused {
    async fn start() -> Paused {
        Paused::on(Follower::start().await).await
    }

    async fn on((node, address): (Follower, SocketAddr)) -> Paused {
        let mut client = Client::connect(address).await;
        for field in 0..FIELDS {
            assert_eq!(client.ask_long(&format!("HSET big {field}"), ["v".repeat(512 << 10)]).await, ":1");
        }
        let [reached, gate] = [0; 2].map(|permits| Arc::new(Semaphore::new(permits)));
        let shared = (reached.clone(), gate.clone());
        node.on_read(move |key| {
            let (reached, gate) = &shared;
            if key == b"big" && thread::current().name() == Some("redis-long") {
                reached.add_permits(1);
                // A closed semaphore no longer blocks.
                drop(Handle::current().block_on(gate.acquire()));
            }
        });
        Paused { node, address, reached, gate }
    }

    /// Sends requests that begin with a copy, and waits until that pauses.
    async fn copy(&self, requests: &str) -> Client {
        let mut client = Client::connect(self.address).await;
        client.send(requests).await;
        timeout(DEADLINE, self.reached.acquire()).await.expect("the copy runs on the executor").unwrap().forget();
        client
    }

    /// Sends a request on a new connection, and waits until the executor has tried it.
    async fn send(&self, request: &str) -> Client {
        let mut client = Client::connect(self.address).await;
        self.node.wait_for_run(client.send(request)).await;
        client
    }
}

#[tokio::test]
async fn c34_copy_delays_only_writes_to_its_keys_and_its_own_connection() {
    let paused = Paused::start().await;
    let mut copier = paused.copy("COPY big copy\r\nRPUSH order copier\r\n").await;
    let mut writer = paused.send("HSET big new 1\r\nRPUSH order writer\r\n").await;
    let mut other = Client::connect(paused.address).await;
    assert_eq!(other.ask("RPUSH order other").await, ":1");
    assert_eq!(other.ask("HLEN big").await, format!(":{FIELDS}"));
    paused.gate.close();
    assert_eq!([copier.reply().await, writer.reply().await], [":1", ":1"]);
    let mut places = [copier.reply().await, writer.reply().await];
    places.sort();
    assert_eq!(places, [":2", ":3"]);
    assert_eq!(other.ask("HLEN copy").await, format!(":{FIELDS}"), "a second attempt would include the new field");
}

#[tokio::test]
async fn followers_write_waits_for_a_copy_beyond_the_timeout_for_forwarding() {
    let [leader, (_follower, address)] = Follower::start_pair().await;
    let paused = Paused::on(leader).await;
    let mut copier = paused.copy("COPY big copy\r\n").await;
    let mut writer = Client::connect(address).await;
    paused.node.wait_for_run(writer.send("HSET big new 1\r\n")).await;
    pass_forwarding_timeout(address).await;
    let mut other = Client::connect(address).await;
    assert_eq!(other.ask("RPUSH order other").await, ":1");
    assert_eq!(other.ask("HLEN big").await, format!(":{FIELDS}"), "the follower has run the write itself");
    paused.gate.close();
    assert_eq!([copier.reply().await, writer.reply().await], [":1", ":1"]);
    assert_eq!(other.ask("HLEN copy").await, format!(":{FIELDS}"));
}

#[tokio::test]
async fn second_long_procedure_waits_for_the_first() {
    let paused = Paused::start().await;
    let mut first = paused.copy("COPY big one\r\n").await;
    let mut second = paused.send("COPY big two\r\n").await;
    paused.gate.close();
    assert_eq!([first.reply().await, second.reply().await], [":1", ":1"]);
    assert_eq!([first.ask("HLEN one").await, first.ask("HSTRLEN two 47").await], [":48", ":524288"]);
}

#[tokio::test]
async fn c33_procedure_behind_a_copy_sees_its_rows_although_the_replica_lags() {
    let paused = Paused::start().await;
    let mut copier = paused.copy("COPY big copy\r\nHSETNX copy 0 new\r\n").await;
    paused.node.fall_behind().await;
    paused.gate.close();
    assert_eq!([copier.reply().await, copier.reply().await], [":1", ":0"]);
}

#[tokio::test]
async fn resent_copy_runs_once() {
    let [leader, (_follower, address)] = Follower::start_pair().await;
    let paused = Paused { address, ..Paused::on(leader).await };
    let mut copier = paused.copy("COPY big copy REPLACE\r\n").await;
    pass_forwarding_timeout(address).await;
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = reads.clone();
    paused.node.on_read(move |key| {
        if key == b"big" && thread::current().name() == Some("redis-long") {
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    paused.gate.close();
    assert_eq!(copier.reply().await, ":1");
    // This would wait for a second run.
    assert_eq!(copier.ask("HSET copy new 1").await, ":1");
    let after_pause = reads.swap(0, Ordering::Relaxed);
    assert_eq!(copier.ask("COPY big copy REPLACE").await, ":1");
    let whole_run = reads.load(Ordering::Relaxed);
    assert!(after_pause < whole_run, "{after_pause} reads after the pause, and {whole_run} in a whole run");
}

#[tokio::test]
async fn follower_runs_its_procedures_while_the_leaders_executor_hangs() {
    let [(leader, _), (_follower, address)] = Follower::start_pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let blocker = gate.clone();
    leader.on_read(move |_| {
        if thread::current().name() == Some("redis-executor") {
            drop(Handle::current().block_on(blocker.acquire()));
        }
    });
    let mut client = Client::connect(address).await;
    leader.wait_for_run(client.send("RPUSH list x\r\n")).await;
    skip(Duration::from_secs(7)).await;
    assert_eq!(client.reply().await, ":1");
    gate.close();
}

/// Skips the time after which a follower resends a procedure, but lets the leader's executor answer its probes.
async fn pass_forwarding_timeout(follower: SocketAddr) {
    let mut client = Client::connect(follower).await;
    for _ in 0..7 {
        skip(Duration::from_secs(1)).await;
        assert_eq!(client.ask("LPOP nothing").await, "nil");
    }
}

async fn skip(duration: Duration) {
    time::pause();
    time::sleep(duration).await;
    time::resume();
}
