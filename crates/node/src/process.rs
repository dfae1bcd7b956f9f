//! The resources that all groups in a process share: the store with its identity, the transport, and the threads.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle_core::{GroupId, NodeId};
use coracle_storage::{Identity, Store};
use coracle_transport::{Address, Transport};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch, time::timeout};
use tokio_util::task::TaskTracker;

use crate::{
    bootstrap::{
        lost_writes::{self, Mark},
        tombstone,
    },
    clock::{Clock, PausedClock},
    cluster::{disk_watch::DiskWatch, file_watch, neighbors::Neighbors, store_watch},
    companion,
    error::{Configuration, StartError, StopReason},
    host::{GroupHost, Listener},
    io::{
        identity::{self, IdGenerator, SharedIdentity},
        resources::{Resources, StoreInfo, blocking},
        storage::{CLOSE_DEADLINE, StorageThreads},
    },
    options::ProcessOptions,
    pacing::Pacer,
    runtime::NodeRuntime,
};

/// Timeout for threads to exit after the store that they were blocked on is closed.
const CLOSED_DEADLINE: Duration = Duration::from_secs(2);

/// A process that listens for peers and can host groups.
pub(crate) struct Process {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) host: Arc<GroupHost>,
    pub(crate) disk_watch: Arc<DiskWatch>,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) boot_nonce: u64,
    pub(crate) clock: Clock,
    /// Advertised peer addresses, with the bound ports.
    pub(crate) addresses: Vec<Address>,
    /// The store's identity at startup. [`Resources::identity`] reflects later changes.
    pub(crate) identity: Identity,
    pub(crate) store: Arc<StoreInfo>,
    pub(crate) is_balancing: watch::Sender<bool>,
    /// Set once a group has found that the store has lost acknowledged writes.
    pub(crate) lost_writes: OnceLock<Mark>,
    /// `None` after the process has closed.
    open: Mutex<Option<Open>>,
    closing: watch::Sender<bool>,
}

struct Open {
    resources: Resources,
    /// Tracks the storage threads.
    tracker: TaskTracker,
    /// The runtime for the groups and the transport, or `None` for the caller's runtime.
    runtime: Option<NodeRuntime>,
}

impl Process {
    /// Creates or reads the store's identity, and listens for peers. `group` is the group that the process will host,
    /// if there is only one.
    pub(crate) async fn open(
        mut options: ProcessOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
        group: Option<GroupId>,
    ) -> Result<Arc<Process>, StartError> {
        let runtime = options.runtime.take();
        validate(&options)?;
        let boot_nonce = identity::random()?;
        let mut guard = CloseOnDrop { store: Some(store.clone()), transport: None, runtime: runtime.clone() };
        let (options, identity, store) = blocking(move || {
            let identity = establish_identity(&*store, &options.cluster_name, group, None)?;
            Ok((options, identity, store))
        })
        .await?;
        guard.transport = Some(transport.clone());
        let neighbors = || Arc::new(Neighbors::new(identity.node, identity.incarnation, identity.cluster_name.clone()));
        let host = Arc::new(GroupHost::new(boot_nonce, group.is_none().then(neighbors)));
        let addresses = match listen(&options, &*transport, &host).await {
            Ok(addresses) => addresses,
            Err(error) => {
                transport.shutdown().await;
                guard.transport = None;
                return Err(error);
            }
        };
        let store_info = Arc::new(StoreInfo::new(&store));
        let shared_identity = SharedIdentity::new(identity.clone());
        let (threads, tracker) = StorageThreads::new(identity::format_log(&store, &shared_identity))
            .map_err(|source| StartError::Environment { what: "cannot start a thread", source })?;
        let resources = Resources::new(store, shared_identity, threads);
        let groups = group.map_or_else(|| resources.identity.groups(), |group| vec![group]);
        let loading = host.clone();
        resources
            .blocking(move |resources| {
                load_tombstones(resources, &loading, groups);
                Ok(())
            })
            .await?;
        (guard.store, guard.transport) = (None, None);
        let process = Arc::new(Process {
            transport,
            host,
            disk_watch: Arc::default(),
            pacer: Arc::new(Pacer::new()),
            boot_nonce,
            clock: Clock::start(),
            addresses,
            identity,
            store: store_info,
            is_balancing: watch::Sender::new(false),
            lost_writes: OnceLock::new(),
            open: Mutex::new(Some(Open { resources, tracker, runtime })),
            closing: watch::channel(false).0,
        });
        process.spawn_tasks();
        Ok(process)
    }

