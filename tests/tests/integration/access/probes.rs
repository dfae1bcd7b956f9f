//! Single requests to one node's Redis port and etcd gateway.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use coracle_tests::{
    http,
    node::Node,
    wait::{TIMEOUT, eventually},
};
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

    /// Like [`Redis::ask`], on a new connection. Retries if a node that is cut off closes the connection.
    pub(super) fn ask_once(node: &Node, command: &str) -> String {
        eventually("the node replies", || match Redis::connect(node).ask(command) {
            reply if reply.is_empty() => Err("the connection was closed".to_owned()),
            reply => Ok(reply),
        })
    }

    /// Sends an inline command. Returns the reply's line, the content of a one-line bulk string, or nothing if the
    /// connection was closed.
    pub(super) fn ask(&mut self, command: &str) -> String {
        let _ = self.0.get_mut().write_all(format!("{command}\r\n").as_bytes());
        let mut lines = (&mut self.0).lines().map_while(Result::ok);
        let line = lines.next().unwrap_or_default();
        if line.starts_with('$') && line != "$-1" { lines.next().unwrap() } else { line }
    }

    /// Reads a key from the node's own state.
    pub(super) fn get_stale(&mut self, key: &str) -> String {
        self.ask("CLIENT CONSISTENCY STALE");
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
