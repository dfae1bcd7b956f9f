//! The answers of `health`, `status`, the readiness check and the dashboard during each partial failure.

use std::{any::Any, fs, path::Path, time::Duration};

use coracle_tests::{
    browser::Browser,
    cli::coracle,
    cluster::Cluster,
    files, http, inject,
    network::Network,
    ports,
    scope::{require, runs_long_tests, skip},
    tools,
    wait::{eventually, wait_until},
};

const PORTS: [&str; 3] = ["--http", "127.0.0.1:0", "--etcd"];

/// A failure, and the answers that it must lead to.
struct Row {
    name: &'static str,
    inject: fn(&mut Cluster, &Network) -> Option<Injected>,
    /// The exit code of `coracle health`, and a part of its output.
    health: (i32, &'static str),
    /// A part of the output of `coracle status`.
    status: &'static str,
    /// A part of the affected node's answer to `/health/ready`.
    readiness: &'static str,
    /// The dashboard's verdict, and a part of its banner.
    dashboard: (&'static str, &'static str),
}

struct Injected {
    /// The node whose readiness is checked, and whose dashboard is opened.
    node: usize,
    /// Keeps the failure in place.
    _guard: Box<dyn Any>,
}

const ROWS: [Row; 12] = [
    Row {
        name: "none",
        inject: |_, _| at(0),
        health: (0, "3 of 3 voters healthy; the cluster can survive 1 more failure"),
        status: "3 of 3 voters healthy; the cluster can survive 1 more failure",
        readiness: "ok",
        dashboard: ("Healthy", "can survive 1 node failure"),
    },
    Row {
        name: "unreachable-joiner",
        inject: |cluster, _| {
            let bound = format!("127.0.0.1:{}", ports::free());
            let joiner = cluster.add(&["--join", &cluster.addresses(&[0]), "--bind", &bound, PORTS[0], PORTS[1]]);
            start(cluster, &[joiner]);
            cluster.nodes[joiner].wait_for_log("no firewall blocks the peer port");
            at(joiner)
        },
        health: (0, "Check that the members can reach"),
        status: "Check that the members can reach",
        readiness: "waiting for the cluster that accepted it",
        // This node cannot tell yet who may see its dashboard.
        dashboard: ("unavailable", "has not caught up with its cluster"),
    },
    Row {
        name: "dead-name-server",
        inject: hang_lookups_and_kill_leader,
        health: (0, "2 of 3 voters healthy; the cluster cannot survive another failure"),
        status: "is unreachable. Check the network",
        readiness: "ok",
        dashboard: ("Degraded", "is unreachable"),
    },
    Row {
        name: "stalled-log",
        inject: stall_log,
        health: (0, "3 of 3 voters healthy"),
        status: "3 of 3 voters healthy",
        readiness: "ok",
        dashboard: ("Healthy", "can survive 1 node failure"),
    },
    Row {
        name: "stalled-leader",
        inject: stall_leader,
        health: (0, "2 of 3 voters healthy; the cluster cannot survive another failure"),
        status: "is unreachable. Check the network",
        readiness: "ok",
        dashboard: ("Degraded", "is unreachable"),
    },
    Row {
        name: "mtu",
        inject: break_leaders_mtu,
        health: (0, "gave up leadership"),
        status: "packets of full size (MTU)",
        readiness: "ok",
        dashboard: ("Needs attention", "gave up leadership"),
    },
    Row {
        name: "mtu-and-follower-down",
        inject: |cluster, network| {
            let follower = cluster.others(cluster.leader())[0];
            cluster.nodes[follower].kill();
            let leader = cluster.leader_among(&cluster.others(follower));
            send_large_value(cluster, network, leader);
            let readyz = || http::request(&cluster.nodes[leader].endpoint(), "GET", "/readyz", "").unwrap().body;
            wait_until("etcd's check fails too", || readyz().contains("committed no entry"));
            at(leader)
        },
        health: (69, "the leader has committed no entry"),
        status: "not ready: the leader has committed no entry",
        readiness: "the leader has committed no entry",
        dashboard: ("Unavailable", "the leader has committed no entry"),
    },
    Row {
        name: "slow-syncs",
        inject: |cluster, _| delay_followers_syncs(cluster, Duration::from_millis(800), 3),
        health: (0, "slow disk: recent log syncs took up to"),
        status: "warning: slow disk",
        readiness: "ok",
        dashboard: ("Needs attention", "slow disk"),
    },
    Row {
        name: "hanging-storage",
        inject: |cluster, _| delay_followers_syncs(cluster, Duration::from_secs(600), 1),
        health: (69, "storage has not completed a log write"),
        status: "2 of 3 voters healthy; the cluster cannot survive another failure",
        readiness: "storage has not completed a log write",
        dashboard: ("Degraded", "storage has not completed a log write"),
    },
    Row {
        name: "contradicted",
        inject: restore_staggered_images,
        health: (69, "back up both sides"),
        status: "back up both sides",
        readiness: "contradicts entries that this node has committed",
        dashboard: ("Degraded", "serves only backups"),
    },
    Row {
        name: "deleted-directory",
        inject: |cluster, _| {
            wait_until("the directory is deleted", || fs::remove_dir_all(&cluster.nodes[2].data).is_ok());
            at(2)
        },
        health: (69, "the data directory was deleted or moved"),
        status: "Its data will be gone once it stops",
        readiness: "the data directory was deleted or moved",
        dashboard: ("Degraded", "serves only backups"),
    },
    Row {
        name: "two-clusters",
        inject: |cluster, _| {
            cluster.nodes[0].kill();
            cluster.nodes[0].wait();
            cluster.wipe(0);
            cluster.nodes[0].peers.clear();
            start(cluster, &[0]);
            at(0)
        },
        health: (69, "belong to different clusters"),
        status: "Restart it with its volume mounted",
        readiness: "its address belongs to a member of cluster",
        dashboard: ("No leader", "serves only backups"),
    },
];

fn at(node: usize) -> Option<Injected> {
    Some(Injected { node, _guard: Box::new(()) })
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].start());
    nodes.iter().for_each(|node| cluster.nodes[*node].expect_ready());
}

