//! The commands that scripts build on: `lock`, `elect`, `watch -- COMMAND`, `health`, and `load` with foreign files.

use std::{fs, os::unix::fs::symlink};

use coracle_tests::{
    binary::binary,
    cli::{coracle, coracle_with},
    cluster::Cluster,
    scope::{is_linux, require},
    wait::eventually,
};
use serde_json::Value;

fn start() -> Cluster {
    let cluster = Cluster::with_nodes(1, &[]);
    eventually("the cluster has leases", || match cluster.cli(&["lease", "list"]) {
        output if output.code == Some(0) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    cluster
}

/// Returns a shell command that runs the binary on the cluster.
fn inner(cluster: &Cluster) -> String {
    format!("'{}' --endpoints {}", binary().display(), cluster.endpoints())
}

#[test]
fn lock_excludes_others_and_passes_on_the_exit_code() {
    let cluster = start();
    let script =
        format!("echo $CORACLE_FENCING_TOKEN; {} lock job --no-wait -- true; exit $((40 + $?))", inner(&cluster));
    let token = |script: &str, code| {
        cluster.cli(&["lock", "job", "--", "sh", "-c", script]).expect(code).stdout.trim().parse::<u64>().unwrap()
    };
    assert!(token(&script, 43) < token("echo $CORACLE_FENCING_TOKEN", 0));
    cluster.cli(&["lock", "job", "--", "/no/such/program"]).expect(74).stderr_has(&["could not run"]);
    assert_eq!(cluster.cli(&["count"]).expect(0).stdout, "0\n");
}

#[test]
fn leader_that_loses_its_lease_is_stopped() {
    let cluster = start();
    let script = format!("{0} lease revoke $({0} lease list | cut -f 1); exec tail -f /dev/null", inner(&cluster));
    cluster.cli(&["elect", "chair", "me", "--ttl", "3s", "--", "sh", "-c", &script]).expect(3).stderr_has(&["lost"]);
}

#[test]
fn descendant_that_ignores_sigterm_is_killed_with_a_lost_lock() {
    require!(is_linux("other systems cannot adopt orphaned processes"));
    let cluster = start();
    let revoke = format!("{0} lease revoke $({0} lease list | cut -f 1)", inner(&cluster));
    // A survivor would keep the output open, so the call would not return.
    let script = format!("(trap '' TERM; {revoke}; exec tail -f /dev/null); true");
    cluster.cli(&["lock", "job", "--ttl", "3s", "--", "sh", "-c", &script]).expect(3).stderr_has(&["lost"]);
}

#[test]
fn lock_is_held_for_the_orphans_of_a_killed_command() {
    require!(is_linux("other systems cannot adopt orphaned processes"));
    let cluster = start();
    let contend = format!("{} lock job --no-wait -- true; echo $?", inner(&cluster));
    let script = format!("(kill -9 $$; while kill -0 $$; do :; done; {contend}; {contend}); true");
    assert_eq!(cluster.cli(&["lock", "job", "--", "sh", "-c", &script]).expect(137).stdout, "3\n3\n");
}

#[test]
fn daemon_of_a_failed_command_does_not_hold_the_lock() {
    let cluster = start();
    // The daemon ends only after `coracle lock` has exited.
    let script = "(while kill -0 $PPID; do sleep 0.1; done) >/dev/null 2>&1 & exit 255";
    cluster.cli(&["lock", "job", "--", "sh", "-c", script]).expect(255);
}

#[test]
fn watch_passes_each_change_to_its_command() {
    let cluster = start();
    cluster.cli(&["history", "enable"]).expect(0);
    let before = cluster.cli(&["history", "--json"]).expect(0).json()["latest_revision"].to_string();
    cluster.cli(&["put", "a$(x)", "text"]).expect(0);
    cluster.cli(&["del", "a$(x)"]).expect(0);
    let script = r#"echo "$CORACLE_CHANGE $CORACLE_KEY $(cat)"; [ $CORACLE_CHANGE = put ] || kill $PPID"#;
    let output = cluster.cli(&["watch", "--prefix", "a", "--after", &before, "--", "sh", "-c", script]);
    assert_eq!(output.stdout, "put a$(x) text\ndeleted a$(x) \n");
}

#[test]
fn health_fails_without_a_quorum() {
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let url = format!("http://{}/", cluster.nodes[leader].endpoint());
    assert_eq!(coracle(["--endpoints", &url, "health", "--json"]).expect(0).json()["healthy"], true);
    coracle(["--endpoints", &url.replace("http", "https"), "health"]).expect(2).stderr_has(&["--tls-ca"]);
    cluster.others(leader).into_iter().for_each(|node| cluster.nodes[node].kill());
    let output = coracle(["--endpoints", &url, "health", "--json", "--timeout", "1s"]).expect(69);
    let error: Value = serde_json::from_str(output.stderr.lines().last().unwrap()).unwrap();
    assert!(error["exit_code"] == 69 && error["error"].is_string(), "{error}");
}

#[test]
fn load_rejects_input_that_it_may_misread() {
    let cluster = start();
    let load = |input: &str| coracle_with(["--endpoints", &cluster.endpoints(), "load"], input.as_bytes());
    let output = load("key,value,ttl\na,1,\nb,C:\\build\\x64,\nc,1,30\na,2,\n").expect(65);
    let parts = ["rejected line 3", "--literal", "rejected line 4: \"ttl\" has an unknown unit", "first at line 5"];
    assert_eq!(output.stderr_has(&parts).stdout, "1 key stored\n");
    let czech = b"key,value\nb,Plze\xf2\n";
    coracle_with(["--endpoints", &cluster.endpoints(), "load"], czech).expect(2).stderr_has(&["line 2", "--encoding"]);
    assert_eq!(cluster.cli(&["scan"]).expect(0).stdout, "a\t2\n");
    assert_eq!(load("{\"key\":7,\"value\":1.10,\"ttl_ms\":3.6e6}\n").expect(0).stderr, "");
    assert_eq!(cluster.cli(&["get", "7"]).expect(0).stdout, "1.10");
    load("key,value,ttl_ms\nc,1,500000.0\nd,1,5.000\n").expect(65).stderr_has(&["rejected line 3"]);
    assert_ne!(cluster.cli(&["ttl", "c"]).expect(0).stdout, "never\n");
}

#[test]
fn backup_writes_through_a_symbolic_link() {
    let cluster = start();
    let [link, target] = ["latest", "monday"].map(|name| cluster.folder().join(name));
    symlink("monday", &link).unwrap();
    cluster.cli(&["backup", link.to_str().unwrap()]).expect(0);
    assert!(link.is_symlink() && fs::read(target).unwrap().starts_with(b"CLVL"));
}

#[test]
fn transaction_may_be_utf_16() {
    let cluster = start();
    let text = "\u{feff}{\"then\": [{\"put\": {\"key\": \"k\", \"value\": \"ü\"}}]}";
    let input: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    coracle_with(["--endpoints", &cluster.endpoints(), "txn"], &input).expect(0);
    assert_eq!(cluster.cli(&["get", "k"]).expect(0).stdout, "ü");
}
