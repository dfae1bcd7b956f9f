//! `INFO`. Counters for things that never happen here, such as forks, are 0. Figures that are not measured are omitted.

use std::{
    env,
    fmt::{Display, Write},
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::SystemTime,
};

use coracle_level::KeyRange;

use super::replication;
use crate::{
    command::{self, Arguments},
    cpu,
    data::keys::{self, DATABASES},
    discovery::View,
    monitor::{BufferSizes, CommandStats},
    node::Node,
    options::PortKind,
    resp::{self, Reply},
};

/// A section's name, and the function that writes its fields.
type Section = (&'static str, fn(&Node, &mut Text<'_>));

const SENTINEL_SECTIONS: &[Section] = &[
    ("Server", server),
    ("Clients", clients),
    ("Stats", stats),
    ("CPU", processor),
    ("Sentinel", replication::sentinel),
];

const SECTIONS: &[Section] = &[
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", replication::replication),
    ("CPU", processor),
    ("Modules", |_, _| {}),
    ("Commandstats", commands),
    ("Errorstats", errors),
    ("Latencystats", |_, _| {}),
    ("Cluster", |node, text| text.field("cluster_enabled", u8::from(node.kind.has_cluster()))),
    ("Keyspace", keyspace),
    ("Raft", raft),
];

#[derive(Default)]
pub(super) struct Text<'a> {
    text: String,
    /// The cluster, if a section needs it.
    pub(super) view: Option<&'a View>,
    /// Whether `role` has its Redis meaning in this reply.
    pub(super) has_replication: bool,
}

impl Text<'_> {
    pub(super) fn field(&mut self, name: impl Display, value: impl Display) {
        cpu::charge(cpu::ITEM);
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{name}:{value}\r\n");
    }

    /// Adds fields with the value 0. Spaces separate their names.
    pub(super) fn zeros(&mut self, names: &str) {
        names.split(' ').for_each(|name| self.field(name, 0));
    }

    /// Adds a size in bytes, and its human-readable form.
    fn size(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        let unit = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(bits, _)| bytes >> bits > 0);
        let scaled = unit.map(|(bits, unit)| format!("{:.2}{unit}", bytes as f64 / (1_u64 << bits) as f64));
        self.field(format_args!("{name}_human"), scaled.unwrap_or_else(|| format!("{bytes}B")));
    }
}

pub(super) async fn info(node: &Node, local: Option<SocketAddr>, args: Arguments<'_>) -> Reply {
    let is_named = |name: &str| args.peek().iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let is_all = is_named("all") || is_named("everything");
    let is_default = args.is_empty() || is_named("default");
    let is_wanted =
        |name: &str| is_all || is_default && !matches!(name, "Commandstats" | "Latencystats") || is_named(name);
    let sections = if node.kind == PortKind::Sentinel { SENTINEL_SECTIONS } else { SECTIONS };
    let sections: Vec<&Section> = sections.iter().filter(|(name, _)| is_wanted(name)).collect();
    let needs_view = sections.iter().any(|(name, _)| matches!(*name, "Replication" | "Sentinel"));
    let view = if needs_view { replication::view(node, local).await } else { None };
    let mut text = Text { view: view.as_ref(), ..Text::default() };
    for (name, write) in sections {
        let gap = if text.text.is_empty() { "" } else { "\r\n" };
        text.text.push_str(&format!("{gap}# {name}\r\n"));
        write(node, &mut text);
    }
    Reply::Text(text.text)
}

fn server(node: &Node, text: &mut Text<'_>) {
    let uptime = node.started.elapsed().as_secs();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let hz = node.config.number("hz").unwrap_or_default();
    text.field("redis_version", resp::REDIS_VERSION);
    // Redis reports the same when it is built without Git or GCC.
    text.field("redis_git_sha1", "00000000");
    text.zeros("redis_git_dirty redis_build_id");
    text.field("redis_mode", node.kind.name());
    text.field("server_name", "coracle");
    text.field("coracle_version", env!("CARGO_PKG_VERSION"));
    text.field("os", format_args!("{} {}", env::consts::OS, env::consts::ARCH));
    text.field("arch_bits", usize::BITS);
    text.field("monotonic_clock", "POSIX clock_gettime");
    let multiplexing_api = match env::consts::OS {
        "linux" => "epoll",
        "windows" => "iocp",
        _ => "kqueue",
    };
    text.field("multiplexing_api", multiplexing_api);
    text.field("atomicvar_api", "rust-std");
    text.field("gcc_version", "0.0.0");
    text.field("process_id", std::process::id());
    text.field("process_supervised", if env::var_os("NOTIFY_SOCKET").is_some() { "systemd" } else { "no" });
    text.field("run_id", &node.run_id);
    text.field("tcp_port", node.address.port());
    text.field("server_time_usec", now.as_micros());
    text.field("uptime_in_seconds", uptime);
    text.field("uptime_in_days", uptime / 86_400);
    text.field("hz", hz);
    text.field("configured_hz", hz);
    text.field("lru_clock", now.as_secs() % (1 << 24));
    text.field("executable", env::current_exe().unwrap_or_default().to_string_lossy().escape_debug());
    text.field("config_file", "");
    text.field("io_threads_active", 0);
    text.field("listener0", format_args!("name=tcp,bind={},port={}", node.address.ip(), node.address.port()));
}

