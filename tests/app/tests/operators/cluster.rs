//! Three members with their HTTP ports.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
};

use coracle_test_kit::ports;
use coracle_wait::{TIMEOUT, wait_until};

use crate::site::Site;

fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn wiped_member_replaces_itself_and_serves_metrics() {
    let sites = ["notes"; 3].map(Site::new);
    let options = format!("--replace-wiped --peers {}", sites.each_ref().map(|site| &site.peer[..]).join(","));
    let nodes = sites.each_ref().map(|site| site.start(&options));
    let [first, _, wiped] = &sites;
    sites.iter().for_each(|site| site.until("user list", ""));
    first.ok(r#"call write {"id":"a","text":"b"}"#);
    let ids = || Vec::from_iter(first.ok("members").lines().skip(1).map(|line| line[..16].to_owned()));
    let before = ids();

    nodes[2].kill_and_wait();
    fs::remove_dir_all(wiped.path("notebook-data")).unwrap();
    let http = format!("127.0.0.1:{}", ports::free());
    let _replacement = wiped.serve(&format!("{options} --http {http}"));
    wait_until("one new member", || {
        let after = ids();
        after.len() == 3 && after.iter().filter(|id| before.contains(id)).count() == 2
    });
    wiped.until("state", r#"{"path":["texts","a"],"value":"b"}"#);
    wiped.until("user list", "");
    let metrics = get(&http, "/metrics");
    assert!(metrics.contains(r#"group="1""#) && metrics.contains(r#"group="2""#), "{metrics}");
    assert!(get(&http, "/").starts_with("HTTP/1.1 200"));
}
