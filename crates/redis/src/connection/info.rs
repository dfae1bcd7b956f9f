//! `INFO`. Fields for which Coracle has no meaningful value are omitted.

use std::{
    fmt::{Display, Write},
    sync::atomic::Ordering,
    time::SystemTime,
};

use coracle_kv::KeyRange;

use crate::{
    command::{self, Arguments},
    cpu,
    data::keys::{self, DATABASES},
    node::Node,
    resp::{self, Reply},
};

/// A section's name, and the function that writes its fields.
type Section = (&'static str, fn(&Node, &mut Text));

const SECTIONS: [Section; 13] = [
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", replication),
    ("CPU", processor),
    ("Modules", |_, _| {}),
    ("Commandstats", commands),
    ("Errorstats", errors),
    // Older cluster clients refuse a server with 0, and standalone clients ignore the field.
    ("Cluster", |_, text| text.field("cluster_enabled", 1)),
    ("Keyspace", keyspace),
    ("Raft", raft),
];

#[derive(Default)]
struct Text {
    text: String,
    /// Whether `role` has its Redis meaning in this reply.
    has_replication: bool,
}

impl Text {
    fn field(&mut self, name: impl Display, value: impl Display) {
        cpu::charge(cpu::ITEM);
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{name}:{value}\r\n");
    }

    /// Adds a size in bytes, and its human-readable form.
    fn size(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        let unit = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(bits, _)| bytes >> bits > 0);
        let scaled = unit.map(|(bits, unit)| format!("{:.2}{unit}", bytes as f64 / (1_u64 << bits) as f64));
        self.field(format_args!("{name}_human"), scaled.unwrap_or_else(|| format!("{bytes}B")));
    }
}

pub(super) fn info(node: &Node, args: Arguments<'_>) -> Reply {
    let is_named = |name: &str| args.peek().iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let (is_all, is_default) = (is_named("all") || is_named("everything"), args.is_empty() || is_named("default"));
    let mut text = Text::default();
    for (name, write) in SECTIONS {
        if is_all || is_default && name != "Commandstats" || is_named(name) {
            let gap = if text.text.is_empty() { "" } else { "\r\n" };
            text.text.push_str(&format!("{gap}# {name}\r\n"));
            write(node, &mut text);
        }
    }
    Reply::Text(text.text)
}

fn server(node: &Node, text: &mut Text) {
    let uptime = node.started.elapsed().as_secs();
    text.field("redis_version", resp::REDIS_VERSION);
    text.field("redis_mode", "standalone");
    text.field("server_name", "coracle");
    text.field("coracle_version", env!("CARGO_PKG_VERSION"));
    text.field("os", format_args!("{} {}", std::env::consts::OS, std::env::consts::ARCH));
    text.field("arch_bits", usize::BITS);
    text.field("process_id", std::process::id());
    text.field("run_id", &node.run_id);
    text.field("tcp_port", node.port);
    text.field("server_time_usec", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros());
    text.field("uptime_in_seconds", uptime);
    text.field("uptime_in_days", uptime / 86_400);
}

fn clients(node: &Node, text: &mut Text) {
    text.field("connected_clients", node.clients.len());
    text.field("maxclients", node.options.connections_max);
    text.field("blocked_clients", node.procedures.blocked_clients());
    text.field("tracking_clients", 0);
}

fn memory(node: &Node, text: &mut Text) {
    let bytes = (node.resources)().memory_bytes;
    text.size("used_memory", bytes);
    text.size("used_memory_rss", bytes);
    text.size("used_memory_peak", node.stats.memory_peak(bytes));
    text.size("maxmemory", 0);
    text.field("maxmemory_policy", "noeviction");
    // The ratio of `used_memory_rss` to `used_memory`.
    text.field("mem_fragmentation_ratio", "1.00");
    text.field("mem_clients_normal", node.buffer_bytes.load(Ordering::Relaxed));
}

/// Every acknowledged write is in the log, so nothing is ever unsaved.
fn persistence(_: &Node, text: &mut Text) {
    text.field("loading", 0);
    text.field("async_loading", 0);
    text.field("rdb_changes_since_last_save", 0);
    text.field("rdb_bgsave_in_progress", 0);
    text.field("rdb_last_save_time", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    text.field("rdb_last_bgsave_status", "ok");
    text.field("aof_enabled", 1);
    text.field("aof_rewrite_in_progress", 0);
    text.field("aof_rewrite_scheduled", 0);
}

fn stats(node: &Node, text: &mut Text) {
    let (stats, hub) = (&node.stats, &node.services.hub);
    text.field("total_connections_received", stats.connections.get());
    text.field("total_commands_processed", stats.commands_total());
    text.field("instantaneous_ops_per_sec", stats.command_rate());
    text.field("total_net_input_bytes", stats.input_bytes.get());
    text.field("total_net_output_bytes", stats.output_bytes.get());
    text.field("rejected_connections", stats.rejected_connections.get());
    text.field("evicted_keys", 0);
    text.field("keyspace_hits", stats.hits.get());
    text.field("keyspace_misses", stats.misses.get());
    text.field("pubsub_channels", hub.channel_count());
    text.field("pubsub_patterns", hub.pattern_count());
    text.field("pubsubshard_channels", hub.shard_channel_count());
    text.field("total_error_replies", stats.errors.get());
}

/// Every node accepts writes, and none has Redis replicas.
fn replication(_: &Node, text: &mut Text) {
    text.has_replication = true;
    text.field("role", "master");
    text.field("connected_slaves", 0);
    text.field("master_failover_state", "no-failover");
    text.field("master_repl_offset", 0);
}

fn processor(node: &Node, text: &mut Text) {
    let resources = (node.resources)();
    text.field("used_cpu_sys", format_args!("{:.6}", resources.system_time.as_secs_f64()));
    text.field("used_cpu_user", format_args!("{:.6}", resources.user_time.as_secs_f64()));
}

fn commands(node: &Node, text: &mut Text) {
    for spec in command::all() {
        let stats = node.stats.command(spec);
        let [calls, micros, rejected, failed] =
            [&stats.calls, &stats.micros, &stats.rejected, &stats.failed].map(|counter| counter.get());
        if calls + rejected > 0 {
            let mean = micros as f64 / calls.max(1) as f64;
            let times = format!("calls={calls},usec={micros},usec_per_call={mean:.2}");
            text.field(
                format!("cmdstat_{}", spec.name),
                format!("{times},rejected_calls={rejected},failed_calls={failed}"),
            );
        }
    }
}

fn errors(node: &Node, text: &mut Text) {
    for (code, count) in node.stats.error_codes() {
        text.field(format_args!("errorstat_{}", code.escape_ascii()), format_args!("count={count}"));
    }
}

/// Like `DBSIZE`, this requires read access to all keys of a database.
fn keyspace(node: &Node, text: &mut Text) {
    for database in 0..DATABASES {
        let range = KeyRange::prefix(keys::stored(database, &Default::default()));
        let count = node.procedures.state().and_then(|state| state.key_count(database));
        if let Some(count) = count.filter(|count| count.keys > 0 && node.caller.access.check_range(&range).is_ok()) {
            text.field(format!("db{database}"), format!("keys={},expires={},avg_ttl=0", count.keys, count.expiring));
        }
    }
}

fn raft(node: &Node, text: &mut Text) {
    for (name, value) in (node.options.status)().fields {
        // Clients keep the last of two fields with the same name.
        if name != "role" || !text.has_replication {
            text.field(name, &value);
        }
        if name == "role" {
            text.field("raft_role", value);
        }
    }
}
