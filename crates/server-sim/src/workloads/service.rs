//! Remote workers' commands take effect once and in one order, while a rolling deploy adds the key-value store and its
//! users. Both groups keep the same members, and one backup restores them.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    thread::sleep,
};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use coracle::{
    Consistency,
    client::{
        self, ClientOptions,
        pb::{self, typed_machine_client::TypedMachineClient},
        typed::RemoteHandle,
    },
    level::{Level, ReadAt, store::KvExt},
    typed::{Protocol, TypedError},
};
use fastrand::Rng;
use futures_util::stream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Request, Streaming, transport::Endpoint};

use super::{
    Client, Workload,
    lines::{NEW, Seen},
};
use crate::{
    application::journal::{Command, Entry, FirstJournal, Journal, Line, SecondJournal, convert, lines},
    clients::{ADMIN, APPLICATION, Clients, Failure, Outcome, STRANGER, User, eventually},
    os::{self, Host},
    service::{self, NAME, Release},
    shape::{millis, pick, up_to},
    trace::{count, note, violation},
};

/// The key that workers increment in the store.
const COUNTER: &str = "counter";
/// Number of queries that a slow reader sends at once.
const SLOW_QUERIES: u64 = 30;
/// Number of commands between two checks for compaction.
const COMMANDS_PER_CHECK: usize = 10;

#[derive(Default)]
pub(super) struct Service {
    seen: Mutex<Seen>,
    /// Whether every replica has applied the store's creation, and any users.
    is_deployed: AtomicBool,
    /// The greatest value of the counter that a worker has seen.
    counter: AtomicI64,
}

/// A faulty worker's idea of the journal: it sends any value, and claims the first version.
struct Faulty;

impl Protocol for Faulty {
    type Command = Value;
    type Reply = Option<Line>;
    type Query = ();
    type Answer = Vec<Entry>;

    fn required_version(_: &Value) -> u32 {
        1
    }
}

impl Workload for Service {
    fn clients(&self) -> usize {
        7
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            0 => self.deploy(&client.clients, &mut client.rng),
            1 => self.send_faulty_requests(client),
            2 => self.use_store(client),
            3 => self.work::<FirstJournal>(client),
            4 => read_slowly(client),
            _ => self.work::<SecondJournal>(client),
        }
    }

    fn check(&self, client: &mut Client) {
        let clients = &client.clients;
        for host in 1..=clients.shape.nodes {
            eventually("the service is written and read", || self.write_and_read(clients, host));
        }
        compare_replicas(clients);
        self.check_compaction(clients);
        self.seen.lock().check_rejections();
        self.restore(clients);
        (1..=clients.shape.nodes).for_each(|host| service::install(host, Release::Uninstalled));
    }
}

/// Returns whether the deploy adds users. With them, replacing a wiped member would need TLS.
fn gets_users(clients: &Clients) -> bool {
    !clients.shape.replaces_wiped()
}

impl Service {
    /// Waits until every replica has started, because a new group does not survive the loss of a member.
    pub(super) fn open(clients: &Clients, rng: &mut Rng) -> Service {
        let service = Service::default();
        for host in 1..=clients.shape.nodes {
            let journal = RemoteHandle::<FirstJournal>::new(connect(clients, Some(APPLICATION), Some(host)), NAME);
            eventually("the service has started", || Ok(clients.block_on(journal.query(()))?));
        }
        if clients.shape.replaces_wiped() || rng.u8(..3) == 0 {
            service.deploy(clients, rng);
        }
        service
    }

    /// Installs the second release, and then adds the users.
    fn deploy(&self, clients: &Clients, rng: &mut Rng) {
        if self.is_deployed.load(Relaxed) {
            return;
        }
        roll_out(clients, rng);
        eventually("the service has its store", || self.increment(clients, 1));
        let users = [(ADMIN, "admin"), (APPLICATION, "write"), (STRANGER, "write")];
        for (user, right) in users.into_iter().filter(|_| gets_users(clients)) {
            add_user(clients, user, right);
        }
        compare_replicas(clients);
        self.is_deployed.store(true, Relaxed);
        count("stores added to a service");
    }

