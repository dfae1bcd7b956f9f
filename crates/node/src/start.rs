//! Group startup: registration, bootstrap, recovery, and then the event loop.

use std::sync::Arc;

use coracle_core::{ClusterFormat, ConfigError, Fatal, GroupId, Index};
use coracle_replica::{Founder, FoundingRefusal, Replica, Start, recover_node};
use coracle_storage::{MachineId, StateMachine, StorageError, Store};
use coracle_transport::Transport;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch, task::JoinHandle, time::timeout};
use tracing::Instrument;

use crate::{
    bootstrap::{
        FirstEntry, StartKind, bootstrap, rejoin,
        tombstone::{self, Deletion},
    },
    cluster::{
        background::Background,
        format_support::FormatSupport,
        moves::texts,
        shared_state::{Activity, MembershipState, SharedNodeState},
    },
    companion,
    error::{Configuration, StartError, StopReason},
    event_loop::{EventLoop, Finished},
    handle::{Group, Shared},
    host::Registration,
    inbox::{Inbox, InboxLimits, Lifecycle},
    io::{identity, resources::Resources, storage::Storage},
    observe::{
        observation::Observation,
        observers::{Detail, Observers},
    },
    options::{GroupOptions, NodeOptions, StartOptions},
    process::Process,
    runtime::NodeRuntime,
};

/// Maximum number of groups over a store's lifetime. Each deleted group leaves a tombstone.
const RECORDED_GROUPS_MAX: usize = 1_000_000;

/// The owner of the process that hosts a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The group itself: the process closes when the group stops.
    Node,
    /// A [`Groups`](crate::Groups) handle: other groups may keep running.
    Groups,
    /// The group whose [companion] this group is: each stops the other.
    MainGroup(GroupId),
}

