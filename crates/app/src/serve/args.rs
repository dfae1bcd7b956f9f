//! Options of `coracle serve`.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use coracle::{StorageUrl, StoreOptions, transport::Address};

#[cfg(test)]
use crate::cli::tests::{Cli, Command};
use crate::{
    common::{
        exit::EXIT_CODES,
        parse::{self, DurationRange},
        program,
    },
    serve::{log::LogFormat, written::Written},
};

const SERVE_EXAMPLES: &str = "\
Examples:
  Run a single node:
    coracle serve /ip4/127.0.0.1/tcp/9490
  Bootstrap a three-node cluster (A, B and C are peer addresses; run this for each of them):
    coracle serve A --peers A,B,C
  Join an existing cluster through A or B:
    coracle serve D --join A,B
  Wait to be added with `coracle join D`:
    coracle serve D --standby
  Bootstrap from three nodes that discover each other on the local network:
    coracle serve A --cluster chat --discover --bootstrap-expect 3
  Use TLS between nodes (see `coracle certs --help`):
    coracle serve /ip4/10.0.0.1/tcp/9490/tls --tls-ca ca.pem --tls-cert 10.0.0.1.pem --tls-key 10.0.0.1.key";

/// A node's options.
#[derive(Debug, Args)]
#[command(after_help = format!("{SERVE_EXAMPLES}\n\n{EXIT_CODES}"))]
pub struct ServeArgs {
    /// Peer address at which other nodes reach this one, such as /ip4/127.0.0.1/tcp/9490. Append /tls to use TLS. A
    /// node can have several addresses
    #[arg(required = true, value_name = "ADDRESS", value_parser = parse::address)]
    pub(crate) addresses: Vec<Address>,
    /// Bootstrap a new cluster from these peer addresses. Without --peers, --join, --standby or --discover, the node
    /// bootstraps a single-node cluster, which at a non-loopback address needs `coracle bootstrap --alone`.
    /// A single-node cluster accepts no writes until a majority of the listed nodes are members
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = parse::address, conflicts_with_all = ["join", "standby"])]
    pub(crate) peers: Vec<Address>,
    /// Join an existing cluster through these members, trying each in turn. Ignored once the node is a member.
    /// A cluster with users requires /tls addresses; without them, use --standby
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = parse::address, conflicts_with = "standby")]
    pub(crate) join: Vec<Address>,
    /// With --join: join as a learner, which replicates the log but does not vote
    #[arg(long, requires = "join", conflicts_with_all = ["peers", "standby"])]
    pub(crate) learner: bool,
    /// Wait to be added to a cluster with `coracle join`. Ignored once the node is a member
    #[arg(long)]
    pub(crate) standby: bool,
    /// Discover the nodes of --cluster on the local network over mDNS, join them, and announce this node to later ones
    #[arg(long, conflicts_with_all = ["peers", "join", "standby"])]
    pub(crate) discover: bool,
    /// With --discover: if no cluster exists, bootstrap one from exactly this many nodes. Must be the same on all of
    /// them
    #[arg(long, value_name = "N", requires = "discover", value_parser = clap::value_parser!(u16).range(1..=63))]
    pub(crate) bootstrap_expect: Option<u16>,
    /// If this node has lost its data, replace the member at its address instead of failing. Set it on all nodes, with
    /// --peers or --join
    #[arg(long)]
    pub(crate) replace_wiped: bool,
    /// Node name, shown in logs, `coracle status` and the dashboard, and accepted in place of its ID. Default: the host
    /// name
    #[arg(long, value_name = "NAME", value_parser = parse::node_name)]
    pub(crate) name: Option<String>,
    /// Cluster name. Nodes only discover and accept peers with the same name. Default: coracle, but an empty node with
    /// --discover requires this option
    #[arg(long, value_name = "NAME", value_parser = parse::cluster_name)]
    pub(crate) cluster: Option<String>,
    /// Storage backend: file:DIRECTORY, sled:DIRECTORY, memory: or redis://HOST:PORT/0?namespace=NAME (add
    /// &password-file=FILE if needed). Default: ./coracle-data, opened with the engine that created it, or file: if it
    /// is new
    #[arg(long, value_name = "URL")]
    pub(crate) storage: Option<StorageUrl>,
    /// Accept storage that can lose acknowledged writes: a Redis server with weak settings, or, with a non-loopback
    /// address, a directory on tmpfs or in a container's own layer
    #[arg(long)]
    pub(crate) allow_weaker_durability: bool,
    /// Memory for the page cache and write buffers of file: storage, such as 2GiB. Allocated on demand. Default: 1/8 of
    /// the machine's or container's memory
    // A tiny budget is probably a number whose unit was forgotten.
    #[arg(long, value_name = "SIZE", value_parser = parse::size_in(1 << 20..=u64::MAX))]
    pub(crate) memory_budget: Option<u64>,
    /// Memory for all clients' requests, replies and watches, such as 1GiB. When it runs short, the heaviest user waits
    /// or is disconnected. Default: 1/4 of the machine's or container's memory, at most 2GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size_in(16 << 20..=u64::MAX))]
    pub client_memory: Option<u64>,
    /// Disk space to keep free for elections, deletes and compaction, such as 500MiB. Writes that add data are refused
    /// unless a majority has more than this free. 0 disables the reserve. Default: 5% of the volume, between 32MiB and
    /// 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub(crate) disk_reserve: Option<u64>,
    /// Listen address for gRPC clients
    #[arg(long, value_name = "IP:PORT", value_parser = parse::socket, default_value = "127.0.0.1:9590")]
    pub(crate) api: SocketAddr,
    /// Client address to advertise, if different from --api
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::endpoint)]
    pub(crate) advertise_api: Option<String>,
    /// Largest value that this node accepts from clients, up to 4MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size_in(1 << 10..=4 << 20), default_value = "1.5MiB")]
    pub(crate) max_value_size: u64,
    /// Serve metrics, health checks and the dashboard on this address, such as 127.0.0.1. The port defaults to 9790,
    /// and uses TLS if --api does. Disabled unless set
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse::http_socket)]
    pub(crate) http: Option<SocketAddr>,
    /// Node metadata, such as rack=7, visible to all members and in `coracle members`. Default: keep the current value
    #[arg(long, value_name = "TEXT")]
    pub(crate) metadata: Option<String>,
    /// Listen address for peers, if different from ADDRESS. Uses its protocol; with several protocols, give one
    /// for each ADDRESS, in the same order
    #[arg(long, value_name = "IP:PORT", value_parser = parse::socket)]
    pub(crate) bind: Vec<SocketAddr>,
    /// Allow plaintext connections on non-loopback addresses: from clients unless --api-tls is set, and with peers
    /// whose addresses do not end in /tls
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Worker threads for client and peer traffic. Storage has its own threads. Default: half the CPU cores
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// Leader heartbeat interval
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "100ms")]
    pub(crate) heartbeat: Duration,
    /// Election timeout. A node that hears from no leader for a random time in this range starts an election
    #[arg(long, value_name = "MIN..MAX", value_parser = parse::duration_range, default_value = "500ms..1s")]
    pub(crate) election_timeout: DurationRange,
    /// Leader priority, from 0 to 255. The leader hands over to a healthy voter with a higher one, so give the nodes in
    /// the preferred site a priority above the others'
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) leader_priority: u8,
    /// Keep the cluster at this format, so that all nodes can roll back to the previous version
    ///
    /// Pass the cluster format that `coracle status` shows before the upgrade, at least 15. The upgrade becomes final
    /// once every member has restarted without this option.
    #[arg(long, value_name = "FORMAT")]
    pub(crate) hold_format: Option<u32>,
    /// Enable lease reads, which the leader serves without contacting other nodes
    ///
    /// By answering a heartbeat, a node promises not to vote for anyone else for the minimum election timeout. Lease
    /// reads can be stale if two nodes' clocks drift apart by more than 10%, or if a machine or process is paused for
    /// longer than that timeout. Other reads do not depend on clocks.
    #[arg(long)]
    pub(crate) lease: bool,
    /// Abort a membership change if a new voter is unreachable or makes no progress for this long, or the new voters
    /// cannot form a quorum
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "30s")]
    pub(crate) promotion_timeout: Duration,
    /// How often to compare the replicas (see `coracle verify --help`), or "off"
    #[arg(long, value_name = "DURATION", value_parser = parse::interval, default_value = "1h")]
    pub(crate) verify_interval: parse::Interval,
    /// Compact the log once it holds more applied entries than this. With state=memory, compaction also waits until the
    /// log has grown by the size of the last snapshot
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), default_value_t = 100_000)]
    pub(crate) log_entries_max: u64,
    /// Compact the log once it exceeds this size, such as 256MiB. With state=memory, the same exception as for
    /// --log-entries-max applies
    #[arg(long, value_name = "SIZE", value_parser = parse::size_in(1..=u64::MAX), default_value_t = 256 << 20)]
    pub(crate) log_bytes_max: u64,
    /// Applied entries to keep after compaction, so that slow peers can catch up without a snapshot. Must be less than
    /// --log-entries-max. Default: a tenth of it
    #[arg(long, value_name = "N")]
    pub(crate) log_entries_kept: Option<u64>,
    /// Back up continuously to s3://BUCKET/FOLDER, or to a directory that all nodes share. The bucket or directory is
    /// never created. The cluster remembers it until `coracle archive disable`. See `coracle archive --help`
    #[arg(long, value_name = "ARCHIVE", requires = "archive_protection")]
    pub(crate) archive: Option<String>,
    /// With --archive: encrypt with the first key in this file, which `coracle archive keygen` creates
    #[arg(long, value_name = "FILE", group = "archive_protection")]
    pub(crate) archive_key: Option<PathBuf>,
    /// With --archive: accept that the archive is not encrypted
    #[arg(long, group = "archive_protection", requires = "archive")]
    pub(crate) archive_plaintext: bool,
    /// With --archive and without AWS_ACCESS_KEY_ID: get S3 credentials from the cloud's metadata service
    #[arg(long)]
    pub(crate) archive_discover_credentials: bool,
    /// With --archive: how far into the past a restore must be able to reach. Default: as the cluster has recorded,
    /// or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse::ttl)]
    pub(crate) archive_keep: Option<Duration>,
    /// Log level (error, warn, info, debug or trace), or per-target levels such as info,coracle_node=debug. Logs go to
    /// standard error
    #[arg(long, value_name = "FILTER", default_value = "info")]
    pub(crate) log_level: String,
    /// Log format
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    /// Shut down when standard input closes, so that the node does not outlive its parent process
    #[arg(long)]
    pub(crate) exit_with_stdin: bool,
    /// TOML config file; `coracle config` prints a template. Environment variables such as CORACLE_LOG_LEVEL override
    /// the file, and flags override both
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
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
#[command(next_help_heading = "TLS (generate the files with the `certs` command)")]
pub(crate) struct TlsArgs {
    /// The cluster's CA certificate
    #[arg(long, env = "CORACLE_TLS_CA", hide_env_values = true, value_name = "FILE", requires_all = ["tls_cert", "tls_key"])]
    pub(crate) tls_ca: Option<PathBuf>,
    /// This node's certificate, valid for the host in its address
    #[arg(long, env = "CORACLE_TLS_CERT", hide_env_values = true, value_name = "FILE", requires_all = ["tls_ca", "tls_key"])]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert
    #[arg(long, env = "CORACLE_TLS_KEY", hide_env_values = true, value_name = "FILE", requires_all = ["tls_ca", "tls_cert"])]
    pub(crate) tls_key: Option<PathBuf>,
    /// Require TLS on the client ports too, including Redis, using the same certificate. Every client, even a local
    /// one, then authenticates as a user or with a certificate signed by the CA
    #[arg(long, requires = "tls_ca")]
    pub(crate) api_tls: bool,
    /// With --api-tls: require a certificate signed by the CA from every client, even one with a password or token.
    /// Health checks and `coracle user recover` need none
    #[arg(long, requires = "api_tls")]
    pub(crate) client_cert_auth: bool,
}

