//! `cargo xtask cluster`: runs a cluster of real processes, and kills its leader during a word count.

mod controls;
mod demo;
mod faults;
mod input;
mod links;
mod node;
mod operate;
mod peer_transport;
mod redis;
mod restart;
mod scenario;
mod state;
mod storage;
mod summary;
mod swap;
mod view;

use std::{
    fs,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc::channel,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::{
    controls::Board,
    faults::Faults,
    node::{ClusterSettings, Node, Ports, StartError},
    operate::Operator,
    peer_transport::{PeerTransport, Transport},
    redis::Servers,
    scenario::Scenario,
    storage::Storage,
    view::View,
};
use crate::process::{build_binary, root};

/// Options of the cluster and the word count.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Peer transport
    #[arg(long, value_enum, default_value_t = Transport::Tcp)]
    transport: Transport,
    /// Use TLS between peers, with newly generated certificates
    #[arg(long)]
    tls: bool,
    /// Discover peers with mDNS on loopback instead of using a peer list
    #[arg(long)]
    discover: bool,
    /// Storage backend: file or sled (in target/cluster), file:DIRECTORY or sled:DIRECTORY (one subdirectory per node),
    /// memory (a killed node rejoins as a new node), or redis (starts one server per node)
    #[arg(long, value_name = "ENGINE", default_value = "file")]
    storage: Storage,
    /// Reuse the data from the last run instead of deleting it
    #[arg(long, conflicts_with_all = ["smoke", "free_ports"])]
    keep_data: bool,
    /// Run non-interactively on free ports, and exit after the word count; fails if any count is wrong
    #[arg(long, default_value_if("swap", "true", "true"))]
    smoke: bool,
    /// Like --smoke, but count words while the nodes move from TCP to gRPC, and from sled to Redis to files
    #[arg(long, conflicts_with_all = ["nodes", "transport", "discover", "storage", "keep_data", "tour"])]
    swap: bool,
    /// Use free ports instead of counting up from 9490 (peers), 9590 (clients) and 9790 (dashboard)
    #[arg(long)]
    free_ports: bool,
    /// Skip the initial word count and go straight to the dashboard tour. Without a terminal, runs until stdin is
    /// closed
    #[arg(long, conflicts_with = "smoke")]
    tour: bool,
    /// Text files to count words in [default: 15,000 words from the guides, or 100,000 with --binary]
    #[arg(long, num_args = 1.., value_name = "FILE")]
    input: Vec<PathBuf>,
    /// Use this `coracle` binary instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1024))]
    clients: u16,
}

impl Options {
    fn uses_free_ports(&self) -> bool {
        self.smoke || self.free_ports
    }
}

/// Maximum number of attempts to start on free ports. Another process may take a port before the node does.
const PORT_ATTEMPTS: usize = 5;
/// Maximum time until a new cluster has a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    check_storage(options)?;
    let (events, received) = channel();
    let board = if options.smoke { Board::default() } else { Board::serve(events.clone())? };
    board.set_busy(Some("the cluster has not started yet"));
    if !options.uses_free_ports() {
        // This check comes first, so that a port in use is reported before the long build.
        Ports::default(options.nodes)?;
    }
    let folder = root().join("target/cluster");
    prepare(&folder, options.keep_data)?;
    let words = if options.binary.is_some() { input::WORDS_FOR_ANY_BINARY } else { input::WORDS };
    let texts = input::texts(&options.input, words, &folder)?;
    let binary = match &options.binary {
        Some(binary) => binary.canonicalize().with_context(|| format!("could not find {}", binary.display()))?,
        None => {
            println!("building coracle without optimization, which compiles faster but runs much slower");
            build_binary("coracle-server", "coracle", "demo")?
        }
    };
    let is_interactive = !options.smoke && io::stdout().is_terminal();
    let transport = match options.tls {
        true => PeerTransport::over_tls(options.transport, &folder, &binary)?,
        false => PeerTransport::plain(options.transport),
    };
    // The nodes need the servers until they have ended, so that the servers are dropped after them.
    let needs_redis = options.swap || options.storage == Storage::Redis;
    let servers = if needs_redis { Servers::start(options.nodes.into(), &folder)? } else { Servers::none() };
    let faults = (!options.smoke).then(|| Faults::new(&folder, &options.storage));
    let settings = ClusterSettings { transport: &transport, folder: &folder, binary: &binary, faults: faults.as_ref() };
    let mut nodes = start(options, &servers, &settings)?;
    if let Some(faults) = &faults {
        board.show(&mut nodes, faults);
    }
    let view = View::new(is_interactive && io::stderr().is_terminal());
    let leader = state::wait_for_leader(&binary, &nodes, LEADER_TIMEOUT)?;
    view.print(&format!("node {} is the leader", leader.number));
    let scenario = Scenario {
        binary: &binary,
        folder: &folder,
        texts: &texts,
        clients: options.clients,
        storage: &options.storage,
    };
    if options.swap {
        swap::run(&scenario, &transport, &servers, &mut nodes, &view)?;
    }
    let is_good =
        options.tour || options.swap || count_words(&scenario, options.binary.is_some(), &mut nodes, &board, &view)?;
    if let Some(faults) = faults.as_ref().filter(|_| is_interactive || options.tour) {
        board.count_words(&binary, &folder);
        board.set_busy(None);
        print_introduction(&binary, &nodes, &view);
        operate::read_input(events.clone());
        let storage = &options.storage;
        let next_number = nodes.len() + 1;
        let settings = &settings;
        let board = &board;
        let view = &view;
        let events = &events;
        let mut operator = Operator { settings, faults, storage, board, view, events, nodes: &mut nodes, next_number };
        operator.run(&received, !is_interactive);
    }
    // All nodes are asked to shut down before the first one is dropped, which waits for it.
    nodes.iter_mut().for_each(Node::shut_down);
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the scenario with a killed leader, and returns whether its result is good.
fn count_words(
    scenario: &Scenario<'_>,
    shows_speed: bool,
    nodes: &mut [Node],
    board: &Board,
    view: &View,
) -> Result<bool> {
    board.set_busy(Some("the first word count is still running"));
    view.print(&format!("counting words with {} clients", scenario.clients));
    let result = scenario.run(nodes, view)?;
    view.finish();
    summary::print(&result, shows_speed, view);
    Ok(result.is_good())
}