impl Group {
    /// Starts a node: assigns an identity to a new store, listens for peers, bootstraps or joins a cluster if the store
    /// is empty, recovers the log and runs the replica. Bootstrapping waits until all peers are up. Must be called
    /// within a tokio runtime that has time enabled.
    ///
    /// # Errors
    /// Fails if the options do not match the store, if the peers reject this node, if the bootstrap times out, or on a
    /// storage, transport or operating system error.
    pub async fn start(
        options: NodeOptions,
        start: StartOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Group, StartError> {
        run_on(options.runtime.clone(), start_single(options, start, store, transport, machine)).await
    }

    pub(crate) fn background(&self) -> Background {
        let Shared { state, transport, inbox, status, .. } = &*self.shared;
        Background { state: state.clone(), transport: transport.clone(), inbox: inbox.clone(), status: status.clone() }
    }

    /// Stops the node without a leadership transfer or a flush, to test recovery. `TestCluster::crash` also cuts off
    /// its disk and network.
    pub fn crash(&self) {
        self.shared.inbox.crash();
    }
}

/// Starts a node in its own process. Closes the process if the start fails or is aborted.
async fn start_single(
    options: NodeOptions,
    start: StartOptions,
    store: Arc<dyn Store>,
    transport: Arc<dyn Transport>,
    machine: Box<dyn StateMachine>,
) -> Result<Group, StartError> {
    let (process, options) = options.split();
    check(&options, &start)?;
    if start.hibernate_after.is_some() {
        return Err(Configuration::Invalid { what: "hibernation requires a process with `Groups`".to_owned() }.into());
    }
    let addresses = texts(&process.addresses);
    let opening = Process::open(process, store, transport, Some(options.group));
    let process = match start.bootstrap_timeout {
        None => opening.await?,
        // Only failing to resolve the node's own host name takes this long.
        Some(limit) => timeout(limit, opening).await.unwrap_or_else(|_| {
            let reason = format!("not listening on {} yet", addresses.join(", "));
            Err(StartError::BootstrapTimeout { timeout: limit, missing: addresses, reason })
        })?,
    };
    let span = tracing::info_span!("node", id = %process.identity.node);
    let started = start_group(process.clone(), options, start, machine, Owner::Node, None).instrument(span).await;
    if started.is_err() {
        process.close(true).await;
    }
    started
}

pub(crate) async fn start_group(
    process: Arc<Process>,
    options: GroupOptions,
    start: StartOptions,
    mut machine: Box<dyn StateMachine>,
    owner: Owner,
    first_entry: Option<FirstEntry>,
) -> Result<Group, StartError> {
    check(&options, &start)?;
    start.check_replacement(&options.founding, &process.addresses)?;
    let resources = process.resources()?;
    let group = options.group;
    let supported = options.replica.format_max;
    let format = resources.identity.format();
    if format > supported || format < supported && ClusterFormat::is_unsupported(format) {
        return Err(Configuration::from(ConfigError::Format { format, supported }).into());
    }
    let deletion = read_deletion(&process, &resources, group).await?;
    let cluster = resources.identity.cluster(group).filter(|_| deletion.is_none());
    let observers = start.observers.list();
    let machine_id = MachineId::new(machine.kind(), start.machine_name.clone());
    let formats = FormatSupport { max: supported, hold: options.replica.format_hold.map(ClusterFormat::number) };
    let state = Arc::new(SharedNodeState::new(founder(&options, &process), machine_id, cluster, formats, observers));
    if let Some(metadata) = &start.metadata {
        state.metadata.set(metadata.clone());
    }
    if start.replace_wiped {
        state.replacements.enable(options.replica.raft.election_timeout_max);
    }
    if let Some(users) = &start.users {
        state.users.source.get_or_init(|| users.clone());
    }
    start.control.attach(&state);
    let inbox = Arc::new(Inbox::new(limits(&options)));
    // Dropped on failure, which unregisters the group.
    let registration = process.host.clone().register(state.clone(), inbox.clone())?;
    if let Some(mark) = process.lost_writes.get() {
        return Err(mark.clone().into());
    }
    let limit = start.bootstrap_limit();
    let prepared = async {
        let kind = match deletion {
            Some(deletion) => {
                rejoin(&options, limit, deletion, &resources, &state, &process).await.map(|()| StartKind::New)
            }
            None => bootstrap(&options, &start, first_entry, &resources, &state, &process).await,
        };
        let kind = kind.inspect_err(log_refusal)?;
        Ok::<_, StartError>((kind, recover_replica(process.identity.node, &options, &resources, machine).await?))
    };
    let (kind, (machine, recovered)) = tokio::select! {
        prepared = prepared => prepared?,
        () = process.closing() => return Err(StartError::Closed),
    };
    let successor_resources = (kind == StartKind::Successor).then(|| resources.clone());
    let starting = Starting { options, start, process, resources, owner, state, inbox, registration };
    let node = starting.run(machine, recovered, kind)?;
    if let Some(resources) = successor_resources
        && let Err(error) = Box::pin(node.finish_replacement(resources, limit)).await
    {
        node.shutdown().await;
        return Err(error);
    }
    if kind == StartKind::Restarted {
        node.wait_for_added_addresses().await;
    }
    Ok(node)
}

fn log_refusal(error: &StartError) {
    match error {
        StartError::Refused(
            refusal @ (FoundingRefusal::OtherCluster { .. }
            | FoundingRefusal::FormerClusterRuns { .. }
            | FoundingRefusal::OldMember { .. }),
        ) => {
            tracing::error!(%refusal, "cannot start")
        }
        StartError::Refused(refusal) => tracing::error!(%refusal, "cannot bootstrap a cluster"),
        StartError::NotTakenIn(refusal) => tracing::error!(%refusal, "the cluster rejected this node"),
        _ => {}
    }
}

/// Returns the tombstone if the group's replica is deleted. Refuses a new group if the store cannot record any more
/// groups.
async fn read_deletion(
    process: &Process,
    resources: &Resources,
    group: GroupId,
) -> Result<Option<Deletion>, StartError> {
    if resources.identity.cluster(group).is_none() && resources.identity.len() >= RECORDED_GROUPS_MAX {
        let what = format!("too many groups: a store records at most {RECORDED_GROUPS_MAX}, including deleted ones");
        return Err(Configuration::Invalid { what }.into());
    }
    if !process.host.is_deleted(group) {
        return Ok(None);
    }
    // An aborted start may have rejoined already.
    let record = resources.blocking(move |resources| Ok(tombstone::read(&*resources.store.log(), group)?)).await?;
    Ok(record.filter(|(_, is_deleted)| *is_deleted).map(|(deletion, _)| deletion))
}

/// A group that is ready to run.
struct Starting {
    options: GroupOptions,
    start: StartOptions,
    process: Arc<Process>,
    resources: Resources,
    owner: Owner,
    state: Arc<SharedNodeState>,
    inbox: Arc<Inbox>,
    registration: Registration,
}

impl Starting {
    /// Creates the replica and its storage.
    fn create_replica(
        &mut self,
        machine: Box<dyn StateMachine>,
        recovered: Start,
    ) -> Result<(Replica, Storage), StartError> {
        let Starting { options, process, resources, state, inbox, .. } = self;
        // A group can restart in a running process, and numbers its requests from 0 again. With the process's nonce,
        // peers would mistake them for retries (C24), and one process would campaign first in all groups.
        let clock = process.clock;
        let boot_nonce = identity::random()?;
        options.replica.boot_nonce = boot_nonce;
        options.replica.raft.id = process.identity.node;
        options.replica.raft.seed = boot_nonce;
        let engine = process.store.engine;
        let incarnation = process.identity.incarnation;
        tracing::info!(seed = boot_nonce, boot_nonce, %incarnation, engine, "starting the replica");
        let mut replica = Replica::new(options.replica.clone(), recovered, clock.now()).map_err(Configuration::from)?;
        let format = replica.raft().format_at(Index::MAX);
        let supported = options.replica.format_max;
        if format < supported && ClusterFormat::of(format).is_none() {
            return Err(Configuration::from(ConfigError::Format { format, supported }).into());
        }
        match state.bootstrap.formats.hold {
            Some(hold) if hold < format => tracing::warn!(format, hold, "the format hold cannot undo an upgrade"),
            // An empty log reads as format 1.
            Some(hold)
                if format < state.bootstrap.formats.floor() && state.membership() != MembershipState::Joining =>
            {
                let floor = state.bootstrap.formats.floor();
                tracing::warn!(
                    format,
                    hold,
                    "the cluster switches to format {floor} despite the hold, which cannot be undone"
                );
            }
            Some(hold) if hold >= supported && format < supported => {
                tracing::warn!(format, hold, "the format hold permits this upgrade; hold the current format instead");
            }
            Some(hold) if hold < supported => {
                tracing::info!(format, hold, supported, "holding the cluster format; the upgrade is not final");
            }
            _ => {}
        }
        let snapshots = identity::format_snapshots(&resources.store, &resources.identity, options.group)?;
        let storage = Storage::new(&resources.threads, options.group, snapshots, machine, inbox.clone())
            .map_err(|source| StartError::Environment { what: "cannot start a thread", source })?;
        replica.set_state_time(storage.state_time.clone());
        if let Some(reserve) = &self.start.disk_reserve {
            replica.set_growth_check(reserve.classify);
        }
        if let Some(run_length) = self.start.run_length {
            replica.set_run_length(run_length);
        }
        if self.start.has_archive {
            state.archive.hold.keep_after(coracle_core::Index::ZERO);
        }
        replica.set_log_hold(state.archive.hold.clone());
        replica.set_hibernation(self.start.hibernate_after);
        replica.set_leader_priority(clock.now(), self.start.leader_priority);
        replica.set_state_health(storage.state_health.clone());
        replica.set_streams(storage.streams.clone());
        // A log that never blocks is in memory, and has no device to scrub.
        if storage.log_blocks() {
            replica.start_scrub();
        }
        if let Some(reason) = state.withdrawal.get() {
            replica.withdraw(clock.now(), *reason);
        }
        state.set_external(storage.external.clone());
        Ok((replica, storage))
    }

