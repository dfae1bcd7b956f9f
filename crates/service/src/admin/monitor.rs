//! Node details that a server reports beyond the Raft status.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use coracle::{Metric, Metrics, Samples, client::pb, core::NodeId};
use coracle_listener::Budget;
use prost::Message;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    LocalNode, NodeControl, forward,
    notes::{self, Notes, unix_ms},
    quorum,
};

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Monitor {
    pub(super) notes: watch::Sender<Notes>,
    /// Start time of the last complete round that collected all members' notes. Locked during a round.
    pub(super) notes_collected: tokio::sync::Mutex<Option<Instant>>,
    pub(super) grpc_connections: ConnectionCount,
    pub(crate) redis_connections: ConnectionCount,
}

/// Counts a port's connections, each of which holds a clone.
#[derive(Clone, Default)]
pub(crate) struct ConnectionCount(Arc<()>);

/// The leader's response to a follower's notes.
#[derive(Message)]
pub(super) struct LeaderNotes {
    #[prost(message, required, tag = "1")]
    pub(super) notes: Notes,
    /// Followers up to version 0.1.3 derive their readiness from it.
    #[prost(uint64, tag = "2")]
    commit_index: u64,
}

impl LocalNode {
    /// Loads the notes, and spawns background tasks on `tasks` to exchange and save them, and to monitor the cluster.
    pub(crate) fn start_monitor(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        self.learn(self.node.data_dir().map(Notes::load).unwrap_or_default());
        if let Some(directory) = self.node.data_dir() {
            tasks.spawn(notes::keep_saved(self.monitor.notes.subscribe(), directory.to_owned()));
        }
        tasks.spawn(Arc::clone(self).exchange_notes());
        tasks.spawn(Arc::clone(self).keep_diagnosing());
        tasks.spawn(Arc::clone(self).limit_apply_lag());
        let local = Arc::clone(self);
        tasks.spawn(async move { quorum::follow(&local.node, &local.leader_status).await });
    }

    async fn exchange_notes(self: Arc<Self>) {
        while self.node.is_running() {
            if self.node.wait_for_leader(EXCHANGE_INTERVAL).await.is_none() {
                // A stopping node returns at once.
                sleep(EXCHANGE_INTERVAL / 100).await;
                continue;
            }
            let names = [(self.node.id().0, self.settings.name.clone())].into();
            let own = Notes { names, ..self.monitor.notes.borrow().clone() };
            if let Some(Ok(LeaderNotes { notes, .. })) = self.ask_leader(forward::NOTES, &own).await {
                self.learn(notes);
            }
            sleep(EXCHANGE_INTERVAL).await;
        }
    }

    pub(super) fn answer_notes(&self, notes: Notes) -> LeaderNotes {
        self.learn(notes);
        let commit_index = self.node.group().raft_status().commit_index.0;
        LeaderNotes { notes: self.monitor.notes.borrow().clone(), commit_index }
    }

    pub(super) fn learn(&self, other: Notes) {
        let status = self.node.group().raft_status();
        self.monitor.notes.send_if_modified(|notes| {
            let before = notes.clone();
            notes.merge(other, |id| status.membership.node(NodeId(id)).is_some());
            notes.names.insert(status.id.0, self.settings.name.clone());
            notes.set_newest_key(status.id.0, &self.settings.token_key);
            *notes != before
        });
    }

    /// Returns the earliest expiry among the peer and client certificates.
    pub(super) fn certificate_expiry(&self) -> Option<SystemTime> {
        let expiries = self.node.certificate_expiry().into_iter();
        #[cfg(feature = "tls")]
        let expiries =
            expiries.chain(self.settings.tls.iter().flat_map(|tls| tls.expiring(Duration::MAX)).map(|it| it.not_after));
        expiries.min()
    }

    /// Returns the budget that the node's clients share.
    pub(crate) fn budget(&self) -> &Budget {
        &self.settings.budget
    }

