//! The gRPC port between binding and serving.
//!
//! A restarting member holds new connections until it can serve them. Clients with several endpoints then use the
//! others, whereas a refusal would fail their requests: etcd's Go client, for one, never retries a write.

use std::{io, pin::pin, sync::Arc, time::Duration};

use coracle::{BootstrapControl, Node};
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    time::{Instant, sleep, timeout_at},
};

use super::Builder;
use crate::{
    admin::LocalNode,
    auth::{AccessControl, SigningKey},
    grpc::{self, ApiLimits},
    listener::{PortSecurity, ServingTask},
    typed::ServedMachine,
};

/// Interval for checking whether a starting node is waiting for other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which connections are held until the application begins starting its node.
const UNDECIDED_MAX: Duration = Duration::from_secs(1);
/// Maximum time to hold connections. By default, Kubernetes restarts a pod that fails liveness probes for 20 s.
const HOLD_MAX: Duration = Duration::from_secs(15);
/// Maximum time to hold them while there is no leader. In that case, operators need the node's status.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// Determines whether new connections are held or served.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Held, because a node may be about to start.
    Undecided,
    /// Held, because a node is starting.
    Holding,
    /// Served.
    Released,
}

pub(super) struct GrpcPort {
    not_ready: ServingTask,
    /// A second handle to the socket, so that clients queue up instead of being refused during the handover.
    listener: TcpListener,
    security: PortSecurity,
    pub(super) limits: ApiLimits,
    phase: Arc<Mutex<Phase>>,
    bound_at: Instant,
}

impl GrpcPort {
    pub(super) fn open(
        listener: TcpListener,
        builder: &Builder,
        connections_max: usize,
        control: &BootstrapControl,
    ) -> io::Result<GrpcPort> {
        let limits = ApiLimits { connections_max, serves_etcd: builder.serves_etcd, ..ApiLimits::default() };
        let listener = listener.into_std()?;
        let first = TcpListener::from_std(listener.try_clone()?)?;
        let listener = TcpListener::from_std(listener)?;
        let security = builder.security.clone();
        let message = builder.not_ready_message.clone();
        let control = control.clone();
        let phase = Arc::new(Mutex::new(Phase::Undecided));
        let bound_at = Instant::now();
        let shared_phase = Arc::clone(&phase);
        let not_ready = ServingTask::start(move |stop| async move {
            let mut stop = pin!(stop);
            tokio::select! {
                () = &mut stop => return,
                () = release(&shared_phase, bound_at, &control) => {}
            }
            grpc::reject_requests(first, &security, &message, control, limits, stop).await;
        });
        Ok(GrpcPort { not_ready, listener, security: builder.security.clone(), limits, phase, bound_at })
    }

    /// Holds new connections, because the node is about to start.
    pub(super) fn hold(&self) {
        let mut phase = self.phase.lock();
        if *phase == Phase::Undecided {
            *phase = Phase::Holding;
        }
    }

    #[cfg_attr(not(feature = "etcd"), expect(unused_variables, reason = "the key signs only etcd tokens"))]
    pub(super) async fn start(
        self,
        local: Arc<LocalNode>,
        access: AccessControl,
        key: SigningKey,
        typed: Option<Arc<ServedMachine>>,
    ) -> ServingTask {
        let GrpcPort { not_ready, listener, security, limits, phase, bound_at } = self;
        not_ready.stop().await;
        let is_holding = *phase.lock() == Phase::Holding;
        #[cfg(feature = "etcd")]
        let etcd = limits.serves_etcd.then(|| {
            let tickets = crate::auth::Tickets { access: access.clone(), local: Arc::clone(&local), key };
            Arc::new(grpc::etcd::EtcdApi::new(tickets, if security.has_tls() { "https" } else { "http" }))
        });
        ServingTask::start(move |stop| async move {
            let mut stop = pin!(stop);
            if is_holding {
                tokio::select! {
                    () = &mut stop => return,
                    _ = timeout_at(bound_at + HOLD_MAX, wait_until_caught_up(&local.node)) => {}
                }
            }
            grpc::serve(
                listener,
                &security,
                access,
                local,
                grpc::OptionalApis {
                    #[cfg(feature = "etcd")]
                    etcd,
                    typed,
                },
                limits,
                stop,
            )
            .await;
        })
    }
}

/// Releases held connections once it is clear that no member is restarting, or after a timeout.
async fn release(phase: &Mutex<Phase>, bound_at: Instant, control: &BootstrapControl) {
    loop {
        sleep(POLL_INTERVAL).await;
        let mut phase = phase.lock();
        let time_max = if *phase == Phase::Holding { HOLD_MAX } else { UNDECIDED_MAX };
        if bound_at.elapsed() >= time_max || control.is_waiting() {
            *phase = Phase::Released;
            return;
        }
    }
}

/// Waits until the node has caught up with a leader, unless it finds none.
async fn wait_until_caught_up(node: &Node) {
    if node.wait_for_leader(LEADER_WAIT).await.is_some() {
        // Requests get their own errors if this fails.
        let _ = node.read_barrier().await;
    }
}
