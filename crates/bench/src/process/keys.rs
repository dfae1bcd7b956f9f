//! Three nodes of Coracle with the key-value store, on the clients' runtime.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use bytes::Bytes;
use coracle::prelude::*;
use tokio::runtime::Handle;

use super::{Failure, Settings, Subject, built::Nodes};
use crate::payload;

/// Number of keys, which all exist from the start.
const KEYS: u32 = 1000;

/// Nodes whose clients put or get each key in turn.
pub(super) struct KeyNodes<const WRITES: bool> {
    nodes: Nodes,
    leader: Level,
}

pub(super) type Puts = KeyNodes<true>;
pub(super) type Gets = KeyNodes<false>;

impl<const WRITES: bool> Subject for KeyNodes<WRITES> {
    /// A handle, and the number of its requests.
    type Client = (Level, AtomicU32);

    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let nodes = Nodes::start(settings, |builder| builder.runtime(Handle::current())).await?;
        let leader = nodes.leader().db();
        for number in 0..KEYS {
            leader.put(key(number), payload()).await?;
        }
        Ok(KeyNodes { nodes, leader })
    }

    fn client(&self) -> (Level, AtomicU32) {
        (self.leader.clone(), AtomicU32::new(0))
    }

    async fn request((db, requests): &(Level, AtomicU32), value: Bytes) -> Result<(), Failure> {
        let key = key(requests.fetch_add(1, Relaxed) % KEYS);
        if WRITES {
            db.put(key, value).await?;
        } else {
            db.get(key).await?.ok_or("a key is missing")?;
        }
        Ok(())
    }

    async fn stop(self) {
        self.nodes.stop().await;
    }
}

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
