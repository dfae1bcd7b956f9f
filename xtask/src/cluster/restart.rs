//! Restarts a killed node, or replaces it if its data was only in memory.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::{node::Node, state::endpoints, storage::Storage};

/// Restarts a node, and returns a description of how.
pub(super) fn restart(binary: &Path, storage: &Storage, nodes: &mut [Node], index: usize) -> Result<String> {
    let number = nodes[index].number;
    if *storage != Storage::Memory {
        nodes[index].start()?;
        return Ok(format!("restarted node {number} with its data"));
    }
    // The node has lost what it had acknowledged, so that it must not use its old ID again (C1).
    let cluster = endpoints(nodes);
    let members = run_command(binary, &cluster, &["members", "--json"])?;
    let old = match member_at(&members, &nodes[index].ports.endpoint())? {
        Some(old) => {
            run_command(binary, &cluster, &["leave", &old])?;
            old
        }
        None => "already removed".to_owned(),
    };
    let others: Vec<String> =
        nodes.iter().filter(|node| node.number != number).map(|node| node.address.clone()).collect();
    nodes[index].start_to_join(&others.join(","))?;
    Ok(format!("node {number} lost its in-memory data: removed its old ID ({old}) and started it as a new node"))
}

/// Runs a command on the cluster with these endpoints, and returns its output.
pub(super) fn run_command(binary: &Path, endpoints: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(binary);
    command.args(["--endpoints", endpoints]).args(arguments).stdin(Stdio::null());
    let output = command.output().with_context(|| format!("could not run `coracle {}`", arguments.join(" ")))?;
    if !output.status.success() {
        bail!(
            "`coracle {}` failed with {}: {}",
            arguments.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the ID of the member with this client address.
fn member_at(members: &str, endpoint: &str) -> Result<Option<String>> {
    let members: Value = serde_json::from_str(members).context("`coracle members --json` did not print JSON")?;
    let members = members["members"].as_array().context("the output of `coracle members --json` has no members")?;
    let found = members.iter().find(|member| member["client_address"] == endpoint);
    Ok(found.and_then(|member| member["id"].as_str()).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_found_by_its_client_address() {
        let members =
            r#"{"leader":"7f","members":[{"id":"7e","client_address":"a:1"},{"id":"7f","client_address":"b:1"}]}"#;
        assert_eq!(member_at(members, "b:1").unwrap(), Some("7f".to_owned()));
        assert_eq!(member_at(members, "c:1").unwrap(), None);
        assert!(member_at("[]", "c:1").is_err());
    }
}
