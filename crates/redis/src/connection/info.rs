//! `INFO`.

use std::sync::atomic::Ordering;

use super::server::REDIS_VERSION;
use crate::{command::Arguments, data::keys::DATABASES, node::Node, resp::Reply};

pub(super) fn info(node: &Node, args: Arguments<'_>) -> Reply {
    let is_named = |name: &str| args.peek().iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let is_all = args.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let keyspace = (0..DATABASES).filter_map(|database| {
        let count = node.procedures.state()?.key_count(database).filter(|count| count.keys > 0)?;
        Some(format!("db{database}:keys={},expires={},avg_ttl=0\r\n", count.keys, count.expiring))
    });
    let raft = (node.options.status)().fields.into_iter().map(|(name, value)| {
        format!(
            "{}:{value}\r\n",
            if name == "role" && args.len() != 1 || name == "role" && is_all { "raft_role" } else { name }
        )
    });
    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nprocess_id:{}\r\nuptime_in_seconds:{}\r\n",
                std::process::id(),
                node.started.elapsed().as_secs()
            ),
        ),
        (
            "Clients",
            format!(
                "connected_clients:{}\r\nblocked_clients:{}\r\n",
                node.slots.connections(),
                node.procedures.blocked_clients()
            ),
        ),
        ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n".to_owned()),
        ("Persistence", "loading:0\r\naof_enabled:1\r\n".to_owned()),
        ("Stats", format!("total_commands_processed:{}\r\n", node.requests_total.load(Ordering::Relaxed))),
        ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
        ("Keyspace", keyspace.collect()),
        ("Raft", raft.collect()),
    ];
    let wanted = sections.into_iter().filter(|(name, _)| is_all || is_named(name));
    Reply::Text(wanted.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect::<Vec<_>>().join("\r\n"))
}
