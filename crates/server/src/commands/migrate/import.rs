//! `coracle import redis`: copies an RDB file or a running server into a running cluster.

use std::{
    cell::Cell,
    fs::File,
    io::{self, BufReader, Read, Seek},
    path::Path,
};

use clap::Args;
use coracle_rdb::{self as rdb, Key, Part, Reader};

use super::{
    deadlines::Deadlines,
    follow::{find_write, follow},
    loader::{LIMITS, Loader, rdb_failure, read_into, temporary_file_failure},
    remote::{self, RemoteArgs},
    replica::{Replica, master_info},
    report::{self, Report, key_name},
    target::Target,
};
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    input::Input,
    parse, text,
};

/// Length of the random mark after a diskless transfer, which `redis-cli --rdb -` leaves in its output.
const END_MARK_BYTES: usize = 40;

const HELP: &str = "\
Copies all databases, with TTLs, consumer groups and functions, from Redis 6 to 8.10 or Valkey.
Whatever cannot be copied is named on standard error, and the command then exits with 65.
Without --follow, it also does so if the server accepts a write during the copy.
Data from a running server or a pipe passes through temporary files in TMPDIR.

Examples:
  coracle import redis dump.rdb --to 10.0.0.1:9690
  coracle import redis redis://10.0.0.9:6379 --to 10.0.0.1:9690 --follow";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ImportRedisArgs {
    /// An RDB file, - for standard input, or a server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Redis port of a node, preferably the leader. Further nodes, separated by commas, take over if it fails
    /// [default: port 9690 on the first endpoint's host]
    #[arg(long, value_name = "HOST:PORT", value_parser = remote::port_address, value_delimiter = ',')]
    to: Vec<String>,
    /// Keep copying the server's changes. To switch over, stop its writers, then press Ctrl-C or send SIGTERM
    #[arg(long, conflicts_with = "overwrite")]
    follow: bool,
    /// Let the server's WAIT count this command as a replica. A FAILOVER without TO may then choose it, which leaves
    /// Redis without a master
    #[arg(long, requires = "follow")]
    count_for_wait: bool,
    /// Import into a cluster that has data, and replace the keys with the same names
    #[arg(long)]
    overwrite: bool,
    /// Import one shard of a Redis Cluster. Import each further shard with --overwrite too
    #[arg(long, conflicts_with = "follow")]
    shard: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(crate) fn import_redis(cluster: &ClusterArgs, args: &ImportRedisArgs) -> Outcome {
    let source = &args.source;
    let path = Path::new(&args.source);
    let is_server = source.contains("://") || !path.exists() && parse::endpoint(source).is_ok();
    if args.follow && !is_server {
        return Err(Failure::new(Code::Usage, "--follow requires a running server, such as redis://10.0.0.9:6379"));
    }
    let server = is_server.then(|| args.remote.redis(cluster, source)).transpose()?;
    let mut connection = remote::redis_port(cluster, &args.to)?.connect()?;
    connection.require_coracle()?;
    let mut target = Target::new(connection, Report::new(cluster))?;
    if !args.overwrite {
        target.require_empty(!args.follow)?;
    }
    let mut loader = Loader::new(target, Deadlines::new(args.follow), args.overwrite)?;
    let Some(server) = server else {
        load_file(&mut loader, path, args.shard)?;
        let (json, summary) = loader.finish("imported").map_err(report::incomplete)?;
        return loader.target.report.finish(cluster, json, summary);
    };
    let mut connection = server.connect()?;
    let info = connection.info()?;
    if info.is_redis_cluster() {
        // A slot that moves to another shard would be deleted here.
        if args.follow {
            return Err(Failure::new(Code::Usage, "--follow cannot follow a shard of a Redis Cluster")
                .hint("Stop the applications' writes, and import each shard in turn with --shard --overwrite."));
        }
        if !args.shard {
            return Err(only_a_shard());
        }
    }
    if args.follow && info.master().is_some() {
        let hint =
            "The switch-over needs the offset of this replica's master. Permit INFO there, or follow the master.";
        master_info(&server).map_err(|failure| failure.hint(hint))?;
    }
    if args.follow && info.field("min_slaves_good_slaves").is_some() {
        loader.target.report.note("Redis counts this command as a replica for min-replicas-to-write.");
    }
    let total = connection.databases()?.iter().map(|(_, keys)| keys).sum();
    loader.target.report.status("waiting", || (serde_json::json!({}), "the server is taking a snapshot".to_owned()))?;
    let (replica, snapshot) = Replica::start(connection)?;
    let database = load(&mut loader, snapshot, |keys| Some((keys, total))).map_err(|failure| {
        let cause = if failure.code == Code::Damaged { replica.failure() } else { None };
        report::incomplete(cause.unwrap_or(failure))
    })?;
    let (mut json, mut summary) = loader.finish("imported").map_err(report::incomplete)?;
    if !args.follow {
        return loader.target.report.finish_checked(cluster, json, summary, find_write(replica));
    }
    let changes = follow(&mut loader, replica, database, args.count_for_wait)?;
    json["changes"] = changes.into();
    summary += &format!(", then applied {}", text::count(changes, "change", "changes"));
    loader.target.report.finish(cluster, json, summary)
}