impl ServeArgs {
    pub(super) fn store_options(&self) -> StoreOptions {
        let mut options = StoreOptions::default().allow_weaker_durability(self.allow_weaker_durability);
        options.memory_budget = self.memory_budget.or_else(|| Some(coracle::machine_memory()? / 8));
        options
    }

    /// Returns where the node's data is stored.
    pub(super) fn place(&self) -> String {
        self.storage.as_ref().map_or_else(|| program::default_directory().to_owned(), ToString::to_string)
    }

    /// Returns the node's data directory, if it has one.
    pub(super) fn directory(&self) -> Option<&Path> {
        match &self.storage {
            None => Some(Path::new(program::default_directory())),
            Some(StorageUrl::File { path, .. } | StorageUrl::Sled { path }) => Some(path),
            Some(_) => None,
        }
    }
}

#[cfg(test)]
impl ServeArgs {
    /// Parses a `coracle serve` command line, ignoring the environment.
    pub(crate) fn from_line(line: &str) -> ServeArgs {
        let words: Vec<std::ffi::OsString> = line.split_whitespace().map(Into::into).collect();
        match Cli::read(&words, &|_| None) {
            Ok(Cli { command: Command::Serve(args), .. }) => args.node,
            other => panic!("{line}: {other:?}"),
        }
    }
}
