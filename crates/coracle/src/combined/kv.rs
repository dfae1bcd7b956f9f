//! Stands in for a key-value store that may not have started on this node yet.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use coracle_level::{
    Error, Result,
    auth::{UserCommand, UserId, UserTable, Users},
    procedure::{Leadership, LocalReplica, StateReader},
    store::{self, Answer, Call, ChangeStream, Kv, Pipeline, WatchSpec, ended_watch},
};
use coracle_storage::SnapshotSource;
use futures_util::FutureExt;

use super::{CombinedStore, StoreState};
use crate::LocalKv;

/// Passes calls to the store once it runs, and fails them with a retryable error until then.
#[derive(Clone)]
pub(crate) struct CombinedKv {
    combined: Arc<CombinedStore>,
    /// Keeps the node running while a handle to its store exists.
    main: coracle_node::Group,
    user: UserId,
    local: OnceLock<Arc<dyn Kv>>,
}

impl CombinedKv {
    pub(crate) fn new(combined: Arc<CombinedStore>, main: coracle_node::Group) -> CombinedKv {
        CombinedKv { combined, main, user: UserId::PROGRAM, local: OnceLock::new() }
    }

    fn running(&self) -> Result<&LocalKv> {
        let why = match self.combined.state() {
            StoreState::Running(store) => return store.parts.local.as_deref().ok_or(Error::Closed),
            _ if !self.main.is_running() => return Err(Error::Closed),
            StoreState::NotCreated => "the key-value store is created once all voters have enabled it",
            StoreState::Joining => "this node has not joined the key-value store yet",
        };
        Err(Error::Unavailable(why.to_owned()))
    }

    /// Returns the running store, acting for this handle's user.
    fn local(&self) -> Result<&Arc<dyn Kv>> {
        let running = self.running()?;
        Ok(self.local.get_or_init(|| running.store_of(self.user)))
    }
}

#[async_trait::async_trait]
impl store::Kv for CombinedKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.local()?.call(call).await
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        self.local().ok()?.pipeline()
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        if let Ok(local) = self.local() {
            return local.watch(spec);
        }
        let kv = self.clone();
        let watch = async move {
            kv.combined.started(&kv.main).await;
            kv.local().map_or_else(ended_watch, |local| local.watch(spec))
        };
        Box::pin(watch.flatten_stream())
    }

    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        self.local()?.backup().await
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        Some(Arc::new(self.clone()))
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Some(Arc::new(self.clone()))
    }
}

#[async_trait]
impl Users for CombinedKv {
    fn table(&self) -> Arc<UserTable> {
        self.combined.feeds.users.table()
    }

    fn version(&self) -> u64 {
        self.combined.feeds.users.version()
    }

    async fn changed(&self, version: u64) {
        self.combined.feeds.users.changed(version).await;
    }

    async fn administer(&self, command: UserCommand) -> Result<()> {
        self.running()?.administer(command).await
    }

    fn store_of(&self, user: UserId) -> Arc<dyn Kv> {
        Arc::new(CombinedKv { user, ..CombinedKv::new(self.combined.clone(), self.main.clone()) })
    }
}

#[async_trait]
impl LocalReplica for CombinedKv {
    fn state(&self) -> Arc<dyn StateReader> {
        self.combined.feeds.procedures.clone()
    }

    fn user(&self) -> UserId {
        self.user
    }

    fn leadership(&self) -> Leadership {
        let status = self.combined.node().map(|store| store.group().raft_status());
        let is_leader = status.as_ref().is_some_and(|status| status.leader == Some(status.id));
        Leadership { term: status.map_or(0, |status| status.term.0), is_leader }
    }

    fn value_bytes_max(&self) -> usize {
        self.combined.limits.value_bytes_max
    }

    fn live_watch(&self, spec: WatchSpec) -> Option<ChangeStream> {
        let combined = self.combined.clone();
        let has_leader = move || combined.node().is_some_and(|store| store.group().raft_status().leader.is_some());
        Some(self.combined.feeds.changes.watch_with_leader(spec, has_leader))
    }

    fn watch_without_large_deletes(&self, spec: WatchSpec) -> Option<ChangeStream> {
        Some(self.combined.feeds.changes.watch_without_large_deletes(spec))
    }

    fn procedure_snapshots(&self) -> Option<Arc<dyn Kv>> {
        self.local().ok()?.replica()?.procedure_snapshots()
    }

    async fn wait_for_support(&self) {
        if let Some(replica) = self.local().ok().and_then(|local| local.replica()) {
            replica.wait_for_support().await;
        }
    }
}
