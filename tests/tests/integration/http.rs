//! The HTTP port with real processes: metrics with their dashboard and alerts, and the viewers of the page.

use std::{collections::BTreeSet, fs, io::BufRead, path::Path};

use coracle::level::machine::wire::{Op, Txn};
use coracle_tests::{
    cluster::Cluster,
    http,
    node::Node,
    prometheus::Prometheus,
    scope::{is_linux, require, skip},
    small_disk::SmallDisk,
    wait::TIMEOUT,
};
use serde_json::Value;

const HTTP: [&str; 2] = ["--http", "127.0.0.1:0"];
/// Maximum memory that ten viewers of a node may take.
const VIEWERS_BYTES_MAX: u64 = 5 << 20;

/// Returns all words in a text that look like names of metrics.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("coracle_") || word.starts_with("process_")).collect()
}

#[test]
fn dashboard_and_alerts_use_existing_metrics() {
    require!(is_linux("process statistics come from /proc"));
    let cluster = Cluster::with_nodes(1, &HTTP);
    cluster.cli(&["quota", "set", "1GiB"]).expect(0);
    let metrics = http::get(&http::address_of(&cluster.nodes[0]), "/metrics");
    let names: BTreeSet<&str> =
        metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert!(names.contains("coracle_is_leader") && names.contains("process_cpu_seconds_total"), "{metrics}");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring");
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
    let (dashboard, alerts) = (read("grafana.json"), read("alerts.yml"));
    serde_json::from_str::<Value>(&dashboard).unwrap();
    for text in [&dashboard, &alerts] {
        let used = metrics_in(text);
        assert!(!used.is_empty());
        for name in used {
            let of_histogram = ["_bucket", "_count", "_sum"].iter().find_map(|end| name.strip_suffix(end));
            let is_known = names.contains(name) || of_histogram.is_some_and(|name| names.contains(name));
            assert!(is_known, "there is no metric {name}");
        }
    }
}

#[test]
fn alerts_fire_for_a_full_disk_a_lost_node_and_a_missing_leader() {
    let disk = SmallDisk::new(80 << 20);
    let mut cluster = Cluster::configured(3, &HTTP, |nodes| {
        if let Ok(disk) = &disk {
            nodes[0].store_in_files(disk.folder().join("data"), "");
        }
    });
    let addresses: Vec<String> = cluster.nodes.iter().map(http::address_of).collect();
    let prometheus = match Prometheus::start(&addresses) {
        Ok(prometheus) => prometheus,
        Err(missing) => return skip("prometheus", &missing),
    };
    let leader = cluster.leader();
    // Prometheus may have evaluated the alerts before it had asked all nodes.
    prometheus.wait_for_none(&["CoracleNodeDown", "CoracleNoLeader"]);
    match &disk {
        Ok(disk) => {
            disk.fill();
            prometheus.wait_for("CoracleDiskFull", &addresses[0]);
            disk.free();
        }
        Err(missing) => skip("mounts", missing),
    }
    let others = cluster.others(leader);
    cluster.nodes[others[0]].kill();
    prometheus.wait_for("CoracleNodeDown", &addresses[others[0]]);
    cluster.nodes[others[1]].kill();
    prometheus.wait_for("CoracleNoLeader", "");
    // Without any node, nobody reports that there is no leader.
    cluster.nodes[leader].kill();
    prometheus.wait_for("CoracleNodeDown", &addresses[leader]);
    prometheus.wait_for("CoracleNoLeader", "");
}

/// Reads updates of the page's stream.
fn read_updates(stream: &mut impl BufRead, count: usize) {
    let mut lines = stream.lines().map(Result::unwrap);
    for _ in 0..count {
        assert!(lines.any(|line| line == "event: update"), "the stream has ended");
    }
}

#[test]
fn ten_viewers_cost_little_memory_and_slow_ones_delay_nobody() {
    require!(is_linux("process statistics come from /proc"));
    let cluster = Cluster::with_nodes(1, &HTTP);
    let put = |key: u32| Op::Put { key: format!("key/{key}").into(), value: "v".repeat(1000).into() };
    cluster.commit(Txn { ops: (0..100).map(put).collect() }, TIMEOUT).unwrap();
    let (node, address) = (&cluster.nodes[0], http::address_of(&cluster.nodes[0]));
    let open = || http::stream(&address, "/events?prefix=key");
    let mut reader = open();
    read_updates(&mut reader, 4);
    let before = node.resident_bytes().unwrap();
    // These viewers never read.
    let slow: Vec<_> = (0..9).map(|_| open()).collect();
    read_updates(&mut reader, 12);
    let after = node.resident_bytes().unwrap();
    assert!(
        after <= before + VIEWERS_BYTES_MAX,
        "{before} bytes before, {after} bytes with {} slow viewers",
        slow.len()
    );
    cluster.cli(&["put", "key/new", "value"]).expect(0);
}

/// Returns the number of sockets at which a process listens.
fn listeners(node: &Node) -> usize {
    const LISTENING: &str = "0A";
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let fields = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let sockets: BTreeSet<String> =
        fields.filter(|fields| fields[3] == LISTENING).map(|fields| format!("socket:[{}]", fields[9])).collect();
    let files = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().flatten();
    let links = files.filter_map(|file| fs::read_link(file.path()).ok());
    links.filter(|link| sockets.contains(&link.display().to_string())).count()
}

#[test]
fn http_port_needs_its_option_and_changes_nothing() {
    require!(is_linux("the test lists sockets in /proc"));
    let (without, with) = (Cluster::with_nodes(1, &[]), Cluster::with_nodes(1, &HTTP));
    assert_eq!((listeners(&without.nodes[0]), listeners(&with.nodes[0])), (2, 3));
    // `cargo xtask cluster` serves the controls, and nodes never do.
    let address = http::address_of(&with.nodes[0]);
    let status = |method: &str, path: &str| http::request(&address, method, path, "").unwrap().status;
    assert_eq!((status("GET", "/control.js"), status("GET", "/control/state"), status("POST", "/")), (404, 404, 405));
}
