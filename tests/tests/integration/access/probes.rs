//! Single requests to one node's Redis port and etcd gateway.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use coracle_tests::{http, node::Node, wait::TIMEOUT};
use serde_json::Value;
use ureq::Agent;

/// Options that open every client port.
pub(super) const ALL_PORTS: [&str; 5] = ["--etcd", "--redis", "127.0.0.1:0", "--http", "127.0.0.1:0"];

pub(super) struct Redis(BufReader<TcpStream>);

impl Redis {
    pub(super) fn connect(node: &Node) -> Redis {
        let stream = TcpStream::connect(http::address(node, "redis")).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Redis(BufReader::new(stream))
    }

    /// Sends an inline command. Returns the reply's line, or the content of a one-line bulk string.
    pub(super) fn ask(&mut self, command: &str) -> String {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
        let mut lines = (&mut self.0).lines().map(Result::unwrap);
        let line = lines.next().unwrap_or_default();
        if line.starts_with('$') && line != "$-1" { lines.next().unwrap() } else { line }
    }

    /// Reads a key from the node's own state.
    pub(super) fn get_stale(&mut self, key: &str) -> String {
        self.ask("READONLY");
        self.ask(&format!("GET {key}"))
    }
}

/// Calls the JSON gateway on a new connection. Returns the response, or the HTTP status of a failure.
pub(super) fn etcd(node: &Node, path: &str, token: &str, body: &Value) -> Result<Value, u16> {
    let config = Agent::config_builder().proxy(None).http_status_as_error(false).timeout_global(Some(TIMEOUT));
    let request = Agent::from(config.build()).post(format!("http://{}/v3/{path}", node.endpoint()));
    let mut response = request.header("authorization", token).send(body.to_string()).unwrap();
    match response.status().as_u16() {
        200 => Ok(serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap()),
        status => Err(status),
    }
}
