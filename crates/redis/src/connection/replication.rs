//! `ROLE`, and the `Replication` and `Sentinel` sections of `INFO`. Offsets are Raft log indexes.

use std::net::SocketAddr;

use super::info::Text;
use crate::{
    discovery::{Endpoint, View, node_id},
    node::Node,
    options::PortKind,
    resp::Reply,
};

/// Returns the cluster, or `None` if the node is a master without replicas to its clients.
pub(super) async fn view(node: &Node, local: Option<SocketAddr>) -> Option<View> {
    if node.has_replicas { Some(node.discovery.recent_view(local).await) } else { None }
}

pub(super) async fn role(node: &Node, local: Option<SocketAddr>) -> Reply {
    if node.kind == PortKind::Sentinel {
        let masters = Reply::Array(vec![Reply::copy(&node.discovery.master_name)]);
        return Reply::Array(vec![Reply::copy("sentinel"), masters]);
    }
    let describe = |Endpoint { host, port, applied_index, .. }: &Endpoint| {
        Reply::Array([host, &port.to_string(), &applied_index.to_string()].map(Reply::copy).into())
    };
    Reply::Array(match view(node, local).await {
        None => vec![Reply::copy("master"), Reply::Integer(0), Reply::Array(Vec::new())],
        Some(view) if view.is_own_master => {
            let replicas = Reply::Array(connected_replicas(&view).map(describe).collect());
            vec![Reply::copy("master"), Reply::count(view.applied_index), replicas]
        }
        Some(view) => {
            let ((host, port), offset) = (master_address(&view), Reply::count(view.applied_index));
            let state = Reply::copy(if view.master.is_some() { "connected" } else { "connect" });
            vec![Reply::copy("slave"), Reply::copy(host), Reply::count(port), state, offset]
        }
    })
}

fn connected_replicas(view: &View) -> impl Iterator<Item = &Endpoint> {
    view.replicas().filter(|replica| view.is_own_master && replica.is_up)
}

/// Returns the master's host and port, or Sentinel's placeholders if there is none.
pub(super) fn master_address(view: &View) -> (&str, u16) {
    view.master.as_ref().map_or(("?", 0), |master| (&master.host, master.port))
}

pub(super) fn replication(node: &Node, text: &mut Text<'_>) {
    let (view, offset) = (text.view, text.view.map_or(0, |view| view.applied_index));
    text.has_replication = true;
    match view.filter(|view| !view.is_own_master) {
        None => text.field("role", "master"),
        Some(view) => {
            let ((host, port), master) = (master_address(view), view.master.as_ref());
            text.field("role", "slave");
            text.field("master_host", host);
            text.field("master_port", port);
            text.field("master_link_status", if master.is_some() { "up" } else { "down" });
            text.field("master_last_io_seconds_ago", master.map_or(-1, |it| it.silence.as_secs().cast_signed()));
            text.field("master_sync_in_progress", 0);
            text.field("slave_read_repl_offset", offset);
            text.field("slave_repl_offset", offset);
            text.field("slave_priority", 100);
            text.field("slave_read_only", 0);
            text.field("replica_announced", 1);
        }
    }
    let replicas: Vec<&Endpoint> = view.into_iter().flat_map(connected_replicas).collect();
    text.field("connected_slaves", replicas.len());
    for (number, Endpoint { host, port, applied_index, silence, .. }) in replicas.into_iter().enumerate() {
        let value = format!("ip={host},port={port},state=online,offset={applied_index},lag={}", silence.as_secs());
        text.field(format_args!("slave{number}"), value);
    }
    text.field("master_failover_state", "no-failover");
    text.field("master_replid", node.discovery.cluster_id());
    text.field("master_replid2", node_id(0));
    text.field("master_repl_offset", offset);
    text.field("second_repl_offset", -1);
    text.zeros("repl_backlog_active repl_backlog_size repl_backlog_first_byte_offset repl_backlog_histlen");
}

pub(super) fn sentinel(node: &Node, text: &mut Text<'_>) {
    let Some(view) = text.view else { return };
    text.field("sentinel_masters", 1);
    text.field("sentinel_tilt", 0);
    text.field("sentinel_tilt_since_seconds", -1);
    text.zeros("sentinel_running_scripts sentinel_scripts_queue_length sentinel_simulate_failure_flags");
    let (name, (host, port)) = (&node.discovery.master_name, master_address(view));
    let status = if view.master.is_some() { "ok" } else { "sdown" };
    let replicas = view.monitored_replicas().count();
    let sentinels = view.other_sentinels().count() + 1;
    let value = format!("name={name},status={status},address={host}:{port},slaves={replicas},sentinels={sentinels}");
    text.field("master0", value);
}