/// Replaces the cluster with one that uses host names, whose lookups then block on a pipe in place of `/etc/hosts`.
fn hang_lookups_and_kill_leader(cluster: &mut Cluster, _: &Network) -> Option<Injected> {
    let folder = tempfile::tempdir().unwrap();
    let [switch, pipe, script] = ["nsswitch.conf", "pipe", "coracle.sh"].map(|name| folder.path().join(name));
    fs::write(&switch, "hosts: files\n").unwrap();
    tools::run("mkfifo", [&pipe]).unwrap();
    let mount = format!("mount --bind {} /etc/nsswitch.conf", switch.display());
    let command = format!("unshare --map-root-user --mount sh -c '{mount} && exec \"$0\" \"$@\"'");
    tools::run("sh", ["-c", &format!("{command} true")]).inspect_err(|missing| skip("namespaces", missing)).ok()?;
    super::clock::create_script(&script, &command);
    *cluster = Cluster::configured(3, &["--insecure", PORTS[0], PORTS[1]], |nodes| {
        nodes.iter_mut().for_each(|node| node.set_host("localhost"));
        let peers: Vec<String> = nodes.iter().map(|node| node.address()).collect();
        for node in nodes {
            node.peers.clone_from(&peers);
            node.program = Some(script.clone());
            node.timeouts = &[];
        }
    });
    let leader = cluster.leader();
    let followers = cluster.others(leader);
    for follower in &followers {
        let enter =
            format!("nsenter --target {} --user --mount --preserve-credentials", cluster.nodes[*follower].pid());
        tools::run("sh", ["-c", &format!("{enter} mount --bind {} /etc/hosts", pipe.display())]).unwrap();
    }
    cluster.nodes[leader].kill();
    cluster.cli(&["put", "key", "value", "--timeout", "60s"]).expect(0);
    let successor = cluster.leader_among(&followers);
    cluster.nodes[successor].wait_for_log("DNS lookup for localhost failed");
    Some(Injected { node: successor, _guard: Box::new(folder) })
}

