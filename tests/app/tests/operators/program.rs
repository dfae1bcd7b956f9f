//! The program's name, its task, and TLS.

use std::fs;

use coracle_wait::TIMEOUT;

use crate::site::{Site, stop};

#[test]
fn help_and_errors_name_the_running_program() {
    let site = Site::new("notes");
    site.ok("man pages");
    let pages = fs::read_dir(site.path("pages")).unwrap().map(|page| fs::read_to_string(page.unwrap().path()).unwrap());
    for text in pages.chain(["--help", "serve --help", "config", "completions bash"].map(|line| site.ok(line))) {
        let stale = |line: &&str| ["coracle ", "coracle-data", r"coracle\-data"].iter().any(|word| line.contains(word));
        assert_eq!(text.lines().find(stale), None);
    }
    assert!(site.ok("--help").contains("Usage: notes [OPTIONS]") && site.ok("config").contains("\n#greeting = "));
    site.fails("status --timeout 100ms", 69, "`notes serve`");
    site.fails("leave x:z", 2, "`notes members`");
    site.fails("doctor", 78, "\n  notes serve /ip4/127.0.0.1/tcp/9490 --storage file:./notebook-data");
    site.fails("serve /memory/1 --api 0.0.0.0:0 --json", 78, r"\n  notes serve /memory/1");
    assert!(!site.path("notebook-data").exists());
}

#[test]
fn task_gets_its_options_and_is_dropped_before_the_node_stops() {
    let site = Site::new("notes");
    fs::write(site.path("notes.toml"), "greeting = \"ahoy\"").unwrap();
    let node = site.serve("--config notes.toml");
    assert_eq!(site.ok(r#"call read {"id":"greeting"} --wait"#), r#""ahoy""#);
    stop(&node);
    assert!(node.output().contains("task dropped, node running: true"), "{}", node.output());
    assert!(site.path("notebook-data/identity").exists());
}

#[test]
fn failed_task_ends_the_process() {
    for (greeting, reason) in [("error", "no greeting today"), ("panic", "it panicked")] {
        let site = Site::new("notes");
        let node = site.start(&format!("--storage memory: --greeting {greeting}"));
        let code = node.wait_for_exit(TIMEOUT).and_then(|status| status.code());
        assert!(code == Some(70) && node.output().contains(&format!("task failed: {reason}")), "{}", node.output());
    }
}

#[test]
fn commands_work_over_tls() {
    let site = Site::new("notes");
    assert!(site.ok("certs --dir . --host 127.0.0.1 --user ada").contains("\nnotes user add ada "));
    let _node = site.serve("--api-tls --tls-ca ca.pem --tls-cert 127.0.0.1.pem --tls-key 127.0.0.1.key");
    let tls = "--tls-ca ca.pem --tls-cert ada.pem --tls-key ada.key";
    assert_eq!(site.ok(&format!(r#"call write {{"id":"a","text":"b"}} {tls}"#)), "1");
    site.until(&format!("health {tls}"), "");
    assert_eq!(site.json_lines(&format!("log {tls}")).len(), 1);
    site.fails("state --tls-ca ca.pem", 77, "certificate");
}
