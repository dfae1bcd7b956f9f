//! Three processes that each host two Raft groups on a single port.
//!
//! Each group has its own leader, log and data. Groups in the same process share its port, connections and disk.

use coracle::{BuildError, prelude::*, transport::Address};

const USERS: u64 = 1;
const ORDERS: u64 = 2;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // Port 0 picks a free port. In production, use an address like "/ip4/10.0.0.1/tcp/9490/tls".
    let mut processes = Vec::new();
    for _ in 0..3 {
        processes.push(Groups::builder().address("/ip4/127.0.0.1/tcp/0").storage("memory:").open().await?);
    }
    let users = start_group(&processes, USERS).await?;
    let orders = start_group(&processes, ORDERS).await?;
    assert_eq!(users[0].addresses(), orders[0].addresses());

    // The same key has a different value in each group.
    users[0].db().put("1", "Ada").await?;
    orders[0].db().put("1", "a coracle").await?;
    assert_eq!(users[1].db().get("1").await?.as_deref(), Some(&b"Ada"[..]));
    assert_eq!(orders[1].db().get("1").await?.as_deref(), Some(&b"a coracle"[..]));

    for process in &processes {
        process.shutdown().await;
    }
    Ok(())
}

/// Starts a group on all processes at once, because bootstrapping waits for all of them.
async fn start_group(processes: &[Groups], number: u64) -> Result<[Node; 3], BuildError> {
    let addresses: Vec<&Address> = processes.iter().flat_map(Groups::addresses).collect();
    let start = |process: &Groups| process.group(number).peers(&addresses).start();
    let (first, second, third) = tokio::try_join!(start(&processes[0]), start(&processes[1]), start(&processes[2]))?;
    Ok([first, second, third])
}