/// Restarts a node with its standard error on a pipe that nobody reads, and makes it log more than that holds.
fn stall_log(cluster: &mut Cluster, _: &Network) -> Option<Injected> {
    let folder = cluster.folder().to_owned();
    tools::run("mkfifo", [folder.join("pipe")]).unwrap();
    let pipe = fs::File::options().read(true).write(true).open(folder.join("pipe")).unwrap();
    let node = &mut cluster.nodes[0];
    node.kill();
    node.wait();
    node.start_as_typed(&format!("coracle {} 2>pipe", node.arguments().join(" ")), &folder);
    node.expect_ready();
    // Each change is logged with its filter.
    let filter = format!("info,{}=debug", "a".repeat(900));
    (0..80).for_each(|_| _ = cluster.cli_at(0, &["log-level", &filter]).expect(0));
    Some(Injected { node: 0, _guard: Box::new(pipe) })
}

fn stall_leader(cluster: &mut Cluster, _: &Network) -> Option<Injected> {
    let leader = cluster.leader();
    cluster.nodes[leader].signal("STOP");
    at(cluster.others(leader)[0])
}

fn send_large_value(cluster: &Cluster, network: &Network, leader: usize) {
    network.drop_large_packets(cluster.nodes[leader].pid());
    cluster.cli_at(leader, &["put", "large", &"v".repeat(4000), "--timeout", "2s"]);
}

fn break_leaders_mtu(cluster: &mut Cluster, network: &Network) -> Option<Injected> {
    // On a busy machine, another node may be elected first.
    let broken = eventually("a leader steps down for its MTU", || {
        let stepped_down = cluster.nodes.iter().position(|node| node.log().contains("gave up leadership"));
        stepped_down.ok_or_else(|| {
            send_large_value(cluster, network, cluster.leader());
            "no node has stepped down".to_owned()
        })
    });
    let successor = cluster.leader_among(&cluster.others(broken));
    cluster.cli_at(successor, &["put", "large", &"v".repeat(4000), "--timeout", "60s"]).expect(0);
    // The proxy cannot time out a stalled connection, as the kernel would.
    network.heal();
    at(broken)
}

/// Delays a follower's syncs, of which it needs one for each of the `writes`.
fn delay_followers_syncs(cluster: &Cluster, delay: Duration, writes: usize) -> Option<Injected> {
    let node = cluster.others(cluster.leader())[0];
    let tracer = inject::can_attach().then(|| inject::slow_syncs(cluster.nodes[node].pid(), delay).unwrap())?;
    for write in 0..writes {
        if write > 0 {
            cluster.cli_at(node, &["health", "--timeout", "60s"]);
        }
        cluster.cli(&["put", "key", "value", "--timeout", "60s"]).expect(0);
    }
    Some(Injected { node, _guard: Box::new(tracer) })
}

/// Restores two nodes from older images than the third. That node must stay withdrawn after a restart, even
/// while no leader shows it the conflict.
fn restore_staggered_images(cluster: &mut Cluster, _: &Network) -> Option<Injected> {
    let image = |cluster: &Cluster, node: usize| cluster.folder().join(format!("image{node}"));
    cluster.kill_all();
    (0..2).for_each(|node| files::copy_folder(&cluster.nodes[node].data, &image(cluster, node)));
    cluster.restart_all();
    // The restored nodes must not take this history for one that they lag behind.
    wait_until("the history is long", || {
        cluster.cli(&["bench", "--clients", "32", "--duration", "1s", "--keys", "1"]);
        cluster.status(2)["commit"].as_u64() > Some(1200)
    });
    cluster.cli(&["put", "newest", "5", "--timeout", "60s"]).expect(0);
    let has_newest =
        |cluster: &Cluster| cluster.cli_at(2, &["get", "newest", "--stale", "--no-member-refresh"]).stdout == "5";
    wait_until("the third node has all writes", || has_newest(cluster));
    cluster.nodes[2].signal("TERM");
    cluster.nodes[2].wait();
    for node in 0..2 {
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
        cluster.wipe(node);
        fs::rename(image(cluster, node), &cluster.nodes[node].data).unwrap();
    }
    start(cluster, &[0, 1]);
    // The restored nodes must not reuse the lost entries' term, which would hide the conflict.
    for _ in 0..10 {
        cluster.leader_among(&[0, 1]);
        cluster.cli(&["transfer"]);
    }
    start(cluster, &[2]);
    cluster.nodes[2].wait_for_log("serves only backups");
    cluster.nodes[2].signal("TERM");
    cluster.nodes[2].wait();
    let doctor = coracle(["doctor", cluster.nodes[2].data.to_str().unwrap()]).expect(65);
    assert!(doctor.stdout.contains("serves only backups"), "{doctor:?}");
    (0..2).for_each(|node| cluster.nodes[node].signal("STOP"));
    start(cluster, &[2]);
    cluster.nodes[2].wait_for_log("serves only backups");
    (0..2).for_each(|node| cluster.nodes[node].signal("CONT"));
    at(2)
}

