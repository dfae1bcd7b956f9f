//! `call`, `state` and `log`.

use coracle_wait::TIMEOUT;
use serde_json::{Value, json};

use crate::site::{Site, stop};

fn commands(lines: &[Value]) -> Vec<(&Value, &Value)> {
    lines.iter().map(|line| (&line["caller"], &line["command"]["write"]["id"])).collect()
}

#[test]
fn calls_appear_in_the_state_and_the_log_which_only_admins_read() {
    let site = Site::new("notes");
    assert!(site.ok("call").contains("id: String, text: String"));
    let node = site.serve("");
    assert_eq!(site.ok(r#"call write {"id":"a","text":"coracle\u0020status\u009b"}"#), "1");
    assert_eq!(site.ok(r#"call read {"id":"a"}"#), r#""coracle status\u009b""#);
    site.fails(r#"call read {"key":"a"}"#, 2, "`notes call`");

    site.add_admin();
    site.ok("user add web --role backup --output web.token");
    assert_eq!(site.ok(r#"call write {"id":"b","text":""} --credentials web.token"#), "2");
    for line in [r#"call read {"id":"a"}"#, "state", "log"] {
        site.fails(&format!("{line} --credentials web.token"), 77, "permission denied");
    }

    let log = site.json_lines("log");
    assert_eq!(commands(&log), [(&json!(null), &json!("a")), (&json!("web"), &json!("b"))]);
    assert_eq!(site.json_lines(&format!("log --from {}", log[1]["index"])), log[1..]);
    assert_eq!(site.ok("log --from 1000000"), "");
    let state = [
        r#"{"path":["texts","a"],"value":"coracle status\u009b"}"#,
        r#"{"path":["texts","b"],"value":""}"#,
        r#"{"path":["writes"],"value":2}"#,
    ];
    assert_eq!(site.ok("state"), state.join("\n"));
    site.fails("state --storage notebook-data", 78, "Stop that process");
    stop(&node);
    assert_eq!(site.ok("state --storage notebook-data"), state.join("\n"));
    assert_eq!(site.json_lines("log --storage file:notebook-data"), log);
}

#[test]
fn long_log_is_read_in_pages_and_a_compacted_index_is_refused() {
    let site = Site::new("notes");
    let node = site.serve("--log-entries-kept 0");
    let text = "x".repeat(100_000);
    let write = |id: usize| site.ok(&format!(r#"call write {{"id":"{id}","text":"{text}"}}"#));
    (0..6).for_each(|id| drop(write(id)));
    let log = site.json_lines("log");
    assert!(log.iter().map(|line| line["command"]["write"]["id"].as_str().unwrap()).eq(["0", "1", "2", "3", "4", "5"]));
    assert_eq!(site.json_lines("state").len(), 7);
    write(6);
    let from_first = format!("log --from {}", log[0]["index"]);
    site.fails(&from_first, 1, "has been compacted");
    assert_eq!(commands(&site.json_lines("log")), [(&json!(null), &json!("6"))]);
    stop(&node);
    site.fails(&format!("{from_first} --storage notebook-data"), 1, "has been compacted");
}

#[test]
fn command_that_panics_can_be_read_from_the_stopped_node() {
    let site = Site::new("notes");
    let node = site.serve("");
    site.ok(r#"call write {"id":"a","text":""}"#);
    assert_ne!(site.run(r#"call write {"id":"b","text":"poison"} --timeout 2s"#).0, 0);
    assert!(node.wait_for_exit(TIMEOUT).is_some_and(|status| !status.success()), "{}", node.output());
    site.fails("doctor", 65, "\n  notes log --storage ./notebook-data");
    let log = site.json_lines("log --storage ./notebook-data");
    assert_eq!(log.last().unwrap()["command"], json!({ "write": { "id": "b", "text": "poison" } }));
}
