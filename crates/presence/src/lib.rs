//! Heartbeat-based failure detection: reports which processes are up, have left or have died.
//!
//! Each process [joins](Presence::join) a cluster and sends heartbeats to a shared [`Store`].
//! Every process receives all membership [events](Event).
//! In addition, each [death](Presence::next_death) is delivered to one process, which cleans up and confirms it.
//!
//! This is a client library rather than part of a node, because the processes of interest are usually not members.
//! Only the store measures timeouts, because processes that did so themselves could disagree about a death.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> coracle_presence::Result<()> {
//! use coracle_presence::{Options, Presence, Store};
//!
//! let store = Store::in_memory();
//! let first = Presence::join(&store, Options::for_port(8001)).await?;
//! let second = Presence::join(&store, Options::for_port(8002)).await?;
//!
//! // Dropping without `leave` counts as a death, like a crash.
//! drop(second);
//! while let Some(death) = first.next_death().await {
//!     println!("clean up after {}", death.node().id);
//!     death.confirm().await?;
//! # break;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Stores
//!
//! | Feature | Store |
//! |---|---|
//! | `memory`, the default | `Store::in_memory`, for tests |
//! | `redis` | `Store::redis`, a Redis server |
//! | `level` | `Store::level`, a Coracle database |
//!
//! # Guarantees
//!
//! - With the default options and an available store, a killed process is declared dead within 1.6 s. Longer timeouts
//!   scale this proportionally.
//! - Each death is declared once, atomically, and stays in the store until it is confirmed.
//! - Clock skew between processes has no effect.
//! - No deaths are declared while the store is unavailable. When it returns, every process gets a full timeout to
//!   reconnect.

#[cfg(not(any(feature = "memory", feature = "redis", feature = "level")))]
compile_error!("coracle-presence needs a store: enable the feature `memory`, `redis` or `level`");

mod driver;
mod error;
mod event;
#[cfg(feature = "level")]
mod level_store;
#[cfg(feature = "memory")]
mod memory_store;
mod node;
mod options;
mod presence;
#[cfg(feature = "redis")]
mod redis_store;
mod session;
mod store;
#[cfg(feature = "memory")]
mod table;
#[cfg(all(test, feature = "memory", feature = "level"))]
mod tests;

pub use error::{Error, Result};
pub use event::{Event, Events};
pub use node::{Incarnation, Node};
pub use options::Options;
pub use presence::{Death, Observer, Presence};
pub use store::Store;