    /// Acts as a worker with the release `J`, which restarts now and then.
    fn work<J: Journal>(&self, client: &mut Client) {
        let clients = client.clients.clone();
        let mut handle = None;
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let host = client.rng.bool().then(|| client.any_host());
            handle = handle.filter(|_| client.rng.u8(..12) > 0);
            let journal =
                handle.get_or_insert_with(|| RemoteHandle::<J>::new(connect(&clients, Some(APPLICATION), host), NAME));
            // With a short timeout, commands are still in flight when their worker gives up.
            let journal = journal.with_timeout(millis(pick(&mut client.rng, &[300, 5000, 5000])));
            let text = format!("{}/{serial}", client.number);
            let command = match client.rng.u8(..8) {
                0 => Command::AppendLater(text),
                1 | 2 if J::VERSION > 1 => Command::AppendCounted(format!("{NEW}/{text}")),
                _ => Command::Append(text),
            };
            match client.rng.u8(..8) {
                0 | 1 => self.read(&clients, &journal, Consistency::Linearizable).ok(),
                2 => self.read(&clients, &journal, Consistency::Stale).ok(),
                _ => self.propose(&clients, &journal, &command).ok(),
            };
        }
    }

    /// Sends requests that must fail: malformed commands, and those that lack the rights. A false version must fail
    /// until all hosts are upgraded.
    fn send_faulty_requests(&self, client: &mut Client) {
        let clients = client.clients.clone();
        while client.think(3) {
            let text = format!("faulty/{:?}", os::now());
            let has_users = self.is_deployed.load(Relaxed) && gets_users(&clients);
            let (user, command) = match client.rng.u8(..if has_users { 6 } else { 4 }) {
                0 => (Some(APPLICATION), json!({ "Append": [text] })),
                1 => (Some(APPLICATION), json!({ "Renamed": text })),
                2 | 3 => {
                    self.understate_version(&clients, client.any_host(), format!("{NEW}/{text}"));
                    continue;
                }
                4 => (Some(STRANGER), json!({ "Append": text })),
                _ => (None, json!({ "Append": text })),
            };
            let journal = RemoteHandle::<Faulty>::new(connect(&clients, user, Some(client.any_host())), NAME);
            if user != Some(APPLICATION)
                && clients.block_on(journal.with_consistency(Consistency::Stale).query(())).is_ok()
            {
                violation(format_args!("the service has answered a query from {user:?}"));
            }
            if clients.block_on(journal.propose(command.clone())).is_ok() {
                violation(format_args!("the service has accepted {command} from {user:?}"));
            }
            self.seen.lock().add_outcome(&Command::Append(text), &Err(Failure::Rejected(String::new())), 0);
            count("faulty service requests checked");
        }
    }

    /// Sends a command of the second release with the first version, as a worker does after a bug fix.
    fn understate_version(&self, clients: &Clients, host: Host, text: String) {
        let journal = RemoteHandle::<Faulty>::new(connect(clients, Some(APPLICATION), Some(host)), NAME);
        let len_before = self.seen.lock().len();
        let reply = clients.block_on(journal.with_timeout(millis(1000)).propose(json!({ "AppendCounted": text })));
        let reply = reply.map(Vec::from_iter).map_err(failure);
        let command = Command::AppendCounted(text);
        if !self.seen.lock().add_outcome(&command, &reply, len_before) {
            violation(format_args!("{command:?} with the first version has returned {reply:?}"));
        }
        if let Ok(lines) = reply {
            self.record(clients, &lines);
        }
    }

    fn use_store(&self, client: &mut Client) {
        while client.think(3) {
            let host = client.any_host();
            self.increment(&client.clients, host).ok();
        }
    }

    /// Increments the counter. A second store would start it again.
    fn increment(&self, clients: &Clients, host: Host) -> Result<()> {
        let before = self.counter.load(Relaxed);
        let remote = connect(clients, Some(APPLICATION), Some(host));
        let value = clients.block_on(async { Level::new(Arc::new(remote)).increment(COUNTER, 1).await })?;
        if value <= before {
            violation(format_args!("the service's counter has gone from {before} to {value}"));
        }
        self.counter.fetch_max(value, Relaxed);
        count("service increments checked");
        Ok(())
    }

    fn propose<J: Journal>(
        &self,
        clients: &Clients,
        journal: &RemoteHandle<J>,
        command: &Command,
    ) -> Outcome<Vec<Line>> {
        let len_before = self.seen.lock().len();
        let reply = clients.block_on(journal.propose(convert::<J>(command)?)).map(Vec::from_iter).map_err(failure);
        note(format_args!("service: {command:?}: {reply:?}"));
        if !self.seen.lock().add_outcome(command, &reply, len_before) {
            violation(format_args!("{command:?} after {len_before} entries has returned {reply:?}"));
        }
        reply.inspect(|lines| self.record(clients, lines))
    }

    fn read<J: Journal>(
        &self,
        clients: &Clients,
        journal: &RemoteHandle<J>,
        consistency: Consistency,
    ) -> Outcome<Vec<Line>> {
        let len_before = self.seen.lock().len();
        let found = lines(clients.block_on(journal.with_consistency(consistency).query(())).map_err(failure)?);
        if consistency == Consistency::Linearizable && found.len() < len_before {
            violation(format_args!("a query after {len_before} entries has returned {found:?}"));
        }
        self.record(clients, &found);
        Ok(found)
    }

    fn record(&self, clients: &Clients, lines: &[Line]) {
        let is_upgraded = (1..=clients.shape.nodes).all(|host| service::installed(host) != Release::First);
        let mut seen = self.seen.lock();
        lines.iter().for_each(|line| seen.add(line, is_upgraded));
        count("service responses checked");
    }

    /// Writes to both groups through `host`, which must then have all acknowledged entries, and its own store.
    fn write_and_read(&self, clients: &Clients, host: Host) -> Result<()> {
        let remote = || connect(clients, Some(APPLICATION), Some(host));
        let journal = RemoteHandle::<SecondJournal>::new(remote(), NAME);
        self.propose(clients, &journal, &Command::AppendCounted(format!("{NEW}/last/{:?}", os::now())))?;
        let found = self.read(clients, &journal, Consistency::Linearizable)?;
        let texts: BTreeSet<_> = found.into_iter().map(|(_, text)| text).collect();
        let missing = self.seen.lock().acknowledged.difference(&texts).next().cloned();
        ensure!(missing.is_none(), "it lacks {missing:?}");
        self.increment(clients, host)?;
        let own = clients.block_on(remote().get_many(ReadAt::Stale, vec![COUNTER.into()]))?;
        ensure!(own.value[0].is_some(), "n{host} lacks the counter");
        Ok(())
    }

    /// Checks that no request has kept a replica from compacting its log.
    fn check_compaction(&self, clients: &Clients) {
        let journal = RemoteHandle::<SecondJournal>::new(connect(clients, Some(APPLICATION), None), NAME);
        let status = |host| complete_status(clients, host);
        let hosts = || 1..=clients.shape.nodes;
        let end = eventually("the service reports its log", || status(1)).last_index;
        eventually("the service's replicas compact their logs", || {
            for _ in 0..COMMANDS_PER_CHECK {
                self.propose(clients, &journal, &Command::Append(format!("filler/{:?}", os::now())))?;
            }
            hosts().try_for_each(|host| {
                let base = status(host)?.base_index;
                ensure!(base >= end, "n{host} has compacted up to {base}, and not {end}");
                Ok(())
            })
        });
        count("service logs compacted");
    }

    /// Restores a backup on one host. It must hold both groups, and reject the old cluster's workers.
    fn restore(&self, clients: &Clients) {
        // A fault may have damaged the fragile node's disk.
        let host = clients.shape.fragile % clients.shape.nodes + 1;
        let old = RemoteHandle::<SecondJournal>::new(connect(clients, Some(APPLICATION), Some(host)), NAME);
        eventually("a worker has a session", || {
            Ok(self.propose(clients, &old, &Command::Append(format!("before/{:?}", os::now())))?)
        });
        restore_on(clients, &[host]);
        eventually("the restored service is written and read", || self.write_and_read(clients, host));
        if clients.block_on(old.with_timeout(millis(2000)).propose(Command::Append("after".to_owned()))).is_ok() {
            violation("the restored service has accepted a worker of the old cluster");
        }
        count("services restored");
    }
}

