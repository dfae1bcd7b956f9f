//! Plain HTTP requests.

use std::io::{BufRead, BufReader};

use ureq::{Agent, Body, http};

use crate::{
    node::Node,
    wait::{TIMEOUT, eventually},
};

/// Response to a request.
#[derive(Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// Content.
    pub body: String,
}

/// Returns the address of a node's HTTP port, which runs with `--http`.
///
/// # Panics
/// Panics if the node is not ready, or has no such port.
pub fn address_of(node: &Node) -> String {
    address(node, "http")
}

/// Returns the address of another port that a node prints when it is ready, such as `redis`.
///
/// # Panics
/// Panics if the node is not ready, or has no such port.
pub fn address(node: &Node, port: &str) -> String {
    let log = node.log_since_start();
    let ready = log.lines().rfind(|line| line.starts_with("ready ")).expect("the node is ready");
    let mut parts = ready.split_whitespace().filter_map(|part| part.split_once('='));
    let (_, address) = parts.find(|(name, _)| *name == port).expect("the node runs with this port");
    address.to_owned()
}

fn send(address: &str, method: &str, path: &str, body: &str) -> Result<http::Response<Body>, ureq::Error> {
    let config = Agent::config_builder().proxy(None).max_redirects(0).http_status_as_error(false);
    let agent = Agent::from(config.timeout_global(Some(TIMEOUT)).build());
    let request = http::Request::builder().method(method).uri(format!("http://{address}{path}"));
    if method == "GET" {
        agent.run(request.body(())?)
    } else {
        agent.run(request.header("content-type", "application/json").body(body)?)
    }
}

/// Sends a GET request, and returns the response body as a stream.
///
/// # Panics
/// Panics if there is no response.
pub fn stream(address: &str, path: &str) -> impl BufRead + use<> {
    BufReader::new(send(address, "GET", path, "").unwrap().into_body().into_reader())
}

/// Sends a request, and returns its response.
///
/// # Errors
/// Returns an error if there is no complete response.
pub fn request(address: &str, method: &str, path: &str, body: &str) -> Result<Response, String> {
    let response = send(address, method, path, body).and_then(|mut response| {
        Ok(Response { status: response.status().as_u16(), body: response.body_mut().read_to_string()? })
    });
    response.map_err(|error| format!("{method} http://{address}{path}: {error}"))
}

/// Returns the content at an address.
///
/// # Panics
/// Panics if the response has another status than 200.
#[track_caller]
pub fn get(address: &str, path: &str) -> String {
    let response = request(address, "GET", path, "").unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    response.body
}

/// Waits until etcd's health check on a node, which runs with `--etcd`, gives this reason. It is empty on success.
///
/// # Panics
/// Panics if that does not happen in time.
pub fn wait_for_etcd_health(node: &Node, reason: &str) {
    eventually(&format!("/health reports {reason:?}"), || {
        let Response { body, .. } = request(&node.endpoint(), "GET", "/health", "")?;
        if body.contains(&format!("\"reason\":\"{reason}\"")) { Ok(()) } else { Err(body) }
    });
}
