//! A node's own dashboard in a browser: it alters no value, and states only what it knows.

use std::{
    fs,
    io::BufRead,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use coracle::level::machine::wire::{Op, Txn};
use coracle_tests::{
    browser::Browser,
    cli::shell,
    cluster::Cluster,
    http,
    proxy::{Action, Proxy},
    scope::skip,
    wait::{TIMEOUT, eventually, wait_until},
};
use serde_json::{Value, json};

/// Nodes share a name, as they do by default on one host.
const OPTIONS: [&str; 4] = ["--http", "127.0.0.1:0", "--name", "vm"];
/// Records the highest number of leaders that the page ever shows at once.
const COUNT_LEADERS: &str = "
    const count = () => [...document.querySelectorAll('.role')].filter((role) => role.innerText === 'Leader').length;
    window.leadersMax = count();
    const record = () => (window.leadersMax = Math.max(window.leadersMax, count()));
    new MutationObserver(record).observe(document.getElementById('nodes'), { subtree: true, childList: true });";
/// Replaces the page's stream with one that repeats `update`.
const REPLAY: &str = r"
    const event = new TextEncoder().encode(`event: update\ndata: ${JSON.stringify(update)}\n\n`);
    const start = (stream) => setInterval(() => stream.enqueue(event), 100);
    const fetch = window.fetch;
    window.fetch = async (url, options) =>
        url.pathname === '/events' ? new Response(new ReadableStream({ start })) : fetch(url, options);
    document.dispatchEvent(new Event('visibilitychange'));";

fn start_browser() -> Option<Browser> {
    Browser::start().inspect_err(|missing| skip("chromium", missing)).ok()
}

/// Starts a cluster, and waits until each node serves the page.
fn start_cluster(count: usize) -> Cluster {
    // A busy machine causes fewer elections with the default timeouts.
    let cluster = Cluster::configured(count, &OPTIONS, |nodes| nodes.iter_mut().for_each(|node| node.timeouts = &[]));
    for address in cluster.nodes.iter().map(http::address_of) {
        wait_until("the page is served", || http::request(&address, "GET", "/", "").is_ok_and(|it| it.status == 200));
    }
    cluster
}

fn put(cluster: &Cluster, pairs: impl IntoIterator<Item = (String, String)>) {
    let ops = pairs.into_iter().map(|(key, value)| Op::Put { key: key.into(), value: value.into() });
    let txn = Txn { ops: ops.collect() };
    eventually("the keys are written", || cluster.commit(txn.clone(), TIMEOUT).map_err(|error| error.to_string()));
}

fn proxy_to(cluster: &Cluster) -> Proxy {
    let address = http::address_of(&cluster.nodes[0]);
    Proxy::to(address.rsplit_once(':').unwrap().1.parse::<u16>().unwrap()).unwrap()
}

/// Returns the data of each event in a node's stream: the history, and then the updates.
fn events(cluster: &Cluster, node: usize) -> impl Iterator<Item = Value> + use<> {
    let lines = http::stream(&http::address_of(&cluster.nodes[node]), "/events").lines();
    lines.filter_map(|line| Some(serde_json::from_str(line.unwrap().strip_prefix("data: ")?).unwrap()))
}

fn card(id: &str, part: &str) -> String {
    format!("[data-node='{id}'] .{part}")
}

#[test]
fn keys_and_values_are_shown_unaltered() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(1);
    let large = "v".repeat(100_000);
    let long = "x".repeat(300);
    let pairs = [("a", "1\x002\x003  \x07\u{202e}<b>\n"), ("it's \\", &large), (&format!("{long}1"), "")];
    put(&cluster, pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let notation = r"1\x002\x003  \x07\xe2\x80\xae<b>\x0a";
    assert_eq!(cluster.cli(&["scan", "--prefix", "a"]).expect(0).stdout, format!("a\t{notation}\n"));

    browser.open(&format!("http://{}/#browser", http::address_of(&cluster.nodes[0])));
    browser.click("#keys .key");
    browser.wait_for("#value[open]");
    assert_eq!([browser.text("#value-text"), browser.text("#keys .value")], [notation; 2]);
    put(&cluster, [("a".to_owned(), "changed".to_owned())]);
    browser.wait_for_text("#value-text", "changed");
    let is_whole = "const key = document.querySelector('#keys tr:last-child .key');
        return key.scrollWidth <= key.clientWidth && key.innerText.endsWith('x1')";
    assert_eq!(browser.evaluate(is_whole), true, "the end of a long key is hidden");

    browser.click("#value button");
    browser.click("#keys tr:nth-child(2) .key");
    browser.wait_for_text("#value[open] #value-note", "first 64 KiB");
    browser.reload();
    browser.wait_for_text("#value[open] #value-title", "it's \\");
    let command = browser.text("#value-command");
    shell(&command, cluster.folder(), &[("CORACLE_ENDPOINTS", &cluster.endpoints())], "").expect(0);
    assert!(fs::read_to_string(cluster.folder().join("value")).unwrap() == large, "{command}");
}

#[test]
fn paging_by_keyboard_keeps_the_focus_and_the_rows() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(1);
    put(&cluster, (0..120).map(|number| (format!("f/k{number:03}"), "old".to_owned())));
    let proxy = proxy_to(&cluster);
    browser.open(&format!("http://{}/#browser", proxy.endpoint()));
    browser.click("#keys .key");
    browser.wait_for_text("#key-state", "Page 1");

    // Both presses precede the second page.
    proxy.hold_requests("from=f");
    browser.evaluate("document.getElementById('key-next').focus()");
    browser.press_enter();
    browser.press_enter();
    proxy.release();
    browser.wait_for_text("#key-state", "Page 3: 20 keys");
    assert_eq!(browser.evaluate("return document.activeElement.id"), "key-next");

    browser.reload();
    browser.wait_for_text("#key-state", "Page 3: 20 keys");
    assert_eq!(browser.text("#keys .key"), "k100");
    // Rows may move while the list comes into view, which this update follows.
    browser.evaluate("document.getElementById('browser').scrollIntoView()");
    put(&cluster, [("f/k100".to_owned(), "seen".to_owned())]);
    browser.wait_for_text("#keys .value", "seen");
    put(&cluster, ["f/k100a", "f/k101"].map(|key| (key.to_owned(), "new".to_owned())));
    browser.wait_for_text("#keys tr:nth-child(2) .value", "new");
    assert_eq!(browser.text("#keys tr:nth-child(2) .key"), "k101", "a new key has moved the rows");
    browser.click("#key-refresh");
    browser.wait_for_text("#keys tr:nth-child(2) .key", "k100a");
    browser.click("#key-previous");
    browser.wait_for_text("#keys .key", "k050");
    browser.evaluate("history.back()");
    browser.wait_for_text("#key-state", "Page 3");
}

