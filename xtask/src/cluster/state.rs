//! Status of the nodes.

use std::{
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::{Deserializer, Value};

use super::node::Node;
use crate::process::tail;

/// Status of a node. Fields that the node does not report are empty or 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) endpoint: String,
    pub(super) is_up: bool,
    pub(super) is_leader: bool,
    pub(super) role: String,
    pub(super) term: u64,
    pub(super) commit: u64,
    pub(super) applied: u64,
}

impl State {
    /// Returns whether the node is a voter, according to its own status.
    pub(super) fn is_voter(&self) -> bool {
        !matches!(self.role.as_str(), "learner" | "joining" | "removed" | "")
    }
}

/// Returns the endpoints of all nodes in the format of `--endpoints`, except for paused ones, which would delay each
/// command.
pub(super) fn endpoints(nodes: &[Node]) -> String {
    let all: Vec<String> = nodes.iter().filter(|node| !node.is_paused()).map(|node| node.ports.endpoint()).collect();
    all.join(",")
}

/// Returns the status of the nodes with these endpoints, from `coracle status`.
pub(super) fn query(binary: &Path, endpoints: &str) -> Result<Vec<State>> {
    let mut command = Command::new(binary);
    command.args(["--endpoints", endpoints, "--timeout", "2s", "status", "--json"]).stdin(Stdio::null());
    // The command also fails if no node responds, which can happen here.
    let output = command.output().context("could not run `coracle status`")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut states = Vec::new();
    for value in Deserializer::from_str(&text).into_iter::<Value>() {
        states.extend(states_in(&value.context("`coracle status --json` did not print JSON")?));
    }
    Ok(states)
}

/// Waits until one of the nodes is the leader.
pub(super) fn wait_for_leader<'a>(binary: &Path, nodes: &'a [Node], time_max: Duration) -> Result<&'a Node> {
    let start = Instant::now();
    while start.elapsed() < time_max {
        let states = query(binary, &endpoints(nodes))?;
        if let Some(leader) = leader_in(&states) {
            return nodes
                .iter()
                .find(|node| belongs_to(leader, node))
                .context("the leader is not a node of this cluster");
        }
        thread::sleep(Duration::from_millis(100));
    }
    let logs: Vec<String> =
        nodes.iter().map(|node| format!("{}:\n{}", node.log().display(), tail(node.log(), 8))).collect();
    bail!("no leader was elected within {} s; the logs end with:\n{}", time_max.as_secs(), logs.join("\n"))
}

/// Returns the leader of the highest term. An isolated leader of an earlier term may not have noticed that there is a
/// new one.
pub(super) fn leader_in(states: &[State]) -> Option<&State> {
    states.iter().filter(|state| state.is_leader && state.is_up).max_by_key(|state| state.term)
}

/// Returns whether this is the state of the node.
pub(super) fn belongs_to(state: &State, node: &Node) -> bool {
    let endpoint = state.endpoint.trim_start_matches("http://");
    endpoint == node.ports.endpoint()
}

/// Returns the states in a JSON document: all objects with an endpoint, at any depth.
pub(super) fn states_in(value: &Value) -> Vec<State> {
    match value {
        Value::Object(object) if object.get("endpoint").is_some_and(Value::is_string) => vec![state_of(value)],
        Value::Object(object) => object.values().flat_map(states_in).collect(),
        Value::Array(array) => array.iter().flat_map(states_in).collect(),
        _ => Vec::new(),
    }
}

fn state_of(node: &Value) -> State {
    let field = |name: &str| if node[name].is_null() { &node["status"][name] } else { &node[name] };
    let number = |names: [&str; 2]| names.iter().find_map(|name| field(name).as_u64()).unwrap_or_default();
    let role = field("role").as_str().unwrap_or_default().to_lowercase();
    State {
        endpoint: node["endpoint"].as_str().unwrap_or_default().to_owned(),
        is_up: field("up").as_bool().unwrap_or(!role.is_empty()),
        is_leader: field("leader").as_bool().unwrap_or(role == "leader"),
        term: number(["term", "current_term"]),
        commit: number(["commit", "commit_index"]),
        applied: number(["applied", "applied_index"]),
        role,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn states_are_found_at_any_depth() {
        let flat = json!([{"endpoint": "a:1", "up": true, "role": "leader", "term": 2, "commit": 7, "applied": 6}]);
        let states = states_in(&flat);
        assert_eq!(states.len(), 1);
        assert!(states[0].is_leader && states[0].is_up);
        assert_eq!((states[0].term, states[0].commit, states[0].applied), (2, 7, 6));
        let nested = json!({"nodes": [{"endpoint": "a:1", "status": {"role": "Follower", "applied_index": 9}}]});
        assert_eq!(states_in(&nested)[0].applied, 9);
        assert!(!states_in(&nested)[0].is_leader);
    }

    #[test]
    fn leader_of_the_highest_term_is_returned() {
        let leader = |endpoint: &str, term| State {
            endpoint: endpoint.to_owned(),
            term,
            is_leader: true,
            is_up: true,
            ..State::default()
        };
        assert_eq!(leader_in(&[leader("a:1", 3), leader("b:1", 2)]).map(|state| state.term), Some(3));
        assert_eq!(leader_in(&[State::default()]), None);
    }
}
