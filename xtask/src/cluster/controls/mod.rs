//! The dashboard with controls: buttons that change the cluster, and a tour.
//!
//! Nodes never have such functions. This process serves the controls on a port of its own on loopback, with a secret in
//! the address.

mod server;
mod stream;
mod words;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::Path,
    sync::{Arc, mpsc::Sender},
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use self::words::WordCount;
use super::{faults::Faults, links::Links, node::Node, operate::Event};

/// Time after which nobody watches the page any more. The page requests its state more often.
const WATCHED_FOR: Duration = Duration::from_secs(10);

/// State that the page shows. The thread that owns the nodes updates it, and other threads read it.
#[derive(Clone, Default)]
pub(super) struct Board(Arc<Mutex<State>>);

#[derive(Default, Serialize)]
struct State {
    /// Reason for which the buttons are disabled.
    busy: Option<&'static str>,
    nodes: Vec<NodeState>,
    /// Cut links: the numbers of the sender and of the receiver.
    cut: BTreeSet<(usize, usize)>,
    words: WordCount,
    #[serde(skip)]
    watched: Option<Instant>,
}

#[derive(Clone, Serialize)]
struct NodeState {
    number: usize,
    id: Option<String>,
    is_running: bool,
    is_paused: bool,
    /// Fault of the disk.
    disk: Option<&'static str>,
    /// Address of the node's own dashboard.
    #[serde(skip)]
    http: SocketAddr,
    /// Address for clients.
    #[serde(skip)]
    endpoint: String,
}

impl NodeState {
    fn new(node: &mut Node, faults: &Faults) -> NodeState {
        NodeState {
            number: node.number,
            id: node.id().map(str::to_owned),
            is_running: node.is_running(),
            is_paused: node.is_paused(),
            disk: faults.disks.as_ref().and_then(|disks| disks.get(node.number)),
            http: node.ports.http(),
            endpoint: node.ports.endpoint(),
        }
    }

    fn responds(&self) -> bool {
        self.is_running && !self.is_paused
    }
}

impl Board {
    /// Serves the page, and prints its address. The buttons send events.
    pub(super) fn serve(events: Sender<Event>) -> Result<Board> {
        let board = Board::default();
        println!("dashboard: {}", server::start(board.clone(), events)?);
        Ok(board)
    }

    /// Counts words while somebody watches the page.
    pub(super) fn count_words(&self, binary: &Path, folder: &Path) {
        let board = self.clone();
        let binary = binary.to_owned();
        let folder = folder.to_owned();
        thread::spawn(move || words::count(&board, &binary, &folder));
    }

    /// Disables the buttons, with the reason, or enables them.
    pub(super) fn set_busy(&self, reason: Option<&'static str>) {
        self.lock().busy = reason;
    }

    /// Shows the states of the nodes and the cut links.
    pub(super) fn show(&self, nodes: &mut [Node], faults: &Faults) {
        let state = &mut *self.lock();
        state.nodes = nodes.iter_mut().map(|node| NodeState::new(node, faults)).collect();
        state.cut = faults.links.as_ref().map(Links::all_cut).unwrap_or_default();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the state as JSON for the page.
    fn json(&self) -> serde_json::Result<Vec<u8>> {
        let state = &mut *self.lock();
        state.watched = Some(Instant::now());
        serde_json::to_vec(state)
    }

    /// Returns a node that responds.
    fn any_node(&self) -> Option<NodeState> {
        self.lock().nodes.iter().find(|node| node.responds()).cloned()
    }

    /// Returns the endpoints of the nodes in the format of `--endpoints`, except for paused ones, which would delay
    /// each command.
    pub(super) fn endpoints(&self) -> String {
        let state = self.lock();
        let all: Vec<&str> = state.nodes.iter().filter(|node| !node.is_paused).map(|node| &node.endpoint[..]).collect();
        all.join(",")
    }

    fn is_watched(&self) -> bool {
        self.lock().watched.is_some_and(|at| at.elapsed() < WATCHED_FOR)
    }
}
