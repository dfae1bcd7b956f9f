//! `CLUSTER`. The nodes appear as a Redis Cluster with one shard, and never redirect a client.

use std::net::SocketAddr;

use crc::{CRC_16_XMODEM, Crc};

use super::sentinel::{no_majority, node_id};
use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    cpu,
    discovery::{Discovery, Endpoint, View},
    resp::Reply,
};

const SLOTS: u16 = 16_384;

const SUBCOMMANDS: &[Subcommand] = &[
    ("INFO", 2, "", "Return the state of the cluster."),
    ("KEYSLOT", 3, "<key>", "Return a key's hash slot."),
    ("MYID", 2, "", "Return this node's ID."),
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
    "COUNTKEYSINSLOT",
    "DELSLOTS",
    "DELSLOTSRANGE",
    "FAILOVER",
    "FLUSHSLOTS",
    "FORGET",
    "GETKEYSINSLOT",
    "LINKS",
    "MEET",
    "REPLICATE",
    "RESET",
    "SAVECONFIG",
    "SETSLOT",
];

pub(super) async fn cluster(
    discovery: &Discovery,
    local: Option<SocketAddr>,
    mut args: Arguments<'_>,
) -> Result<Reply, Reply> {
    subcommand::refuse(args, UNSUPPORTED)?;
    let subcommand = subcommand::parse(&mut args, SUBCOMMANDS)?;
    if subcommand == "KEYSLOT" {
        let key = args.word()?;
        cpu::spend(8 * key.len()).await;
        return Ok(Reply::count(slot(key)));
    }
    let view = discovery.view(local).await;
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
        ("NODES", Some(master)) => Reply::Text(view.endpoints.iter().map(|it| line(it, master) + "\n").collect()),
        (_, Some(master)) if *args.word()? == node_id(master.id) => {
            Reply::Array(view.replicas().map(|replica| Reply::copy(line(replica, master))).collect())
        }
        _ => return Err(Reply::error("ERR The specified node is not a master")),
    })
}

/// Returns a key's hash slot. If the key contains a non-empty `{...}` hash tag, only the tag is hashed.
fn slot(key: &[u8]) -> u16 {
    const CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    let after = key.iter().position(|byte| *byte == b'{').map(|open| &key[open + 1..]);
    let tag = after.and_then(|after| Some(&after[..after.iter().position(|byte| *byte == b'}')?]));
    CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % SLOTS
}

fn info(view: &View) -> Reply {
    let (state, ok) = if view.master.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
    Reply::Text(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:1\r\ncluster_current_epoch:0\r\n\
         cluster_my_epoch:0\r\n",
        SLOTS - ok,
        view.endpoints.len(),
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

/// Returns a node's line in `CLUSTER NODES`. There is no cluster bus, so its port and its times are 0.
fn line(endpoint: &Endpoint, master: &Endpoint) -> String {
    let Endpoint { id, host, port, is_self, is_up, .. } = endpoint;
    let myself = if *is_self { "myself," } else { "" };
    let (failure, link) = if *is_up { ("", "connected") } else { (",fail", "disconnected") };
    let start = format!("{} {host}:{port}@0 {myself}", node_id(*id));
    if *id == master.id {
        format!("{start}master - 0 0 0 {link} 0-{}", SLOTS - 1)
    } else {
        format!("{start}slave{failure} {} 0 0 0 {link}", node_id(master.id))
    }
}
