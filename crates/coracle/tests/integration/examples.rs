//! Runs the examples. Most check their own results.
#![cfg(feature = "memory")]

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use crate::common::DEADLINE;

pub(crate) fn run(example: &str) {
    let output = Command::new(coracle_test_scope::example(example)).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_embedded_example_succeeds() {
    run("embedded");
}

#[test]
fn the_state_machine_example_succeeds() {
    run("state_machine");
}

#[cfg(feature = "tcp")]
#[test]
fn the_groups_example_succeeds() {
    run("groups");
}

#[test]
fn the_json_file_example_succeeds() {
    run("json_file");
}

/// Running example, with the address of each of its web servers.
struct WebExample {
    process: Child,
    servers: Vec<String>,
}

impl WebExample {
    fn start(example: &str, servers: usize) -> WebExample {
        let mut process = Command::new(coracle_test_scope::example(example)).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut example = WebExample { process, servers: Vec::new() };
        let (sender, printed) = mpsc::channel();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        while example.servers.len() < servers {
            let line = printed.recv_timeout(DEADLINE).expect("deadline missed: the example prints its addresses");
            let address = line.split("http://").nth(1).and_then(|rest| rest.split('/').next());
            example.servers.push(address.expect("each line has an address").to_owned());
        }
        example
    }

    /// Sends a request to a server. `line` has the method and the path.
    fn send(&self, server: usize, line: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.servers[server % self.servers.len()]).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        // HTTP 1.0 has no chunks, and the end of the connection ends the response.
        write!(stream, "{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        stream
    }

    /// Returns the response to a request, with its head.
    fn request(&self, server: usize, line: &str, body: &str) -> String {
        let mut response = String::new();
        self.send(server, line, body).read_to_string(&mut response).unwrap();
        response
    }
}

impl Drop for WebExample {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn shortener_gives_a_code_to_one_of_many_racing_requests() {
    let shortener = WebExample::start("shortener", 3);
    let url = |racer: usize| format!("https://example.com/{racer}");
    let race = |racer| shortener.request(racer, "POST /race/3600", &url(racer));
    let responses: Vec<String> = thread::scope(|scope| {
        let race = &race;
        let racers: Vec<_> = (0..30).map(|racer| scope.spawn(move || race(racer))).collect();
        racers.into_iter().map(|racer| racer.join().unwrap()).collect()
    });
    let with = |status: &str| (0..30).filter(|racer| responses[*racer].contains(status)).collect::<Vec<_>>();
    let winners = with(" 201 Created");
    assert_eq!((winners.len(), with(" 409 Conflict").len()), (1, 29), "{responses:?}");
    for replica in 0..3 {
        let redirect = shortener.request(replica, "GET /race", "");
        let location = format!("location: {}\r\n", url(winners[0]));
        assert!(redirect.contains(" 307 ") && redirect.contains(&location), "{redirect}");
    }
    for (line, body) in [("POST /a-b/60", "https://example.com"), ("POST /ab/60", "example"), ("POST /ab/0", &url(1))] {
        let response = shortener.request(0, line, body);
        assert!(response.contains(" 400 Bad Request"), "{line}: {response}");
    }
}

#[test]
fn shortener_shows_visits_and_expired_links_live() {
    let shortener = WebExample::start("shortener", 3);
    let create = |line: &str| {
        let created = shortener.request(0, line, "https://example.com");
        assert!(created.contains(" 201 Created"), "{created}");
    };
    create("POST /long/3600");
    let begun = Instant::now();
    let mut events = BufReader::new(shortener.send(1, "GET /visits/live", "")).lines();
    let mut wait_for = |event: &str| {
        let found = events.by_ref().map(Result::unwrap).find(|line| {
            assert!(begun.elapsed() < DEADLINE, "deadline missed: there is no event {event:?}");
            line == event
        });
        assert!(found.is_some(), "the events end without {event:?}");
    };
    wait_for("data: visits/long 0");
    let redirect = shortener.request(2, "GET /long", "");
    assert!(redirect.contains(" 307 "), "{redirect}");
    wait_for("data: visits/long 1");
    create("POST /brief/1");
    wait_for("data: visits/brief 0");
    wait_for("data: visits/brief ");
    let expired = shortener.request(2, "GET /brief", "");
    assert!(expired.contains(" 404 Not Found"), "{expired}");
}

#[test]
fn prometheus_example_serves_the_metrics_of_the_node_and_of_the_program() {
    let (example, begun) = (WebExample::start("prometheus", 1), Instant::now());
    let expected = [
        "\r\ncontent-type: text/plain; version=0.0.4\r\n",
        "# TYPE coracle_term gauge\ncoracle_term ",
        "\ncoracle_has_leader 1\n",
        "\ncoracle_request_duration_seconds_bucket{kind=\"write\",le=\"+Inf\"} ",
        "\ncoracle_peer_messages_sent_total{peer=\"",
        "# TYPE shop_scrapes_total counter\n",
    ];
    loop {
        let metrics = example.request(0, "GET /metrics", "");
        let Some(missing) = expected.iter().find(|part| !metrics.contains(**part)) else { return };
        // The first leader may not be elected yet.
        assert!(begun.elapsed() < DEADLINE, "{missing:?} is missing: {metrics}");
        thread::sleep(Duration::from_millis(10));
    }
}

#[cfg(feature = "tcp")]
#[test]
fn axum_example_replicates_through_its_http_ports_and_checks_the_token() {
    let reserved = crate::common::reserve(3);
    let servers: Vec<_> = reserved.iter().map(|it| it.replace("/ip4/", "").replace("/tcp/", ":")).collect();
    let start = |at: usize| {
        let mut command = Command::new(coracle_test_scope::example("axum_peers"));
        let process =
            command.env("PEER_TOKEN", "secret").args(servers.iter().cycle().skip(at).take(3)).spawn().unwrap();
        WebExample { process, servers: vec![servers[at].clone()] }
    };
    let nodes = [0, 1, 2].map(start);
    coracle_wait::wait_until("all nodes listen", || servers.iter().all(|server| TcpStream::connect(server).is_ok()));
    for (visits, node) in (1..).zip(&nodes) {
        let response = node.request(0, "POST /visits", "");
        assert!(response.ends_with(&format!("\r\n\r\n{visits}")), "{response}");
    }
    let refused = nodes[0].request(0, "GET /raft", "");
    assert!(refused.contains(" 401 Unauthorized"), "{refused}");
}