#[test]
fn silent_stream_is_replaced() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(1);
    let proxy = proxy_to(&cluster);
    // Connection numbers.
    let [latest, silenced] = [(); 2].map(|()| Arc::new(AtomicUsize::new(usize::MAX)));
    let (stream, silent) = (Arc::clone(&latest), Arc::clone(&silenced));
    proxy.set_rule(move |packet| {
        if packet.find("GET /events").is_some() {
            stream.store(packet.connection.number, Ordering::SeqCst);
        }
        if packet.connection.number == silent.load(Ordering::SeqCst) { Action::Discard } else { Action::Forward }
    });
    browser.open(&format!("http://{}/", proxy.endpoint()));
    browser.wait_for_text("#vitals", "0 keys");
    silenced.store(latest.load(Ordering::SeqCst), Ordering::SeqCst);
    put(&cluster, [("key".to_owned(), String::new())]);
    browser.wait_for_text("#vitals", "1 key");
    browser.wait_for_text("#verdict", "No redundancy");
    assert_ne!(latest.load(Ordering::SeqCst), silenced.load(Ordering::SeqCst));
}

#[test]
fn revoked_login_asks_to_sign_in_and_stops_the_requests() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(1);
    let file = cluster.folder().join("token").display().to_string();
    cluster.cli(&["user", "add", "ada", "--role", "admin", "--output", &file]).expect(0);
    let address = http::address_of(&cluster.nodes[0]);
    browser.open(&format!("http://ada:{}@{address}/?prefix=a", fs::read_to_string(&file).unwrap().trim()));
    browser.wait_for_text("#viewer", "Served by vm, signed in as ada");
    browser.type_text("#key-search", "b");
    wait_until("the URL has the prefix", || browser.evaluate("return location.search") == "?prefix=ab");

    cluster.cli(&["--credentials", &file, "user", "change", "ada", "--output", &file]).expect(0);
    browser.wait_for_text("#verdict", "Signed out");
    browser.wait_for_text("#health", "Sign in again");
    let count = "window.requests = 0; window.fetch = async () => window.requests++; return performance.now()";
    let since = browser.evaluate(count).as_f64().unwrap();
    browser.execute("Emulation.setVirtualTimePolicy", json!({ "policy": "advance", "budget": 20_000 }));
    let has_passed = format!("return performance.now() > {since} + 15_000");
    wait_until("the page's timers have run", || browser.evaluate(&has_passed) == true);
    assert_eq!(browser.evaluate("return window.requests"), 0);
}