fn only_a_shard() -> Failure {
    Failure::new(Code::Usage, "the source is only one shard of a Redis Cluster")
        .hint("Import each shard in turn with --shard --overwrite.")
}

/// Counts the bytes that have been read.
struct Counted<'a>(&'a File, &'a Cell<u64>);

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|len| self.1.set(self.1.get() + *len as u64))
    }
}

fn load_file(loader: &mut Loader, path: &Path, may_be_shard: bool) -> Outcome {
    let Input { name, mut reader, bytes } = Input::open(path)?;
    let unreadable = |error| Failure::io(format_args!("could not read {name}"), &error);
    let file = if bytes.is_some() && path != Path::new("-") {
        File::open(path).map_err(unreadable)?
    } else {
        // A pipe cannot be read twice.
        let mut file = tempfile::tempfile().map_err(temporary_file_failure)?;
        io::copy(&mut reader, &mut file).map_err(temporary_file_failure)?;
        file
    };
    let total = file.metadata().map_err(unreadable)?.len();
    let position = Cell::new(0);
    let share = |_| Some((position.get(), total));
    let from_start = || -> Outcome<_> {
        position.set(0);
        (&file).rewind().map_err(unreadable)?;
        Ok(BufReader::with_capacity(256 << 10, Counted(&file, &position)))
    };
    let mut input = from_start()?;
    let checked = check(&mut input, may_be_shard, &mut loader.target.report, share);
    checked.and_then(|()| require_end(input)).map_err(|mut failure| {
        failure.message = format!("{name}: {}", failure.message);
        failure.note("Nothing was copied.")
    })?;
    load(loader, from_start()?, share).map(drop).map_err(report::incomplete)
}

fn open<R: Read>(input: R) -> Outcome<Reader<R>> {
    Reader::open(input, LIMITS).map_err(|error| match error {
        rdb::Error::NotRdb => rdb_failure(error).hint(
            "An RDB file starts with REDIS or VALKEY. Unpack a compressed file first. \
             For an append-only file, start Redis on it and import from the server.",
        ),
        error => rdb_failure(error),
    })
}

/// Reads a whole file, so that damage or missing data is found before the first write.
fn check(
    input: impl Read,
    may_be_shard: bool,
    report: &mut Report,
    share: impl Fn(u64) -> Option<(u64, u64)>,
) -> Outcome {
    let mut reader = open(input)?;
    let mut keys = 0;
    loop {
        let part = reader.part().map_err(rdb_failure)?;
        if reader.is_aof_base() {
            return Err(Failure::new(Code::Usage, "this is the base of an append-only file, without the later writes")
                .hint("Import from the running server, or run BGSAVE there and import its dump.rdb."));
        }
        if reader.is_shard() && !may_be_shard {
            return Err(only_a_shard());
        }
        let Some(part) = part else { return Ok(()) };
        report.keys("checking", keys, share(keys))?;
        keys += u64::from(matches!(part, Part::Key(..)));
    }
}

fn require_end(input: impl Read) -> Outcome {
    let mut rest = Vec::new();
    input.take(END_MARK_BYTES as u64 + 1).read_to_end(&mut rest).map_err(|error| rdb_failure(rdb::Error::Io(error)))?;
    if rest.is_empty() || rest.len() == END_MARK_BYTES && rest.iter().all(u8::is_ascii_alphanumeric) {
        return Ok(());
    }
    Err(Failure::new(Code::Damaged, "more data follows the end of the snapshot")
        .hint("For an append-only file, start Redis on it and import from the server."))
}

/// Copies a snapshot, and returns the database in which the changes after it start.
///
/// `share` tells how much of the work is done after a number of keys.
fn load(loader: &mut Loader, input: impl Read, share: impl Fn(u64) -> Option<(u64, u64)>) -> Outcome<u64> {
    let mut reader = open(input)?;
    while let Some(part) = reader.part().map_err(rdb_failure)? {
        loader.target.report.keys("copying", loader.keys, share(loader.keys))?;
        match part {
            Part::Key(key, kind) => loader.key(&key, kind, |sink| read_into(sink, |sink| reader.value(sink)))?,
            Part::Function(source) => loader.library(source)?,
            Part::AnnotatedKey(key, kind) => {
                loader.key(&key, kind, |sink| read_into(sink, |sink| reader.value(sink)))?;
                loader
                    .target
                    .report
                    .problem(key_name(key.database, &key.name), "copied without its module metadata")?;
            }
            Part::Module(module, key) => leave_out(loader, key, &format!("it needs the module type {module}"))?,
            Part::Array(key) => leave_out(loader, Some(key), "arrays are not supported")?,
            _ => return Err(Failure::new(Code::Internal, "the snapshot contains an unknown kind of data")),
        }
    }
    if reader.skipped_idempotency_ids() > 0 {
        loader.target.report.note("XADD IDMP is not supported: streams were copied without their idempotency IDs.");
    }
    Ok(reader.stream_database().unwrap_or(0))
}

/// Reports a key, or a module's own data, that the cluster cannot store.
fn leave_out(loader: &mut Loader, key: Option<Key>, reason: &str) -> Outcome {
    let Some(key) = key else {
        return loader.target.report.problem("module data", format_args!("not copied: {reason}"));
    };
    // The summary subtracts the keys that have failed.
    loader.keys += 1;
    loader.target.give_up(key.database, &key.name, reason)
}
