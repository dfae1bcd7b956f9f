//! Three nodes of Coracle with the key-value store, on the clients' runtime.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle::prelude::*;
use tokio::runtime::Handle;

use super::{Failure, Running, Settings, Subject, built::Nodes};
use crate::payload;

/// Number of keys at which requests begin.
const KEYS: u32 = 1000;
/// Number of keys in a scan.
const SCANNED: u32 = 10;

/// A request for one key.
pub(super) trait Operation: 'static {
    fn send(db: &Level, number: u32, value: &Bytes) -> impl Future<Output = Result<(), Failure>> + Send;
}

pub(super) struct Put;
pub(super) struct Get;
pub(super) struct Scan;

impl Operation for Put {
    async fn send(db: &Level, number: u32, value: &Bytes) -> Result<(), Failure> {
        db.put(number.to_be_bytes(), value).await?;
        Ok(())
    }
}

impl Operation for Get {
    async fn send(db: &Level, number: u32, value: &Bytes) -> Result<(), Failure> {
        let found = db.get(number.to_be_bytes()).await?;
        if found.as_ref() == Some(value) { Ok(()) } else { Err("a get returned a wrong value".into()) }
    }
}

impl Operation for Scan {
    async fn send(db: &Level, number: u32, _: &Bytes) -> Result<(), Failure> {
        let found = db.scan(number.to_be_bytes()..(number + SCANNED).to_be_bytes()).collect_all().await?;
        if found.len() == SCANNED as usize { Ok(()) } else { Err("a scan returned the wrong keys".into()) }
    }
}

/// Nodes whose clients use each key in turn. All keys exist from the start.
pub(super) struct KeyNodes<O> {
    nodes: Nodes,
    leader: Level,
    operation: PhantomData<fn() -> O>,
}

impl<O: Operation> Subject for KeyNodes<O> {
    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let nodes = Nodes::start(settings, |builder| builder.runtime(Handle::current())).await?;
        let leader = nodes.leader().db();
        for number in 0..KEYS + SCANNED {
            Put::send(&leader, number, &payload()).await?;
        }
        Ok(KeyNodes { nodes, leader, operation: PhantomData })
    }
}

impl<O: Operation> Running for KeyNodes<O> {
    /// A handle, its latest key, and the value of all keys.
    type Client = (Level, u32, Bytes);

    fn client(&self, _: usize) -> Self::Client {
        (self.leader.clone(), 0, payload())
    }

    async fn request((db, number, value): &mut Self::Client) -> Result<(), Failure> {
        *number = (*number + 1) % KEYS;
        O::send(db, *number, value).await
    }

    async fn finish(self, _: &[u64]) -> Result<(), Failure> {
        for node in &self.nodes.all {
            Scan::send(&node.db(), KEYS, &payload()).await?;
        }
        self.nodes.stop().await;
        Ok(())
    }
}