fn clients(node: &Node, text: &mut Text<'_>) {
    let clients = node.clients.all();
    cpu::charge(cpu::ITEM * clients.len());
    let largest = |size: fn(&BufferSizes) -> &AtomicUsize| {
        clients.iter().map(|client| size(&client.buffers).load(Ordering::Relaxed)).max().unwrap_or(0)
    };
    text.field("connected_clients", clients.len());
    text.field("cluster_connections", 0);
    text.field("maxclients", node.options.connections_max);
    text.field("client_recent_max_input_buffer", largest(|sizes| &sizes.input_capacity));
    text.field("client_recent_max_output_buffer", largest(|sizes| &sizes.output_capacity));
    text.field("blocked_clients", if node.kind == PortKind::Sentinel { 0 } else { node.procedures.blocked_clients() });
    text.field("tracking_clients", 0);
}

fn memory(node: &Node, text: &mut Text<'_>) {
    let resources = (node.resources)();
    let bytes = resources.memory_bytes;
    let peak = node.stats.memory_peak(resources.memory_bytes);
    text.size("used_memory", bytes);
    text.size("used_memory_rss", bytes);
    text.size("used_memory_peak", peak);
    text.field("used_memory_peak_perc", format_args!("{:.2}%", 100.0 * bytes as f64 / peak.max(1) as f64));
    text.field("used_memory_startup", node.startup_bytes);
    text.size("total_system_memory", resources.system_memory_bytes);
    text.size("maxmemory", 0);
    text.field("maxmemory_policy", "noeviction");
    // These two compare `used_memory_rss` with `used_memory`.
    text.field("mem_fragmentation_ratio", "1.00");
    text.field("mem_fragmentation_bytes", 0);
    text.zeros("mem_not_counted_for_evict mem_replication_backlog mem_total_replication_buffers mem_clients_slaves");
    text.field("mem_clients_normal", node.buffer_bytes.load(Ordering::Relaxed));
    text.zeros("mem_cluster_links mem_aof_buffer active_defrag_running");
}

