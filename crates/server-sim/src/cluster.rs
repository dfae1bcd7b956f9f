//! The nodes' processes and disks, as an operator and a service manager handle them.

use std::{collections::BTreeMap, mem, path::PathBuf, sync::Arc, thread::sleep, time::Duration};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use coracle::client::pb::Member;
use fastrand::Rng;

use crate::{
    addresses::{Addresses, Listener, Transports},
    application,
    clients::{ADMIN, Clients, eventually},
    node::{self, Arguments, Control, DATA, StartMode, grpc_address},
    os::{self, Disk, Host, ProcessId},
    restore,
    shape::{IN_APPLICATION, IN_SERVICE, Shape, Store, millis, pick},
    trace::{count, note},
};

const PEER_PORT: u16 = 9490;
const APPLICATION_PEER_PORT: u16 = 9890;
const SERVICE_PEER_PORT: u16 = 9390;
/// Time that a node may take to shut down. Its Redis port drains for up to 20 s, on a clock that may be slow.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Machine {
    process: Option<(ProcessId, Arc<Control>)>,
    pub(crate) mode: StartMode,
    /// The number of times that the node has changed its peer port.
    moves: u16,
    pub(crate) transports: Transports,
    /// Whether the disk is mounted at the machine's second path, which keeps the previous disk intact.
    uses_second_path: bool,
    /// Whether the node has ended with its data in memory, so that it has to be replaced.
    has_lost_data: bool,
    /// Whether the disk may have returned an error since the last start.
    pub(crate) may_fail: bool,
}

pub(crate) struct Cluster {
    pub(crate) shape: Shape,
    pub(crate) machines: BTreeMap<Host, Machine>,
    folder: PathBuf,
    clients: Clients,
    rng: Rng,
}

fn is_on(member: &Member, host: Host) -> bool {
    member.addresses.iter().any(|address| address.starts_with(&format!("/ip4/10.0.0.{host}/")))
}

impl Cluster {
    /// Starts all nodes on empty disks.
    pub(crate) fn start(shape: Shape, folder: PathBuf, clients: Clients, rng: Rng) -> Result<Cluster> {
        let mut cluster = Cluster { shape, machines: BTreeMap::new(), folder, clients, rng };
        for host in 1..=cluster.shape.nodes {
            cluster.install(host, StartMode::Bootstrap)?;
        }
        cluster.supervise().map(|()| cluster)
    }

    pub(crate) fn machine(&mut self, host: Host) -> &mut Machine {
        self.machines.entry(host).or_default()
    }

    pub(crate) fn process(&self, host: Host) -> Option<ProcessId> {
        self.machines.get(&host)?.process.as_ref().map(|(process, _)| *process)
    }

    fn disk_path(&self, host: Host) -> PathBuf {
        let uses_second_path = self.machines.get(&host).is_some_and(|machine| machine.uses_second_path);
        self.folder.join(format!("n{host}{}", if uses_second_path { "b" } else { "" }))
    }

    pub(crate) fn listeners(&self) -> BTreeMap<Host, Listener> {
        let is_grpc_at_first = self.shape.has_grpc_peers;
        let listener = |host, it: &Machine| Listener {
            host,
            port: PEER_PORT + it.moves,
            is_grpc_at_first,
            transports: it.transports,
        };
        self.machines.iter().map(|(host, machine)| (*host, listener(*host, machine))).collect()
    }

    pub(crate) fn application_listeners(&self) -> BTreeMap<Host, Listener> {
        self.listeners_on(APPLICATION_PEER_PORT)
    }

    pub(crate) fn service_listeners(&self) -> BTreeMap<Host, Listener> {
        self.listeners_on(SERVICE_PEER_PORT)
    }

    fn listeners_on(&self, port: u16) -> BTreeMap<Host, Listener> {
        let beside = |node| Listener { port, is_grpc_at_first: false, ..node };
        self.listeners().into_iter().map(|(host, node)| (host, beside(node))).collect()
    }

    fn empty_disk(&mut self, host: Host) -> Result<Disk> {
        Ok(Disk::new(self.disk_path(host), self.shape.disk_bytes(), self.shape.sync_time_max, self.rng.fork())?)
    }

    /// Kills a node, and exchanges its disk for an empty one, or for the result of the previous call.
    pub(crate) fn swap_disk(&mut self, host: Host, previous: Option<Disk>) -> Result<Disk> {
        self.kill(host);
        self.machine(host).uses_second_path ^= true;
        self.machine(host).mode = self.joining_mode();
        self.machine(host).has_lost_data = false;
        let next = previous.map_or_else(|| self.empty_disk(host), Ok)?;
        Ok(os::with_disk(host, |disk| mem::replace(disk, next)))
    }

