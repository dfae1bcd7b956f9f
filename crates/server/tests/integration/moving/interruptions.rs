//! Copies during which a server fails over, restarts or drops its clients.

use std::{io::Read, net::TcpStream};

use coracle_test_kit::proxy::{Action, Kind, Proxy};
use parking_lot::Mutex;

use super::*;

mod changed_source;
mod lost_replies;

/// Starts a proxy that lets `rule` decide on all data, and does not tell one side when the other has closed a
/// connection. Once `rule` has discarded data, the rest in that direction is discarded too.
fn silent_proxy(server: &str, rule: impl FnMut(&mut Vec<u8>) -> Action + Send + 'static) -> Proxy {
    let proxy = Proxy::listen(0).unwrap();
    let rule = Mutex::new(rule);
    proxy.set_rule(move |packet| match packet.kind {
        Kind::Open => Action::Forward,
        Kind::Data if !packet.follows_gap => rule.lock()(&mut packet.bytes),
        Kind::Data | Kind::End => Action::Discard,
    });
    proxy.open(port_of(server));
    proxy
}

/// Starts a silent proxy that calls `act` for the first bytes that contain `marker`.
fn proxy_once(server: &str, marker: &'static str, act: impl FnOnce() -> Action + Send + 'static) -> Proxy {
    let mut act = Some(act);
    silent_proxy(server, move |bytes| {
        act.take_if(|_| find(bytes, marker).is_some()).map_or(Action::Forward, |act| act())
    })
}

fn port_of(address: &str) -> u16 {
    address.strip_prefix("127.0.0.1:").unwrap().parse().unwrap()
}

fn find(bytes: &[u8], marker: &str) -> Option<usize> {
    bytes.windows(marker.len()).position(|window| window == marker.as_bytes())
}

fn wait_for_info(server: &mut Port, text: &str) {
    wait_until(text, || server.query::<String>("INFO").contains(text));
}

fn start_replica(master: &str) -> (Port, (Process, TempDir)) {
    let (mut replica, server) = start_redis();
    replica.run(&[&format!("REPLICAOF {}", master.replace(':', " "))]);
    wait_for_info(&mut replica, "master_link_status:up");
    (replica, server)
}

fn switch_over(mut importer: Importer) -> Option<i32> {
    kill_process(Pid::from_child(&importer.0), Signal::INT).unwrap();
    importer.0.wait().unwrap().code()
}

#[test]
fn silently_restarted_source_fails_the_switch_over_without_another_snapshot() {
    require!(has_redis());
    let (source, server) = start_redis();
    let (mut restarted, _server) = start_redis();
    let (port, _node) = start_node();
    let proxy = silent_proxy(&source.address, |_| Action::Forward);
    let (importer, ..) = follow_with(&proxy.endpoint(), &port.address, &[]);
    restarted.run(&["SET missed 1"]);
    proxy.open(port_of(&restarted.address));
    drop(server);
    assert_eq!(switch_over(importer), Some(69));
    assert!(restarted.query::<String>("INFO").contains("sync_full:0"));
}

#[test]
fn switch_over_from_a_lagging_replica_is_incomplete() {
    require!(has_redis());
    let (mut master, _first) = start_redis();
    let proxy = proxy_once(&master.address, "withheld", || Action::Discard);
    let (replica, _second) = start_replica(&proxy.endpoint());
    let (port, _node) = start_node();
    let (importer, ..) = follow_with(&replica.address, &port.address, &["--timeout", "5s"]);
    master.run(&["SET withheld 1"]);
    assert_eq!(switch_over(importer), Some(69));
}

#[test]
fn failover_never_chooses_the_import_which_continues_after_it() {
    require!(has_redis());
    let (mut master, _first) = start_redis();
    let (mut port, _node) = start_node();
    let (importer, ..) = follow(&master, &port);
    master.run(&["FAILOVER TIMEOUT 100"]);
    wait_for_info(&mut master, "no-failover");
    master.run(&["INCR count"]);
    assert_eq!(master.query::<u64>("WAIT 1 1500"), 0);
    let (mut replica, _second) = start_replica(&master.address);
    master.run(&["FAILOVER"]);
    wait_for_info(&mut replica, "role:master");
    replica.run(&["INCR count"]);
    assert_eq!((switch_over(importer), port.query::<u64>("GET count")), (Some(0), 2));
}

