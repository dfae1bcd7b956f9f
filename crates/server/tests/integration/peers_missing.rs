//! A single-node cluster that accepts no writes until its listed peers have joined.

use coracle_test_kit::ports;
use coracle_wait::wait_until;

use crate::cli::{Served, coracle, run};

#[test]
fn health_fails_and_a_write_names_the_reason_beside_a_node_that_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let storage = format!("file:{}", folder.path().display());
    let [own, absent] = [(); 2].map(|()| format!("/ip4/127.0.0.1/tcp/{}", ports::free()));
    let serve = ["serve", &own, "--api", "127.0.0.1:0", "--exit-with-stdin", "--storage", &storage];
    Served::spawn(&mut coracle(&serve)).ok(&["put", "key", "value"]);
    let node = Served::spawn(coracle(&serve).args(["--peers", &format!("{own},{absent}")]));
    wait_until("the node serves reads", || node.run(&["get", "key"]).0 == 0);

    let (code, out, err) = node.run(&["health"]);
    assert!(code == 69 && err.contains("a quorum responded, but"), "{code} {out}{err}");

    let down = format!("127.0.0.1:{}", ports::free());
    let endpoints = format!("{},{down}", node.api);
    // The attempts alternate between the two endpoints.
    let mut message = String::new();
    wait_until("the last attempt goes to the node that is down", || {
        message = run(&["put", "key", "other", "--timeout", "1s", "--endpoints", &endpoints]).2;
        message.contains(&format!("last error from {down}"))
    });
    assert!(message.contains(&format!("earlier error from {}", node.api)) && message.contains("peers"), "{message}");
}