    /// Returns a member's name, once this node has learned it.
    #[cfg(feature = "etcd")]
    pub(crate) fn name_of(&self, member: NodeId) -> Option<String> {
        self.monitor.notes.borrow().names.get(&member.0).cloned()
    }

    pub(super) fn own_details(&self) -> pb::NodeDetails {
        let status = self.status();
        let data = self.node.data_size();
        let expiry = self.certificate_expiry();
        let Notes { mut names, last_backup_ms, .. } = self.monitor.notes.borrow().clone();
        let named = |it: &pb::Member| Some(pb::MemberName { node_id: it.node_id, name: names.remove(&it.node_id)? });
        pb::NodeDetails {
            name: self.settings.name.clone(),
            members: status.members.iter().filter_map(named).collect(),
            keys: data.and_then(|data| data.keys),
            leases: data.map(|data| data.leases),
            data_bytes: data.map(|data| data.bytes),
            quota_bytes: data.and_then(|data| data.quota),
            disk_size_bytes: Some(self.resources.latest().disk_size_bytes).filter(|bytes| *bytes > 0),
            is_disk_low: self.node.disk_usage().is_some_and(|disk| disk.is_low()),
            certificate_expiry_ms: expiry.map(unix_ms),
            last_backup_ms,
            not_ready: self.diagnosis().critical().map(|problem| problem.cause.clone()),
            log_start_ms: self.node.kv().replica().and_then(|replica| Some(replica.state().unix_start()?.0)),
        }
    }

    /// Returns the node, port and process metrics.
    pub(crate) fn metrics(&self) -> Metrics {
        let (Metrics(mut metrics), resources, details) = (self.node.metrics(), self.resources.latest(), self.details());
        for metric in &mut metrics {
            match (metric.name, &mut metric.samples) {
                ("coracle_info", Samples::Gauge(samples)) => {
                    samples.iter_mut().for_each(|(labels, _)| labels.push(("name", details.name.clone())));
                }
                // The node knows only its peer certificate.
                ("coracle_certificate_expiry_timestamp_seconds", Samples::Gauge(samples)) => {
                    *samples = Vec::from_iter(details.certificate_expiry_ms.map(|ms| (Vec::new(), (ms / 1000) as f64)));
                }
                _ => {}
            }
        }
        let last_backup = details.last_backup_ms.unwrap_or(0) / 1000;
        let gauges = [
            ("coracle_ready", "1 if the readiness check succeeds.", u64::from(details.not_ready.is_none())),
            ("coracle_last_backup_timestamp_seconds", "Unix time of the last backup, or 0.", last_backup),
            ("process_resident_memory_bytes", "Resident memory size in bytes.", resources.memory_bytes),
            ("coracle_client_memory_bytes", "Memory reserved for clients in bytes.", self.budget().bytes() as u64),
            (
                "coracle_client_memory_max_bytes",
                "Memory budget for clients in bytes.",
                self.budget().bytes_max() as u64,
            ),
            ("process_open_fds", "Number of open file descriptors.", resources.open_files),
            ("coracle_disk_used_bytes", "Data directory size in bytes.", resources.disk_used_bytes),
            ("coracle_disk_free_bytes", "Free space on the data volume in bytes.", resources.disk_free_bytes),
            ("coracle_disk_size_bytes", "Data volume size in bytes.", resources.disk_size_bytes),
        ];
        metrics.extend(gauges.map(|(name, help, value)| Metric::gauge(name, help, value as f64)));
        let connections = [("grpc", &self.monitor.grpc_connections), ("redis", &self.monitor.redis_connections)]
            .map(|(port, count)| (vec![("port", port.to_owned())], (Arc::strong_count(&count.0) - 1) as f64));
        let samples = Samples::Gauge(connections.into());
        metrics.push(Metric { name: "coracle_client_connections", help: "Open client connections.", samples });
        let help = "Total user and system CPU time in seconds.";
        metrics.push(Metric::counter("process_cpu_seconds_total", help, resources.cpu_seconds));
        metrics.extend(self.diagnosis_metrics());
        Metrics(metrics)
    }
}
