//! A service with a typed state machine and the key-value store in one node, as the guide to services describes.
//!
//! It runs in a node's process, with its own storage and ports. The state machine is either a job queue or a journal,
//! whose second release adds the store.

mod external;
pub(crate) mod jobs;
mod leading;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    net::{Ipv4Addr, SocketAddrV4},
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle::{
    BuildError, Builder, JoinRefusal, Node, NodeRole, Recovery, StartError, StopReason, StoreOptions,
    client::{Client, ClientOptions, Credentials},
    level::store::{Limits, SessionLimits},
    typed::{Index, Protocol, Typed, TypedExternal},
};
use coracle_service::{Server, TypedAccess};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use self::{external::StoredJournal, jobs::Unmarked};
use crate::{
    application::journal::{Entry, FirstJournal, Journal, SecondJournal},
    clients::{ADMIN, APPLICATION, User},
    node::{Arguments, StartMode},
    os::Host,
    shape::{Store, millis},
    trace::{count, note},
};

/// The journal's name.
pub(crate) const NAME: &str = "journal";
/// So few that the journal's workers evict each other's sessions.
const SESSIONS_MAX: u32 = 6;
/// An index so far ahead of the clock that all restores beyond it start at the same index.
const FAR_INDEX: Index = Index(7_000_000_000_000_000);
/// Enough for a crowd of waits.
const CLIENT_MEMORY_BYTES: u64 = 1 << 30;

/// The installation on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Release {
    #[default]
    First,
    Second,
    /// A third release of the job queue, which lacks an attribute.
    Unmarked(Unmarked),
    /// The second release, on a restored copy of this backup.
    Restored(Bytes),
    Uninstalled,
}

/// Each host's release. A running service restarts when its own changes.
static INSTALLED: Mutex<BTreeMap<Host, Release>> = Mutex::new(BTreeMap::new());

pub(crate) fn install(host: Host, release: Release) {
    INSTALLED.lock().insert(host, release);
}

pub(crate) fn installed(host: Host) -> Release {
    INSTALLED.lock().get(&host).cloned().unwrap_or_default()
}

/// Returns the address for clients. It is a tunnel, because a cluster without users would ask for certificates.
pub(crate) fn address(host: Host) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, host), 9990)
}

/// Returns a client that starts with these hosts. It must be called inside a runtime.
pub(crate) fn client(user: Option<User>, hosts: impl Iterator<Item = Host>, mut options: ClientOptions) -> Client {
    options.credentials = user.map(|user| Credentials::Token(user.secret()));
    Client::connect_lazy(hosts.map(|host| address(host).to_string()), options).expect("valid endpoints")
}

/// Runs the installed release. Returns only if it fails.
pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    let host = arguments.host;
    if arguments.mode != StartMode::Bootstrap && installed(host) == Release::First {
        // The others may complete the upgrade while this host is not a member.
        install(host, Release::Second);
    }
    loop {
        let release = installed(host);
        let service = Service { arguments, release: &release };
        match release {
            Release::Uninstalled => pending().await,
            _ if arguments.shape.has_jobs() => Box::pin(service.run_jobs()).await?,
            Release::First => service.run_journal::<FirstJournal>().await?,
            _ => service.run_journal::<SecondJournal>().await?,
        }
    }
}

/// One run of one release.
struct Service<'a> {
    arguments: &'a Arguments,
    release: &'a Release,
}

