//! Runs a cluster of real processes.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{Arc, LazyLock, mpsc},
    time::Duration,
};

use coracle::{
    client::{Client, ClientOptions, NodeView, pb},
    level::{Error, HandleOptions, Level, handle::Committed, machine::wire::Txn, store::KvExt},
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::{
    cli::{CommandOutput, coracle},
    node::{Node, NotReady},
    wait::{TIMEOUT, eventually},
};

const PORT_ATTEMPTS: usize = 5;

/// Cluster of real processes. Its directory is deleted when this is dropped.
#[derive(Debug)]
pub struct Cluster {
    /// Nodes of the cluster. They are dropped, and so killed, before their directory is deleted.
    pub nodes: Vec<Node>,
    folder: TempDir,
}

impl Cluster {
    /// Starts three nodes that bootstrap a cluster, and waits until they are ready.
    ///
    /// # Panics
    /// Panics if the nodes do not become ready.
    #[track_caller]
    pub fn start(extra: &[&str]) -> Cluster {
        Cluster::with_nodes(3, extra)
    }

    /// Starts `count` nodes that bootstrap a cluster, with `extra` arguments of `serve`, and waits until they are
    /// ready.
    ///
    /// # Panics
    /// Panics if the nodes do not become ready.
    #[track_caller]
    pub fn with_nodes(count: usize, extra: &[&str]) -> Cluster {
        Cluster::configured(count, extra, |_| {})
    }

    /// Starts nodes as [`Cluster::with_nodes`] does, after `configure` has changed them.
    ///
    /// # Panics
    /// Panics if the nodes do not become ready.
    #[track_caller]
    pub fn configured(count: usize, extra: &[&str], mut configure: impl FnMut(&mut [Node])) -> Cluster {
        for _ in 0..PORT_ATTEMPTS {
            let folder = tempfile::tempdir().unwrap();
            let nodes = (1..=count).map(|number| Node::new(&format!("n{number}"), folder.path())).collect();
            let mut cluster = Cluster { nodes, folder };
            let peers: Vec<String> = cluster.nodes.iter().map(Node::address).collect();
            for node in &mut cluster.nodes {
                node.peers.clone_from(&peers);
                node.extra = extra.iter().map(|&arg| arg.to_owned()).collect();
            }
            configure(&mut cluster.nodes);
            cluster.nodes.iter_mut().for_each(Node::start);
            if cluster.all_ready() {
                return cluster;
            }
        }
        panic!("other processes took the free ports in all {PORT_ATTEMPTS} attempts");
    }

    /// Watches all nodes at once, because a bootstrap waits for every peer, including one that has exited.
    #[track_caller]
    fn all_ready(&mut self) -> bool {
        eventually("the nodes are ready", || {
            let mut starting = Vec::new();
            for node in &mut self.nodes {
                match node.start_result() {
                    None => starting.push(&node.name),
                    Some(Ok(())) => {}
                    Some(Err(NotReady::PortTaken)) => return Ok(false),
                    Some(Err(error)) => panic!("{} is not ready: {error:?}:\n{}", node.name, node.log_tail()),
                }
            }
            if starting.is_empty() { Ok(true) } else { Err(format!("{starting:?} are still starting")) }
        })
    }

    /// Adds a node that is not started, with `extra` arguments of `serve`, and returns its index. The endpoints of
    /// later commands include this node.
    pub fn add(&mut self, extra: &[&str]) -> usize {
        let index = self.nodes.len();
        let mut node = Node::new(&format!("n{}", index + 1), self.folder.path());
        node.extra = extra.iter().map(|&arg| arg.to_owned()).collect();
        self.nodes.push(node);
        index
    }

    /// Returns the peer addresses of these nodes in the format of `--join`.
    pub fn addresses(&self, nodes: &[usize]) -> String {
        let addresses: Vec<String> = nodes.iter().map(|&node| self.nodes[node].address()).collect();
        addresses.join(",")
    }

    /// Returns the ID of a running node.
    ///
    /// # Panics
    /// Panics if the node does not respond in time.
    #[track_caller]
    pub fn id(&self, node: usize) -> String {
        eventually("the node responds", || {
            let view = &self.views()[node];
            view.status.as_ref().map(|status| id(status.node_id)).map_err(ToString::to_string)
        })
    }

    /// Returns the members' IDs and roles according to the leader.
    #[track_caller]
    pub fn members(&self) -> BTreeMap<String, String> {
        let members = self.cli(&["members", "--json"]).expect(0).json();
        let text = |value: &Value| value.as_str().expect("expected a string").to_owned();
        let members = members["members"].as_array().expect("expected an array");
        members.iter().map(|member| (text(&member["id"]), text(&member["role"]))).collect()
    }

    /// Waits until exactly these nodes are members, and all of them are voters.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    #[track_caller]
    pub fn wait_for_voters(&self, nodes: &[usize]) {
        let expected: BTreeMap<String, String> =
            nodes.iter().map(|&node| (self.id(node), "voter".to_owned())).collect();
        eventually("the nodes are the only members, and all are voters", || {
            let views = self.views();
            let leader = views.iter().filter_map(|view| view.status.as_ref().ok()).find(|status| is_leading(status));
            let members = leader.into_iter().flat_map(|status| &status.members);
            let found: BTreeMap<String, String> =
                members.map(|member| (id(member.node_id), member.role.clone())).collect();
            if found == expected { Ok(()) } else { Err(format!("{found:?}, expected {expected:?}")) }
        });
    }

    /// Returns the directory with the data and logs of all nodes.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Kills all processes (SIGKILL).
    ///
    /// # Panics
    /// Panics if a node does not run.
    pub fn kill_all(&mut self) {
        // All signals are sent before the first wait, so that the nodes stop at the same time.
        self.nodes.iter_mut().for_each(Node::kill);
        for node in &mut self.nodes {
            node.wait();
        }
    }

    /// Starts all nodes and waits until they are ready.
    ///
    /// # Panics
    /// Panics if the nodes do not become ready.
    #[track_caller]
    pub fn restart_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.nodes.iter_mut().for_each(Node::expect_ready);
    }

    /// Deletes a node's directory.
    ///
    /// # Panics
    /// Panics if the directory cannot be deleted.
    pub fn wipe(&self, node: usize) {
        fs::remove_dir_all(&self.nodes[node].data).unwrap();
    }

    /// Returns the client addresses in the format of `--endpoints`.
    pub fn endpoints(&self) -> String {
        let endpoints: Vec<String> = self.nodes.iter().map(Node::endpoint).collect();
        endpoints.join(",")
    }

    /// Runs a command against the cluster.
    #[track_caller]
    pub fn cli(&self, args: &[&str]) -> CommandOutput {
        let endpoints = self.endpoints();
        coracle(["--endpoints", &endpoints].iter().chain(args))
    }

    /// Runs a command against one node.
    #[track_caller]
    pub fn cli_at(&self, node: usize, args: &[&str]) -> CommandOutput {
        let endpoint = self.nodes[node].endpoint();
        coracle(["--endpoints", &endpoint].iter().chain(args))
    }

    /// Returns the status of each node, or an object with the error for a node that does not respond.
    #[track_caller]
    pub fn statuses(&self) -> Vec<Value> {
        match self.cli(&["status", "--json"]).json() {
            Value::Array(statuses) => statuses,
            other => panic!("expected an array, got {other}"),
        }
    }

    /// Returns the status of one node.
    #[track_caller]
    pub fn status(&self, node: usize) -> Value {
        let statuses = self.cli_at(node, &["status", "--json"]).json();
        statuses[0].clone()
    }

    /// Waits until one of these nodes is the leader and the others follow it. Returns the leader.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    #[track_caller]
    pub fn leader_among(&self, nodes: &[usize]) -> usize {
        eventually("the nodes agree on a leader", || {
            let views = self.views();
            let status = |node: usize| views[node].status.as_ref().ok();
            let leader = nodes.iter().copied().find(|node| status(*node).is_some_and(is_leading));
            let expected = leader.and_then(status).map(|status| (Some(status.node_id), status.term));
            let agrees = |node: &usize| status(*node).map(|status| (status.leader_id, status.term)) == expected;
            match leader {
                Some(leader) if nodes.iter().all(agrees) => Ok(leader),
                _ => Err(format!("{views:#?}")),
            }
        })
    }

    /// Waits until one node is the leader and all others follow it. Returns the leader.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    #[track_caller]
    pub fn leader(&self) -> usize {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.leader_among(&all)
    }

    /// Returns the status of each node, as [`Cluster::statuses`] does, but without a process. Tests wait for leaders
    /// and members so often that the processes took a part of their time.
    fn views(&self) -> Vec<NodeView> {
        let endpoints: Vec<String> = self.nodes.iter().map(Node::endpoint).collect();
        block_on(async move {
            let client = Client::connect_lazy(endpoints, ClientOptions::default()).unwrap();
            client.statuses().await
        })
    }

    /// Commits a transaction without a session and without a process, and waits for the result.
    ///
    /// # Errors
    /// Returns the errors of [`KvExt::commit`].
    pub fn commit(&self, txn: Txn, deadline: Duration) -> Result<Committed, Error> {
        let endpoints: Vec<String> = self.nodes.iter().map(Node::endpoint).collect();
        block_on(async move {
            let options = ClientOptions::default().with_deadline(deadline);
            let client = Client::connect_lazy(endpoints, options).unwrap();
            client.commit(txn, None).await
        })
    }

    /// Returns whether a node is the leader, as far as it knows itself.
    pub fn is_leader(&self, node: usize) -> bool {
        self.views()[node].status.as_ref().is_ok_and(is_leading)
    }

    /// Returns all nodes except `node`.
    pub fn others(&self, node: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&other| other != node).collect()
    }

    /// Returns a client of the cluster with this deadline.
    ///
    /// # Panics
    /// Never panics, since the addresses are valid.
    pub fn client(&self, deadline: Duration) -> Client {
        let endpoints: Vec<String> = self.nodes.iter().map(Node::endpoint).collect();
        Client::connect_lazy(endpoints, ClientOptions::default().with_deadline(deadline)).unwrap()
    }

    /// Returns a client of one node.
    ///
    /// # Panics
    /// Never panics, since the address is valid.
    pub fn client_at(&self, node: usize) -> Client {
        let mut options = ClientOptions::default();
        options.member_refresh = None;
        Client::connect_lazy([self.nodes[node].endpoint()], options).unwrap()
    }

    /// Returns a handle with a session of its own, which retries for as long as tests wait.
    pub fn level(&self) -> Level {
        let backoff_max = Duration::from_millis(200);
        let options = HandleOptions { deadline: TIMEOUT, backoff_max, ..HandleOptions::default() };
        Level::with_options(Arc::new(self.client(TIMEOUT)), options)
    }
}

/// Waits for a request, in tests with and without a runtime.
fn block_on<T: Send + 'static>(request: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let (sender, result) = mpsc::channel();
    RUNTIME.spawn(async move {
        // The receiver exists until there is a result.
        let _ = sender.send(request.await);
    });
    result.recv().expect("the request has panicked")
}

/// Formats an ID as the commands do.
fn id(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns whether a node leads, and has neither stopped nor a damaged log.
fn is_leading(status: &pb::StatusResponse) -> bool {
    status.role() == pb::Role::Leader && status.stopped.is_empty() && status.damaged_entries == 0
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn start_is_retried_if_the_last_nodes_port_is_taken() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut port = Some(taken.local_addr().unwrap().port());
        let cluster = Cluster::configured(2, &[], |nodes| {
            nodes[1].api_port = port.take().unwrap_or(nodes[1].api_port);
        });
        assert_ne!(cluster.nodes[1].api_port, taken.local_addr().unwrap().port());
    }
}
