//! The dashboard of `cargo xtask cluster` in a browser: the tour, each button, health verdicts and keys.

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use coracle_tests::{
    binary::binary,
    browser::Browser,
    cluster::Cluster,
    http,
    scope::{is_full_run, is_linux, require, skip},
    wait::wait_until,
};
use serde_json::json;

use crate::redis_clients;

/// Buttons of a node, each with the one that takes its place.
const BUTTONS: [(&str, &str); 10] = [
    ("Kill", "Restart"),
    ("Restart", "Kill"),
    ("Pause", "Resume"),
    ("Resume", "Pause"),
    ("Isolate", "Reconnect"),
    ("Reconnect", "Isolate"),
    ("Slow disk", "Repair disk"),
    ("Repair disk", "Slow disk"),
    ("Fill disk", "Repair disk"),
    ("Repair disk", "Fill disk"),
];
/// The step of the tour that kills the leader.
const ELECTION_STEP: usize = 5;
/// Counts the frames of two seconds.
const FRAMES_PER_SECOND: &str = "
    const [done, begin] = [arguments[0], performance.now()];
    let frames = 0;
    const count = (now) => (++frames, now - begin < 2000 ? requestAnimationFrame(count) : done(frames * 1000 / (now - begin)));
    requestAnimationFrame(count);";
/// Assesses a cluster with one node for each item in `changes`.
const ASSESS: &str = "
    const voters = changes.filter(({ member }) => member?.role !== 'learner').length;
    const counts = { voters, healthy_voters: voters, failures_tolerated: Math.floor((voters - 1) / 2) };
    const voter = { isUp: true, role: 'follower', member: { role: 'voter', state: 'replicating' }, ...counts };
    const nodes = changes.map((change, at) => ({ ...voter, id: `${at}`, label: `n${at}`, ...change }));
    const cluster = { isConnected: true, now: 1e9, leader: { id: '0', term: 1 }, nodes };
    import(new URL('health.js', location)).then(({ assess }) => arguments[0](assess(cluster)));";

/// Cluster that `cargo xtask cluster` runs. It ends when this is dropped.
struct XtaskCluster {
    process: Child,
    /// Address of the dashboard.
    address: String,
}

impl XtaskCluster {
    fn start() -> XtaskCluster {
        let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        command.args(["xtask", "cluster", "--tour", "--free-ports", "--binary"]).arg(binary().canonicalize().unwrap());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        let first = lines.next().expect("the cluster has not started");
        let address = first.strip_prefix("dashboard: ").expect("the first line is the address of the page").to_owned();
        // Without a reader, the process would stop at its next output.
        thread::spawn(move || lines.for_each(drop));
        XtaskCluster { process, address }
    }
}

impl Drop for XtaskCluster {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        // An error means that the process has ended already.
        let _ = self.process.wait();
    }
}

#[test]
fn tour_and_all_buttons_of_the_dashboard_work() {
    require!(is_linux("the disk faults replace functions in glibc"));
    if !is_full_run() {
        return skip(
            "--full",
            "the test runs `cargo xtask cluster`, which may trigger a build and overwrites target/cluster",
        );
    }
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(missing) => return skip("chromium", &missing),
    };
    let screenshots = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/dashboard");
    fs::create_dir_all(&screenshots).unwrap();
    let screenshot = |name: &str| browser.screenshot(&screenshots.join(format!("{name}.png")));
    let cluster = XtaskCluster::start();
    browser.open(&cluster.address);
    for step in 1..=10 {
        animate(&browser, step == ELECTION_STEP);
        browser.wait_for(&format!("#tour[data-step=\"{step}\"]"));
        if browser.evaluate("return !document.getElementById('tour-act').hidden") == true {
            browser.click("#tour-act:enabled");
        }
        browser.wait_for("#tour[data-done=\"true\"]");
        screenshot(&format!("tour-{step}"));
        if step == ELECTION_STEP {
            watch_election(&browser);
        }
        if step < 10 {
            browser.click("#tour-next:enabled");
        }
    }
    press_buttons(&browser);
    browse_keys(&browser);
    screenshot("keys");
    check_verdicts(&browser);
    browser.wait_for_text("#charts .u-legend", "/s");
    animate(&browser, true);
    let frames = browser.evaluate_async(FRAMES_PER_SECOND);
    animate(&browser, false);
    // This depends on the machine, so that it is no condition of the test.
    let _ = writeln!(io::stderr(), "the dashboard shows {frames} frames per second");
    lose_quorum(&browser);
    let phone = json!({ "width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": true });
    browser.execute("Emulation.setDeviceMetricsOverride", phone);
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.execute("Emulation.setEmulatedMedia", dark);
    screenshot("phone");
    let fits = browser.evaluate("return document.documentElement.scrollWidth <= 390");
    assert_eq!(fits, true, "the page is wider than a phone");
    let is_fault = |message: &String| message.contains("Uncaught") || message.contains("Content Security Policy");
    let faults: Vec<String> = browser.messages().into_iter().filter(is_fault).collect();
    assert!(faults.is_empty(), "{faults:?}");
}