impl Service<'_> {
    fn directory(&self) -> PathBuf {
        let is_restored = matches!(self.release, Release::Restored(_));
        self.arguments.disk.join(if is_restored { "restored-service" } else { "service" })
    }

    /// Restores the release's backup, if it has one, and returns the storage URL.
    fn prepare_storage(&self) -> Result<String> {
        let Arguments { shape, host, .. } = self.arguments;
        // A deploy restarts only the service, and no operator would replace its member.
        let store = Some(shape.store(*host)).filter(|store| *store != Store::Memory).unwrap_or(Store::File);
        let storage = store.url(&self.directory());
        if let Release::Restored(backup) = self.release {
            let recovery = Recovery::open(&storage.parse()?, &StoreOptions::default())?;
            recovery.skip_past(if shape.has_jobs() { FAR_INDEX } else { Index::ZERO }).restore(1, &backup[..])?;
        }
        Ok(storage)
    }

    /// Runs the journal until another release is installed.
    async fn run_journal<J: Journal>(&self) -> Result<()> {
        let storage = self.prepare_storage()?;
        let state = self.directory().with_extension("state");
        if self.arguments.shape.has_external_state {
            let builder = async || self.external::<J>(&storage, &state).await;
            self.serve_journal::<TypedExternal<StoredJournal<J>>>(builder).await
        } else {
            let machine = || Typed::new(J::default()).compare_exactly();
            self.serve_journal::<J>(async || Ok(self.builder(&storage).state_machine(machine()))).await
        }
    }

    async fn external<J: Journal>(&self, storage: &str, state: &Path) -> Result<Builder> {
        let machine = TypedExternal::new(StoredJournal::<J>::new(state.to_owned())).await?;
        Ok(self.builder(storage).state_machine(machine.compare_exactly()))
    }

    async fn serve_journal<M: Protocol<Query = (), Answer = Vec<Entry>>>(
        &self,
        builder: impl AsyncFn() -> Result<Builder>,
    ) -> Result<()> {
        let access = TypedAccess::<M>::default()
            .commands(|user, _| user == APPLICATION.0)
            .queries(|user, ()| user == APPLICATION.0);
        let sessions = SessionLimits { sessions_max: SESSIONS_MAX, ..SessionLimits::default() };
        let builder = async || Ok(builder().await?.state_machine_name(NAME).limits(Limits::default(), sessions));
        self.serve(access, builder, leading::check_tasks::<M>).await
    }

    /// Serves clients and runs the application's `tasks`, until the node stops or another release is installed.
    async fn serve<M: Protocol>(
        &self,
        access: TypedAccess<M>,
        builder: impl AsyncFn() -> Result<Builder>,
        tasks: impl AsyncFnOnce(&Node) -> StopReason,
    ) -> Result<()> {
        let server = Server::builder().grpc(address(self.arguments.host)).connections_max(256);
        let listeners = server.client_memory(CLIENT_MEMORY_BYTES).typed_with(access).bind().await?;
        let node = loop {
            match listeners.configure(builder().await?).build().await {
                Err(BuildError::Start(StartError::NotTakenIn(JoinRefusal::Wiped { member }))) => {
                    self.remove(member.0).await;
                }
                Err(BuildError::Start(StartError::NotTakenIn(JoinRefusal::NoCertificate))) => {
                    let standby = listeners.configure(builder().await?.standby());
                    tokio::select! {
                        built = standby.build() => break built?,
                        never = self.add_while(|| true) => match never {},
                    }
                }
                built => break built?,
            }
        };
        let server = listeners.serve(&node).await?;
        let stopped = tokio::select! {
            () = self.wait_until_replaced() => None,
            // The invitation may have arrived, but not the membership change.
            never = self.add_while(|| node.status().role() == Some(NodeRole::Joining)) => match never {},
            reason = tasks(&node) => Some(reason),
        };
        let reason = stopped.unwrap_or(node.shutdown().await);
        server.shutdown().await;
        ensure!(reason == StopReason::Shutdown, "the service has stopped: {reason}");
        Ok(())
    }

    async fn wait_until_replaced(&self) {
        while installed(self.arguments.host) == *self.release {
            sleep(millis(200)).await;
        }
    }

    fn builder(&self, storage: &str) -> Builder {
        let Arguments { shape, mode, service_addresses: addresses, is_embedded, .. } = self.arguments;
        let builder = (addresses.own.iter())
            .fold(Node::builder(), Builder::address)
            .insecure_plaintext_peers(true)
            .storage(storage)
            .store_options(StoreOptions::default().memory_budget(shape.memory_bytes))
            .heartbeat_interval(shape.heartbeat_interval)
            .key_value_store(shape.has_jobs() || *self.release != Release::First)
            .options(|options| (options.replica.log_entries_max, options.replica.log_entries_kept) = (24, 12));
        let builder = match (self.release, mode) {
            (Release::Restored(_), _) => builder,
            _ if shape.replaces_wiped() => builder.peers(&addresses.others).replace_wiped(true),
            (_, StartMode::Bootstrap) => builder.peers(&addresses.others),
            _ => builder.join(&addresses.others),
        };
        if *is_embedded { builder } else { builder.runtime(Handle::current()) }
    }

    /// Adds this host as an admin does, for as long as it `is_waiting`. Never returns.
    async fn add_while(&self, is_waiting: impl Fn() -> bool) -> Infallible {
        let Arguments { shape, host, service_addresses: addresses, .. } = self.arguments;
        while !shape.replaces_wiped() && is_waiting() {
            let others = (1..=shape.nodes).filter(|other| other != host);
            let added = client(Some(ADMIN), others, ClientOptions::default()).join(&addresses.own[0], false).await;
            note(format_args!("the service at n{host} is added: {added:?}"));
            sleep(millis(200)).await;
        }
        pending().await
    }

    /// Asks the other hosts to remove this host's previous member. The next start shows whether they have.
    async fn remove(&self, member: u64) {
        let Arguments { shape, host, .. } = self.arguments;
        let others = (1..=shape.nodes).filter(|other| other != host);
        let removed = client(Some(ADMIN), others, ClientOptions::default()).leave(member).await;
        note(format_args!("the service at n{host} has removed its predecessor: {removed:?}"));
        count("service members replaced");
        sleep(millis(200)).await;
    }
}
