//! An application that embeds several groups of ledgers and three typed groups, as the guide to groups describes.
//!
//! It runs in a node's process, and answers one JSON request per connection.

pub(crate) mod accounts;
pub(crate) mod journal;
mod ledger;
pub(crate) mod notebook;
mod requests;
mod restarts;

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Error, Result, anyhow};
use coracle::{BuildError, GroupBuilder, GroupState, Groups, GroupsBuilder, Node, StopReason, core::ClusterFormat};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{Mutex, mpsc},
    time::timeout,
};

use self::ledger::Ledger;
pub(crate) use self::{requests::Request, restarts::was_shut_down_on_hung_disk};
use crate::{
    clients::{Clients, Failure, Outcome},
    node::{Arguments, StartMode},
    os::Host,
    shape::{Shape, millis},
    swaps::Record,
};

/// A group whose members never change.
pub(crate) const STEADY: u64 = 1;
/// A group that members leave and join again.
pub(crate) const REJOINED: u64 = 2;
/// A group that is deleted.
pub(crate) const DELETED: u64 = 3;
pub(crate) const GROUPS: [u64; 3] = [STEADY, REJOINED, DELETED];

/// Time that the application waits for its peers. It is below the clients' timeouts.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether processes start without their format hold from now on.
pub(crate) static IS_HOLD_RELEASED: AtomicBool = AtomicBool::new(false);

/// A request, and the group that it is for.
#[derive(Deserialize, Serialize)]
pub(crate) enum Call {
    Ledger(u64, Request),
    Journal(journal::Request),
    Notebook(notebook::Request),
    Accounts(accounts::Request),
    /// Removes a member of a typed group.
    Remove {
        group: u64,
        member: u64,
    },
    /// Returns the members of each group.
    Records,
}

fn address(host: Host) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, host), 9790)
}

/// Sends a client's request to the application on `host`.
pub(crate) fn send<T: DeserializeOwned>(clients: &Clients, host: Host, request: &Call) -> Outcome<T> {
    // The longest request, a restore, makes about this many syncs in a row.
    let patience = clients.shape.client_timeout + clients.shape.sync_time_max * 10;
    let response = clients.block_on(async { timeout(patience, call(host, request)).await });
    response.unwrap_or_else(|error| Err(Failure::Unknown(error.to_string())))
}

async fn call<T: DeserializeOwned>(host: Host, request: &Call) -> Outcome<T> {
    let exchange = async {
        let mut stream = TcpStream::connect(address(host)).await?;
        stream.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        anyhow::Ok(serde_json::from_slice(&response)?)
    };
    exchange.await.unwrap_or_else(|error| Err(Failure::Unknown(error.to_string())))
}

struct Application {
    groups: Groups,
    host: Host,
    peers: Vec<String>,
    shape: Shape,
    disk: PathBuf,
    /// Whether the machine has lost its data since the cluster was bootstrapped.
    is_replacement: bool,
    /// Held for a group while its replica is started or deleted.
    placement: BTreeMap<u64, Mutex<()>>,
    /// Receives the errors that end the process.
    failures: mpsc::UnboundedSender<Error>,
}

/// Runs the application until `server` ends.
pub(crate) async fn run_beside(arguments: &Arguments, server: impl Future<Output = Result<()>>) -> Result<()> {
    let Arguments { host, shape, disk, mode, application_addresses: addresses, is_embedded, .. } = arguments;
    let storage = shape.store(*host).url(&disk.join("groups"));
    let builder = addresses.own.iter().fold(Groups::builder(), GroupsBuilder::address).insecure_plaintext_peers(true);
    let builder = builder.storage(storage).balance_leaders(true);
    // Until a host restarts after its upgrade, it keeps the groups from using runs and new versions.
    let is_held = shape.holds_format && !IS_HOLD_RELEASED.load(Relaxed) && !journal::UPGRADED.lock().contains(host);
    let builder = if is_held { builder.hold_format(ClusterFormat::V0_1_4.number()) } else { builder };
    let groups = if *is_embedded { builder } else { builder.runtime(Handle::current()) }.open().await?;
    let (failures, mut failed) = mpsc::unbounded_channel();
    let ledgers = GROUPS.into_iter().filter(|_| shape.has_ledgers());
    let journal = shape.has_journal().then_some(journal::GROUP);
    let notebook = shape.has_notebook().then_some(notebook::GROUP);
    let accounts = shape.has_accounts().then_some(accounts::GROUP);
    let application = Arc::new(Application {
        groups,
        host: *host,
        peers: addresses.others.clone(),
        shape: shape.clone(),
        disk: disk.clone(),
        is_replacement: *mode != StartMode::Bootstrap,
        placement: ledgers
            .chain(journal)
            .chain(notebook)
            .chain(accounts)
            .map(|group| (group, Mutex::new(())))
            .collect(),
        failures,
    });
    for group in application.placement.keys().copied() {
        tokio::spawn(application.clone().resume(group));
    }
    let result = tokio::select! {
        result = server => result,
        result = application.clone().serve(address(*host)) => result,
        Some(error) = failed.recv() => Err(error),
    };
    application.groups.shutdown().await;
    result
}