    fn install(&mut self, host: Host, mode: StartMode) -> Result<()> {
        os::insert_disk(host, self.empty_disk(host)?);
        self.machine(host).mode = mode;
        self.machine(host).has_lost_data = false;
        Ok(())
    }

    pub(crate) fn kill(&mut self, host: Host) {
        if let Some((process, _)) = self.machine(host).process.take() {
            os::kill(process);
            self.machine(host).has_lost_data = self.shape.store(host) == Store::Memory;
        }
    }

    /// Restarts all nodes with support for the current cluster format, unless they have it.
    pub(crate) fn upgrade(&mut self) -> Result<()> {
        if self.shape.first_format.take().is_some() {
            (1..=self.shape.nodes).for_each(|host| self.kill(host));
            count("clusters upgraded");
        }
        self.supervise()
    }

    /// Shuts a node down as SIGTERM does, and waits for its end.
    pub(crate) fn terminate(&mut self, host: Host) -> Result<()> {
        let Some((_, control)) = self.machine(host).process.clone() else { return Ok(()) };
        control.terminate.notify_one();
        let deadline = os::now() + SHUTDOWN_TIMEOUT;
        while control.exit.get().is_none() {
            if os::now() > deadline {
                bail!("n{host} has not shut down within {SHUTDOWN_TIMEOUT:?}");
            }
            sleep(millis(10));
        }
        self.reap(host)
    }

    /// Gives a machine an empty disk with which it joins again. Unless that is automatic, removes its member.
    pub(crate) fn replace(&mut self, host: Host) -> Result<()> {
        self.kill(host);
        let mode = self.joining_mode();
        self.install(host, mode)?;
        if self.shape.replaces_wiped() {
            return Ok(());
        }
        let clients = self.clients.clone();
        eventually(&format!("n{host} is removed"), || {
            self.supervise_all_but(Some(host))?;
            let other = (host + self.rng.u8(..self.shape.nodes - 1)) % self.shape.nodes + 1;
            let admin = clients.native(ADMIN, Some(other));
            clients.block_on(async {
                // A node that lags may not know of a member that has joined recently.
                admin.check_reads(&grpc_address(other).to_string()).await?;
                for member in admin.members().await?.members.iter().filter(|member| is_on(member, host)) {
                    admin.leave(member.node_id).await?;
                }
                Ok(())
            })
        });
        self.add_if_standby(host);
        Ok(())
    }

    fn joining_mode(&mut self) -> StartMode {
        if self.shape.replaces_wiped() {
            return pick(&mut self.rng, &[StartMode::Successor, StartMode::Successor, StartMode::Join]);
        }
        // With users and without TLS, only an admin can add a node.
        if self.rng.u8(..3) == 0 || self.shape.has_users { StartMode::Standby } else { StartMode::Join }
    }

    /// Destroys all disks, restores a backup on one machine, and lets the others join. No application runs afterwards.
    pub(crate) fn restore(&mut self, backup: &Bytes) -> Result<()> {
        let hosts = 1..=self.shape.nodes;
        self.shape.workloads.retain(|name| !IN_APPLICATION.contains(name) && !IN_SERVICE.contains(name));
        for host in hosts.clone() {
            self.kill(host);
            let mode = self.joining_mode();
            self.install(host, mode)?;
        }
        let durable: Vec<Host> = hosts.clone().filter(|host| self.shape.store(*host) != Store::Memory).collect();
        let first = pick(&mut self.rng, &durable);
        while !restore::run(&self.shape, first, &self.disk_path(first).join(DATA), backup, &mut self.rng)? {
            self.install(first, StartMode::Bootstrap)?;
        }
        self.machine(first).mode = StartMode::Bootstrap;
        hosts.clone().for_each(|host| self.add_if_standby(host));
        for host in hosts {
            eventually("all nodes have joined the restored cluster", || {
                self.supervise()?;
                ensure!(self.is_voter(host), "n{host} is not a voter");
                Ok(())
            });
        }
        Ok(())
    }

    /// Kills a node, which then starts with a new peer address.
    pub(crate) fn change_address(&mut self, host: Host) {
        self.kill(host);
        self.machine(host).moves += 1;
        // Until it has received the log, such a node knows no member to announce itself to.
        if self.machine(host).mode == StartMode::Standby && !self.machine(host).has_lost_data && !self.is_voter(host) {
            self.add_if_standby(host);
        }
    }

