//! Runs a cluster that users change: with the buttons of the dashboard, the keyboard, or other programs.

use std::{
    io,
    sync::mpsc::{Receiver, Sender},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use super::{
    controls::Board,
    faults::{DiskFaults, Faults},
    links::Links,
    node::{ClusterSettings, Node, Ports, StartError},
    redis::Servers,
    restart::{restart, run_command},
    state::{self, State},
    storage::Storage,
    view::View,
};

/// Interval between updates of the nodes' states.
const INTERVAL: Duration = Duration::from_millis(500);

/// Event that changes the cluster, or the view of it.
pub(super) enum Event {
    /// The Enter key.
    Enter,
    /// The end of standard input.
    InputClosed,
    /// A button of the dashboard.
    Command(Command),
    /// The cluster has executed its part of a command, or has rejected it.
    Executed { command: Command, output: Result<String> },
    /// New states of the nodes, for the terminal.
    States(Vec<State>),
}

/// Command of the dashboard.
pub(super) struct Command {
    pub(super) name: String,
    /// Numbers of the nodes that it changes.
    pub(super) nodes: Vec<usize>,
    /// Receives a description of the change.
    pub(super) result: Sender<Result<String>>,
}

/// Cluster that users change.
pub(super) struct Operator<'a> {
    pub(super) settings: &'a ClusterSettings<'a>,
    pub(super) faults: &'a Faults,
    pub(super) storage: &'a Storage,
    pub(super) board: &'a Board,
    pub(super) view: &'a View,
    /// Receives the results of other threads.
    pub(super) events: &'a Sender<Event>,
    pub(super) nodes: &'a mut Vec<Node>,
    /// Number of the next node that is added.
    pub(super) next_number: usize,
}

/// Sends an event for each line of standard input, and one for its end.
pub(super) fn read_input(events: Sender<Event>) {
    thread::spawn(move || {
        for _ in io::stdin().lines().map_while(Result::ok) {
            events.send(Event::Enter)?;
        }
        events.send(Event::InputClosed)
    });
}

