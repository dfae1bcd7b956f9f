//! `SENTINEL`. Every node acts as a sentinel that monitors its own cluster.

use std::net::SocketAddr;

use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    discovery::{Discovery, Endpoint, View},
    resp::Reply,
};

const SUBCOMMANDS: &[Subcommand] = &[
    ("CKQUORUM", 3, "<name>", "Check that this node can reach a majority."),
    ("GET-MASTER-ADDR-BY-NAME", 3, "<name>", "Return the host and port of the node that clients should use."),
    ("MASTER", 3, "<name>", "Describe that node."),
    ("MASTERS", 2, "", "Describe that node in a list."),
    ("MYID", 2, "", "Return this node's ID."),
    ("REPLICAS", 3, "<name>", "Describe all nodes except the master."),
    ("SENTINELS", 3, "<name>", "Describe all nodes except this one."),
    ("SLAVES", 3, "<name>", "Same as REPLICAS."),
];

pub(super) async fn sentinel(
    discovery: &Discovery,
    local: Option<SocketAddr>,
    mut args: Arguments<'_>,
) -> Result<Reply, Reply> {
    subcommand::refuse(args, &["CONFIG", "FAILOVER", "FLUSHCONFIG", "MONITOR", "REMOVE", "RESET", "SET"])?;
    let (subcommand, name) = (subcommand::parse(&mut args, SUBCOMMANDS)?, &discovery.master_name);
    // Strict, so that a client that points at the wrong cluster fails.
    if args.next().is_some_and(|given| given != name) {
        let error = Reply::error("ERR No such master with that name");
        return if subcommand == "GET-MASTER-ADDR-BY-NAME" { Ok(Reply::NullArray) } else { Err(error) };
    }
    let view = discovery.view(local).await;
    let others = view.endpoints.iter().filter(|endpoint| !endpoint.is_self);
    Ok(match (subcommand, &view.master) {
        ("MYID", _) => Reply::copy(node_id(view.own_id)),
        ("SENTINELS", _) => Reply::Array(others.map(|it| describe(it, node_id(it.id), "sentinel", &[])).collect()),
        ("REPLICAS" | "SLAVES", _) => Reply::Array(view.replicas().map(|it| describe_replica(&view, it)).collect()),
        ("GET-MASTER-ADDR-BY-NAME", None) => Reply::NullArray,
        ("GET-MASTER-ADDR-BY-NAME", Some(master)) => {
            Reply::Array(vec![Reply::copy(&master.host), Reply::copy(master.port.to_string())])
        }
        ("MASTERS", master) => Reply::Array(master.iter().map(|it| describe_master(&view, it, name)).collect()),
        ("MASTER", Some(master)) => describe_master(&view, master, name),
        ("MASTER", None) => return Err(no_majority("CLUSTERDOWN")),
        (_, None) => return Err(no_majority("NOQUORUM")),
        (_, Some(_)) => {
            let usable = view.endpoints.iter().filter(|endpoint| endpoint.is_up).count();
            let text = format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached");
            Reply::Status(text.into())
        }
    })
}

/// Formats a node ID as Redis does, in 40 hexadecimal digits.
pub(super) fn node_id(id: u64) -> String {
    format!("{id:040x}")
}

pub(super) fn no_majority(code: &str) -> Reply {
    Reply::error(format!("{code} this node cannot reach a majority of the cluster, or the master is shutting down"))
}

fn describe_master(view: &View, master: &Endpoint, name: &str) -> Reply {
    let fields = [
        ("role-reported", "master".to_owned()),
        ("num-slaves", view.replicas().count().to_string()),
        ("num-other-sentinels", view.endpoints.iter().filter(|it| !it.is_self).count().to_string()),
        ("quorum", view.quorum.to_string()),
    ];
    describe(master, name.to_owned(), "master", &fields)
}

fn describe_replica(view: &View, replica: &Endpoint) -> Reply {
    let (host, port) = view.master.as_ref().map_or(("?", 0), |master| (&master.host, master.port));
    let fields = [
        ("master-link-status", if replica.is_up && view.master.is_some() { "ok" } else { "err" }.to_owned()),
        ("master-host", host.to_owned()),
        ("master-port", port.to_string()),
        ("slave-repl-offset", replica.applied_index.to_string()),
    ];
    describe(replica, format!("{}:{}", replica.host, replica.port), "slave", &fields)
}

fn describe(endpoint: &Endpoint, name: String, role: &str, further: &[(&'static str, String)]) -> Reply {
    let fields = [
        ("name", name),
        ("ip", endpoint.host.clone()),
        ("port", endpoint.port.to_string()),
        ("runid", node_id(endpoint.id)),
        ("flags", if endpoint.is_up { role.to_owned() } else { format!("s_down,{role},disconnected") }),
    ];
    Reply::map(fields.iter().chain(further).map(|(name, value)| (*name, Reply::copy(value))))
}
