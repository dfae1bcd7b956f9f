//! Brings a node with an empty store into a cluster (C2), and lets members accept new nodes.
//!
//! ```text
//! empty directory
//!      │  persists the node's ID and incarnation in the store's identity
//!      ▼
//! no cluster
//!      │
//!      ├─ Alone, Peers ─▶ all listed peers agree on the members: the node with the
//!      │                  lowest ID makes the first entry, and the others copy it
//!      │                     │  persists the entry in the log, then the cluster's ID in the identity
//!      │                     ▼
//!      │                  member ◀───────────────────────────────┐
//!      │                                                         │ a committed membership
//!      ├─ Standby ──────▶ a leader's invitation arrives ──┐      │ lists the node
//!      │                                                  ▼      │
//!      ├─ Join ─────────▶ a member accepts the request ─▶ joining
//!      │                     persists the cluster's ID in the log's base, then in the identity
//!      │
//!      └─ Discover ─────▶ as Join if a found node has a cluster, otherwise as Peers
//! ```
//!
//! Later starts restore the state from the log (`persist`) and bootstrap nothing. A node that bootstrapped its cluster
//! refuses to start if it is configured to join another, and `rivals` keeps an only member from running beside a
//! listed peer's cluster. `floor` keeps a node from running beside members that are too old.
//! `cluster::bootstrap_state` tracks progress and answers other nodes in the meantime. On the
//! member side, `invite` implements the operator's calls and the leader's invitations to unresponsive members, and
//! `join_requests` handles nodes that ask to join. `moved` handles nodes that come back with their data at new
//! addresses, `readdress` those that keep one of them, and `replace` those that come back without their data.

mod find_cluster;
mod floor;
mod form_cluster;
pub(crate) mod invite;
mod join_cluster;
pub(crate) mod join_requests;
pub mod lost_writes;
mod moved;
pub(crate) mod persist;
mod reach;
mod readdress;
mod reminder;
pub(crate) mod replace;
mod rivals;
pub(crate) mod side_log;
pub(crate) mod tombstone;

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, Membership, NodeId, NodeRecord, Withdrawal};
use coracle_replica::{Envelope, FoundingRefusal, Inquiry, Wire, list_differs};
use coracle_storage::{MachineId, StorageError};
use coracle_transport::{Address, Transport};
use tokio::time::timeout;
use tracing::Instrument;

use crate::{
    bootstrap::{
        find_cluster::Found, join_cluster::RequestKind, moved::MovedMembers, persist::Restored, tombstone::Deletion,
    },
    cluster::{
        background::Background,
        lone::Origin,
        own_problems::peers_missing,
        shared_state::{MembershipState, SharedNodeState},
    },
    error::{Configuration, StartError},
    io::resources::Resources,
    options::{BootstrapMode, DiscoveredNodes, GroupOptions, StartOptions},
    process::Process,
};

/// Interval between progress log lines while a bootstrap waits for other nodes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartKind {
    /// The store already had the cluster.
    Restarted,
    /// The node has bootstrapped or joined it.
    New,
    /// The node is replacing a member, possibly since an earlier start.
    Successor,
}

/// Yields a companion group's first entry, an encoded membership, once the main group has committed it (C38).
pub type FirstEntry = Pin<Box<dyn Future<Output = Bytes> + Send>>;

