//! A node's HTTP port: Prometheus metrics, health checks, the dashboard, and JSON calls to a typed state machine.
//!
//! Only those [`calls`] can write. [`respond`] lists the paths.
//!
//! Fault injection lives in `cargo xtask cluster`, because with controls in the node, one wrong flag would let a
//! browser kill production nodes.
//!
//! The page is plain JavaScript with an unmodified uPlot 1.6.32 (MIT), so it needs no build step. It inserts cluster
//! data only as text, and its content security policy forbids other servers. Its key browser polls, because a watch
//! would receive every write, but miss lease renewals. axum would only replace a small `match`, and does not fit the
//! shared accept loop.
//!
//! The node fetches the other members' state, so a browser needs one address and one login. It does so once a second
//! even without viewers, so that its charts cover the past. A slow viewer skips updates rather than blocking the node.

mod calls;
mod events;
mod feed;
mod folder;
mod host;
mod keys;
mod login;
mod messages;
mod page;
mod port;
mod respond;
mod samples;
#[cfg(test)]
mod tests;
mod viewer;

pub(crate) use port::HttpPort;
