//! Copies whose source changes meanwhile.

use super::*;

/// Redis commands that change the source, and what the error then says.
const CHANGES: [(&str, &str); 4] = [
    ("SET first 2", "\"first\" was written"),
    ("SET added 1", "\"added\" was written"),
    ("DEL first", "deleted"),
    ("DEL lasting", "deleted"),
];

/// Starts a node with more keys than fit into a page. `marker` comes last.
fn start_source() -> (Port, Served) {
    let (mut port, node) = start_node();
    port.script("for n = 1, 2000 do redis.call('set', 'k' .. n, '') end");
    port.run(&["SET first 1", "SET marker 1"]);
    node.ok(&["put", "lasting", "1", "--lease", node.ok(&["lease", "grant", "1h"]).trim()]);
    (port, node)
}

/// Starts a proxy for `server` that sends a command to `source` when the marker passes.
fn changing_proxy(server: &str, source: &Port, command: &'static str) -> Proxy {
    let mut source = Port::connect(&source.address).unwrap();
    proxy_once(server, "marker", move || {
        source.run(&[command]);
        Action::Forward
    })
}

/// Starts a proxy for `server` that renews a lease on `node` when the marker passes, and waits for another to expire.
/// Each has a key. With `has_ttls`, a key with its own TTL expires as well.
fn expiring_proxy(server: &str, (port, node): &(Port, Served), has_ttls: bool) -> Proxy {
    let mut port = Port::connect(&port.address).unwrap();
    let [renewed, ending] = ["1h", "4s"].map(|ttl| node.ok(&["lease", "grant", ttl]).trim().to_owned());
    // On a slow machine, the lease may have ended already.
    node.run(&["put", "ending", "1", "--lease", &ending]);
    node.ok(&["put", "also-lasting", "1", "--lease", &renewed]);
    if has_ttls {
        port.run(&["SET expiring 1 EX 4"]);
    }
    let mut renew = coracle(&["lease", "keep-alive", "--once", &renewed, "--endpoints", &node.api]);
    proxy_once(server, "marker", move || {
        wait_until("the keys expire", || port.query::<u64>("EXISTS ending expiring") == 0);
        assert!(renew.status().unwrap().success());
        Action::Forward
    })
}

#[track_caller]
fn expect_change((code, out, err): (i32, String, String), change: &str) {
    assert!(code == 65 && err.contains("the source changed") && err.contains(change), "{change}: {code} {out}{err}");
    assert!(out.contains("003 keys"), "{out}");
}

fn import_etcd(source: &Proxy) -> (i32, String, String) {
    let folder = tempfile::tempdir().unwrap();
    run(&["import", "etcd", &source.endpoint(), "--storage", &format!("file:{}", folder.path().display())])
}

#[test]
fn import_from_etcd_fails_after_a_write_but_not_after_an_expiry() {
    for (command, change) in CHANGES {
        let (port, node) = start_source();
        expect_change(import_etcd(&changing_proxy(&node.api, &port, command)), change);
    }
    let source = start_source();
    let (code, _, err) = import_etcd(&expiring_proxy(&source.1.api, &source, false));
    assert_eq!(code, 0, "{err}");
}

#[test]
fn export_to_etcd_fails_after_a_write_but_not_after_an_expiry() {
    let (_, etcd) = start_node();
    let export = |node: &Served, proxy: Proxy| node.run(&["export", "etcd", &proxy.endpoint(), "--overwrite"]);
    for (command, change) in CHANGES {
        let (port, node) = start_source();
        expect_change(export(&node, changing_proxy(&etcd.api, &port, command)), change);
    }
    let source = start_source();
    // The lease may also end on the target, which is reported.
    let (code, _, err) = export(&source.1, expiring_proxy(&etcd.api, &source, true));
    assert!(code == 0 || err.contains("deleted in etcd") && !err.contains("the source changed"), "{code} {err}");
}

#[test]
fn export_to_redis_fails_after_a_write_but_not_after_an_expiry() {
    require!(has_redis());
    let (target, _server) = start_redis();
    let export = |port: &Port, proxy: Proxy| {
        run(&["export", "redis", &proxy.endpoint(), "--from", &port.address, "--overwrite"])
    };
    for (command, change) in CHANGES.into_iter().chain([("EXPIRE first 5000", "\"first\" was written")]) {
        let (port, _node) = start_source();
        expect_change(export(&port, changing_proxy(&target.address, &port, command)), change);
    }
    for command in ["LSET list 0 c", "HSET hash f w", "ZADD sorted 2 m", "XACK stream group 1-1"] {
        let (mut port, _node) = start_node();
        port.run(&["RPUSH list a b", "HSET hash f v", "ZADD sorted 1 m", "XADD stream 1-1 f v", "SET xmarker 1"]);
        port.run(&["XGROUP CREATE stream group 0", "XREADGROUP GROUP group reader STREAMS stream >"]);
        let (code, _, err) = export(&port, changing_proxy(&target.address, &port, command));
        assert!(code == 65 && err.contains(command.split(' ').nth(1).unwrap()), "{command}: {code} {err}");
    }
    let source = start_source();
    let (code, _, err) = export(&source.0, expiring_proxy(&target.address, &source, true));
    assert_eq!(code, 0, "{err}");
}