/// Restores the node's cluster from the store. If there is none, bootstraps or joins a cluster as configured, and
/// persists it.
///
/// # Errors
/// Returns an error if the peers or the cluster refuse this node, or nothing is decided within the bootstrap timeout.
pub(crate) async fn bootstrap(
    options: &GroupOptions,
    start: &StartOptions,
    first_entry: Option<FirstEntry>,
    resources: &Resources,
    state: &Arc<SharedNodeState>,
    process: &Process,
) -> Result<StartKind, StartError> {
    let limit = start.bootstrap_limit();
    let inferred = start.inferred_machine.map(|kind| MachineId::new(kind, None));
    let restored = {
        let state = state.clone();
        resources
            .blocking(move |resources| persist::restore(resources, state.own(), &state.bootstrap.machine, inferred))
            .await?
    };
    if let Some(restored) = restored {
        let own = state.own();
        let latest = &restored.latest;
        let original = resources.original.get_or_init(|| moved::find_original(own, &process.transport, latest)).await;
        if let Some(address) = original.clone() {
            return Err(FoundingRefusal::Copied { address, id: own.id }.into());
        }
        if first_entry.is_none() {
            check_options(options, state, process, &restored).await?;
            warn_of_ignored_options(options, start, state, &restored);
        }
        state.addresses.history.get_or_init(|| restored.addresses);
        if let Some(leader) = restored.contradicted_by {
            state.withdrawal.get_or_init(|| Withdrawal::Contradicted { leader });
        }
        state.set_membership(restored.membership);
        state.set_format(restored.latest.format);
        state.set_peers(records(&restored.latest));
        state.bootstrap.complete(restored.cluster, restored.first);
        floor::check(state, &*process.transport, &restored.latest).await?;
        return Ok(if restored.is_successor && start.replace_wiped {
            StartKind::Successor
        } else {
            StartKind::Restarted
        });
    }
    if let Some(cluster) = state.bootstrap.cluster() {
        let what = format!(
            "it is empty, but the node belongs to cluster {cluster}; if a restore was interrupted, run it again"
        );
        return Err(StorageError::damaged("the log", what).into());
    }
    if let Some(first_entry) = first_entry {
        return enter_as_companion(first_entry.await, resources, state).await.map(|()| StartKind::New);
    }
    check_not_restoring(options, resources).await?;
    match enter(options, limit, resources, state, process).await {
        Err(refusal) if start.replace_wiped && replace::is_wiped(&refusal) => {
            let cluster =
                replace::request_replacement(&state.bootstrap, process, &options.founding, limit, refusal).await?;
            complete_join(resources, state, cluster, Former::Wiped).await.map(|()| StartKind::Successor)
        }
        entered => entered.map(|()| StartKind::New),
    }
}

/// Refuses to bootstrap an empty cluster in place of the one that a restore was creating (C23).
async fn check_not_restoring(options: &GroupOptions, resources: &Resources) -> Result<(), StartError> {
    if matches!(options.founding, BootstrapMode::Join(_) | BootstrapMode::Standby) {
        return Ok(());
    }
    let group = options.group;
    let reading = resources.blocking(move |resources| Ok(side_log::is_restoring(&*resources.store.log(), group)?));
    if reading.await? { Err(Configuration::RestoreIncomplete.into()) } else { Ok(()) }
}

/// Refuses data that does not belong with the listed peers, and holds writes if that cannot be ruled out.
async fn check_options(
    options: &GroupOptions,
    state: &SharedNodeState,
    process: &Process,
    restored: &Restored,
) -> Result<(), StartError> {
    let own = state.own();
    state.lone.restarted(restored.origin.clone(), own, &options.founding);
    let is_lone = restored.origin != Origin::Settled && restored.latest.nodes.len() == 1;
    let listed = if is_lone { options.founding.listed_besides(own) } else { Vec::new() };
    let (joinable, unrivalled, succeeds_former) = tokio::join!(
        join_cluster::check_own_cluster(options, own, &process.transport, restored),
        rivals::check(state, &process.transport, listed, restored.cluster),
        rivals::check_former(state, &process.transport, restored.origin.former().filter(|_| is_lone)),
    );
    joinable?;
    Ok(unrivalled.and(succeeds_former)?)
}

/// Bootstraps or joins a cluster with an empty store.
async fn enter(
    options: &GroupOptions,
    limit: Duration,
    resources: &Resources,
    state: &Arc<SharedNodeState>,
    process: &Process,
) -> Result<(), StartError> {
    let peers: &[Address] = match &options.founding {
        BootstrapMode::Alone => {
            if !state.bootstrap.needs_consent() {
                tracing::info!("no peers configured; bootstrapping a single-node cluster");
            }
            &[]
        }
        BootstrapMode::Peers(peers) => peers,
        BootstrapMode::Join(_) | BootstrapMode::Standby => {
            let cluster = join(options, limit, state, process).await?;
            return complete_join(resources, state, cluster, Former::Nothing).await;
        }
        BootstrapMode::Discover(nodes) => return discover(options, nodes, limit, resources, state, process).await,
    };
    let forming = form_cluster::form_cluster(&state.bootstrap, process, peers);
    let (first, membership) = match timeout(limit, forming).await {
        Ok(formed) => formed?,
        Err(_) => return Err(timed_out(limit, &state.bootstrap.missing())),
    };
    complete_formation(resources, state, first, &membership).await
}

/// Persists a companion's first entry if that lists this node, and otherwise waits for an invitation.
async fn enter_as_companion(first: Bytes, resources: &Resources, state: &SharedNodeState) -> Result<(), StartError> {
    let own = state.own();
    if let Ok(membership) = Membership::decode(first.clone())
        && membership.node(own.id).is_some_and(|record| record.incarnation == own.incarnation)
    {
        return complete_formation(resources, state, first, &membership).await;
    }
    state.bootstrap.begin_joining();
    complete_join(resources, state, state.bootstrap.invited().await, Former::Nothing).await
}