/// Every acknowledged write is in the log, so nothing is ever unsaved. There are no RDB files and no AOF rewrites.
fn persistence(node: &Node, text: &mut Text<'_>) {
    text.zeros("loading async_loading current_cow_peak current_cow_size current_cow_size_age");
    text.field("current_fork_perc", "0.00");
    text.zeros("current_save_keys_processed current_save_keys_total rdb_changes_since_last_save");
    text.field("rdb_bgsave_in_progress", 0);
    text.field("rdb_last_save_time", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    text.field("rdb_last_bgsave_status", "ok");
    text.field("rdb_last_bgsave_time_sec", -1);
    text.field("rdb_current_bgsave_time_sec", -1);
    text.zeros("rdb_saves rdb_last_cow_size rdb_last_load_keys_expired rdb_last_load_keys_loaded");
    text.field("aof_enabled", 1);
    text.zeros("aof_rewrite_in_progress aof_rewrite_scheduled");
    text.field("aof_last_rewrite_time_sec", -1);
    text.field("aof_current_rewrite_time_sec", -1);
    text.field("aof_last_bgrewrite_status", "ok");
    text.zeros("aof_rewrites aof_rewrites_consecutive_failures");
    text.field("aof_last_write_status", if (node.resources)().is_disk_full { "err" } else { "ok" });
    text.zeros("aof_last_cow_size module_fork_in_progress module_fork_last_cow_size aof_current_size aof_base_size");
    text.zeros("aof_pending_rewrite aof_buffer_length aof_pending_bio_fsync aof_delayed_fsync");
}

fn stats(node: &Node, text: &mut Text<'_>) {
    let stats = &node.stats;
    let hub = &node.services.hub;
    let [commands, input, output] = stats.rates();
    text.field("total_connections_received", stats.connections.get());
    text.field("total_commands_processed", stats.commands_total());
    text.field("instantaneous_ops_per_sec", commands as u64);
    text.field("total_net_input_bytes", stats.input_bytes.get());
    text.field("total_net_output_bytes", stats.output_bytes.get());
    text.zeros("total_net_repl_input_bytes total_net_repl_output_bytes");
    text.field("instantaneous_input_kbps", format_args!("{:.2}", input / 1024.0));
    text.field("instantaneous_output_kbps", format_args!("{:.2}", output / 1024.0));
    text.field("instantaneous_input_repl_kbps", "0.00");
    text.field("instantaneous_output_repl_kbps", "0.00");
    text.field("rejected_connections", stats.rejected_connections.get());
    text.zeros("sync_full sync_partial_ok sync_partial_err");
    text.field("evicted_keys", 0);
    text.field("evicted_clients", stats.evicted_clients.get());
    text.zeros("total_eviction_exceeded_time current_eviction_exceeded_time");
    text.field("keyspace_hits", stats.hits.get());
    text.field("keyspace_misses", stats.misses.get());
    if node.kind != PortKind::Sentinel {
        text.field("pubsub_channels", hub.channel_count());
        text.field("pubsub_patterns", hub.pattern_count());
        text.field("pubsubshard_channels", hub.shard_channel_count());
    }
    text.zeros("latest_fork_usec total_forks migrate_cached_sockets slave_expires_tracked_keys");
    text.zeros("active_defrag_hits active_defrag_misses active_defrag_key_hits active_defrag_key_misses");
    text.zeros("total_active_defrag_time current_active_defrag_time");
    text.zeros("tracking_total_keys tracking_total_items tracking_total_prefixes unexpected_error_replies");
    text.field("total_error_replies", stats.errors.get());
    text.field("total_reads_processed", stats.reads.get());
    text.field("total_writes_processed", stats.writes.get());
    text.zeros("io_threaded_reads_processed io_threaded_writes_processed");
    text.field("acl_access_denied_auth", stats.denied_logins.get());
    text.field("acl_access_denied_cmd", stats.denied_commands.get());
    text.field("acl_access_denied_key", stats.denied_keys.get());
    text.field("acl_access_denied_channel", stats.denied_channels.get());
}

fn processor(node: &Node, text: &mut Text<'_>) {
    let resources = (node.resources)();
    text.field("used_cpu_sys", format_args!("{:.6}", resources.system_time.as_secs_f64()));
    text.field("used_cpu_user", format_args!("{:.6}", resources.user_time.as_secs_f64()));
    text.field("used_cpu_sys_children", "0.000000");
    text.field("used_cpu_user_children", "0.000000");
}

fn commands(node: &Node, text: &mut Text<'_>) {
    let mut write = |name: &str, stats: &CommandStats| {
        let [calls, micros, rejected, failed] =
            [&stats.calls, &stats.micros, &stats.rejected, &stats.failed].map(|counter| counter.get());
        if calls + rejected > 0 {
            let mean = micros as f64 / calls.max(1) as f64;
            let times = format!("calls={calls},usec={micros},usec_per_call={mean:.2}");
            text.field(format!("cmdstat_{name}"), format!("{times},rejected_calls={rejected},failed_calls={failed}"));
        }
    };
    command::all().for_each(|spec| write(spec.name, node.stats.command(spec)));
    node.stats.subcommands().iter().for_each(|(name, stats)| write(name, stats));
}

fn errors(node: &Node, text: &mut Text<'_>) {
    for (code, count) in node.stats.error_codes() {
        text.field(format_args!("errorstat_{}", code.escape_ascii()), format_args!("count={count}"));
    }
}

/// Like `DBSIZE`, this requires read access to all keys of a database.
fn keyspace(node: &Node, text: &mut Text<'_>) {
    for database in 0..if node.kind == PortKind::Cluster { 1 } else { DATABASES } {
        let range = KeyRange::prefix(keys::stored(database, &Default::default()));
        let count = node.procedures.state().and_then(|state| state.key_count(database));
        if let Some(count) = count.filter(|count| count.keys > 0 && node.caller.access.check_range(&range).is_ok()) {
            text.field(format!("db{database}"), format!("keys={},expires={},avg_ttl=0", count.keys, count.expiring));
        }
    }
}

fn raft(node: &Node, text: &mut Text<'_>) {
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