/// The demo's page has no such table, because it does not belong to one node.
#[test]
fn dashboard_of_a_node_lists_its_heaviest_clients() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(missing) => return skip("chromium", &missing),
    };
    let cluster = Cluster::with_nodes(1, &["--http", "127.0.0.1:0", "--redis", "127.0.0.1:0"]);
    let mut redis = redis_clients::connect(&http::address(&cluster.nodes[0], "redis")).unwrap();
    redis::cmd("MULTI").exec(&mut redis).unwrap();
    redis::cmd("SET").arg("key").arg(vec![0_u8; 1 << 20]).exec(&mut redis).unwrap();
    browser.open(&format!("http://{}/", http::address_of(&cluster.nodes[0])));
    browser.wait_for_text("#clients:not([hidden]) #client-rows", "Redis 127.0.0.1:");
    browser.wait_for_text("#client-memory", "reserved");
}

/// Enables or disables the message animations, which are expensive without a GPU.
fn animate(browser: &Browser, is_enabled: bool) {
    let value = if is_enabled { "no-preference" } else { "reduce" };
    let media = json!({ "features": [{ "name": "prefers-reduced-motion", "value": value }] });
    browser.execute("Emulation.setEmulatedMedia", media);
}

/// Presses the buttons of the node that the tour has added, and those of the links.
fn press_buttons(browser: &Browser) {
    let button = |text: &str| format!("[aria-label=\"{text}: node 4\"]");
    make_leader(browser, &button("Make leader"));
    for (text, next) in BUTTONS {
        browser.click(&format!("{}:enabled", button(text)));
        browser.wait_for(&button(next));
    }
    browser.click(&format!("{}:enabled", button("Remove")));
    let is_removed = format!("return document.querySelector('{}') === null", button("Remove"));
    wait_until("the node is removed", || browser.evaluate(&is_removed) == true);
    for cut in ["#cut", "#cut-both"] {
        browser.click(&format!("{cut}:enabled"));
        browser.wait_for("#cut-links:not(:empty)");
        browser.click("#restore:enabled");
        browser.wait_for("#cut-links:empty");
    }
}

/// Presses the button that makes a node the leader, and waits for the result. The election can fail on a busy machine,
/// and is repeated then.
fn make_leader(browser: &Browser, button: &str) {
    browser.click(&format!("{button}:enabled"));
    let is_leader = format!(
        "const button = document.querySelector('{button}');
        if (document.getElementById('result').classList.contains('problem')) button?.click();
        return button?.disabled;"
    );
    wait_until("the node is the leader", || browser.evaluate(&is_leader) == true);
}

/// Checks the page after the leader was killed.
fn watch_election(browser: &Browser) {
    browser.wait_for_text("#consequence", "cannot survive another failure");
    browser.wait_for_text("#advice", "coracle leave");
    // A busy machine may miss the first replay.
    let shows_vote = "document.getElementById('replay').click();
        return document.querySelector('.replaying .yes[data-kind=RequestVoteResponse]') !== null";
    wait_until("the replay shows a vote", || browser.evaluate(shows_vote) == true);
}