/// Brings a deleted replica back. Only an explicit join does so: bootstrapping would silently replace the group's data
/// with an empty cluster.
///
/// # Errors
/// Returns an error if the options do not ask to join, the cluster refuses this node, or nothing is decided within
/// `limit`.
pub(crate) async fn rejoin(
    options: &GroupOptions,
    limit: Duration,
    deletion: Deletion,
    resources: &Resources,
    state: &Arc<SharedNodeState>,
    process: &Process,
) -> Result<(), StartError> {
    let group = options.group;
    if !deletion.is_finished {
        return Err(Configuration::DeletionUnfinished { group }.into());
    }
    if !matches!(options.founding, BootstrapMode::Join(_) | BootstrapMode::Standby) {
        return Err(Configuration::ReplicaDeleted { group }.into());
    }
    let cluster = join(options, limit, state, process).await?;
    complete_join(resources, state, cluster, Former::Deleted(deletion)).await
}

/// Joins the cluster that the discovered nodes belong to, or bootstraps a new cluster with them.
async fn discover(
    options: &GroupOptions,
    nodes: &DiscoveredNodes,
    limit: Duration,
    resources: &Resources,
    state: &Arc<SharedNodeState>,
    process: &Process,
) -> Result<(), StartError> {
    let finding = find_cluster::find_cluster(&state.bootstrap, process, nodes, options.join_role);
    match timeout(limit, finding).await {
        Ok(found) => match found? {
            Found::New(first, membership) => complete_formation(resources, state, first, &membership).await,
            Found::Existing(cluster) => complete_join(resources, state, cluster, Former::Nothing).await,
        },
        Err(_) => Err(timed_out(limit, &state.bootstrap.missing())),
    }
}

/// Persists a new cluster's first entry, which tells this node the members.
async fn complete_formation(
    resources: &Resources,
    state: &SharedNodeState,
    first: Bytes,
    membership: &Membership,
) -> Result<(), StartError> {
    let cluster = membership.cluster;
    let data = first.clone();
    let own = state.own().clone();
    let machine = state.bootstrap.machine.clone();
    let origin = if membership.nodes.len() == 1 { state.bootstrap.origin_if_alone() } else { Origin::Settled };
    let stored = origin.clone();
    resources
        .blocking(move |resources| Ok(persist::persist_first_entry(resources, &own, &data, cluster, machine, stored)?))
        .await?;
    state.lone.bootstrapped(origin, state.own());
    state.set_format(membership.format);
    state.set_peers(records(membership));
    state.bootstrap.complete(cluster, Some(first));
    Ok(())
}

/// Waits until the cluster at the given member addresses accepts this node, or any cluster invites it.
async fn join(
    options: &GroupOptions,
    limit: Duration,
    state: &Arc<SharedNodeState>,
    process: &Process,
) -> Result<ClusterId, StartError> {
    if let BootstrapMode::Join(members) = &options.founding
        && members.iter().all(|address| state.own().addresses.contains(&address.to_string()))
    {
        return Err(Configuration::Empty { what: "the list of other nodes to join" }.into());
    }
    let mut missing: Vec<Missing> = match &options.founding {
        BootstrapMode::Join(members) => {
            members.iter().map(|address| (address.to_string(), "no response yet".to_owned())).collect()
        }
        _ => Vec::new(),
    };
    let members = options.founding.addresses();
    let joining = join_cluster::join_cluster(
        &state.bootstrap,
        process,
        &members,
        RequestKind::Join(options.join_role),
        &mut missing,
    );
    match timeout(limit, joining).await {
        Ok(joined) => Ok(joined?),
        Err(_) => Err(timed_out(limit, &missing)),
    }
}

/// The replica that a joining node follows.
enum Former {
    Nothing,
    Wiped,
    Deleted(Deletion),
}

/// Persists the cluster ID after a join is accepted. The node must not acknowledge anything before that (C2).
async fn complete_join(
    resources: &Resources,
    state: &SharedNodeState,
    cluster: ClusterId,
    former: Former,
) -> Result<(), StartError> {
    let own = state.own().clone();
    let machine = state.bootstrap.machine.clone();
    let persisting = resources.blocking(move |resources| match former {
        Former::Deleted(deletion) => Ok(persist::persist_rejoin(resources, &own, cluster, machine, deletion)?),
        _ => Ok(persist::persist_join(resources, &own, cluster, machine, matches!(former, Former::Wiped))?),
    });
    persisting.await?;
    tracing::info!(%cluster, "joining the cluster");
    state.set_membership(MembershipState::Joining);
    state.set_peers(BTreeMap::new());
    state.bootstrap.complete(cluster, None);
    Ok(())
}

