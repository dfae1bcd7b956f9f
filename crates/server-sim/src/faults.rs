//! Injects faults at random. Each seed uses its own subset, so that rare combinations repeat often.

use std::{sync::Arc, thread::sleep, time::Duration};

use anyhow::Result;
use coracle::level::history::HistoryCommand;
use coracle_replica::internal::probes::SNAPSHOT_CHUNK_READ;
use fastrand::Rng;
use tokio::time::timeout;

use crate::{
    clients::{ADMIN, Clients},
    cluster::Cluster,
    network::{Link, Network},
    node::grpc_address,
    os::{self, CLIENTS, Host, Slowdown},
    probes::Probes,
    shape::{Profile, Shape, millis, pick, up_to},
    swaps,
    trace::{count, note},
    wall_clocks,
    workloads::{Name, Pace},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    KillAll,
    PowerCut,
    PowerCutAll,
    Restart,
    Replace,
    Move,
    ChangeTransports,
    Isolate,
    Lag,
    CutLinks,
    LosePackets,
    DropLargePackets,
    ResetConnections,
    Stall,
    SlowThread,
    HangDisk,
    DiskError,
    FlipBit,
    FillDisk,
    ClockJump,
    Transfer,
    Snapshot,
    Defragment,
    Verify,
    Weaken,
}

use Fault::*;

const COMPACTION_TIMEOUT: Duration = Duration::from_secs(4);
/// Time in which a node that can be reached again makes room for a snapshot, and starts to receive it.
const TRANSFER_WAIT: Duration = Duration::from_secs(6);

/// Frequent faults are listed more than once.
#[rustfmt::skip]
const FAULTS: [Fault; 29] = [
    Kill, KillAll, PowerCut, PowerCut, PowerCutAll, Restart, Restart, Replace, Move, Isolate, Lag, Lag, CutLinks,
    LosePackets, ResetConnections, Stall, SlowThread, SlowThread, SlowThread, DiskError, FlipBit, FillDisk, ClockJump,
    Transfer, Transfer, Snapshot, Defragment, Verify, Weaken,
];

/// The faults after which a majority serves again at once.
const BRIEF_FAULTS: [Fault; 10] =
    [Transfer, Transfer, Transfer, Transfer, ResetConnections, CutLinks, SlowThread, Snapshot, Defragment, Verify];

/// Returns the faults that a seed injects.
pub(crate) fn choose(shape: &Shape, rng: &mut Rng) -> Vec<Fault> {
    if shape.profile == Profile::Busy {
        return BRIEF_FAULTS.into();
    }
    let is_chosen = |fault: &Fault| match fault {
        FillDisk => shape.profile == Profile::FullDisks,
        // A successor needs its predecessor's address.
        Move if shape.replaces_wiped() => false,
        Replace if shape.replaces_wiped() => true,
        // No operator replaces a ledger's members.
        Replace | FlipBit if shape.workloads.contains(&Name::Ledgers) => false,
        // If another node lags too, neither has room for a snapshot, and no majority can grant one (C35).
        FlipBit => rng.bool() && shape.profile != Profile::TinyDisks,
        ClockJump => !shape.has_exact_clocks() && rng.bool(),
        _ => rng.bool(),
    };
    let lags = if shape.profile == Profile::TinyDisks { 8 } else { 0 };
    let mut faults: Vec<Fault> = FAULTS.into_iter().filter(is_chosen).collect();
    // These partial failures accompany their nearest relatives.
    faults.extend(faults.contains(&LosePackets).then_some(DropLargePackets));
    faults.extend(faults.contains(&Stall).then_some(HangDisk));
    if shape.replaces_wiped() {
        faults.extend([ChangeTransports; 8]);
    }
    faults.into_iter().chain([Transfer]).chain(std::iter::repeat_n(Lag, lags)).collect()
}

pub(crate) struct Faults<'a> {
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) network: Arc<Network>,
    pub(crate) clients: Clients,
    pub(crate) pace: Arc<Pace>,
    pub(crate) probes: &'a Probes,
    pub(crate) rng: Rng,
}