/// Installs the second release on one host after the other.
pub(super) fn roll_out(clients: &Clients, rng: &mut Rng) {
    let mut hosts: Vec<Host> = (1..=clients.shape.nodes).collect();
    rng.shuffle(&mut hosts);
    for host in hosts {
        sleep(up_to(rng, clients.shape.duration / u32::from(clients.shape.nodes)));
        service::install(host, Release::Second);
    }
}

pub(super) fn add_user(clients: &Clients, user: User, right: &str) {
    let roles = Some(pb::UserRoles { roles: vec![pb::UserRole { right: right.into(), ..Default::default() }] });
    let request = pb::SetUserRequest { name: user.0.into(), roles, token: Some(user.secret()), ..Default::default() };
    let add = || Ok(clients.block_on(connect(clients, Some(ADMIN), None).set_user(request.clone()))?);
    eventually("a user is added to the service", add);
}

/// Takes a backup, stops the service, and restores the backup as a cluster of its own on each of `hosts`.
pub(super) fn restore_on(clients: &Clients, hosts: &[Host]) {
    let backup = Bytes::from(eventually("the service is backed up", || clients.block_on(download(clients))));
    (1..=clients.shape.nodes).for_each(|host| service::install(host, Release::Uninstalled));
    hosts.iter().for_each(|host| service::install(*host, Release::Restored(backup.clone())));
    for host in hosts {
        eventually("the service is restored", || {
            let admin = connect(clients, Some(ADMIN), Some(*host));
            let status = clients.block_on(admin.status(&service::address(*host).to_string()))?;
            ensure!(status.members.len() == 1, "the old cluster is still running");
            Ok(())
        });
    }
}