    /// Returns whether the cluster reports a node as a voter.
    fn is_voter(&self, host: Host) -> bool {
        let admin = self.clients.native(ADMIN, None);
        let address = grpc_address(host).to_string();
        let members = self.clients.block_on(admin.members()).map(|it| it.members).unwrap_or_default();
        members.iter().any(|it| it.client_address == address && it.role == "voter")
    }

    fn add_if_standby(&mut self, host: Host) {
        let clients = self.clients.clone();
        if self.machine(host).mode == StartMode::Standby {
            eventually(&format!("n{host} is added"), || {
                self.supervise()?;
                Ok(clients
                    .block_on(clients.native(ADMIN, None).join(&self.listeners()[&host].address(false), false))?)
            });
        }
    }

    /// Starts every node that is not running. Fails if one has ended without a cause.
    pub(crate) fn supervise(&mut self) -> Result<()> {
        self.supervise_all_but(None)
    }

    fn supervise_all_but(&mut self, excluded: Option<Host>) -> Result<()> {
        for host in (1..=self.shape.nodes).filter(|host| Some(*host) != excluded) {
            self.reap(host)?;
            if self.machine(host).has_lost_data {
                count("nodes replaced because their data was in memory");
                self.replace(host)?;
            }
            if self.process(host).is_none() {
                self.launch(host)?;
            }
        }
        Ok(())
    }

    /// Supervises the nodes until all have opened their ports.
    pub(crate) fn wait_until_serving(&mut self) {
        eventually("all nodes are serving", || {
            self.supervise()?;
            self.check_serving()
        });
    }

    pub(crate) fn check_serving(&self) -> Result<()> {
        let is_serving = |control: &Control| control.is_serving.get().is_some() && control.exit.get().is_none();
        let starting = self.machines.iter().find(|(_, it)| it.process.as_ref().is_none_or(|it| !is_serving(&it.1)));
        starting.map_or(Ok(()), |(host, _)| bail!("n{host} has not opened its ports"))
    }

    fn reap(&mut self, host: Host) -> Result<()> {
        let process = self.machine(host).process.as_ref();
        let Some(exit) = process.and_then(|(_, control)| control.exit.get().cloned()) else { return Ok(()) };
        self.kill(host);
        let Err(reason) = exit else { return Ok(()) };
        note(format_args!("n{host} has exited: {reason}"));
        if self.machine(host).may_fail && reason.contains("Input/output error") {
            count("nodes stopped by a disk error");
            return Ok(());
        }
        // A group that was shut down on a hung disk can only restart in a new process.
        if application::was_shut_down_on_hung_disk(host) && reason.contains("storage operations still pending") {
            count("nodes stopped by a hung disk");
            return Ok(());
        }
        // Its predecessor's request to join may have succeeded after the operator has looked for that member.
        let needs_operator = self.machine(host).mode == StartMode::Join && !self.shape.replaces_wiped();
        if needs_operator && reason.contains("the data directory is new") {
            count("nodes replaced again");
            return self.replace(host);
        }
        if !(os::with_disk(host, |disk| disk.is_damaged) && reason.contains("damaged")) {
            crate::trace::violation(format_args!("n{host} exited unexpectedly: {reason}"));
        }
        count("nodes replaced because of damage");
        self.replace(host)
    }

    pub(crate) fn launch(&mut self, host: Host) -> Result<()> {
        let shape = self.shape.clone();
        let disk = self.disk_path(host);
        // An embedded node has more threads that can be preempted.
        let is_embedded = self.rng.u8(..4) <= u8::from(shape.preemption_max.is_some());
        let clock_percent = self.rng.u32(shape.clock_percents.0..=shape.clock_percents.1);
        note(format_args!("start n{host}: clock at {clock_percent} %, embedded: {is_embedded}"));
        count(&format!("starts with storage: {:?}", shape.store(host)));
        self.machine(host).may_fail = os::with_disk(host, |disk| disk.failure_after.is_some());
        let arguments = Arguments {
            host,
            shape,
            disk,
            mode: self.machine(host).mode,
            addresses: Addresses::of(host, &self.listeners()),
            application_addresses: Addresses::of(host, &self.application_listeners()),
            service_addresses: Addresses::of(host, &self.service_listeners()),
            is_embedded,
        };
        let control = Arc::<Control>::default();
        let shared = control.clone();
        let process = os::spawn(host, clock_percent, move || node::main(&arguments, &shared))?;
        self.machine(host).process = Some((process, control));
        Ok(())
    }
}