impl Faults<'_> {
    /// Injects faults until `end`, and waits until they are over.
    pub(crate) fn inject_until(&mut self, end: Duration) -> Result<()> {
        let shape = self.cluster.shape.clone();
        let mut over_at = end;
        while os::now() < end {
            sleep(up_to(&mut self.rng, (shape.duration / 4).max(Duration::from_secs(1))));
            self.pace.burst();
            sleep(up_to(&mut self.rng, millis(10) + shape.link_delay_max * 8));
            if shape.is_steady {
                continue;
            }
            let fault = pick(&mut self.rng, &shape.faults);
            let outage = up_to(&mut self.rng, shape.outage_max);
            let host = if [FlipBit, Replace].contains(&fault) { shape.fragile } else { self.rng.u8(1..=shape.nodes) };
            note(format_args!("fault: {fault:?} at n{host} for {outage:.3?}"));
            count(&format!("faults: {fault:?}"));
            over_at = over_at.max(os::now() + outage);
            self.inject(fault, host, outage)?;
            self.cluster.supervise()?;
        }
        sleep(over_at.saturating_sub(os::now()));
        for host in 1..=shape.nodes {
            os::with_disk(host, |disk| (disk.failure_after, disk.taken) = (None, 0));
        }
        Ok(())
    }

    /// Cuts the power of one node after the other in an idle cluster, so that each has only what its disk holds.
    pub(crate) fn restart_all(&mut self) -> Result<()> {
        sleep(Duration::from_secs(3));
        for host in 1..=self.cluster.shape.nodes {
            note(format_args!("rolling restart: n{host}"));
            self.inject(PowerCut, host, Duration::ZERO)?;
            self.cluster.wait_until_serving();
            sleep(millis(700));
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault, host: Host, outage: Duration) -> Result<()> {
        let until = os::now() + outage;
        let nodes = self.cluster.shape.nodes;
        match fault {
            Kill | KillAll | PowerCut | PowerCutAll => {
                let hosts = if [KillAll, PowerCutAll].contains(&fault) { 1..=nodes } else { host..=host };
                for host in hosts {
                    self.cluster.kill(host);
                    if [PowerCut, PowerCutAll].contains(&fault) {
                        // Nobody learns that the connections are gone until the machine is back.
                        self.change_links(host, false, |link| link.down_until = link.down_until.max(until));
                        os::with_disk(host, os::Disk::cut_power)?;
                    }
                }
                sleep(outage);
            }
            Restart => self.cluster.terminate(host).map(|()| sleep(outage / 4))?,
            Move => self.cluster.change_address(host),
            ChangeTransports => swaps::change_transports(self.cluster, &self.clients, host)?,
            Replace => {
                self.cluster.replace(host)?;
                if self.cluster.shape.faults.contains(&Move) && self.rng.bool() {
                    self.cluster.supervise()?;
                    sleep(up_to(&mut self.rng, millis(200)));
                    self.cluster.change_address(host);
                }
            }
            Lag => {
                let until = if self.rng.bool() { until } else { os::now() };
                if self.rng.bool() {
                    self.start_held_reads(host, until + COMPACTION_TIMEOUT);
                }
                self.lag(host, until);
                // Only these seeds have a state that takes many chunks.
                if self.cluster.shape.profile == Profile::TinyDisks && self.rng.u8(..3) == 0 {
                    self.kill_during_snapshot(host, until);
                }
            }
            Isolate | CutLinks => self.change_links(host, fault == CutLinks, |link| link.down_until = until),
            LosePackets => self.change_links(host, true, |link| link.lossy_until = until),
            DropLargePackets => {
                self.network.drop_large_packets(if self.rng.bool() { host..=host } else { 1..=nodes }, until)
            }
            HangDisk => os::with_disk(host, |disk| disk.hangs_until = disk.hangs_until.max(until)),
            ResetConnections => self.reset_connections(host),
            Stall | SlowThread => self.disturb_process(fault, host, until),
            ClockJump => wall_clocks::jump(&self.cluster.shape, host, &mut self.rng),
            DiskError => {
                let operations = self.rng.u32(..30);
                os::with_disk(host, |disk| disk.failure_after = Some(operations));
                self.cluster.machine(host).may_fail = true;
            }
            FlipBit => note(format_args!("flipped a bit in {}", os::with_disk(host, os::Disk::flip_bit)?)),
            FillDisk => {
                let left = pick(&mut self.rng, &[0, 1 << 20, 30 << 20, u64::MAX]);
                os::with_disk(host, |disk| {
                    disk.taken = 0;
                    disk.taken = disk.free_bytes().saturating_sub(left);
                });
            }
            Transfer | Snapshot | Defragment | Verify | Weaken => self.administer(fault, host),
        }
        Ok(())
    }

    /// Resets some connections repeatedly, each time while requests are in flight.
    fn reset_connections(&mut self, host: Host) {
        for _ in 0..self.rng.u8(1..=5) {
            self.change_links(host, true, |link| link.reset.notify_waiters());
            sleep(millis(200));
            self.pace.burst();
            sleep(up_to(&mut self.rng, millis(10) + self.cluster.shape.link_delay_max * 8));
        }
    }

    /// Holds a node's reads, including that of its whole state for a comparison of the replicas.
    fn start_held_reads(&self, host: Host, until: Duration) {
        self.probes.hold_reads(host, until);
        self.administer(Verify, host);
        sleep(millis(200) + self.cluster.shape.link_delay_max * 8);
    }

    /// Cuts a node off from its peers but not its clients. This lasts at least until the leader has compacted its log.
    fn lag(&mut self, host: Host, until: Duration) {
        let others: Vec<Host> = (1..=self.cluster.shape.nodes).filter(|other| *other != host).collect();
        let links = || others.iter().flat_map(|other| [(host, *other), (*other, host)]);
        let earlier: Vec<_> =
            links().map(|hosts| (hosts, self.network.with_link(hosts, |link| link.down_until))).collect();
        let cut = |until: Duration| {
            for (hosts, earlier) in &earlier {
                self.network.with_link(*hosts, |link| link.down_until = until.max(*earlier));
            }
        };
        cut(until.max(os::now() + COMPACTION_TIMEOUT));
        self.pace.burst();
        let compaction = compact(&self.clients, others[0], self.rng.u8(..4) > 0);
        let outcome = self.clients.block_on(async { timeout(COMPACTION_TIMEOUT, compaction).await });
        note(format_args!("compaction: {outcome:?}"));
        // The entries that are in flight would otherwise still arrive.
        links().for_each(|hosts| self.network.with_link(hosts, |link| link.reset.notify_waiters()));
        cut(until);
    }

    /// Kills a node that lags until `until`, once a part of a snapshot has been read, which is usually for that node.
    fn kill_during_snapshot(&mut self, host: Host, until: Duration) {
        sleep(until.saturating_sub(os::now()));
        let chunks = self.probes.times_at(SNAPSHOT_CHUNK_READ) + self.rng.u64(1..=200);
        let end = os::now() + TRANSFER_WAIT;
        while os::now() < end {
            if self.probes.times_at(SNAPSHOT_CHUNK_READ) >= chunks {
                note(format_args!("killing n{host} during a snapshot transfer"));
                count("nodes killed during a snapshot transfer");
                return self.cluster.kill(host);
            }
            sleep(millis(2));
        }
    }

    /// Changes all links from and to a host, or a random half of them.
    fn change_links(&mut self, host: Host, is_partial: bool, change: impl Fn(&mut Link)) {
        let others = (1..=self.cluster.shape.nodes).chain([CLIENTS]).filter(|other| *other != host);
        for hosts in others.flat_map(|other| [(host, other), (other, host)]) {
            if !is_partial || self.rng.bool() {
                self.network.with_link(hosts, &change);
            }
        }
    }

    fn disturb_process(&mut self, fault: Fault, host: Host, until: Duration) {
        let Some(process) = self.cluster.process(host) else { return };
        let threads = self.rng.choice(os::thread_names(process)).filter(|_| fault == SlowThread);
        let delay_max = pick(&mut self.rng, &[Some(millis(20)), Some(millis(300)), None]).filter(|_| threads.is_some());
        let slowdown = Slowdown { threads, delay_max, until };
        note(format_args!("{slowdown:?}"));
        os::slow_down(Some(process), &slowdown);
    }

    /// Starts an operator's command, which may fail.
    fn administer(&self, command: Fault, host: Host) {
        let admin = self.clients.native(ADMIN, None);
        let address = grpc_address(host).to_string();
        self.clients.runtime.spawn(async move {
            let run = async {
                let members = admin.members().await?.members;
                let id = members.iter().find(|member| member.client_address == address).map(|member| member.node_id);
                match command {
                    Transfer => admin.transfer(id).await.map(drop),
                    Snapshot => admin.take_snapshot(id).await.map(drop),
                    Defragment => admin.defragment(&address).await.map(drop),
                    Weaken => admin.weaken(id.unwrap_or(0), Duration::from_secs(2)).await,
                    _ => admin.verify(false).await.map(drop),
                }
            };
            note(format_args!("{command:?} at n{host}: {:?}", run.await));
        });
    }
}

/// Compacts the leader's log through `host`, and optionally the history, from which a watch could otherwise resume.
async fn compact(clients: &Clients, host: Host, includes_history: bool) -> Result<()> {
    let db = clients.level(ADMIN, Some(host));
    // The first write waits for a leader, and other clients write before the second.
    db.del("lag").await?;
    tokio::time::sleep(millis(300)).await;
    db.del("lag").await?;
    if let Some(history) = db.history().await?.filter(|it| includes_history && it.oldest < it.latest) {
        db.change_history(HistoryCommand::Compact(history.latest)).await?;
    }
    if clients.shape.profile == Profile::TinyDisks {
        // A snapshot file would not fit.
        let admin = clients.native(ADMIN, Some(host));
        let hosts = 1..=clients.shape.nodes;
        let addresses: Vec<_> = hosts.map(|host| grpc_address(host).to_string()).collect();
        for address in &addresses {
            admin.defragment(address).await?;
        }
        return Ok(());
    }
    Ok(clients.native(ADMIN, Some(host)).take_snapshot(None).await.map(drop)?)
}