fn expect(what: &str, row: &Row, part: &str, mut answer: impl FnMut() -> String) {
    eventually(&format!("{what} says {part:?} during the failure {:?}", row.name), || {
        let answer = answer();
        if answer.contains(part) { Ok(()) } else { Err(answer) }
    });
}

/// Returns whether the dashboard has warnings, and a busy or full host explains all of them.
fn blames_only_host(browser: &Browser) -> bool {
    let problems =
        browser.evaluate("return [...document.querySelectorAll('#advice strong')].map(it => it.textContent)");
    let problems: Vec<String> = serde_json::from_value(problems).unwrap();
    let causes = ["slow disk", "slow link", "is low on disk space"];
    !problems.is_empty() && problems.iter().all(|problem| causes.iter().any(|cause| problem.contains(cause)))
}

#[test]
fn c36_c37_every_check_names_each_partial_failure() {
    require!(runs_long_tests());
    require!(Network::can_isolate());
    let browser = Browser::start().inspect_err(|missing| skip("chromium", missing)).ok();
    let screenshots = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/dashboard");
    fs::create_dir_all(&screenshots).unwrap();
    for row in &ROWS {
        let network = Network::default();
        let mut cluster = Cluster::configured(3, &PORTS, |nodes| {
            // A busy machine causes fewer elections with the default timeouts.
            nodes.iter_mut().for_each(|node| node.timeouts = &[]);
            super::redis_clients::put_behind(&network, nodes);
        });
        cluster.cli(&["put", "key", "value", "--timeout", "60s"]).expect(0);
        wait_until("the cluster has its final format", || cluster.status(0)["upgrade"]["final"] == true);
        let Some(Injected { node, _guard }) = (row.inject)(&mut cluster, &network) else { continue };

        let address = http::address_of(&cluster.nodes[node]);
        expect("/health/ready", row, row.readiness, || {
            http::request(&address, "GET", "/health/ready", "").unwrap().body
        });
        http::get(&address, "/health/live");
        expect("status", row, row.status, || cluster.cli(&["status"]).stdout);
        expect("health", row, row.health.1, || {
            let output = cluster.cli(&["health"]);
            if output.code == Some(row.health.0) {
                output.stdout + &output.stderr
            } else {
                format!("{:?}", output.code)
            }
        });
        let Some(browser) = &browser else { continue };
        browser.open(&format!("http://{address}/"));
        let (verdict, advice) = row.dashboard;
        eventually(&format!("the dashboard says {verdict:?} and {advice:?} during the failure {:?}", row.name), || {
            // An error page has only a body.
            let element = |id| format!("(document.getElementById('{id}') ?? document.body)");
            let text = |id| browser.evaluate(&format!("return {}.textContent", element(id))).to_string();
            let shown = text("verdict");
            let is_excused = verdict == "Healthy" && shown.contains("Needs attention") && blames_only_host(browser);
            let banner = text("health");
            if (shown.contains(verdict) || is_excused) && banner.contains(advice) { Ok(()) } else { Err(banner) }
        });
        browser.screenshot(&screenshots.join(format!("failure-{}.png", row.name)));
        browser.open("about:blank");
    }
}