    fn spawn_tasks(&self) {
        let disk_watch = self.disk_watch.clone();
        let store = self.store.clone();
        self.spawn(async move { disk_watch.run(store).await });
        if let Some(files) = self.store.store().and_then(|store| store.required_files()) {
            let host = self.host.clone();
            self.spawn(async move {
                let path = file_watch::wait_until_missing(files).await;
                tracing::error!(path = %path.display(), "a file that this node needs no longer exists, or another directory or volume has taken its place");
                host.report_lost_storage();
            });
        }
        let store = self.store.clone();
        let host = self.host.clone();
        self.spawn(async move { host.report_stopped_store(&store_watch::wait_until_stopped(store).await) });
        if let Some(neighbors) = self.host.neighbors.clone() {
            let transport = self.transport.clone();
            let store = self.store.clone();
            let owns_store = move || store.store().is_some_and(|store| store.may_answer());
            self.spawn(async move { neighbors.run(&*transport, owns_store).await });
        }
    }

    /// Runs a task until the process begins to close or is dropped. The task must not keep the process alive.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut closing = self.closing.subscribe();
        let running = async move {
            tokio::select! {
                biased;
                _ = closing.wait_for(|is_closing| *is_closing) => {}
                () = task => {}
            }
        };
        self.runtime().map_or_else(Handle::current, |runtime| runtime.handle().clone()).spawn(running);
    }

    /// Returns the resources for a group, unless the process is closing.
    pub(crate) fn resources(&self) -> Result<Resources, StartError> {
        let is_closing = *self.closing.borrow();
        let resources = self.open.lock().as_ref().map(|open| open.resources.clone());
        resources.filter(|_| !is_closing).ok_or(StartError::Closed)
    }

    /// Returns the groups' runtime, unless it is the caller's runtime or the process has closed.
    pub(crate) fn runtime(&self) -> Option<NodeRuntime> {
        self.open.lock().as_ref().and_then(|open| open.runtime.clone())
    }

    /// Stops all groups after one has lost acknowledged writes, and keeps them from ever starting again (C36).
    pub(crate) async fn report_lost_writes(&self, reason: &StopReason) {
        let Some(store) = self.store.store() else { return };
        let note = reason.to_string();
        self.lost_writes.get_or_init(|| Mark { place: lost_writes::place_of(&*store), note: note.clone() });
        for group in self.host.groups() {
            companion::stop_main_group(self, group, reason.clone());
        }
        let recording = blocking(move || Ok(lost_writes::record(&*store, &note)?));
        let error = match timeout(CLOSE_DEADLINE, recording).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::error!(error, "failed to record the lost writes; do not restart this node with its data");
    }

    /// Prevents further groups from starting, and aborts the starts in progress.
    pub(crate) fn begin_to_close(&self) {
        self.closing.send_replace(true);
    }

    /// Waits until the process begins to close.
    pub(crate) async fn closing(&self) {
        // The channel cannot close: its sender belongs to `self`.
        let _ = self.closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Closes the transport, waits for the threads, and releases the store. All groups must have stopped. If one of
    /// them has unfinished storage work, `is_clean` is false, and the wait is shorter.
    pub(crate) async fn close(&self, is_clean: bool) {
        self.begin_to_close();
        self.transport.shutdown().await;
        let Some(Open { resources, tracker, runtime }) = self.open.lock().take() else { return };
        let store = resources.store.clone();
        drop(resources);
        if !is_clean {
            // A thread may be blocked on the store, and exit only when the store is closed.
            store.close();
        }
        let deadline = if is_clean { CLOSE_DEADLINE } else { CLOSED_DEADLINE };
        // A test's paused clock would jump to the deadline while the threads exit.
        let _hold = is_clean.then(|| PausedClock::current().hold());
        tracker.close();
        let has_ended = timeout(deadline, tracker.wait()).await.is_ok();
        store.close();
        if !has_ended {
            tracing::warn!("a storage thread did not exit in time; abandoning it");
        }
        // The runtime may shut down here. The calling task does not wait on anything after this.
        drop(runtime);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An aborted start may have left a call that waits for the store.
        if let Some(Open { resources, runtime, .. }) = self.open.lock().take() {
            drop(CloseOnDrop { store: Some(resources.store), transport: Some(self.transport.clone()), runtime });
        }
    }
}