fn lose_quorum(browser: &Browser) {
    browser.wait_for_text("#consequence", "can survive 1 node failure");
    for node in [1, 2] {
        browser.click(&format!("[aria-label=\"Kill: node {node}\"]:enabled"));
        browser.wait_for(&format!("[aria-label=\"Restart: node {node}\"]"));
    }
    browser.wait_for_text("#verdict", "No quorum");
    browser.wait_for_text("#advice", "Node 1 and Node 2 are unreachable");
}

/// Checks verdicts that the demo cannot produce. Each node is given as its differences from a healthy voter.
fn check_verdicts(browser: &Browser) {
    let down = json!({ "isUp": false, "isDown": true });
    let learner = json!({ "member": { "role": "learner", "state": "replicating" } });
    let counting = |healthy, spare| json!({ "healthy_voters": healthy, "failures_tolerated": spare });
    let reporting = |severity, member: Option<&str>| {
        let problem =
            json!({ "kind": "new", "severity": severity, "member": member, "cause": "cause", "next_step": "" });
        json!({ "healthy_voters": 2, "failures_tolerated": 0, "problems": [problem] })
    };
    for (nodes, title, text) in [
        (json!([{}]), "No redundancy", "Start 2 more nodes"),
        (json!([{}, {}, learner]), "No redundancy", "Start 1 more node"),
        (json!([{}, {}, {}, {}, {}]), "Healthy", "survive 2 node failures"),
        (json!([counting(4, 1), {}, {}, {}, down]), "Degraded", "survive 1 more failure"),
        (json!([counting(3, 0), {}, {}, down]), "Degraded", "cannot survive"),
        (json!([{}, {}, down, down, learner]), "No quorum", "at least 1"),
        (json!([{}, reporting("warning", Some("2")), {}]), "Degraded", "cannot survive"),
        (json!([counting(2, 0), {}, reporting("critical", None)]), "Degraded", "n2: cause"),
        (json!([reporting("critical", None), {}, {}]), "Unavailable", "n0: cause"),
        (json!([{ "data_bytes": 99, "quota_bytes": 100 }, {}, {}]), "Needs attention", "coracle quota set"),
        (json!([{}, { "disk_free": 1, "disk_size": 100 }, {}]), "Needs attention", "n1 is low on disk"),
        (json!([{}, {}, { "certificate_expiry_ms": 1.2e9 }]), "Needs attention", "n2 expires in 2 days"),
        (json!([{ "last_backup_ms": 1 }, { "last_backup_ms": 0.7e9 }, {}]), "Healthy", "3 days old"),
    ] {
        let verdict = browser.evaluate_async(&format!("const changes = {nodes}; {ASSESS}"));
        let shown = format!("{} {}", verdict["consequence"], verdict["advice"]);
        assert!(verdict["title"] == title && shown.contains(text), "{nodes}: {verdict}");
    }
}

/// Searches for a prefix, opens a folder, and shows a value.
fn browse_keys(browser: &Browser) {
    browser.click("a[href='#browser']");
    browser.type_text("#key-search", "word/");
    browser.wait_for_text("#key-path", "word/");
    // Each round of the word count has its own folder and deletes the previous one, so go back up from an empty folder.
    let descend = "if (document.getElementById('value-facts').textContent.includes('string')) return true;
        document.getElementById('value').close();
        const next = document.querySelector('#keys tr:not(.gone) .key') ?? document.querySelector('#key-path :nth-child(2)');
        if (next !== window.clicked) (window.clicked = next).click();";
    wait_until("a value is shown", || browser.evaluate(descend) == true);
    browser.wait_for_text("#value-facts", "string");
    browser.click("#value button");
    wait_until("the value is closed", || browser.evaluate("return !document.getElementById('value').open") == true);
}
