//! Connects the product's probes to a seed: counts them, holds threads in gaps, and injects a bug.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    thread::sleep,
    time::Duration,
};

use coracle_level::machine::internal::probes as level;
use coracle_redis::internal::probes as redis;
use coracle_replica::internal::probes as replica;
use coracle_storage::internal::simulator::{self, Bug, Gap, Mark, Probe, Recheck, Simulator};
use coracle_storage_redb::internal::probes as redb;
use fastrand::Rng;
use parking_lot::Mutex;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

use crate::{
    os::{self, Host},
    shape::{Shape, millis, up_to},
    trace::{count, note},
    workloads::Pace,
};

/// Precedes a probe's name in the trace, where a seed reaches it for the first time.
pub(crate) const REACHED: &str = " PROBE ";

/// Rare gaps in which only a merge or a compaction can interfere, so every seed with holds widens them.
const MERGE_GAPS: [Gap; 3] = [redb::VALUES_READ_FOR_MOVE, redb::REWRITE_STEP, replica::LOG_READ_REQUESTED];
const MERGE_WAIT: Duration = Duration::from_secs(3);
/// Gaps in reads that an installed snapshot can overtake.
const READ_GAPS: [Gap; 3] = [level::LONG_READ_STEP, level::SNAPSHOT_PIECE, redis::ROW_READ];
const INSTALLED: [Mark; 2] = [replica::SNAPSHOT_FILE_INSTALLED, replica::SNAPSHOT_ROWS_INSTALLED];

/// Returns the probes of all crates.
pub(crate) fn all() -> impl Iterator<Item = Probe> {
    let crates = [
        coracle_storage_file::internal::probes::ALL,
        coracle_storage_redb::internal::probes::ALL,
        coracle_replica::internal::probes::ALL,
        coracle_node::internal::probes::ALL,
        coracle_tables::internal::probes::ALL,
        coracle_kv::internal::probes::ALL,
        coracle_level::internal::probes::ALL,
        coracle_level::machine::internal::probes::ALL,
        coracle_typed::internal::probes::ALL,
        coracle::internal::probes::ALL,
        coracle_archive::internal::probes::ALL,
        coracle_listener::internal::probes::ALL,
        coracle_redis::internal::probes::ALL,
        coracle_etcd::internal::probes::ALL,
        coracle_service::internal::probes::ALL,
    ];
    crates.into_iter().flatten().copied()
}

/// Returns a probe's name, such as `redis::SCAN_UNCHECKED`.
pub(crate) fn name(probe: Probe) -> &'static str {
    let (Probe::Gap(Gap(name)) | Probe::Mark(Mark(name)) | Probe::Recheck(Recheck(name)) | Probe::Bug(Bug(name))) =
        probe;
    name.strip_prefix("coracle-").unwrap_or(name)
}

pub(crate) fn kind(probe: Probe) -> &'static str {
    match probe {
        Probe::Gap(_) => "gap",
        Probe::Mark(_) => "mark",
        Probe::Recheck(_) => "recheck",
        Probe::Bug(_) => "bug",
    }
}

pub(crate) struct Probes {
    /// The deliberate bug, or the recheck that is switched off.
    injected: Option<Probe>,
    shape: Shape,
    /// Set while the workloads run. No thread is held before.
    pace: OnceLock<Arc<Pace>>,
    holds: Mutex<Holds>,
    /// The number of times that each probe has been reached.
    reached: Mutex<BTreeMap<&'static str, u64>>,
}

struct Holds {
    rng: Rng,
    /// The gaps that this seed widens, and the time from which each may hold a thread again.
    next: BTreeMap<&'static str, Duration>,
    /// The node whose reads wait until it has installed a snapshot, and the time at which they continue anyway.
    held_reads: Option<(Host, Duration)>,
}

