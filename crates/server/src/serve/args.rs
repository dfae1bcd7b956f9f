//! Options of `coracle serve`.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use coracle::{StorageUrl, StoreOptions, transport::Address};

#[cfg(test)]
use crate::cli::{Cli, Command};
use crate::{
    cli::{
        EXIT_CODES, Written,
        parse::{self, DurationRange},
    },
    log::LogFormat,
};

/// Directory of the data of a node without --storage.
pub(super) const DEFAULT_DIRECTORY: &str = "./coracle-data";

const SERVE_EXAMPLES: &str = "\
Examples:
  A single node:                coracle serve /ip4/127.0.0.1/tcp/9490
  One of three nodes of a new cluster:
                                coracle serve A --peers A,B,C
  A new node of an existing cluster, added through A or B:
                                coracle serve D --join A,B
  A node that waits until `coracle join D` adds it to a cluster:
                                coracle serve D --standby
  One of three nodes that find each other on the local network:
                                coracle serve A --discover --founders 3
  With TLS (see: coracle certs --help):
                                coracle serve /ip4/10.0.0.1/tcp/9490/tls --tls-ca ca.pem --tls-cert 10.0.0.1.pem --tls-key 10.0.0.1.key";

#[derive(Debug, Args)]
#[command(after_help = format!("{SERVE_EXAMPLES}\n\n{EXIT_CODES}"))]
pub(crate) struct ServeArgs {
    /// Address at which peers reach this node, for example /ip4/127.0.0.1/tcp/9490, or /ip4/10.0.0.1/tcp/9490/tls with TLS. A node may have several addresses
    #[arg(required = true, value_name = "ADDRESS", value_parser = parse::address)]
    pub(crate) addresses: Vec<Address>,
    /// Addresses of all nodes of a new cluster. Without --peers, --join, --standby and --discover, the node bootstraps a cluster of its own. Once the node belongs to a cluster, it only looks there for members that have moved
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = parse::address, conflicts_with_all = ["join", "standby"])]
    pub(crate) peers: Vec<Address>,
    /// Join the cluster of these nodes: the node asks one after the other until one adds it. Ignored once the node belongs to this cluster
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = parse::address, conflicts_with = "standby")]
    pub(crate) join: Vec<Address>,
    /// With --join: join as a learner, which receives the log and does not vote
    #[arg(long, requires = "join", conflicts_with_all = ["peers", "standby"])]
    pub(crate) learner: bool,
    /// Wait until `coracle join` adds this node to a cluster. Ignored once the node belongs to a cluster
    #[arg(long)]
    pub(crate) standby: bool,
    /// Find the other nodes of --cluster on the local network, by mDNS. The node joins their cluster, and announces itself to later nodes
    #[arg(long, conflicts_with_all = ["peers", "join", "standby"])]
    pub(crate) discover: bool,
    /// With --discover: bootstrap a new cluster with exactly this number of nodes, if there is none. All of them need the same number
    #[arg(long, value_name = "N", requires = "discover", value_parser = clap::value_parser!(u16).range(1..=63))]
    pub(crate) founders: Option<u16>,
    /// Name of the cluster. Nodes with different names reject each other, and do not find each other
    #[arg(long, value_name = "NAME", value_parser = parse::cluster_name, default_value = "coracle")]
    pub(crate) cluster: String,
    /// Storage of this node: file:DIRECTORY, sled:DIRECTORY, memory: or redis://HOST:PORT/0?namespace=NAME, with &password-file=FILE if the server needs a password. Default: ./coracle-data, with the engine that created it, or with file: if it is new
    #[arg(long, value_name = "URL")]
    pub(crate) storage: Option<StorageUrl>,
    /// Accept a Redis server that can lose acknowledged writes because of its settings
    #[arg(long)]
    pub(crate) allow_weaker_durability: bool,
    /// Memory for the page cache and write buffers of file: storage, for example 2GiB. It is only allocated as the data needs it. Default: an eighth of the machine's or container's memory
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_budget)]
    pub(crate) memory_budget: Option<u64>,
    /// Free disk space to keep for elections, deletes and compaction, for example 500MiB. While no majority has more, writes that add data are refused. 0 disables it. Default: 5% of the volume, from 32MiB to 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub(crate) disk_reserve: Option<u64>,
    /// Address to listen on for clients
    #[arg(long, value_name = "IP:PORT", value_parser = parse::socket, default_value = "127.0.0.1:9590")]
    pub(crate) api: SocketAddr,
    /// Address at which clients reach this node, if it differs from --api
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::endpoint)]
    pub(crate) advertise_api: Option<String>,
    /// Address to listen on for Redis clients, for example 127.0.0.1, with port 9690 by default. Without this option, there is no such port
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse::redis_socket)]
    pub(crate) redis: Option<SocketAddr>,
    /// Address to listen on for metrics, health checks and the dashboard, for example 127.0.0.1, with port 9790 by default. It uses TLS if --api does. Without this option, there is no such port
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse::http_socket)]
    pub(crate) http: Option<SocketAddr>,
    /// Metadata of this node, which all members can read, for example rack=7. `coracle members` shows it. Default: the cluster keeps what it has
    #[arg(long, value_name = "TEXT")]
    pub(crate) metadata: Option<String>,
    /// Addresses to listen on for peers, if they differ from ADDRESS. They use TLS if ADDRESS does
    #[arg(long, value_name = "IP:PORT", value_parser = parse::socket)]
    pub(crate) bind: Vec<SocketAddr>,
    /// Allow plaintext connections with other machines: with clients unless --api-tls is set, and with peers whose addresses do not use TLS
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Number of threads for clients and peers. Storage has its own threads. Default: half of the cores
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// Interval between heartbeats of the leader
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "100ms")]
    pub(crate) heartbeat: Duration,
    /// Election timeout: start an election after a random time in this range without a leader
    #[arg(long, value_name = "MIN..MAX", value_parser = parse::duration_range, default_value = "500ms..1s")]
    pub(crate) election_timeout: DurationRange,
    /// Allow lease reads, which the leader answers without a message to other nodes
    ///
    /// With each response to a heartbeat, a node promises to vote for no other node during the smallest election timeout.
    /// Lease reads can return old data if the clocks of two nodes drift apart by more than 10 percent, or if a machine is suspended or its process paused for longer than this timeout.
    /// Other reads do not depend on clocks.
    #[arg(long)]
    pub(crate) lease: bool,
    /// Abort a membership change if, for this long, a new voter is unreachable or makes no progress, or the new voters have no majority
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "30s")]
    pub(crate) promotion_timeout: Duration,
    /// Time between periodic comparisons of the replicas (see: coracle verify --help), or "off"
    #[arg(long, value_name = "DURATION", value_parser = parse::interval, default_value = "1h")]
    pub(crate) verify_interval: parse::Interval,
    /// Compact the log when it has more applied entries than this. With state=memory, the next snapshot also waits until the log has grown by the size of the last one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), default_value_t = 100_000)]
    pub(crate) log_entries_max: u64,
    /// Compact the log when it is larger than this, with the same exception as --log-entries-max
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..), default_value_t = 256 << 20)]
    pub(crate) log_bytes_max: u64,
    /// Number of applied entries that a compaction keeps for slow peers. Peers that are further behind need a snapshot. Less than --log-entries-max; default: a tenth of it
    #[arg(long, value_name = "N")]
    pub(crate) log_entries_kept: Option<u64>,
    /// Filter for the log on standard error: error, warn, info, debug, trace, or a level for each target, such as info,coracle_node=debug
    #[arg(long, value_name = "FILTER", default_value = "info")]
    pub(crate) log_level: String,
    /// Format of the log
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    /// Shut down when standard input closes, so that the node does not outlive the process that started it
    #[arg(long)]
    pub(crate) exit_with_stdin: bool,
    /// File with options, as `coracle config` prints it. Environment variables override it, for example CORACLE_LOG_LEVEL for --log-level, and the command line overrides both
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The arguments on the command line.
    #[arg(skip)]
    pub(crate) written: Written,
    // The last field, since its help heading applies to all options that follow.
    #[cfg(feature = "tls")]
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Files for TLS: all three, or none.
#[cfg(feature = "tls")]
#[derive(Debug, Args)]
#[command(next_help_heading = "TLS (coracle certs creates the files)")]
pub(crate) struct TlsArgs {
    /// Certificate of the cluster's CA
    #[arg(long, env = "CORACLE_TLS_CA", value_name = "FILE", requires_all = ["tls_cert", "tls_key"])]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Certificate of this node, for the host of its address
    #[arg(long, env = "CORACLE_TLS_CERT", value_name = "FILE", requires_all = ["tls_ca", "tls_key"])]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of this node's certificate
    #[arg(long, env = "CORACLE_TLS_KEY", value_name = "FILE", requires_all = ["tls_ca", "tls_cert"])]
    pub(crate) tls_key: Option<PathBuf>,
    /// Require TLS from clients, with the same certificate. This includes Redis clients. Clients on other machines can then connect without --insecure, as users or with a certificate of the CA
    #[arg(long, requires = "tls_ca")]
    pub(crate) api_tls: bool,
}