#[test]
fn failover_and_quorum_loss_are_told_as_one_story() {
    let Some(browser) = start_browser() else { return };
    let mut cluster = start_cluster(3);
    put(&cluster, [("key".to_owned(), "value".to_owned())]);
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    let leader = cluster.leader();
    let [serving, other] = cluster.others(leader)[..] else { unreachable!() };
    let label = |node: usize| format!("vm {}", &ids[node][..4]);
    browser.open(&format!("http://{}/#browser", http::address_of(&cluster.nodes[serving])));
    browser.wait_for_text("#consequence", "can survive 1 node failure");
    browser.wait_for_text("#viewer", &format!("Served by {}, not signed in", label(serving)));
    browser.evaluate(COUNT_LEADERS);

    cluster.nodes[leader].kill();
    let unreachable = format!("{} is unreachable", label(leader));
    browser.wait_for_text("#consequence", "cannot survive another failure");
    browser.wait_for_text("#advice", &unreachable);
    browser.wait_for_text(&card(&ids[leader], "role"), "Unreachable");
    assert_eq!(browser.evaluate("return window.leadersMax"), 1);
    wait_until("the status names the node", || cluster.cli(&["status"]).stdout.contains(&unreachable));

    cluster.nodes[other].kill();
    browser.wait_for_text("#summary", "1 of 3 voters reachable, 2 needed");
    browser.evaluate("document.getElementById('browser').scrollIntoView()");
    browser.wait_for_text("#key-note", "may be out of date: this node has no leader");
    assert_eq!(browser.text("#keys .value"), "value");
    browser.wait_for_text("#vitals", "which may be out of date");
    wait_until("only the banner counts the voters", || !browser.text("#nodes").contains("voters"));

    cluster.nodes[serving].kill();
    browser.wait_for_text("#verdict", "Connection lost");
    assert_eq!(ids.each_ref().map(|id| browser.text(&card(id, "role"))), ["Unknown"; 3]);
    browser.wait_for_text("#key-note", "the node is not responding");
}

#[test]
fn removed_node_states_nothing_about_the_cluster() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(3);
    let removed = cluster.others(cluster.leader())[0];
    browser.open(&format!("http://{}/", http::address_of(&cluster.nodes[removed])));
    browser.wait_for_text("#vitals", "0 keys, no quota");
    cluster.cli(&["leave", &cluster.id(removed), "--timeout", "60s"]).expect(0);
    browser.wait_for_text("#consequence", "not a cluster member");
    let tiles = browser.text("#vitals");
    assert_eq!(tiles.matches("Not reported").count(), 3, "{tiles}");
}

#[test]
fn charts_and_logs_do_not_depend_on_when_a_report_arrives() {
    let Some(browser) = start_browser() else { return };
    let cluster = start_cluster(3);
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    eventually("a first viewer receives the other members' past writes", || {
        // Another node's stream paces the writes, while this one has no viewer.
        events(&cluster, 1).take(16).for_each(|_| put(&cluster, [("key".to_owned(), String::new())]));
        let history = events(&cluster, 0).next().unwrap();
        let samples = |id: &String| history["samples"][id].as_array().cloned().unwrap_or_default();
        let has_entries = |id| samples(id).iter().filter(|sample| sample[1][0].as_f64() > Some(0.0)).count() >= 2;
        if ids.iter().all(has_entries) { Ok(()) } else { Err(history.to_string()) }
    });

    // The serving node's report is 2,000 entries newer than the leader's, and the third still claims an old term.
    let is_complete = |update: &Value| update["others"].as_array().is_some_and(|others| others.len() == 2);
    let mut update = events(&cluster, 0).find(is_complete).unwrap();
    let members = ids.each_ref().map(|id| json!({ "id": id, "role": "voter", "match": 1000 }));
    let reports = [("/node", "follower", 9, 3000), ("/others/0", "leader", 9, 1000), ("/others/1", "leader", 8, 900)];
    let leader = update["others"][0]["id"].clone();
    let [follower, leader, former] = reports.map(|(path, role, term, index)| {
        let report = update.pointer_mut(path).unwrap().as_object_mut().unwrap();
        let changes = json!({ "role": role, "term": term, "leader": leader, "members": members, "problems": [] });
        report.extend(changes.as_object().unwrap().clone());
        report.extend(["last", "durable", "commit", "applied"].map(|name| (name.to_owned(), json!(index))));
        report["id"].as_str().unwrap().to_owned()
    });
    browser.open(&format!("http://{}/", http::address_of(&cluster.nodes[0])));
    browser.evaluate(&format!("const update = {update}; {REPLAY}"));
    browser.wait_for_text(&card(&leader, "entries"), "1,000 of 1,000 entries applied");
    assert_eq!(browser.text(&card(&follower, "entries")), "No lag");
    assert_eq!(browser.text(&card(&former, "role")), "Former leader");
    assert_eq!(browser.evaluate("return document.querySelectorAll('#nodes .missing').length"), 0);
}
