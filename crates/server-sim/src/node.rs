//! A node's process. It starts and stops the library in the same order as `coracle serve`.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    sync::{Arc, OnceLock},
    thread,
};

use anyhow::Result;
use coracle::{Node, StopReason, StoreOptions};
use coracle_service::Server;
use tokio::{
    runtime,
    sync::{Notify, watch},
};

use crate::{
    addresses::Addresses,
    application, bucket,
    faults::Fault,
    os::{self, Host},
    service,
    shape::Shape,
};

const WORKER: &str = "runtime";
/// The data directory on each disk.
pub(crate) const DATA: &str = "data";

pub(crate) fn grpc_address(host: Host) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, host), 9590)
}

pub(crate) fn redis_address(host: Host) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, host), 9690)
}

/// The way in which a node with an empty disk becomes a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StartMode {
    #[default]
    Bootstrap,
    Join,
    /// It waits until an operator adds it.
    Standby,
    /// It has the same arguments as at the bootstrap, and replaces the member at its address.
    Successor,
    /// It has no peers, like the first node of a cluster that the others have joined.
    Alone,
}

/// The command line of one process.
pub(crate) struct Arguments {
    pub(crate) host: Host,
    pub(crate) shape: Shape,
    pub(crate) disk: PathBuf,
    pub(crate) mode: StartMode,
    pub(crate) addresses: Addresses,
    pub(crate) application_addresses: Addresses,
    pub(crate) service_addresses: Addresses,
    /// Whether the node has a runtime of its own, as in an application, instead of the server's.
    pub(crate) is_embedded: bool,
}

/// The shutdown signal and the status of a process.
#[derive(Default)]
pub(crate) struct Control {
    pub(crate) terminate: Notify,
    /// Set once the ports are open.
    pub(crate) is_serving: OnceLock<()>,
    pub(crate) exit: OnceLock<Result<(), String>>,
}

pub(crate) fn main(arguments: &Arguments, control: &Arc<Control>) {
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(arguments.shape.worker_threads)
        .thread_name(WORKER)
        .enable_all()
        .build();
    let served = runtime
        .as_ref()
        .map_err(ToString::to_string)
        .and_then(|runtime| runtime.block_on(run(arguments, control)).map_err(|error| format!("{error:#}")));
    control.exit.get_or_init(|| served);
}

/// Wakes an idle worker whenever another one is preempted, which may have been the one that polls sockets and timers.
fn relieve_workers(runtime: &runtime::Handle) {
    loop {
        os::wait_for_preemption_of(WORKER);
        runtime.spawn(async {});
    }
}

async fn run(arguments: &Arguments, control: &Control) -> Result<()> {
    if arguments.shape.worker_threads > 1 && arguments.shape.preemption_max.is_some() {
        let runtime = runtime::Handle::current();
        thread::spawn(move || os::without_preemption(|| relieve_workers(&runtime)));
    }
    let server = async {
        tokio::select! {
            result = serve(arguments, control) => result,
            result = Box::pin(service::run(arguments)), if arguments.shape.has_service() => result,
        }
    };
    if arguments.shape.has_application() { application::run_beside(arguments, server).await } else { server.await }
}

async fn serve(arguments: &Arguments, control: &Control) -> Result<()> {
    let Arguments { host, shape, .. } = arguments;
    let mut server = Server::builder().name(format!("n{host}")).insecure(true).connections_max(256);
    server = server.grpc(grpc_address(*host)).etcd(shape.has_etcd).client_memory(16 * shape.memory_bytes);
    if shape.without_redis != Some(*host) {
        server = server.redis(redis_address(*host));
    }
    let listeners = server.bind().await?;
    let node = tokio::select! {
        node = listeners.configure(builder(arguments)).build() => node?,
        () = control.terminate.notified() => return Ok(()),
    };
    let mut server = listeners.serve(&node).await?;
    control.is_serving.get_or_init(|| ());
    tokio::select! {
        () = control.terminate.notified() => {}
        _ = node.stopped() => {}
        error = server.failed() => return Err(error.into()),
    }
    server.drain().await;
    let reason = node.shutdown().await;
    server.shutdown().await;
    if reason == StopReason::Shutdown { Ok(()) } else { Err(reason.into()) }
}

fn builder(Arguments { host, shape, disk, mode, addresses, is_embedded, .. }: &Arguments) -> coracle::Builder {
    let Addresses { own, others } = addresses;
    let builder = own
        .iter()
        .fold(Node::builder(), coracle::Builder::address)
        .insecure_plaintext_peers(true)
        .replace_wiped(shape.replaces_wiped())
        // Procedures take a longer way if the leader has no Redis port.
        .leader_priority((shape.prefers_leader_without_redis && shape.without_redis == Some(*host)).into())
        .heartbeat_interval(shape.heartbeat_interval)
        .storage(shape.store(*host).url(&disk.join(DATA)))
        .store_options(StoreOptions::default().memory_budget(shape.memory_bytes))
        .options(|options| {
            options.replica.format_max = shape.first_format.unwrap_or(options.replica.format_max);
            options.replica.log_entries_max = shape.log_entries_max;
            options.replica.log_entries_kept =
                if shape.faults.contains(&Fault::Lag) { 0 } else { shape.log_entries_max / 2 };
            if shape.has_small_limits {
                options.replica.snapshot_chunk_bytes = 16 << 10;
            }
        });
    let builder = match mode {
        StartMode::Alone => builder,
        StartMode::Standby => builder.standby(),
        _ if shape.has_discovery => {
            let all: BTreeSet<&String> = own.iter().chain(others).collect();
            let found = all.into_iter().map(|address| address.parse().expect("a valid address")).collect();
            builder.cluster("coracle").discover(watch::channel(found).1, shape.nodes.into())
        }
        StartMode::Join => builder.join(others),
        StartMode::Bootstrap | StartMode::Successor => builder.peers(others),
    };
    let builder = if shape.has_archive() { builder.archive(bucket::KEY_VALUES.archive()) } else { builder };
    if *is_embedded { builder } else { builder.runtime(runtime::Handle::current()) }
}
