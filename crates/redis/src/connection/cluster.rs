//! `CLUSTER`. The nodes appear as a Redis Cluster with one shard, and never redirect a client.

use std::{net::SocketAddr, time::SystemTime};

use super::{
    modes::{SLOTS, slot},
    sentinel::no_majority,
};
use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    cpu,
    discovery::{Endpoint, View, node_id},
    error,
    node::Node,
    resp::Reply,
};

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("INFO", 2, "", "Return the state of the cluster."),
    ("KEYSLOT", 3, "<key>", "Return a key's hash slot."),
    ("LINKS", 2, "", "Return an empty list, because there is no cluster bus."),
    ("MYID", 2, "", "Return this node's ID."),
    ("MYSHARDID", 2, "", "Return the only shard's ID."),
    ("NODES", 2, "", "Describe each node in a line of text."),
    ("REPLICAS", 3, "<node-id>", "Describe the master's replicas in the same way."),
    ("SHARDS", 2, "", "Describe the only shard and its nodes."),
    ("SLAVES", 3, "<node-id>", "Same as REPLICAS."),
    ("SLOTS", 2, "", "Return the only slot range, its master and its live replicas."),
];

const UNSUPPORTED: &[&str] = &[
    "ADDSLOTS",
    "ADDSLOTSRANGE",
    "BUMPEPOCH",
    "COUNT-FAILURE-REPORTS",
    "COUNTKEYSINSLOT",
    "DELSLOTS",
    "DELSLOTSRANGE",
    "FAILOVER",
    "FLUSHSLOTS",
    "FORGET",
    "GETKEYSINSLOT",
    "MEET",
    "REPLICATE",
    "RESET",
    "SAVECONFIG",
    "SET-CONFIG-EPOCH",
    "SETSLOT",
];

pub(super) async fn cluster(node: &Node, local: Option<SocketAddr>, mut args: Arguments<'_>) -> Result<Reply, Reply> {
    let subcommand = subcommand::refuse(args, UNSUPPORTED).and_then(|()| subcommand::parse(&mut args, SUBCOMMANDS));
    // Redis checks a subcommand's name and arity first.
    if !matches!(subcommand, Err(Reply::Error(_))) {
        node.kind.check_has_cluster()?;
    }
    let subcommand = match subcommand? {
        "KEYSLOT" => {
            let key = args.word()?;
            cpu::spend(8 * key.len()).await;
            return Ok(Reply::count(slot(key)));
        }
        "LINKS" => return Ok(Reply::Array(Vec::new())),
        "MYSHARDID" => return Ok(Reply::copy(node.discovery.cluster_id())),
        subcommand => subcommand,
    };
    let view = node.discovery.view(local).await;
    let range = || vec![Reply::Integer(0), Reply::count(SLOTS - 1)];
    Ok(match (subcommand, &view.master) {
        ("INFO", _) => info(&view),
        ("MYID", _) => Reply::copy(node_id(view.own_id)),
        // Clients then ask another node, whereas some would accept an empty list.
        (_, None) => return Err(no_majority("CLUSTERDOWN")),
        ("SLOTS", Some(master)) => {
            let nodes = [master].into_iter().chain(view.replicas().filter(|replica| replica.is_up)).map(|it| {
                let id = Reply::copy(node_id(it.id));
                Reply::Array(vec![Reply::copy(&it.host), Reply::count(it.port), id, Reply::Map(Vec::new())])
            });
            Reply::Array(vec![Reply::Array(range().into_iter().chain(nodes).collect())])
        }
        ("SHARDS", Some(master)) => {
            let nodes = [master].into_iter().chain(view.replicas()).map(|it| shard_node(it, view.is_master(it)));
            Reply::Array(vec![Reply::map([("slots", Reply::Array(range())), ("nodes", Reply::Array(nodes.collect()))])])
        }
        ("NODES", Some(master)) => {
            Reply::Text(view.endpoints.iter().map(|it| line(it, master, view.epoch) + "\n").collect())
        }
        (_, Some(master)) => {
            let id = args.word()?;
            match view.endpoints.iter().find(|endpoint| *id == node_id(endpoint.id)) {
                None => return Err(Reply::error(format!("ERR Unknown node {}", error::shown(id)))),
                Some(it) if it.id != master.id => return Err(Reply::error("ERR The specified node is not a master")),
                Some(_) => Reply::Array(view.replicas().map(|it| Reply::copy(line(it, master, view.epoch))).collect()),
            }
        }
    })
}

fn info(view: &View) -> Reply {
    let (state, ok) = if view.master.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
    Reply::Text(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:1\r\ncluster_current_epoch:{epoch}\r\n\
         cluster_my_epoch:{epoch}\r\ncluster_stats_messages_sent:0\r\ncluster_stats_messages_received:0\r\n\
         total_cluster_links_buffer_limit_exceeded:0\r\n",
        SLOTS - ok,
        view.endpoints.len(),
        epoch = view.epoch,
    ))
}

fn shard_node(endpoint: &Endpoint, is_master: bool) -> Reply {
    Reply::map([
        ("id", Reply::copy(node_id(endpoint.id))),
        ("port", Reply::count(endpoint.port)),
        ("ip", Reply::copy(&endpoint.host)),
        ("endpoint", Reply::copy(&endpoint.host)),
        ("role", Reply::copy(if is_master { "master" } else { "replica" })),
        ("replication-offset", Reply::count(endpoint.applied_index)),
        ("health", Reply::copy(if endpoint.is_up { "online" } else { "fail" })),
    ])
}

/// Returns a node's line in `CLUSTER NODES`. There is no cluster bus, so its port is 0.
fn line(endpoint: &Endpoint, master: &Endpoint, epoch: u64) -> String {
    let Endpoint { id, host, port, is_self, is_up, silence, .. } = endpoint;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let pong = if *is_self { 0 } else { now.saturating_sub(*silence).as_millis() };
    let myself = if *is_self { "myself," } else { "" };
    let (failure, link) = if *is_up { ("", "connected") } else { (",fail", "disconnected") };
    let start = format!("{} {host}:{port}@0 {myself}", node_id(*id));
    if *id == master.id {
        format!("{start}master - 0 {pong} {epoch} {link} 0-{}", SLOTS - 1)
    } else {
        format!("{start}slave{failure} {} 0 {pong} {epoch} {link}", node_id(master.id))
    }
}
