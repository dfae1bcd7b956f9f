//! The dashboard of `cargo xtask cluster` in a browser: the tour, and each button.
#![cfg(target_os = "linux")]

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use coracle_tests::{binary::binary, browser::Browser, wait::wait_until};
use serde_json::json;

use super::http::print_skipped;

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
/// Counts the frames of two seconds.
const FRAMES_PER_SECOND: &str = "
    const [done, begin] = [arguments[0], performance.now()];
    let frames = 0;
    const count = (now) => (++frames, now - begin < 2000 ? requestAnimationFrame(count) : done(frames * 1000 / (now - begin)));
    requestAnimationFrame(count);";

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
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(missing) => return print_skipped("the dashboard in a browser", &missing),
    };
    let screenshots = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/dashboard");
    fs::create_dir_all(&screenshots).unwrap();
    let screenshot = |name: &str| browser.screenshot(&screenshots.join(format!("{name}.png")));
    let cluster = XtaskCluster::start();
    browser.open(&cluster.address);
    for step in 1..=10 {
        browser.wait_for(&format!("#tour[data-step=\"{step}\"]"));
        if browser.evaluate("return !document.getElementById('tour-act').hidden") == true {
            browser.click("#tour-act:enabled");
        }
        browser.wait_for("#tour[data-done=\"true\"]");
        screenshot(&format!("tour-{step}"));
        if step < 10 {
            browser.click("#tour-next:enabled");
        }
    }
    press_buttons(&browser);
    browse_keys(&browser);
    screenshot("keys");
    let frames = browser.evaluate_async(FRAMES_PER_SECOND);
    // This depends on the machine, so that it is no condition of the test.
    let _ = writeln!(io::stderr(), "the dashboard shows {frames} frames per second");
    let phone = json!({ "width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": true });
    browser.execute("Emulation.setDeviceMetricsOverride", phone);
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.execute("Emulation.setEmulatedMedia", dark);
    screenshot("phone");
    let fits = browser.evaluate("return document.documentElement.scrollWidth <= innerWidth");
    assert_eq!(fits, true, "the page is wider than a phone");
    let is_fault = |message: &String| message.contains("Uncaught") || message.contains("Content Security Policy");
    let faults: Vec<String> = browser.messages().into_iter().filter(is_fault).collect();
    assert!(faults.is_empty(), "{faults:?}");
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

/// Searches a key, and shows its value.
fn browse_keys(browser: &Browser) {
    browser.type_text("#key-search", "word/");
    browser.click("#keys .key");
    browser.wait_for("#value[open]");
    browser.click("#value button");
    wait_until("the value is closed", || browser.evaluate("return !document.getElementById('value').open") == true);
}