impl ServeArgs {
    /// Returns the options of the node's store.
    pub(super) fn store_options(&self) -> StoreOptions {
        let mut options = StoreOptions::default().allow_weaker_durability(self.allow_weaker_durability);
        options.memory_budget = self.memory_budget.or_else(|| Some(coracle::machine_memory()? / 8));
        options
    }

    /// Returns the location of the node's data.
    pub(super) fn place(&self) -> String {
        self.storage.as_ref().map_or_else(|| DEFAULT_DIRECTORY.to_owned(), ToString::to_string)
    }

    /// Returns the directory of the node's data, if it has one.
    pub(super) fn directory(&self) -> Option<&Path> {
        match &self.storage {
            None => Some(Path::new(DEFAULT_DIRECTORY)),
            Some(StorageUrl::File { path, .. } | StorageUrl::Sled { path }) => Some(path),
            Some(_) => None,
        }
    }
}

#[cfg(test)]
impl ServeArgs {
    /// Parses a command line of `coracle serve`. The environment has no options.
    pub(crate) fn from_line(line: &str) -> ServeArgs {
        let words: Vec<std::ffi::OsString> = line.split_whitespace().map(Into::into).collect();
        match Cli::read(&words, &|_| None) {
            Ok(Cli { command: Command::Serve(args), .. }) => *args,
            other => panic!("{line}: {other:?}"),
        }
    }
}