    /// Spawns the event loop, which owns the group's storage from now on.
    fn run(
        mut self,
        mut machine: Box<dyn StateMachine>,
        recovered: Start,
        kind: StartKind,
    ) -> Result<Group, StartError> {
        let can_give_up = machine.streamed().is_some();
        let (replica, storage) = self.create_replica(machine, recovered)?;
        let Starting { options, start, process, resources, owner, state, inbox, registration } = self;
        let transport = process.transport.clone();
        let state_time = storage.state_time.clone();
        // The other resources are dropped when this function returns. Only the process may hold the threads, so that
        // they exit when it closes.
        let mut event_loop = EventLoop::new(replica, storage, resources.store, &process, &state, &inbox, &options);
        if let Owner::MainGroup(main) = owner
            && let Some(main) = process.host.hosted(main)
        {
            main.state.companion.get_or_init(|| Arc::downgrade(&state));
            event_loop.lone = main.state.lone.clone();
            event_loop.main_inbox = Some(main.inbox);
        }
        let status = event_loop.published.subscribe();
        let (stop, stopped) = watch::channel(None);
        inbox.advance(Lifecycle::Running);
        state.observers.publish(Detail::Changes, || Observation::Started);
        state.set_status(status.clone());
        if let Some(reserve) = start.disk_reserve {
            process.disk_watch.watch(reserve, can_give_up, state.clone(), inbox.clone());
        }
        let shared = Shared {
            inbox: inbox.clone(),
            state: state.clone(),
            transport,
            store: process.store.clone(),
            addresses: process.addresses.clone(),
            status,
            leadership: event_loop.leadership.subscribe(),
            options,
            stopped,
            command_timeout: start.command_timeout,
            command_check: start.command_check,
            state_time,
            checks: Mutex::default(),
            may_hibernate: start.hibernate_after.is_some(),
            runtime: Handle::current(),
            process: Arc::downgrade(&process),
            is_one_of_several: owner == Owner::Groups,
        };
        let node = Group { shared: Arc::new(shared) };
        let asks_to_join = kind != StartKind::Successor && !matches!(owner, Owner::MainGroup(_));
        node.background().spawn_tasks(&node.shared.options, asks_to_join);
        node.answer_forwarded();
        registration.set_running(node.downgrade());
        let end = End { inbox, state, process, owner, registration, observers: start.observers, stop };
        // The loop runs in its own task, so that a panic can be reported.
        let running = tokio::spawn(Box::new(event_loop).run().in_current_span());
        tokio::spawn(supervise(running, end).in_current_span());
        Ok(node)
    }
}

/// Everything that is closed or notified after the event loop exits.
struct End {
    inbox: Arc<Inbox>,
    state: Arc<SharedNodeState>,
    process: Arc<Process>,
    owner: Owner,
    registration: Registration,
    /// Dropped after the last event, which ends every observer's stream.
    observers: Observers,
    stop: watch::Sender<Option<StopReason>>,
}

/// Closes the node after its event loop has exited or panicked.
async fn supervise(running: JoinHandle<Finished>, end: End) {
    let ended = running.await;
    let End { inbox, state, process, owner, mut registration, observers, stop } = end;
    let Finished { reason, mut is_clean } =
        ended.unwrap_or_else(|error| Finished { reason: StopReason::Internal(error.to_string()), is_clean: false });
    let reason = state.companion_failure.get().filter(|_| reason == StopReason::Shutdown).cloned().unwrap_or(reason);
    match &reason {
        StopReason::Shutdown => tracing::info!("node shut down"),
        reason => tracing::error!(%reason, "node failed"),
    }
    // A loop that has panicked leaves its requests in the inbox.
    inbox.close();
    if matches!(state.fatal.get(), Some(Fatal::LostLog { .. })) {
        Box::pin(process.report_lost_writes(&reason)).await;
    }
    state.activity.send_replace(Activity::Ended);
    registration.is_unfinished = !is_clean;
    match owner {
        Owner::Node => {
            is_clean &= Box::pin(companion::stop(&process, state.group(), inbox.has_crashed())).await;
            Box::pin(process.close(is_clean)).await;
        }
        Owner::MainGroup(main) => companion::stop_main_group(&process, main, reason.clone()),
        Owner::Groups => remove_peers(&process, &state),
    }
    drop(registration);
    drop(process);
    state.observers.publish(Detail::Changes, || Observation::Stopped(reason.clone()));
    drop(observers);
    stop.send_replace(Some(reason));
}

/// Removes a group's peers from the transport, which other groups still use.
fn remove_peers(process: &Process, state: &SharedNodeState) {
    let transport = &*process.transport;
    let group = state.group();
    for id in state.peer_ids() {
        transport.remove_peer(group, id);
        if let Some(neighbors) = &process.host.neighbors {
            neighbors.announce_stop(transport, group, id);
            neighbors.unwatch(group, id);
        }
    }
}

/// Validates the options in isolation, and returns the first problem.
fn check(options: &GroupOptions, start: &StartOptions) -> Result<(), Configuration> {
    options.problems().into_iter().chain(start.problems()).next().map_or(Ok(()), Err)
}

fn limits(options: &GroupOptions) -> InboxLimits {
    InboxLimits {
        messages_max: options.inbox_messages_max,
        message_bytes_max: options.inbox_bytes_max,
        requests_max: options.replica.requests_max,
        request_bytes_max: options.replica.request_bytes_max,
    }
}

/// Returns the node's description for other nodes.
fn founder(options: &GroupOptions, process: &Process) -> Founder {
    let identity = &process.identity;
    Founder {
        group: options.group,
        id: identity.node,
        incarnation: identity.incarnation,
        boot_nonce: process.boot_nonce,
        cluster_name: identity.cluster_name.clone(),
        addresses: texts(&process.addresses),
        client_address: options.client_address.clone(),
    }
}

/// Recovers the log and the state machine.
async fn recover_replica(
    node: coracle_core::NodeId,
    options: &GroupOptions,
    resources: &Resources,
    mut machine: Box<dyn StateMachine>,
) -> Result<(Box<dyn StateMachine>, Start), StartError> {
    let group = options.group;
    let tail_bytes_max = options.replica.raft.tail_bytes_max;
    let recovering = resources.blocking(move |resources| {
        let snapshots = resources.store.snapshots(group)?;
        let log = identity::format_log(&resources.store, &resources.identity);
        let start = recover_node(node, &*log, &*snapshots, &mut *machine, group, tail_bytes_max)?;
        let start = start.ok_or_else(|| StorageError::damaged("the log", "it is empty after bootstrap"))?;
        for what in &start.damaged_snapshots {
            tracing::warn!("{what}; ignoring this snapshot");
        }
        if start.applied.applied < start.recovered.base.index {
            let base_index = start.recovered.base.index;
            tracing::warn!(%base_index, "the state is older than the first log entry; not serving requests until the leader sends a snapshot");
        }
        Ok((machine, start))
    });
    recovering.await
}

/// Starts a node on `runtime`, or else on the caller's. If that runtime has its own threads, the node also stops when
/// the caller's runtime shuts down. A leftover handle would otherwise keep its port and its store open.
pub(crate) async fn run_on(
    runtime: Option<NodeRuntime>,
    starting: impl Future<Output = Result<Group, StartError>>,
) -> Result<Group, StartError> {
    let Some(runtime) = runtime else { return starting.await };
    let node = runtime.enter(starting).await?;
    if runtime.is_dedicated() {
        let end = ShutDownOnDrop(node.shared.inbox.clone());
        let mut stopped = node.shared.stopped.clone();
        tokio::spawn(async move {
            let _ = stopped.wait_for(Option::is_some).await;
            drop(end);
        });
    }
    Ok(node)
}

/// Shuts a node down when it is dropped.
struct ShutDownOnDrop(Arc<Inbox>);

impl Drop for ShutDownOnDrop {
    fn drop(&mut self) {
        self.0.advance(Lifecycle::ShuttingDown);
    }
}
