//! A three-node cluster in one process: write on one node and read on another.

use coracle::prelude::*;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // In production, use addresses like "/ip4/10.0.0.1/tcp/9490/tls" and "file:./data".
    let peers = ["/memory/11", "/memory/12", "/memory/13"];
    let start = |address| Node::builder().address(address).peers(peers).storage("memory:").build();
    let (a, b, c) = tokio::try_join!(start(peers[0]), start(peers[1]), start(peers[2]))?;

    a.db().put("boat", "coracle").await?;
    assert_eq!(b.db().get("boat").await?, Some("coracle".into())); // Linearizable on any node.
    assert_eq!(c.db().increment("visits", 1).await?, 1); // Exactly once, even across a failover.
    Ok(())
}
