//! One seed: starts a cluster, runs the workloads under faults, lets it recover, and checks everything.

use std::{
    path::PathBuf,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use coracle_archive::Keys;
use coracle_storage::internal::simulator::Probe;
use fastrand::Rng;
use tokio::{runtime, sync::mpsc};

use crate::{
    application, bucket, bulk_writes,
    clients::{ADMIN, APPLICATION, Clients, READER, STRANGER, eventually},
    cluster::Cluster,
    diagnosis, efficiency,
    faults::Faults,
    mistakes,
    network::Network,
    node::grpc_address,
    os,
    probes::Probes,
    shape::{Profile, Shape},
    swaps,
    trace::{self, note, violation},
    wall_clocks,
    workloads::{self, Client, Name, Pace, collections, restores},
};

/// Virtual time after which a seed counts as stuck.
const TIME_MAX: Duration = Duration::from_secs(1000);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(300);
/// The client memory that the request for it takes. Any stream, and any Redis connection, takes more.
const REQUEST_BYTES_MAX: u64 = 5 << 10;

pub(crate) fn run(seed: u64, profile: Profile, bug: Option<Probe>, folder: PathBuf) -> Result<ExitCode> {
    let mut rng = Rng::with_seed(seed);
    let shape = Shape::new(&mut rng, profile);
    let (dials, dialed) = mpsc::unbounded_channel();
    let probes = Probes::install(&shape, bug, rng.fork());
    os::boot(rng.fork(), dials);
    trace::start();
    note(format_args!("seed {seed}, bug {bug:?}: {shape:?}"));
    wall_clocks::set_up(&shape, &mut Rng::with_seed(seed));
    let network = Arc::new(Network::new(shape.clone(), rng.fork()));
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.spawn(network.clone().run(dialed));
    let clients = Clients { runtime: runtime.handle().clone(), network, shape };
    let scenario = move || or_violation(scenario(clients, probes, folder, rng));
    thread::Builder::new().stack_size(8 << 20).spawn(scenario)?;
    sleep(TIME_MAX);
    violation("the seed timed out")
}

fn scenario(clients: Clients, probes: &Probes, folder: PathBuf, mut rng: Rng) -> Result<()> {
    let Clients { network, shape, .. } = clients.clone();
    if shape.has_encrypted_archive {
        let keys = Keys::create(tempfile::tempdir()?.path().join("key"))?;
        bucket::KEYS.get_or_init(|| keys);
    }
    let mut cluster = Cluster::start(shape.clone(), folder, clients.clone(), rng.fork())?;
    if shape.workloads.contains(&Name::Collections) {
        collections::fill(&clients);
        cluster.upgrade()?;
    }
    set_up(&clients);
    if shape.starts_restored {
        restores::restore(&mut cluster, &clients)?;
    }
    let workloads = shape.workloads.iter().map(|name| workloads::set_up(*name, &clients, &mut rng));
    let workloads = workloads.collect::<Result<Vec<_>>>()?;
    let first_term = shape.is_steady.then(|| efficiency::term(&clients));
    let pace = Arc::new(Pace::until(os::now() + shape.duration));
    probes.hold_during(pace.clone());
    if let Some(hold_max) = shape.preemption_max {
        os::preempt_until(pace.end, hold_max);
    }
    let mut faults = Faults {
        cluster: &mut cluster,
        network: network.clone(),
        clients: clients.clone(),
        pace: pace.clone(),
        probes,
        rng: rng.fork(),
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (name, workload) in shape.workloads.iter().zip(&workloads) {
            for number in 0..workload.clients() {
                let mut client = Client::new(clients.clone(), number, rng.fork(), pace.clone());
                threads.push(scope.spawn(move || trace::in_workload(*name, || workload.run(&mut client))));
            }
        }
        if shape.is_steady {
            threads.push(scope.spawn(|| diagnosis::expect_no_problem_until(&clients, pace.end)));
        }
        if shape.replaces_wiped() {
            threads.push(scope.spawn(|| swaps::watch(&clients, || os::now() >= pace.end)));
        }
        or_violation(faults.inject_until(pace.end));
        note("the faults are over");
        while !threads.iter().all(|thread| thread.is_finished()) {
            or_violation(faults.cluster.supervise());
            sleep(SUPERVISION_INTERVAL);
        }
    });
    faults.cluster.wait_until_serving();
    restart_before_checks(&mut faults)?;
    if shape.replaces_wiped() {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| swaps::watch(&clients, || is_over.load(Ordering::Relaxed)));
            or_violation(swaps::swap_all(&mut cluster, &network, &clients, probes, &mut rng));
            is_over.store(true, Ordering::Relaxed);
        });
    }
    supervised(&mut cluster, || {
        let mut client = Client::new(clients.clone(), 0, rng.fork(), pace);
        for (name, workload) in shape.workloads.iter().zip(&workloads) {
            trace::in_workload(*name, || workload.check(&mut client));
        }
        if let Some(first_term) = first_term {
            or_violation(efficiency::check(&clients, &network, first_term, &mut rng));
        }
        if shape.profile == Profile::SlowState {
            or_violation(bulk_writes::check(&clients, &mut rng));
        }
        check_replicas(&clients);
        drop((client, workloads));
        check_memory(&clients);
    });
    supervised(&mut cluster, || diagnosis::expect_recovery(&clients));
    // Busy seeds are meant to be short, and swaps take long enough.
    if rng.u8(..if matches!(shape.profile, Profile::Busy | Profile::Swaps) { 8 } else { 2 }) == 0 {
        diagnosis::check_long_failure(&mut cluster, &network, &clients, &mut rng)?;
        // Nodes report some faults for minutes, and a steady seed has now had one too.
        let clients = Clients { shape: Shape { is_steady: false, ..shape.clone() }, ..clients.clone() };
        supervised(&mut cluster, || {
            diagnosis::expect_recovery(&clients);
            check_replicas(&clients);
        });
    }
    if shape.workloads.contains(&Name::Expiry) && !shape.may_be_full() {
        wall_clocks::check_outage(&mut cluster, &clients, probes, &mut rng)?;
    }
    mistakes::make_one(&mut cluster, &network, &clients, &mut rng)?;
    supervised(&mut cluster, || check_replicas(&clients));
    if shape.workloads.contains(&Name::Restores) {
        restores::restore(&mut cluster, &clients)?;
        supervised(&mut cluster, || check_replicas(&clients));
        if shape.has_archive() {
            supervised(&mut cluster, || workloads::archive::check_restored(&clients));
        }
    }
    trace::finish(0)
}

