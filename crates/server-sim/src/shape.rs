//! The settings that a seed chooses before it starts.

use std::{collections::BTreeMap, fmt, path::Path, time::Duration};

use clap::ValueEnum;
use fastrand::Rng;

use crate::{
    bucket::StoreFault,
    faults::{self, Fault},
    os::Host,
    workloads::{self, Name},
};

/// The workloads that use the embedded application.
pub(crate) const IN_APPLICATION: [Name; 4] = [Name::Ledgers, Name::Journal, Name::Deploys, Name::Accounts];
/// The workloads that use the service.
pub(crate) const IN_SERVICE: [Name; 2] = [Name::Service, Name::Jobs];

/// Conditions beyond the usual faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Profile {
    /// Links and disks as in one data center
    #[default]
    Usual,
    /// Links with up to 300 ms of delay and as little as 5 Mbit/s
    SlowLinks,
    /// Syncs of up to 3 s
    SlowDisks,
    /// Disks that other programs fill for a while
    FullDisks,
    /// Disks that hold the data once, but not twice
    TinyDisks,
    /// No faults, but bulk writes that one follower cannot apply fast enough
    SlowState,
    /// Clients that hardly pause, preempted threads, and only brief faults
    Busy,
    /// Nodes that lose their disks and change their transport, without membership commands
    Swaps,
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// A node's storage engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    File,
    /// The log is on disk, and the state is rebuilt at each start.
    MemoryState,
    /// The node loses everything when it ends, and returns as a new member.
    Memory,
}

impl Store {
    pub(crate) fn url(self, directory: &Path) -> String {
        match self {
            Store::File => format!("file:{}", directory.display()),
            Store::MemoryState => format!("file:{}?state=memory", directory.display()),
            Store::Memory => "memory:".to_owned(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) profile: Profile,
    pub(crate) nodes: u8,
    /// The time for which faults are injected.
    pub(crate) duration: Duration,
    /// The longest pause of a client between two requests.
    pub(crate) think_time: Duration,
    /// The longest time for which a fault lasts, or a node is down.
    pub(crate) outage_max: Duration,
    pub(crate) heartbeat_interval: Duration,
    /// The size of each process's tokio runtime.
    pub(crate) worker_threads: usize,
    /// The share of the product's gaps in which threads are held.
    pub(crate) held_gaps_percent: u8,
    /// The longest time for which a thread is held in a gap, beyond a few round trips.
    pub(crate) hold_max: Duration,
    /// The longest time for which a thread is held anywhere else, if it is.
    pub(crate) preemption_max: Option<Duration>,
    /// The time after which a Redis or etcd client gives up. Only a long one lets it see a node's own timeouts.
    pub(crate) client_timeout: Duration,
    /// Whether each node loses power once more before the checks, in an idle cluster.
    pub(crate) ends_with_restarts: bool,
    /// Whether there are no faults, so that the cluster's efficiency can be checked.
    pub(crate) is_steady: bool,
    pub(crate) has_users: bool,
    /// Whether users have passwords instead of tokens.
    pub(crate) has_passwords: bool,
    pub(crate) has_etcd: bool,
    pub(crate) has_grpc_peers: bool,
    /// Whether new nodes find the others through discovery instead of their arguments.
    pub(crate) has_discovery: bool,
    /// The node without a Redis port, if any.
    pub(crate) without_redis: Option<u8>,
    pub(crate) prefers_leader_without_redis: bool,
    /// Whether the product's thresholds for large values and buffers are small.
    pub(crate) has_small_limits: bool,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) log_entries_max: u64,
    /// The store's memory budget, from which that for clients is derived.
    pub(crate) memory_bytes: u64,
    /// The slowest and the fastest clock, in percent of the normal speed. Unless both are 100, no wall clocks agree.
    pub(crate) clock_percents: (u32, u32),
    /// Otherwise, the one host whose wall clock is wrong, if any.
    pub(crate) wrong_clock: Option<Host>,
    pub(crate) link_delay_max: Duration,
    pub(crate) link_bits_per_second_min: u64,
    /// The share of the time in which a link between nodes is slower, so that clients overtake its messages.
    pub(crate) congestion_percent: u8,
    pub(crate) sync_time_max: Duration,
    /// The cluster format until the first data is written, if it is an older one.
    pub(crate) first_format: Option<u32>,
    /// The only node that may lose data. On two, that could destroy every copy of an entry.
    pub(crate) fragile: Host,
    /// The nodes that do not use plain `file:` storage.
    pub(crate) other_stores: BTreeMap<Host, Store>,
    /// Whether the workloads run on a cluster that was restored from a backup.
    pub(crate) starts_restored: bool,
    /// Whether the application migrates its typed state without waiting for a new command.
    pub(crate) migrates_early: bool,
    /// Whether the application starts with a hold on the last released cluster format.
    pub(crate) holds_format: bool,
    /// Whether the service keeps its typed state in a file of its own.
    pub(crate) has_external_state: bool,
    /// Whether the application's deploys include releases that would drop data.
    pub(crate) has_wrong_releases: bool,
    /// Whether the job queue has very many timers that are due together, and very many idle workers.
    pub(crate) has_crowds: bool,
    pub(crate) has_encrypted_archive: bool,
    pub(crate) store_faults: Vec<StoreFault>,
    pub(crate) faults: Vec<Fault>,
    pub(crate) workloads: Vec<Name>,
}

/// Returns one of `choices`, which must not be empty.
pub(crate) fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())].clone()
}