impl Application {
    async fn serve(self: Arc<Self>, address: SocketAddrV4) -> Result<()> {
        let listener = TcpListener::bind(address).await?;
        loop {
            tokio::spawn(self.clone().respond(listener.accept().await?.0));
        }
    }

    async fn respond(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        let mut line = String::new();
        BufReader::new(&mut stream).read_line(&mut line).await?;
        let response = match serde_json::from_str(&line)? {
            Call::Ledger(group, request) => serde_json::to_vec(&self.execute(group, request).await)?,
            Call::Journal(request) => serde_json::to_vec(&self.execute_on_journal(request).await)?,
            Call::Notebook(request) => serde_json::to_vec(&self.execute_on_notebook(request).await)?,
            Call::Accounts(request) => serde_json::to_vec(&self.execute_on_accounts(request).await)?,
            Call::Remove { group, member } => serde_json::to_vec(&self.remove(group, member).await)?,
            Call::Records => serde_json::to_vec(&self.records())?,
        };
        Ok(stream.write_all(&response).await?)
    }

    /// Converts an error into a response. A disk error also ends the process.
    fn failure(&self, error: Error) -> Failure {
        let text = format!("{error:#}");
        if text.contains("Input/output error") {
            self.failures.send(error).ok();
        }
        Failure::Unknown(text)
    }

    fn others(&self) -> impl Iterator<Item = Host> {
        (1..=self.shape.nodes).filter(|other| *other != self.host)
    }

    fn records(&self) -> Outcome<Vec<Vec<Record>>> {
        let records = |node: Node| {
            let members = node.status().members.into_iter();
            members.map(|it| Record { is_own: it.id == node.id(), role: it.role, addresses: it.addresses }).collect()
        };
        self.placement.keys().map(|group| self.node(*group).map(records)).collect()
    }

    fn node(&self, group: u64) -> Outcome<Node> {
        self.groups.get(group).ok_or_else(|| Failure::Rejected(format!("group {group} is not running")))
    }

    fn state(&self, group: u64) -> Option<GroupState> {
        self.groups.list().into_iter().find(|(number, _)| *number == group).map(|(_, state)| state)
    }

    fn ledger_path(&self, group: u64) -> PathBuf {
        self.disk.join(format!("ledger-{group}"))
    }

    /// Bootstraps a new group, or starts one that this process already has.
    async fn resume(self: Arc<Self>, group: u64) {
        let _placement = self.placement[&group].lock().await;
        let started = match self.state(group) {
            _ if group == journal::GROUP => self.start_journal().await,
            _ if group == notebook::GROUP => self.run_notebook().await,
            _ if group == accounts::GROUP => self.start_accounts().await,
            Some(GroupState::Stopped) if !self.shape.replaces_wiped() => {
                self.start_ledger(group, |builder| builder).await.map(drop)
            }
            None | Some(GroupState::Stopped) => {
                self.start_ledger(group, |builder| builder.peers(&self.peers)).await.map(drop)
            }
            Some(_) => return,
        };
        if let Err(error) = started {
            self.failures.send(error.context(format!("group {group} has not started"))).ok();
        }
    }

    async fn start_ledger(&self, group: u64, configure: impl FnOnce(GroupBuilder) -> GroupBuilder) -> Result<Node> {
        let builder = self.groups.group(group).state_machine(Ledger::open(group, self.ledger_path(group))?);
        Ok(self.start(group, configure(builder)).await?)
    }

    /// Starts a replica with a short log. The process ends if the replica fails.
    async fn start(&self, group: u64, builder: GroupBuilder) -> Result<Node, BuildError> {
        let builder = builder.keep_running().hibernate_after(Some(millis(300))).options(|options| {
            (options.replica.log_entries_max, options.replica.log_entries_kept) = (12, 6);
        });
        let node = builder.replace_wiped(self.shape.replaces_wiped()).start().await?;
        let watched = node.clone();
        let failures = self.failures.clone();
        tokio::spawn(async move {
            let reason = watched.stopped().await;
            if reason != StopReason::Shutdown {
                failures.send(anyhow!("group {group} has stopped: {reason}")).ok();
            }
        });
        Ok(node)
    }
}