/// Restarts all nodes if the seed asks for that, or to release a format hold, for which new typed versions wait.
fn restart_before_checks(faults: &mut Faults<'_>) -> Result<()> {
    let shape = &faults.clients.shape;
    let releases_hold = shape.holds_format && (shape.has_journal() || shape.has_notebook());
    application::IS_HOLD_RELEASED.store(releases_hold, Ordering::Relaxed);
    if shape.ends_with_restarts || releases_hold { faults.restart_all() } else { Ok(()) }
}

/// Runs `checks` while nodes are restarted, because damage may still be found, and end a node.
fn supervised(cluster: &mut Cluster, checks: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                or_violation(cluster.supervise());
                sleep(SUPERVISION_INTERVAL);
            }
        });
        checks();
        is_done.store(true, Ordering::Relaxed);
    });
}

/// Ends the seed after an error, without waiting for other threads.
fn or_violation(result: Result<()>) {
    result.unwrap_or_else(|error| violation(format_args!("{error:#}")));
}

/// Adds the users and the quota, and waits until every node has applied them.
fn set_up(clients: &Clients) {
    let users = [(ADMIN, "admin", ""), (APPLICATION, "write", ""), (READER, "read", ""), (STRANGER, "write", "other/")];
    for (user, right, prefix) in users.into_iter().filter(|_| clients.shape.has_users) {
        eventually("a user is added", || clients.set_user(user, (right, prefix), user.secret()));
    }
    let quota = clients.shape.quota_bytes;
    eventually("the quota is set", || Ok(clients.block_on(clients.native(ADMIN, None).set_quota(quota))?));
    check_replicas(clients);
}

fn check_replicas(clients: &Clients) {
    eventually("all replicas are compared", || {
        let comparison = clients.block_on(clients.native(ADMIN, None).verify(false))?;
        match &*comparison.verdict {
            "agreed" if comparison.replicas.len() == usize::from(clients.shape.nodes) => Ok(()),
            "agreed" | "incomplete" => bail!("{comparison:?}"),
            _ => violation(format_args!("the replicas differ: {comparison:?}")),
        }
    });
    let check = || Ok(clients.block_on(coracle_redis::check::check(&clients.level(ADMIN, None)))?);
    let damaged = eventually("the collections are checked", check).damaged;
    if !damaged.is_empty() {
        violation(format_args!("collections are damaged: {damaged:?}"));
    }
}

/// Checks that clients who have left hold no memory (C34).
fn check_memory(clients: &Clients) {
    for host in 1..=clients.shape.nodes {
        let admin = clients.native(ADMIN, Some(host));
        let endpoint = grpc_address(host).to_string();
        eventually("all client memory is released", || {
            let usage = clients.block_on(admin.heaviest_clients(&endpoint))?;
            ensure!(usage.memory_bytes <= REQUEST_BYTES_MAX, "n{host} reports {usage:?}");
            Ok(())
        });
    }
}