/// Returns a time of up to `max`. Short times are more likely.
pub(crate) fn up_to(rng: &mut Rng, max: Duration) -> Duration {
    max.mul_f64(rng.f64().powi(2))
}

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Shape {
    pub(crate) fn new(rng: &mut Rng, profile: Profile) -> Shape {
        let seed = rng.get_seed();
        let nodes = if profile == Profile::Busy { 3 } else { pick(rng, &[3, 3, 3, 4, 5]) };
        let has_slow_links = profile == Profile::SlowLinks;
        let think_time = millis(pick(rng, &[100, 100, 300]));
        let has_small_limits = rng.u8(..5) > 0 || profile == Profile::TinyDisks;
        let shape = Shape {
            profile,
            nodes,
            duration: Duration::from_secs(5) + think_time * 20,
            think_time,
            outage_max: Duration::from_secs(pick(rng, &[1, 1, 1, 4, 4, 4, 4, 30])),
            // Heartbeats and idle workers cause most thread switches, so the cheap choices are the usual ones.
            heartbeat_interval: millis(pick(rng, &[100, 200, 200, 200])),
            worker_threads: pick(rng, &[1, 1, 1, 2]),
            held_gaps_percent: pick(rng, &[0, 10, 10, 30, 30, 100]),
            hold_max: millis(pick(rng, &[50, 500, 500, 3000])),
            preemption_max: None,
            client_timeout: Duration::from_secs(pick(rng, &[5, 45])),
            has_users: rng.u8(..4) > 0,
            // With the usual limits, hashing them would take most of the time.
            has_passwords: has_small_limits && rng.bool(),
            has_etcd: rng.u8(..4) > 0,
            has_grpc_peers: rng.u8(..5) == 0,
            has_discovery: rng.u8(..4) == 0,
            without_redis: rng.bool().then(|| rng.u8(1..=nodes)),
            prefers_leader_without_redis: rng.bool(),
            has_small_limits,
            quota_bytes: (rng.u8(..5) == 0 && profile != Profile::TinyDisks).then_some(250 << 10),
            log_entries_max: pick(rng, &[50, 300, 10_000]),
            memory_bytes: pick(rng, &[256 << 10, 1 << 20, 32 << 20]),
            clock_percents: pick(rng, &[(100, 100), (100, 100), (100, 100), (95, 105), (50, 200)]),
            wrong_clock: (seed % 3 == 1).then(|| 1 + (seed / 3 % u64::from(nodes)) as Host),
            link_delay_max: millis(pick(rng, if has_slow_links { &[60, 150, 300] } else { &[0, 2, 10] })),
            link_bits_per_second_min: if has_slow_links { 5_000_000 } else { 1_000_000_000 },
            congestion_percent: 0,
            sync_time_max: millis(pick(rng, if profile == Profile::SlowDisks { &[500, 3000] } else { &[2, 40] })),
            ends_with_restarts: rng.bool(),
            is_steady: false,
            first_format: None,
            fragile: rng.u8(1..=nodes),
            other_stores: BTreeMap::new(),
            starts_restored: false,
            migrates_early: rng.bool(),
            holds_format: seed % 5 == 3,
            has_external_state: seed.is_multiple_of(2),
            has_wrong_releases: seed.is_multiple_of(2),
            has_crowds: seed.is_multiple_of(15),
            has_encrypted_archive: false,
            store_faults: Vec::new(),
            faults: Vec::new(),
            workloads: Vec::new(),
        };
        match profile {
            Profile::SlowState => shape.for_bulk_writes(),
            Profile::Busy => shape.busy(seed, rng),
            Profile::Swaps => shape.for_swaps().with_workloads(rng),
            _ => shape.with_workloads(rng),
        }
    }

    /// Chooses the workloads, and everything that depends on them.
    fn with_workloads(self, rng: &mut Rng) -> Shape {
        let profile = self.profile;
        let is_steady = matches!(profile, Profile::SlowLinks | Profile::SlowDisks) && rng.u8(..3) == 0;
        let shape = if is_steady { self.steady() } else { self };
        let shape = Shape { workloads: workloads::choose(&shape, &mut rng.fork()), ..shape };
        let faults = faults::choose(&shape, rng);
        let may_upgrade = shape.workloads.contains(&Name::Collections);
        // Typed state machines write no commands below the format floor.
        let oldest = if shape.has_application() || shape.has_service() { 15 } else { 9 };
        let first_format = may_upgrade.then(|| pick(rng, &[None, Some(oldest), Some(oldest), Some(15)])).flatten();
        let starts_restored =
            profile == Profile::Usual && !shape.has_application() && !shape.has_service() && rng.u8(..8) == 0;
        let shape = Shape { first_format, faults, starts_restored, ..shape };
        let shape = Shape { other_stores: shape.choose_stores(rng), ..shape };
        let shape = if shape.has_archive() { shape.for_archive(rng) } else { shape };
        if profile == Profile::Usual && rng.bool() { shape.with_preemption(rng) } else { shape }
    }

    /// Chooses the object store's faults, and leaves time for several snapshots in one cluster's archive.
    fn for_archive(self, rng: &mut Rng) -> Shape {
        use StoreFault::*;
        let is_healthy = rng.u8(..3) == 0;
        let kinds = [
            Outage,
            LostResponse,
            LateRequest,
            StaleListing,
            Damage,
            Throttling,
            Refusal,
            TruncatedListing,
            ForeignNames,
            Cold,
            PartialDeletion,
        ];
        Shape {
            store_faults: kinds.into_iter().filter(|_| !is_healthy && rng.bool()).collect(),
            has_encrypted_archive: rng.u8(..4) == 0,
            duration: self.duration + Duration::from_secs(7),
            starts_restored: false,
            ..self
        }
    }

    /// Removes what a node that replaces wiped members cannot use, and clocks that would double its wait.
    fn for_swaps(self) -> Shape {
        let clock_percents = if self.has_mostly_right_clocks() { self.clock_percents } else { (95, 105) };
        // With users, a replacement needs TLS.
        Shape { has_discovery: false, has_users: false, clock_percents, ..self }
    }

    /// Adds short delays to threads and packets.
    fn with_preemption(self, rng: &mut Rng) -> Shape {
        let preemption_max = Some(millis(pick(rng, &[4, 8, 16])));
        Shape { preemption_max, congestion_percent: pick(rng, &[15, 25]), ..self }
    }

    /// Spends the seed on concurrent requests rather than on outages, restarts and further nodes.
    fn busy(self, seed: u64, rng: &mut Rng) -> Shape {
        let shape = Shape {
            duration: Duration::from_secs(2),
            think_time: millis(10),
            outage_max: millis(200),
            worker_threads: pick(rng, &[1, 2, 2]),
            held_gaps_percent: pick(rng, &[0, 0, 10]),
            hold_max: millis(50),
            ends_with_restarts: false,
            has_users: true,
            has_passwords: false,
            has_etcd: true,
            has_grpc_peers: false,
            has_small_limits: true,
            quota_bytes: None,
            log_entries_max: pick(rng, &[300, 10_000, 10_000]),
            // A state machine whose data is cached runs in the event loop, as it usually does.
            memory_bytes: pick(rng, &[1 << 20, 32 << 20, 32 << 20, 32 << 20]),
            link_delay_max: millis(pick(rng, &[0, 0, 2])),
            sync_time_max: millis(pick(rng, &[2, 2, 10])),
            workloads: workloads::deal(seed),
            ..self.with_preemption(rng)
        };
        Shape { faults: faults::choose(&shape, rng), ..shape }
    }

    /// Leaves most seeds with `file:` storage only, which is the default and has the most code.
    fn choose_stores(&self, rng: &mut Rng) -> BTreeMap<Host, Store> {
        if self.has_scarce_disks() || rng.u8(..3) > 0 {
            return BTreeMap::new();
        }
        let mut stores: BTreeMap<_, _> =
            (1..=self.nodes).filter(|_| rng.bool()).map(|host| (host, Store::MemoryState)).collect();
        // A format upgrade may kill a node during the bootstrap, and no operator replaces a ledger's members.
        if self.first_format.is_none() && !self.workloads.contains(&Name::Ledgers) && rng.bool() {
            stores.insert(self.fragile, Store::Memory);
        }
        stores
    }

    /// Removes everything that causes elections or snapshots without a fault.
    fn steady(self) -> Shape {
        let is_steady = true;
        let ends_with_restarts = false;
        let prefers_leader_without_redis = false;
        let quota_bytes = None;
        let log_entries_max = 100_000;
        let clock_percents = (100, 100);
        Shape {
            is_steady,
            held_gaps_percent: 0,
            heartbeat_interval: millis(100),
            // A leader whose write takes over 2 s steps down (C18).
            sync_time_max: self.sync_time_max.min(millis(500)),
            ends_with_restarts,
            prefers_leader_without_redis,
            quota_bytes,
            log_entries_max,
            clock_percents,
            wrong_clock: None,
            // Releasing the hold takes restarts.
            holds_format: false,
            ..self
        }
    }

    /// Selects buffers that bulk writes fill quickly, and removes all other bottlenecks.
    fn for_bulk_writes(self) -> Shape {
        let has_users = true;
        let has_small_limits = true;
        let without_redis = None;
        let memory_bytes = 1 << 20;
        // A node does not request throttling in its first 10 s.
        let duration = Duration::from_secs(10);
        let sync_time_max = millis(2);
        let link_delay_max = millis(2);
        Shape {
            has_users,
            has_small_limits,
            without_redis,
            memory_bytes,
            duration,
            sync_time_max,
            link_delay_max,
            ..self.steady()
        }
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        match self.profile {
            Profile::TinyDisks => 54 << 20,
            Profile::SlowState => 1 << 30,
            _ => 128 << 20,
        }
    }

    pub(crate) fn store(&self, host: Host) -> Store {
        self.other_stores.get(&host).copied().unwrap_or(Store::File)
    }

    pub(crate) fn replaces_wiped(&self) -> bool {
        self.profile == Profile::Swaps
    }

    pub(crate) fn may_replace_node(&self) -> bool {
        self.store(self.fragile) == Store::Memory
            || self.faults.iter().any(|fault| matches!(fault, Fault::Replace | Fault::FlipBit))
    }

    /// Returns whether each node's process also runs an application with embedded groups.
    pub(crate) fn has_application(&self) -> bool {
        self.workloads.iter().any(|name| IN_APPLICATION.contains(name))
    }

    pub(crate) fn has_ledgers(&self) -> bool {
        self.workloads.contains(&Name::Ledgers)
    }

    pub(crate) fn has_journal(&self) -> bool {
        self.workloads.contains(&Name::Journal)
    }

    pub(crate) fn has_notebook(&self) -> bool {
        self.workloads.contains(&Name::Deploys)
    }

    pub(crate) fn has_accounts(&self) -> bool {
        self.workloads.contains(&Name::Accounts)
    }

    pub(crate) fn has_service(&self) -> bool {
        self.workloads.iter().any(|name| IN_SERVICE.contains(name))
    }

    pub(crate) fn has_jobs(&self) -> bool {
        self.workloads.contains(&Name::Jobs)
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.workloads.contains(&Name::Archive)
    }

    pub(crate) fn damages_archive(&self) -> bool {
        self.store_faults.contains(&StoreFault::Damage)
    }

    /// Returns whether the archive's store deletes a batch of objects as a whole, or not at all.
    pub(crate) fn deletes_atomically(&self) -> bool {
        !self.store_faults.iter().any(|fault| matches!(fault, StoreFault::PartialDeletion | StoreFault::LateRequest))
    }

    pub(crate) fn has_scarce_disks(&self) -> bool {
        matches!(self.profile, Profile::FullDisks | Profile::TinyDisks)
    }

    /// Returns whether a write may be refused for lack of space.
    pub(crate) fn may_be_full(&self) -> bool {
        self.quota_bytes.is_some() || self.has_scarce_disks()
    }

    pub(crate) fn has_exact_clocks(&self) -> bool {
        self.has_mostly_right_clocks() && self.wrong_clock.is_none()
    }

    pub(crate) fn has_mostly_right_clocks(&self) -> bool {
        self.clock_percents == (100, 100)
    }
}
