//! Three nodes that find each other without a list of peers.
//!
//! They are on one machine here, so that their messages stay on the loopback interface.

use coracle::Node;
use coracle_discovery::Discovery;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

async fn start(port: u16) -> Result<(Discovery, Node)> {
    let address = format!("/ip4/127.0.0.1/tcp/{port}");
    let discovery = Discovery::start("example", &[address.parse()?])?;
    let node = Node::builder()
        .address(address)
        .cluster("example")
        .storage("memory:")
        // The same command starts all three. A fourth node would join their cluster.
        .discover(discovery.addresses(), 3)
        .build()
        .await?;
    Ok((discovery, node))
}

#[tokio::main]
async fn main() -> Result<()> {
    let (first, second, third) = tokio::try_join!(start(9490), start(9491), start(9492))?;
    assert_eq!(first.1.status().members.len(), 3);
    first.1.db().put("boat", "coracle").await?;
    assert_eq!(third.1.db().get("boat").await?.as_deref(), Some(&b"coracle"[..]));
    for (discovery, node) in [first, second, third] {
        discovery.stop().await;
        node.shutdown().await;
    }
    Ok(())
}