impl Operator<'_> {
    /// Runs the cluster until Ctrl-C, which ends this process and the nodes, or until standard input closes if
    /// `ends_with_input` is true.
    pub(super) fn run(&mut self, events: &Receiver<Event>, ends_with_input: bool) {
        if self.view.is_live() {
            self.watch_states();
        }
        loop {
            self.report_ended();
            self.board.show(self.nodes, self.faults);
            // This process holds a sender, so that the channel never closes.
            match events.recv_timeout(INTERVAL) {
                Ok(Event::Enter) => self.restart_ended(),
                Ok(Event::InputClosed) if ends_with_input => return,
                Ok(Event::Command(command)) => self.start(command),
                Ok(Event::Executed { command, output }) => {
                    let performed = output.and_then(|_| self.perform(&command.name, &command.nodes));
                    self.respond(&command, performed);
                }
                Ok(Event::States(states)) => self.view.show(self.nodes, &states),
                Ok(Event::InputClosed) | Err(_) => {}
            }
        }
    }

    /// Requests the states of the nodes in a thread of its own, because a node that does not respond delays them.
    fn watch_states(&self) {
        let binary = self.settings.binary.to_owned();
        let board = self.board.clone();
        let events = self.events.clone();
        thread::spawn(move || {
            loop {
                if let Ok(states) = state::query(&binary, &board.endpoints())
                    && events.send(Event::States(states)).is_err()
                {
                    return;
                }
                thread::sleep(INTERVAL);
            }
        });
    }

    /// Reports nodes that have ended by themselves, or were killed by another program.
    fn report_ended(&mut self) {
        for node in self.nodes.iter_mut() {
            if let Some(status) = node.exit_status() {
                let number = node.number;
                let log = node.log().display();
                self.view.print(&format!("node {number} exited ({status}), see {log}; press Enter to restart it"));
            }
        }
    }

    fn restart_ended(&mut self) {
        let ended: Vec<usize> = (0..self.nodes.len()).filter(|&index| !self.nodes[index].is_running()).collect();
        for index in ended {
            let number = self.nodes[index].number;
            match restart(self.settings.binary, self.storage, self.nodes, index) {
                Ok(text) => self.view.print(&text),
                Err(error) => self.view.print(&format!("could not restart node {number}: {error:#}")),
            }
        }
    }

    /// Starts a command of the dashboard.
    fn start(&mut self, command: Command) {
        match self.cluster_command(&command) {
            Ok(Some((name, id))) => self.execute(name, id, command),
            Ok(None) => {
                let performed = self.perform(&command.name, &command.nodes);
                self.respond(&command, performed);
            }
            Err(error) => self.respond(&command, Err(error)),
        }
    }

    /// Returns the subcommand of `coracle` that has to succeed before a command of the dashboard, and the ID of its
    /// node. Returns `None` if the cluster takes no part in the command.
    fn cluster_command(&mut self, command: &Command) -> Result<Option<(&'static str, String)>> {
        let (name, number) = match (command.name.as_str(), command.nodes.as_slice()) {
            ("transfer", &[number]) => ("transfer", number),
            ("remove", &[number]) => ("leave", number),
            _ => return Ok(None),
        };
        let index = self.index_of(number)?;
        let id = self.nodes[index].id().map(str::to_owned);
        // A node that was never ready is not a member, and ends without the cluster.
        ensure!(id.is_some() || name == "leave", "node {number} is not a member of the cluster yet");
        Ok(id.map(|id| (name, id)))
    }

    /// Runs a subcommand of `coracle` in a thread of its own: without a majority it waits, and the other buttons can
    /// restore one.
    fn execute(&self, name: &'static str, id: String, command: Command) {
        let binary = self.settings.binary.to_owned();
        let endpoints = state::endpoints(self.nodes);
        let events = self.events.clone();
        thread::spawn(move || {
            let output = run_command(&binary, &endpoints, &[name, &id]);
            events.send(Event::Executed { command, output })
        });
    }

    /// Shows and returns the result of a command.
    fn respond(&mut self, command: &Command, performed: Result<String>) {
        self.view.print(&performed.as_ref().map_or_else(|error| format!("{error:#}"), String::clone));
        // The page requests the new state as soon as it has the result.
        self.board.show(self.nodes, self.faults);
        // An error means that the browser has closed the page.
        let _ = command.result.send(performed);
    }

    /// Performs a command of the dashboard after the part of the cluster, and returns a description of the change.
    fn perform(&mut self, name: &str, nodes: &[usize]) -> Result<String> {
        match (name, nodes) {
            ("add", []) => self.add(),
            ("restore", []) => {
                self.links()?.restore(|_, _| true);
                Ok("restored all links".to_owned())
            }
            ("cut", &[from, to]) => {
                self.links()?.cut(from, to);
                Ok(format!("cut the link from node {from} to node {to}"))
            }
            (_, &[number]) => self.change(name, self.index_of(number)?),
            _ => bail!("unknown command \"{name}\" for {} nodes", nodes.len()),
        }
    }

    fn index_of(&self, number: usize) -> Result<usize> {
        let index = self.nodes.iter().position(|node| node.number == number);
        index.with_context(|| format!("node {number} does not exist"))
    }

    fn change(&mut self, name: &str, index: usize) -> Result<String> {
        let node = &mut self.nodes[index];
        let number = node.number;
        let result = match name {
            "kill" => node.kill().map(|()| "was killed")?,
            "pause" => node.set_paused(true).map(|()| "is paused")?,
            "resume" => node.set_paused(false).map(|()| "continues")?,
            "restart" => {
                ensure!(!node.is_running(), "node {number} is already running");
                return restart(self.settings.binary, self.storage, self.nodes, index);
            }
            "isolate" => {
                for other in self.nodes.iter().map(|node| node.number).filter(|&other| other != number) {
                    self.links()?.cut(number, other);
                    self.links()?.cut(other, number);
                }
                "is partitioned from its peers"
            }
            "reconnect" => {
                self.links()?.restore(|from, to| from == number || to == number);
                "is reconnected to its peers"
            }
            "slow" => self.disks()?.set(number, Some("slow")).map(|()| "has a slow disk")?,
            "fill" => self.disks()?.set(number, Some("full")).map(|()| "has a full disk")?,
            "repair" => self.disks()?.set(number, None).map(|()| "has a healthy disk")?,
            "transfer" => "is the leader",
            "remove" => {
                self.end(index);
                "was removed"
            }
            _ => bail!("unknown node command \"{name}\""),
        };
        Ok(format!("node {number} {result}"))
    }

    /// Ends the process of a node that has left the cluster.
    fn end(&mut self, index: usize) {
        let mut node = self.nodes.remove(index);
        let number = node.number;
        if let Some(disks) = &self.faults.disks {
            // A slow disk delays the end. After an error it stays slow.
            let _ = disks.set(number, None);
        }
        if let Some(links) = &self.faults.links {
            links.restore(|from, to| from == number || to == number);
        }
        node.shut_down();
        // Dropping the node waits for the end of its process.
        thread::spawn(move || drop(node));
    }

    /// Starts a node that joins the cluster.
    fn add(&mut self) -> Result<String> {
        ensure!(
            *self.storage != Storage::Redis,
            "cannot add a node with --storage redis: Redis servers are only started with the cluster"
        );
        let first = self.nodes.first().context("cannot add a node to an empty cluster")?;
        let number = self.next_number;
        let storage = self.storage.node_url(number, self.settings.folder, &Servers::none());
        let ports = Ports::free(1)?.remove(0);
        let mut node = Node::new(number, ports, first.bootstrap.clone(), &storage, self.settings);
        if let Err(StartError::PortTaken(error) | StartError::Other(error)) = node.open_proxy() {
            return Err(error);
        }
        let members: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        node.start_to_join(&members.join(","))?;
        self.nodes.push(node);
        self.next_number += 1;
        Ok(format!("node {number} is joining the cluster"))
    }

    fn links(&self) -> Result<&Links> {
        self.faults.links.as_ref().context("cutting links requires /proc or lsof")
    }

    fn disks(&self) -> Result<&DiskFaults> {
        self.faults.disks.as_ref().context("disk fault injection is not supported for this storage or on this machine")
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::mpsc::channel};

    use super::*;
    use crate::cluster::peer_transport::{PeerTransport, Transport};

    #[test]
    fn node_that_never_joined_is_removed_without_the_cluster() {
        let transport = PeerTransport::plain(Transport::Tcp);
        let faults = Faults { links: None, disks: None };
        // Commands on the cluster would fail without the binary.
        let folder = Path::new("no/such/folder");
        let binary = Path::new("no/such/binary");
        let settings = ClusterSettings { transport: &transport, folder, binary, faults: Some(&faults) };
        let ports = Ports::free(1).unwrap().remove(0);
        let mut nodes = vec![Node::new(1, ports, Vec::new(), "memory:", &settings)];
        let (events, _received) = channel();
        let mut operator = Operator {
            settings: &settings,
            faults: &faults,
            storage: &Storage::Memory,
            board: &Board::default(),
            view: &View::new(false),
            events: &events,
            nodes: &mut nodes,
            next_number: 2,
        };
        let mut press = |name: &str| {
            let (result, performed) = channel();
            operator.start(Command { name: name.to_owned(), nodes: vec![1], result });
            performed.try_recv().unwrap().map_err(|error| error.to_string())
        };
        assert_eq!(press("transfer"), Err("node 1 is not a member of the cluster yet".to_owned()));
        assert_eq!(press("remove"), Ok("node 1 was removed".to_owned()));
        assert_eq!(press("kill"), Err("node 1 does not exist".to_owned()));
    }
}