/// Sends queries on a stream, and reads their answers late or never. Each must be answered at most once.
fn read_slowly(client: &mut Client) {
    let clients = client.clients.clone();
    while client.think(10) {
        let host = client.any_host();
        let Ok(mut replies) = clients.block_on(send_queries(host)) else { continue };
        sleep(up_to(&mut client.rng, millis(3000)));
        let mut answered = BTreeSet::new();
        while client.rng.u8(..8) > 0
            && let Ok(Ok(Some(message))) = clients.block_on(async { timeout(millis(2000), replies.message()).await })
        {
            if let Some(reply) = message.replies.iter().find(|reply| !answered.insert(reply.id)) {
                violation(format_args!("the service has answered query {} twice", reply.id));
            }
        }
        count("slow service readers");
    }
}

/// Opens a stream whose flow control window holds hardly any answers.
async fn send_queries(host: Host) -> Result<Streaming<pb::TypedPipelineResponse>> {
    let query = pb::TypedQueryRequest { state_machine: NAME.to_owned(), at: None, query: Bytes::from_static(b"\xc0") };
    let call = |id| pb::TypedCall { id, request: Some(pb::typed_call::Request::Query(query.clone())) };
    let mut request =
        Request::new(stream::iter([pb::TypedPipelineRequest { calls: (0..SLOW_QUERIES).map(call).collect() }]));
    request.metadata_mut().insert("authorization", format!("Bearer {}", APPLICATION.secret()).parse()?);
    let endpoint = Endpoint::from_shared(format!("http://{}", service::address(host)))?.initial_stream_window_size(256);
    let opening =
        async { Ok(TypedMachineClient::new(endpoint.connect().await?).pipeline(request).await?.into_inner()) };
    timeout(millis(2000), opening).await?
}

/// Returns a client that starts at `host`, or at any node.
pub(super) fn connect(clients: &Clients, user: Option<User>, host: Option<Host>) -> client::Client {
    connect_with(clients, user, host, ClientOptions::default().with_deadline(millis(5000)))
}

fn connect_with(
    clients: &Clients,
    user: Option<User>,
    host: Option<Host>,
    mut options: ClientOptions,
) -> client::Client {
    clients.adapt(&mut options, host);
    let _runtime = clients.runtime.enter();
    service::client(user, host.map_or(1..=clients.shape.nodes, |host| host..=host), options)
}

fn failure(error: TypedError) -> Failure {
    match error {
        // An old node refuses a new command, and the users are added one at a time.
        TypedError::Refused(why) | TypedError::Denied(why) => Failure::Rejected(why),
        error => error.into(),
    }
}

async fn download(clients: &Clients) -> Result<Vec<u8>> {
    let mut backup = connect(clients, Some(ADMIN), None).backup().await?;
    let mut bytes = Vec::new();
    while let Some(piece) = backup.next().await? {
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

/// Waits until both groups have one voter per host, and their replicas agree.
pub(super) fn compare_replicas(clients: &Clients) {
    let nodes = usize::from(clients.shape.nodes);
    eventually("the service's replicas are compared", || {
        let admin = connect(clients, Some(ADMIN), None);
        let members = clients.block_on(admin.members())?.members;
        ensure!(members.len() == nodes && members.iter().all(|it| it.role == "voter"), "its members are {members:?}");
        let comparison = clients.block_on(admin.verify(false))?;
        match &*comparison.verdict {
            "agreed" if comparison.replicas.len() == nodes => Ok(()),
            "agreed" | "incomplete" => bail!("{comparison:?}"),
            _ => violation(format_args!("the service's replicas differ: {comparison:?}")),
        }
    });
}

/// Returns a host's status once it has a replica of the store, so that its members' roles cover both groups.
pub(crate) fn complete_status(clients: &Clients, host: Host) -> Result<pb::StatusResponse> {
    // On the slowest links, a follower needs longer than the default timeout to check its users and then to read.
    let mut options = ClientOptions::default().with_deadline(millis(12_000));
    options.attempt = millis(6000);
    let admin = connect_with(clients, Some(ADMIN), Some(host), options);
    let address = service::address(host).to_string();
    clients.block_on(admin.check_reads(&address))?;
    Ok(clients.block_on(admin.status(&address))?)
}