#[test]
fn wait_counts_the_import_on_request() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node();
    let _importer = follow_with(&source.address, &port.address, &["--count-for-wait"]);
    source.run(&["SET key 1"]);
    assert_eq!([source.query::<u64>("WAIT 1 60000"), port.query("GET key")], [1, 1]);
}

#[test]
fn source_does_not_wait_for_the_import_when_it_shuts_down() {
    require!(has_redis());
    let (mut source, (server, _directory)) = start_redis();
    let (port, _node) = start_node();
    let _importer = follow(&source, &port);
    source.run(&["CONFIG SET shutdown-timeout 3600", "SET key 1"]);
    server.signal("TERM").unwrap();
    wait_until("the source exits", || server.exit_status().is_some());
}

#[test]
fn idle_import_reconnects_only_to_the_same_cluster() {
    require!(has_redis());
    for (is_replaced, code) in [(false, 0), (true, 69)] {
        let (mut source, _server) = start_redis();
        let (mut port, _node) = start_node();
        let proxy = silent_proxy(&port.address, |_| Action::Forward);
        let (importer, ..) = follow_with(&source.address, &proxy.endpoint(), &[]);
        let other = is_replaced.then(start_node).inspect(|(other, _)| proxy.open(port_of(&other.address)));
        proxy.cut();
        source.run(&["SET key 1"]);
        assert_eq!((switch_over(importer), port.query::<bool>("EXISTS key")), (Some(code), other.is_none()));
    }
}

#[test]
fn export_survives_a_lost_source_connection_and_a_failover_of_its_target() {
    require!(has_redis());
    let (mut port, _node) = start_node();
    let (mut master, _first) = start_redis();
    let (mut replica, _second) = start_replica(&master.address);
    port.run(&["RPUSH first a", "SELECT 2", "RPUSH marker a", "RPUSH third a"]);
    let source = proxy_once(&port.address, "marker", || Action::Close);
    let target = proxy_once(&master.address.clone(), "marker", move || {
        master.run(&["FAILOVER"]);
        wait_for_info(&mut master, "master_link_status:up");
        Action::Forward
    });
    let (code, _, err) = run(&["export", "redis", &target.endpoint(), "--from", &source.endpoint()]);
    assert_eq!((code, replica.query::<u64>("LLEN first")), (0, 1), "{err}");
    replica.run(&["SELECT 2"]);
    assert_eq!([replica.query::<u64>("LLEN marker"), replica.query("LLEN third")], [1, 1]);
}

#[test]
fn export_authenticates_again_after_it_was_logged_out() {
    require!(has_redis());
    let (mut port, _node) = start_node();
    let (mut back, (_server, directory)) = start_redis();
    let password = directory.path().join("password").display().to_string();
    fs::write(&password, "secret").unwrap();
    back.run(&["CONFIG SET requirepass secret"]);
    port.run(&["RPUSH first a", "RPUSH marker a"]);
    let mut is_logged_out = false;
    let proxy = silent_proxy(&back.address, move |bytes| {
        if !is_logged_out && find(bytes, "MULTI").is_some() {
            is_logged_out = true;
            bytes.splice(..0, *b"RESET\r\n");
        } else if bytes.starts_with(b"+RESET\r\n") {
            bytes.drain(..8);
        }
        Action::Forward
    });
    let (code, _, err) =
        run(&["export", "redis", &proxy.endpoint(), "--from", &port.address, "--remote-credentials", &password]);
    assert_eq!((code, back.query::<u64>("LLEN marker")), (0, 1), "{err}");
}