/// Address of a node that has not answered, and the reason.
type Missing = (String, String);

fn timed_out(limit: Duration, missing: &[Missing]) -> StartError {
    let reason = match missing {
        [] => "no other node has bootstrapped a cluster or invited this one".to_owned(),
        missing => format!("no response from {}", describe(missing)),
    };
    let missing = missing.iter().map(|(address, _)| address.clone()).collect();
    StartError::BootstrapTimeout { timeout: limit, missing, reason }
}

fn describe(missing: &[Missing]) -> String {
    let described: Vec<String> = missing.iter().map(|(address, reason)| format!("{address} ({reason})")).collect();
    described.join(", ")
}

fn records(membership: &Membership) -> BTreeMap<NodeId, NodeRecord> {
    membership.nodes.iter().map(|node| (node.id, node.clone())).collect()
}

/// Warns if the options differ from the restored state, since a cluster member ignores them.
fn warn_of_ignored_options(options: &GroupOptions, start: &StartOptions, state: &SharedNodeState, restored: &Restored) {
    let own = state.own();
    match (&options.founding, restored.first_membership()) {
        _ if state.lone.holds_writes() => tracing::warn!("{}", peers_missing()),
        // The list stays in the configuration for the day on which the data is lost.
        _ if start.replace_wiped => {}
        (BootstrapMode::Peers(peers), Some(first)) => {
            let peers: Vec<String> = peers.iter().map(Address::to_string).collect();
            if list_differs(&peers, own.id, &first) {
                tracing::warn!(
                    "the peer list differs from the one the cluster was bootstrapped with; using it only to find members that have moved"
                );
            }
        }
        (BootstrapMode::Peers(_), None) => {
            tracing::info!("using the peer list only to find members that have moved");
        }
        (BootstrapMode::Join(_) | BootstrapMode::Standby, _) if restored.membership != MembershipState::Joining => {
            tracing::warn!("ignoring the join options: this node already belongs to a cluster");
        }
        _ => {}
    }
    let Some(recorded) = restored.latest.node(own.id) else { return };
    // A restore or a recovery records no address.
    if !recorded.addresses.is_empty() && own.addresses.iter().all(|address| !recorded.addresses.contains(address)) {
        tracing::info!(
            recorded = recorded.addresses.join(", "),
            "this node has moved; announcing its new addresses to the other members"
        );
    }
}

/// Sends a question outside any group, and decodes the answer.
async fn inquire<A: Wire>(transport: &dyn Transport, to: &Address, inquiry: &Inquiry) -> Result<A, String> {
    let answer = transport.ask(to, inquiry.encode()).await.map_err(|error| error.to_string())?;
    decode_answer(&answer)
}

/// Sends a question together with this node's state machine. Returns the answer, and the other node's state machine if
/// it reports one.
async fn inquire_as<A: Wire>(
    machine: &MachineId,
    transport: &dyn Transport,
    to: &Address,
    inquiry: &Inquiry,
) -> Result<(A, Option<MachineId>), String> {
    let question = Envelope { machine: Some(machine.clone()), message: inquiry.encode() };
    let answer = transport.ask(to, question.encode()).await.map_err(|error| error.to_string())?;
    if answer.is_empty() {
        // The node runs a version without envelopes.
        return Ok((inquire(transport, to, inquiry).await?, None));
    }
    let Envelope { machine, message } = decode_answer(&answer)?;
    Ok((decode_answer(&message)?, machine))
}

fn decode_answer<A: Wire>(answer: &[u8]) -> Result<A, String> {
    if answer.is_empty() {
        return Err("the node is not ready yet".to_owned());
    }
    A::decode(answer).map_err(|error| error.to_string())
}

impl Background {
    pub(crate) fn spawn_tasks(self, options: &GroupOptions, asks_to_join: bool) {
        let mode = &options.founding;
        if matches!(mode, BootstrapMode::Join(_) | BootstrapMode::Discover(_)) && asks_to_join {
            tokio::spawn(self.clone().keep_joining(mode.clone(), options.join_role).in_current_span());
        }
        if self.state.lone.holds_writes() {
            for address in mode.listed_besides(self.state.own()) {
                tokio::spawn(self.clone().watch_listed_peer(address).in_current_span());
            }
        }
        tokio::spawn(self.look_after_members(MovedMembers::new(mode.clone())).in_current_span());
    }
}