fn check_storage(options: &Options) -> Result<()> {
    if options.storage == Storage::Memory && options.nodes < 3 {
        bail!("--storage memory needs --nodes 3 or more: the killed node rejoins as a new node, which takes a quorum");
    }
    if options.storage.has_old_data() && !options.keep_data {
        bail!(
            "--storage: the directory contains data from an earlier run; reuse it with --keep-data, or choose another directory"
        );
    }
    Ok(())
}

/// Creates the folder of the cluster. Deletes the files of the last run, unless its data is to be kept.
fn prepare(folder: &Path, keep_data: bool) -> Result<()> {
    if !keep_data && folder.exists() {
        fs::remove_dir_all(folder).with_context(|| format!("could not delete {}", folder.display()))?;
    }
    fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))
}

/// Starts all nodes, and waits until they are ready.
fn start(options: &Options, servers: &Servers, settings: &ClusterSettings<'_>) -> Result<Vec<Node>> {
    let is_free = options.uses_free_ports();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let ports = if is_free { Ports::free(options.nodes)? } else { Ports::default(options.nodes)? };
        match start_on(&ports, options, servers, settings) {
            Ok(nodes) => return Ok(nodes),
            // The cluster was not bootstrapped, since that takes all nodes. The next attempt uses other ports.
            Err(StartError::PortTaken(_)) if is_free && attempts < PORT_ATTEMPTS => {}
            Err(StartError::PortTaken(error) | StartError::Other(error)) => return Err(error),
        }
    }
}

fn start_on(
    ports: &[Ports],
    options: &Options,
    servers: &Servers,
    settings: &ClusterSettings<'_>,
) -> Result<Vec<Node>, StartError> {
    let mut bootstrap = bootstrap_arguments(ports, options.discover, settings.transport);
    bootstrap.extend(swap::ARGUMENTS.iter().filter(|_| options.swap).map(|argument| (*argument).to_owned()));
    let storage = if options.swap { &swap::FIRST_STORAGE } else { &options.storage };
    let mut nodes = Vec::new();
    for (number, ports) in (1..).zip(ports) {
        let storage = storage.node_url(number, settings.folder, servers);
        let mut node = Node::new(number, *ports, bootstrap.clone(), &storage, settings);
        node.open_proxy()?;
        node.start()?;
        nodes.push(node);
    }
    // All nodes have to run before the first one can be ready, since the bootstrap needs a response from each.
    for node in &mut nodes {
        node.wait_until_ready()?;
        println!("node {} is ready: {} for peers, {} for clients", node.number, node.address, node.ports.endpoint());
    }
    Ok(nodes)
}

/// Returns the arguments of `coracle serve` for the bootstrap of a cluster on these ports.
fn bootstrap_arguments(ports: &[Ports], discover: bool, transport: &PeerTransport) -> Vec<String> {
    if !discover {
        let peers: Vec<String> = ports.iter().map(|ports| ports.peer_address(transport)).collect();
        return vec!["--peers".to_owned(), peers.join(",")];
    }
    // The name differs from those of other clusters on this machine, and is the same in a run with --keep-data.
    let name = ports.first().map(Ports::endpoint).unwrap_or_default();
    ["--discover", "--bootstrap-expect", &ports.len().to_string(), "--cluster", &name].map(str::to_owned).to_vec()
}

/// Prints commands for the running cluster.
fn print_introduction(binary: &Path, nodes: &[Node], view: &View) {
    let endpoints = state::endpoints(nodes);
    let coracle = binary.strip_prefix(std::env::current_dir().unwrap_or_default()).unwrap_or(binary).display();
    view.print("\nThe cluster runs until Ctrl-C. Use the dashboard, or these commands in another terminal:");
    for command in ["top", "status", "members", "put hello world", "incr visits", "scan --prefix word/ --limit 10"] {
        view.print(&format!("  {coracle} --endpoints {endpoints} {command}"));
    }
    view.print("You can also kill a node, and restart it here with the Enter key.");
}