#[test]
fn export_to_etcd_survives_a_lost_connection_and_a_revoked_token() {
    let (_, node) = start_node();
    let (_, etcd) = start_node();
    let folder = tempfile::tempdir().unwrap();
    let [password, login] = ["password", "login"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&password, "long secret").unwrap();
    fs::write(&login, "ada:long secret").unwrap();
    etcd.ok(&["user", "add", "ada", "--role", "admin", "--password-file", &password, "--timeout", "60s"]);
    node.ok(&["put", "marker", "1"]);
    node.ok(&["put", "leased", "1", "--lease", node.ok(&["lease", "grant", "1h"]).trim()]);
    let mut change = coracle(&["user", "change", "ada", "--password-file", &password, "--timeout", "60s"]);
    change.args(["--endpoints", &etcd.api, "--credentials", &login]);
    let revoking = proxy_once(&etcd.api, "marker", move || {
        assert!(change.status().unwrap().success());
        Action::Forward
    });
    let lossy = proxy_once(&revoking.endpoint(), "leased", || Action::Close);
    node.ok(&["export", "etcd", &lossy.endpoint(), "--remote-credentials", &login]);
    assert_eq!(etcd.ok(&["get", "leased", "--credentials", &login, "--timeout", "60s"]), "1");
}

#[test]
fn export_to_etcd_names_a_key_whose_lease_has_ended_meanwhile() {
    let (_, node) = start_node();
    let (_, etcd) = start_node();
    let [early, late] = ["2h", "1h"].map(|ttl| node.ok(&["lease", "grant", ttl]).trim().to_owned());
    node.ok(&["put", "early", "1", "--lease", &early]);
    // These values fill the first transaction.
    (0..11).for_each(|key| _ = node.ok(&["put", &key.to_string(), &"x".repeat(100_000), "--lease", &late]));
    node.ok(&["put", "marker", "1", "--lease", &late]);
    let mut revoke = coracle(&["lease", "revoke", &early, "--endpoints", &etcd.api]);
    let proxy = proxy_once(&etcd.api, "marker", move || {
        assert!(revoke.status().unwrap().success());
        Action::Forward
    });
    let (code, _, err) = node.run(&["export", "etcd", &proxy.endpoint()]);
    assert!(code == 65 && err.contains("\"early\": deleted in etcd"), "{code} {err}");
}

#[test]
fn import_from_etcd_continues_only_with_the_same_cluster() {
    let (mut port, etcd) = start_node();
    let (_, other) = start_node();
    // The marker is on the second page.
    port.script("for n = 1, 2000 do redis.call('set', n, '') end");
    port.run(&["SET marker 1"]);
    (0..20).for_each(|_| _ = other.ok(&["put", "other", ""]));
    for (next, expected) in [(&etcd, 0), (&other, 69)] {
        let folder = tempfile::tempdir().unwrap();
        let proxy = proxy_once(&etcd.api, "marker", || Action::Close);
        let members = format!("{},{}", proxy.endpoint(), next.api);
        let (code, out, err) =
            run(&["import", "etcd", &members, "--storage", &format!("file:{}", folder.path().display())]);
        assert_eq!((code, out.contains("001 keys")), (expected, expected == 0), "{out}{err}");
    }
}

#[test]
fn backup_starts_again_if_its_stream_breaks() {
    let (mut port, node) = start_node();
    port.script("redis.call('set', 'key', string.rep('x', 500000) .. string.rep('kermar', 3))");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let proxy = proxy_once(&node.api, "marker", || Action::Close);
    let (code, out, err) = run(&["backup", &file, "--endpoints", &proxy.endpoint(), "--no-member-refresh"]);
    assert!(code == 0 && out.contains("1 key"), "{out}{err}");
}

#[test]
fn load_resumes_only_with_the_same_cluster_and_input() {
    let (_, node) = start_node();
    let (_, other) = start_node();
    let folder = tempfile::tempdir().unwrap();
    let [file, state] = ["input", "state"].map(|name| folder.path().join(name).display().to_string());
    let lines: String = (0..1200).map(|key| format!("{{\"key\":\"{key}\",\"value\":\"{:x<1100}\"}}\n", "")).collect();
    let mut command = coracle(&["load", "--resume", &state, "--endpoints", &node.api]);
    let mut first = Importer(command.stdin(Stdio::piped()).spawn().unwrap());
    first.0.stdin.as_mut().unwrap().write_all(lines.as_bytes()).unwrap();
    wait_until("the first batch is recorded", || Path::new(&state).exists());
    drop(first);
    for (target, input, expected) in [(&other, &lines, 2), (&node, &lines.replacen('x', "y", 1), 2), (&node, &lines, 0)]
    {
        fs::write(&file, input).unwrap();
        let (code, _, err) = target.run(&["load", &file, "--resume", &state]);
        assert_eq!(code, expected, "{err}");
    }
}
