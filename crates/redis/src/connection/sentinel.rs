//! `SENTINEL`. Every node acts as a sentinel that monitors its own cluster.

use std::{net::SocketAddr, time::Duration};

use super::replication::master_address;
use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    discovery::{Endpoint, HANDOVER_TIMEOUT, SILENCE_MAX, View, node_id},
    node::Node,
    options::PortKind,
    resp::Reply,
};

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("CKQUORUM", 3, "<name>", "Check that this node can reach a majority."),
    ("GET-MASTER-ADDR-BY-NAME", 3, "<name>", "Return the host and port of the node that clients should use."),
    ("MASTER", 3, "<name>", "Describe that node."),
    ("MASTERS", 2, "", "Describe that node in a list."),
    ("MYID", 2, "", "Return this node's ID."),
    ("PENDING-SCRIPTS", 2, "", "Return an empty list."),
    ("REPLICAS", 3, "<name>", "Describe all nodes except the master."),
    ("SENTINELS", 3, "<name>", "Describe all nodes except this one."),
    ("SLAVES", 3, "<name>", "Same as REPLICAS."),
];

const UNSUPPORTED: &[&str] = &[
    "CONFIG",
    "DEBUG",
    "FAILOVER",
    "FLUSHCONFIG",
    "INFO-CACHE",
    "IS-MASTER-DOWN-BY-ADDR",
    "MONITOR",
    "REMOVE",
    "RESET",
    "SET",
    "SIMULATE-FAILURE",
];

pub(super) async fn sentinel(node: &Node, local: Option<SocketAddr>, mut args: Arguments<'_>) -> Result<Reply, Reply> {
    subcommand::refuse(args, UNSUPPORTED)?;
    let subcommand = subcommand::parse(&mut args, SUBCOMMANDS)?;
    let name = &node.discovery.master_name;
    // Strict, so that a client that points at the wrong cluster fails.
    if args.next().is_some_and(|given| given != name) {
        let error = Reply::error("ERR No such master with that name");
        return if subcommand == "GET-MASTER-ADDR-BY-NAME" { Ok(Reply::NullArray) } else { Err(error) };
    }
    let mut view = node.discovery.view(local).await;
    if node.kind == PortKind::Combined {
        // This client uses Redis ports as its sentinels.
        view.endpoints.iter_mut().for_each(|it| it.sentinel = Some((it.host.clone(), it.port)));
    }
    Ok(match (subcommand, &view.master) {
        ("MYID", _) => Reply::copy(node_id(view.own_id)),
        ("PENDING-SCRIPTS", _) => Reply::Array(Vec::new()),
        ("SENTINELS", _) => Reply::Array(view.other_sentinels().map(|it| describe_sentinel(&it)).collect()),
        ("REPLICAS" | "SLAVES", _) => {
            Reply::Array(view.monitored_replicas().map(|it| describe_replica(&view, it)).collect())
        }
        ("GET-MASTER-ADDR-BY-NAME", None) => Reply::NullArray,
        ("GET-MASTER-ADDR-BY-NAME", Some(master)) => {
            Reply::Array(vec![Reply::copy(&master.host), Reply::copy(master.port.to_string())])
        }
        ("MASTERS", master) => Reply::Array(master.iter().map(|it| describe_master(&view, it, name)).collect()),
        ("MASTER", Some(master)) => describe_master(&view, master, name),
        ("MASTER", None) => return Err(no_majority("CLUSTERDOWN")),
        (_, None) => return Err(no_majority("NOQUORUM")),
        (_, Some(_)) => {
            let usable = 1 + view.other_sentinels().filter(|sentinel| sentinel.is_up).count();
            let text = format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached");
            Reply::Status(text.into())
        }
    })
}

pub(super) fn no_majority(code: &str) -> Reply {
    Reply::error(format!("{code} this node cannot reach a majority of the cluster, or the master is shutting down"))
}

type Field = (&'static str, String);

fn describe_master(view: &View, master: &Endpoint, name: &str) -> Reply {
    let replicas = view.monitored_replicas().count().to_string();
    let fields = [
        ("config-epoch", view.epoch.to_string()),
        ("num-slaves", replicas.clone()),
        ("num-other-sentinels", view.other_sentinels().count().to_string()),
        ("quorum", view.quorum.to_string()),
        ("failover-timeout", millis(HANDOVER_TIMEOUT)),
        ("parallel-syncs", replicas),
    ];
    describe(master, name.to_owned(), "master", report(view, master, "master").chain(fields))
}

fn describe_replica(view: &View, replica: &Endpoint) -> Reply {
    let ((host, port), is_linked) = (master_address(view), replica.is_up && view.master.is_some());
    let fields = [
        ("master-link-down-time", millis(if is_linked { Duration::ZERO } else { replica.silence })),
        ("master-link-status", if is_linked { "ok" } else { "err" }.to_owned()),
        ("master-host", host.to_owned()),
        ("master-port", port.to_string()),
        ("slave-priority", "100".to_owned()),
        ("slave-repl-offset", replica.applied_index.to_string()),
        ("replica-announced", "1".to_owned()),
    ];
    let name = format!("{}:{}", replica.host, replica.port);
    describe(replica, name, "slave", report(view, replica, "slave").chain(fields))
}

fn describe_sentinel(sentinel: &Endpoint) -> Reply {
    let fields = [
        ("last-hello-message", millis(sentinel.silence)),
        ("voted-leader", "?".to_owned()),
        ("voted-leader-epoch", "0".to_owned()),
    ];
    describe(sentinel, node_id(sentinel.id), "sentinel", fields)
}

/// Returns the fields that Sentinel derives from a server's `INFO`.
fn report(view: &View, endpoint: &Endpoint, role: &str) -> impl Iterator<Item = Field> + use<> {
    let refreshed = millis(endpoint.silence);
    let since = millis(view.master_age);
    [("info-refresh", refreshed), ("role-reported", role.to_owned()), ("role-reported-time", since)].into_iter()
}

/// Describes a node. Surveys take the place of Sentinel's pings.
fn describe(endpoint: &Endpoint, name: String, role: &str, further: impl IntoIterator<Item = Field>) -> Reply {
    let silence = millis(endpoint.silence);
    let fields = [
        ("name", name),
        ("ip", endpoint.host.clone()),
        ("port", endpoint.port.to_string()),
        ("runid", node_id(endpoint.id)),
        ("flags", if endpoint.is_up { role.to_owned() } else { format!("s_down,{role},disconnected") }),
        ("link-pending-commands", "0".to_owned()),
        ("link-refcount", "1".to_owned()),
        ("last-ping-sent", if endpoint.is_up { "0".to_owned() } else { silence.clone() }),
        ("last-ok-ping-reply", silence.clone()),
        ("last-ping-reply", silence.clone()),
    ];
    // rueidis recognizes a failed replica only by this field.
    let down = (!endpoint.is_up).then_some(("s-down-time", silence));
    let fields = fields.into_iter().chain(down).chain([("down-after-milliseconds", millis(SILENCE_MAX))]);
    Reply::map(fields.chain(further).map(|(name, value)| (name, Reply::copy(value))))
}

fn millis(duration: Duration) -> String {
    duration.as_millis().to_string()
}
