//! The in-memory store.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Options, Result,
    session::{Backend, Reply, Request, Session},
    table::Table,
};

/// Clusters by ID. Uses tokio's clock, which tests can pause.
#[derive(Clone)]
pub(crate) struct MemoryStore {
    clusters: Arc<Mutex<HashMap<String, Table>>>,
    started: Instant,
}

impl MemoryStore {
    pub(crate) fn new() -> MemoryStore {
        MemoryStore { clusters: Arc::default(), started: Instant::now() }
    }
}

impl Backend for MemoryStore {
    fn open(&self, options: &Options) -> Box<dyn Session> {
        Box::new(MemorySession { store: self.clone(), options: options.clone(), seen: None })
    }
}

struct MemorySession {
    store: MemoryStore,
    options: Options,
    /// Last table version that this process has seen.
    seen: Option<u64>,
}

#[async_trait]
impl Session for MemorySession {
    async fn call(&mut self, request: &Request) -> Result<Reply> {
        let millis = |duration: std::time::Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let mut clusters = self.store.clusters.lock();
        let table = clusters.entry(self.options.cluster_id.clone()).or_default();
        Ok(table.call(millis(self.store.started.elapsed()), millis(self.options.timeout), &mut self.seen, request))
    }
}
