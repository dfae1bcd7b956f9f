//! Nodes without a list of peers find each other. Each has a network of its own, and a bridge connects these.

use std::{
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Child, Command, Stdio},
};

use coracle_tests::{binary::binary, node::Node, scope::skip, wait::eventually};

use crate::clock::create_script;

/// Bridge in a network namespace, which no messages leave. A process keeps it until this is dropped.
struct Bridge(Child);

impl Bridge {
    /// Creates the bridge, or returns the reason why this machine does not allow that.
    fn create() -> Result<Bridge, String> {
        let script = "ip link add br0 type bridge && ip link set br0 up && echo ready && cat";
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c", script]);
        // The process ends with this one, because its input closes.
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut bridge = Bridge(piped.map_err(|error| error.to_string())?);
        let mut line = String::new();
        BufReader::new(bridge.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        if line != "ready\n" {
            let mut problem = String::new();
            bridge.0.stderr.take().unwrap().read_to_string(&mut problem).unwrap();
            return Err(problem.trim().to_owned());
        }
        match enter(bridge.0.id()).arg("true").output() {
            Ok(output) if output.status.success() => Ok(bridge),
            Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Creates a node with a network of its own, which is connected to the bridge. `number` is the last part of its IP
    /// address.
    fn node(&self, number: u8, folder: &Path, cluster: &str, options: &[&str]) -> Node {
        let (bridge, ip) = (self.0.id(), format!("10.77.0.{number}"));
        // The shell has the ID of the later node, since all programs replace each other.
        let script = format!(
            "nsenter --target {bridge} --net ip link add \"v$$\" type veth peer name eth0 netns \"$$\" && \
             nsenter --target {bridge} --net ip link set \"v$$\" master br0 up && \
             ip addr add {ip}/24 dev eth0 && ip link set eth0 up && ip link set lo up && exec \"$0\" \"$@\""
        );
        let command =
            format!("nsenter --target {bridge} --user --net --preserve-credentials unshare --net sh -c '{script}'");
        let mut node = Node::new(&format!("{cluster}-{number}"), folder);
        node.set_host(&ip);
        node.cluster = Some(cluster.to_owned());
        // The temporary directory may be on tmpfs or an overlay.
        node.extra = ["--insecure", "--allow-weaker-durability", "--discover"]
            .iter()
            .chain(options)
            .map(|&option| option.to_owned())
            .collect();
        let path = node.data.with_extension("sh");
        create_script(&path, &command);
        node.program = Some(path);
        node
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command that runs a program in the network of a process.
fn enter(process: u32) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &process.to_string(), "--user", "--net", "--preserve-credentials"]);
    command
}

/// Runs a command of the binary against a node, in the node's network.
fn run(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let mut command = enter(node.pid());
    command.arg(binary()).args(["--endpoints", &node.endpoint()]).args(arguments);
    let output = command.output().unwrap();
    if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(format!("{output:?}")) }
}

/// Waits until a node's cluster has exactly this number of members, which all vote. Returns the cluster's ID.
#[track_caller]
fn wait_for_voters(node: &Node, count: usize) -> String {
    eventually(&format!("{} has {count} voters", node.name), || {
        let status: serde_json::Value = serde_json::from_str(&run(node, &["status", "--json"])?).unwrap();
        let members = status[0]["members"].as_array().cloned().unwrap_or_default();
        let is_complete = members.len() == count && members.iter().all(|member| member["role"] == "voter");
        let cluster = status[0]["cluster"].as_str().filter(|_| is_complete);
        cluster.map(str::to_owned).ok_or_else(|| status.to_string())
    })
}

#[test]
fn c02_nodes_in_a_network_find_their_cluster_without_a_list_of_peers() {
    let bridge = match Bridge::create() {
        Ok(bridge) => bridge,
        Err(missing) => return skip("namespaces", &missing),
    };
    let folder = tempfile::tempdir().unwrap();
    let mut founders: Vec<Node> =
        (1..4).map(|number| bridge.node(number, folder.path(), "chat", &["--bootstrap-expect", "3"])).collect();
    let mut other = bridge.node(9, folder.path(), "other", &["--bootstrap-expect", "1"]);
    founders.iter_mut().chain([&mut other]).for_each(Node::start);
    other.wait_for_log("has no data and no peers");
    run(&other, &["bootstrap", "--alone", "--timeout", "60s"]).unwrap();
    founders.iter_mut().chain([&mut other]).for_each(Node::expect_ready);
    let cluster = wait_for_voters(&founders[0], 3);
    assert_ne!(wait_for_voters(&other, 1), cluster);
    run(&founders[0], &["put", "key", "value"]).unwrap();

    let mut later = bridge.node(4, folder.path(), "chat", &[]);
    later.start();
    later.expect_ready();
    assert_eq!(wait_for_voters(&later, 4), cluster);
    assert_eq!(run(&later, &["get", "key"]).unwrap(), "value");
}
