//! An in-process cluster for testing applications under crashes, partitions and delays.
//!
//! [`TestCluster`] runs real nodes on a simulated disk and network. Under tokio's paused clock, elections and TTLs take
//! no real time:
//!
//! ```
//! use std::time::Duration;
//!
//! use coracle::testing::TestCluster;
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), coracle::level::Error> {
//! // In a `#[tokio::test(start_paused = true)]`, which requires tokio's `test-util` feature:
//! let cluster = TestCluster::start(3).await;
//! let db = cluster.node(cluster.follower().await).db();
//! db.put_with("session", "ada", Duration::from_secs(60)).await?;
//!
//! cluster.crash(cluster.leader().await).await;
//! assert!(db.get("session").await?.is_some());
//!
//! tokio::time::sleep(Duration::from_secs(65)).await;
//! assert!(db.get("session").await?.is_none());
//! # Ok(())
//! # }
//! ```

#[cfg(feature = "conformance")]
mod adapters;
mod cluster;
mod disk;
mod network;
mod states;

#[cfg(feature = "conformance")]
pub use adapters::{check_cluster, check_store, check_transport};
pub use cluster::{Configured, TestCluster};
pub use states::replay_fixture;

pub use crate::typed::roaming::ClusterHandle;