/// Returns the ID of the node that owns a store. A new store is assigned an ID from `new_id`, or a random one, and
/// keeps it from then on. Pass `group` if the store holds only that group.
///
/// The ID must never have been used in the cluster. Members reject a node that has another member's ID.
/// The store is closed if this call fails or is cancelled.
///
/// # Errors
/// Fails if the store is corrupt or belongs to another cluster, or if the ID is 0 or `u64::MAX`, which are reserved.
pub async fn identify(
    store: &Arc<dyn Store>,
    cluster_name: &str,
    group: Option<GroupId>,
    new_id: Option<IdGenerator>,
) -> Result<NodeId, StartError> {
    let mut guard = CloseOnDrop { store: Some(store.clone()), transport: None, runtime: None };
    let store = store.clone();
    let cluster_name = cluster_name.to_owned();
    let identity = blocking(move || establish_identity(&*store, &cluster_name, group, new_id)).await?;
    guard.store = None;
    Ok(identity.node)
}

/// Returns the store's identity, unless the store has lost acknowledged writes.
fn establish_identity(
    store: &dyn Store,
    cluster_name: &str,
    group: Option<GroupId>,
    new_id: Option<IdGenerator>,
) -> Result<Identity, StartError> {
    match lost_writes::find(store)? {
        Some(mark) => Err(mark.into()),
        None => identity::establish(store, cluster_name, group, new_id),
    }
}

/// Closes the store and the transport if startup fails or is aborted. A call that waits for the store would otherwise
/// block its thread, and with it the runtime's shutdown, forever.
struct CloseOnDrop {
    store: Option<Arc<dyn Store>>,
    transport: Option<Arc<dyn Transport>>,
    /// The transport's runtime, unless it is the caller's.
    runtime: Option<NodeRuntime>,
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(store) = self.store.take() {
            store.close();
        }
        let Some(transport) = self.transport.take() else { return };
        let runtime = self.runtime.take().or_else(|| Handle::try_current().ok().map(NodeRuntime::from));
        if let Some(runtime) = runtime {
            runtime.handle().clone().spawn(async move {
                transport.shutdown().await;
                // The runtime must stay alive until here.
                drop(runtime);
            });
        }
    }
}

/// Tells the host which replicas are deleted, and finishes the deletions that a crash has interrupted. A problem with
/// one group does not keep the others from starting; that group's own start reports it.
fn load_tombstones(resources: &Resources, host: &GroupHost, groups: Vec<GroupId>) {
    let log = resources.store.log();
    for group in groups.into_iter().filter(|group| resources.identity.cluster(*group).is_some()) {
        let Ok(Some((deletion, true))) = tombstone::read(&*log, group) else { continue };
        host.set_deleted(group, deletion);
        if !deletion.is_finished
            && let Err(error) = tombstone::finish(resources, group, deletion)
        {
            tracing::warn!(%group, %error, "cannot finish deleting a replica");
        }
    }
}

fn validate(options: &ProcessOptions) -> Result<(), Configuration> {
    if let Some(problem) = options.problems().pop() {
        return Err(problem);
    }
    if options.addresses.is_empty() {
        return Err(Configuration::Empty { what: "the list of advertised addresses" });
    }
    Ok(())
}

/// Listens, and returns the addresses to advertise, with port 0 replaced by the bound port.
async fn listen(
    options: &ProcessOptions,
    transport: &dyn Transport,
    host: &Arc<GroupHost>,
) -> Result<Vec<Address>, StartError> {
    let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
    let mut bound = Vec::new();
    for bind in binds {
        bound.push(transport.listen(bind, Arc::new(Listener::new(host.clone(), bind))).await?);
    }
    if options.bind.is_empty() {
        return Ok(bound);
    }
    let port = bound.first().and_then(Address::port);
    let fill = |address: &Address| match (address.port(), port) {
        (Some(0), Some(port)) => address.with_port(port),
        _ => address.clone(),
    };
    Ok(options.addresses.iter().map(fill).collect())
}