impl Probes {
    pub(crate) fn install(shape: &Shape, injected: Option<Probe>, mut rng: Rng) -> &'static Probes {
        let percent = shape.held_gaps_percent;
        let is_held = |gap: &Gap| rng.u8(..100) < percent || percent > 0 && MERGE_GAPS.contains(gap);
        let gaps = all().filter_map(|probe| if let Probe::Gap(gap) = probe { Some(gap) } else { None });
        let next = gaps.filter(is_held).map(|Gap(name)| (name, Duration::ZERO)).collect();
        let holds = Mutex::new(Holds { rng, next, held_reads: None });
        let probes = Probes { injected, shape: shape.clone(), pace: OnceLock::new(), holds, reached: Mutex::default() };
        let probes = Box::leak(Box::new(probes));
        simulator::install(probes);
        probes
    }

    /// Holds threads from now until the workloads end.
    pub(crate) fn hold_during(&self, pace: Arc<Pace>) {
        self.pace.get_or_init(|| pace);
    }

    /// Holds a node's reads midway until it has installed a snapshot, but not beyond `until`.
    pub(crate) fn hold_reads(&self, host: Host, until: Duration) {
        self.holds.lock().held_reads = Some((host, until));
    }

    /// Returns the number of times that any node has reached a gap.
    pub(crate) fn times_at(&self, gap: Gap) -> u64 {
        self.times_reached(Probe::Gap(gap))
    }

    /// Returns the number of times that any node has reached a probe.
    pub(crate) fn times_reached(&self, probe: Probe) -> u64 {
        self.reached.lock().get(name(probe)).copied().unwrap_or(0)
    }

    fn record(&self, probe: Probe) {
        let times = *self.reached.lock().entry(name(probe)).and_modify(|times| *times += 1).or_insert(1);
        if times == 1 {
            note(format_args!("{REACHED}{}", name(probe)));
        }
    }

    fn are_reads_held(&self) -> bool {
        self.holds.lock().held_reads.is_some_and(|(host, until)| host == os::host() && os::now() < until)
    }

    /// Returns the time for which to hold a thread that has reached `gap`. A pause after each hold keeps a gap on a hot
    /// path from taking the whole seed, while a rare gap is held almost every time. The fewer gaps a seed widens, the
    /// more often it holds each.
    fn draw_hold(&self, gap: Gap) -> Option<Duration> {
        let Holds { rng, next, .. } = &mut *self.holds.lock();
        let next = next.get_mut(gap.0).filter(|next| **next <= os::now())?;
        if MERGE_GAPS.contains(&gap) {
            return Some(MERGE_WAIT.mul_f64(rng.f64()));
        }
        let hold = millis(5) + self.shape.link_delay_max * 4 + up_to(rng, self.shape.hold_max);
        *next = os::now() + hold + up_to(rng, self.shape.duration * self.shape.held_gaps_percent.into() / 50);
        Some(hold)
    }

    fn widen(&self, gap: Gap) {
        let Some(pace) = self.pace.get().filter(|pace| os::now() < pace.end) else { return };
        if READ_GAPS.contains(&gap) && self.are_reads_held() {
            note(format_args!("hold at {} until a snapshot is installed", name(Probe::Gap(gap))));
            return block(|| {
                while self.are_reads_held() {
                    sleep(millis(50));
                }
            });
        }
        let Some(hold) = self.draw_hold(gap) else { return };
        note(format_args!("hold at {} for {hold:.3?}", name(Probe::Gap(gap))));
        count("threads held in a gap");
        pace.burst();
        block(|| sleep(hold));
    }
}

thread_local! {
    static HAS_LEFT_WORKER: Cell<bool> = const { Cell::new(false) };
}

fn block(wait: impl FnOnce()) {
    // A blocked worker would also stall the tasks and the I/O that are meant to overtake it.
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        block_in_place(wait);
        HAS_LEFT_WORKER.set(true);
    } else {
        wait();
    }
}

/// Returns whether a hold has handed this thread's worker to another thread. The runtime can then shut down under the
/// held task, whose timers panic. In production, a shutdown waits for running tasks.
pub(crate) fn has_left_worker() -> bool {
    HAS_LEFT_WORKER.get()
}

impl Simulator for Probes {
    fn reach(&self, probe: Probe) -> bool {
        if let Probe::Gap(_) = probe {
            os::may_preempt_in_gap();
        }
        // A bug's switch would otherwise add a site for preemption exactly where the bug needs one.
        os::without_preemption(|| {
            if !matches!(probe, Probe::Bug(_)) {
                self.record(probe);
            }
            match probe {
                Probe::Gap(gap) => self.widen(gap),
                Probe::Mark(mark) if INSTALLED.contains(&mark) && self.are_reads_held() => {
                    self.holds.lock().held_reads = None;
                }
                _ => {}
            }
            self.injected == Some(probe)
        })
    }

    fn has_small_limits(&self) -> bool {
        self.shape.has_small_limits
    }
}
