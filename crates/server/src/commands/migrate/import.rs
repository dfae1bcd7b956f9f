//! `coracle import redis`: copies an RDB file or a running server into a running cluster.

use std::{
    cell::Cell,
    io::{self, BufReader, Read},
    path::Path,
};

use clap::Args;
use coracle_rdb::{self as rdb, Reader, Record};

use super::{
    deadlines::Deadlines,
    follow::follow,
    loader::{LIMITS, Loader},
    remote::{self, RemoteArgs},
    replica::Replica,
    report::{self, Report, key_name},
    target::Target,
};
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    input::Input,
    parse, text,
};

const HELP: &str = "\
Copies all databases, with TTLs, consumer groups and functions, from Redis 6 to 7.4 or Valkey.
Whatever cannot be copied is named on standard error, and the command then exits with 65.
A running server's data passes through temporary files in TMPDIR.

Examples:
  coracle import redis dump.rdb --to 10.0.0.1:9690
  coracle import redis redis://10.0.0.9:6379 --to 10.0.0.1:9690 --follow";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ImportRedisArgs {
    /// An RDB file, - for standard input, or a server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Redis port of a node, preferably the leader [default: port 9690 on the first endpoint's host]
    #[arg(long, value_name = "HOST:PORT", value_parser = remote::port_address)]
    to: Option<String>,
    /// Keep copying the server's changes. To switch over, stop its writers, then press Ctrl-C or send SIGTERM
    #[arg(long, conflicts_with = "overwrite")]
    follow: bool,
    /// Import into a cluster that has data, and replace the keys with the same names
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(crate) fn import_redis(cluster: &ClusterArgs, args: &ImportRedisArgs) -> Outcome {
    let (source, path) = (&args.source, Path::new(&args.source));
    let is_server = source.contains("://") || !path.exists() && parse::endpoint(source).is_ok();
    if args.follow && !is_server {
        return Err(Failure::new(Code::Usage, "--follow requires a running server, such as redis://10.0.0.9:6379"));
    }
    let server = is_server.then(|| args.remote.redis(cluster, source)).transpose()?;
    let mut connection = remote::redis_port(cluster, args.to.as_deref())?.connect()?;
    connection.require_coracle()?;
    let mut target = Target::new(connection, Report::new(cluster))?;
    if !args.overwrite {
        target.require_empty(!args.follow)?;
    }
    let mut loader = Loader::new(target, Deadlines::new(args.follow, true), args.overwrite);
    let Some(server) = server else {
        load_file(&mut loader, path)?;
        let (json, summary) = loader.finish("imported").map_err(report::incomplete)?;
        return loader.target.report.finish(cluster, json, summary);
    };
    let mut connection = server.connect()?;
    if connection.info()?.is_redis_cluster() {
        // A slot that moves to another shard would be deleted here.
        if args.follow {
            return Err(Failure::new(Code::Usage, "--follow cannot follow a shard of a Redis Cluster")
                .hint("Stop the applications' writes, and import each shard in turn with --overwrite."));
        }
        loader.target.report.note("This server is one shard of a Redis Cluster. Import the others with --overwrite.");
    }
    let total = connection.databases()?.iter().map(|(_, keys)| keys).sum();
    loader.target.report.status("waiting", || (serde_json::json!({}), "the server is taking a snapshot".to_owned()))?;
    let (replica, snapshot) = Replica::start(connection, args.follow)?;
    let database = load(&mut loader, snapshot, |keys| Some((keys, total))).map_err(|failure| {
        let cause = if failure.code == Code::Damaged { replica.failure() } else { None };
        report::incomplete(cause.unwrap_or(failure))
    })?;
    let (mut json, mut summary) = loader.finish("imported").map_err(report::incomplete)?;
    if args.follow {
        let changes = follow(&mut loader, replica, database)?;
        json["changes"] = changes.into();
        summary += &format!(", then applied {}", text::count(changes, "change", "changes"));
    }
    loader.target.report.finish(cluster, json, summary)
}

/// Counts the bytes that have been read.
struct Counted<'a>(Box<dyn Read>, &'a Cell<u64>);

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|len| self.1.set(self.1.get() + *len as u64))
    }
}

fn load_file(loader: &mut Loader, path: &Path) -> Outcome {
    let (mut input, position) = (Input::open(path)?, Cell::new(0));
    let buffered = |input: Input| {
        position.set(0);
        BufReader::with_capacity(256 << 10, Counted(input.reader, &position))
    };
    let total = input.bytes;
    let share = |_| total.map(|total| (position.get(), total));
    // A pipe cannot be read twice.
    if total.is_some() {
        let (name, mut file) = (input.name.clone(), buffered(input));
        let checked = check(&mut file, &mut loader.target.report, share).and_then(|()| require_end(&mut file));
        checked.map_err(|mut failure| {
            failure.message = format!("{name}: {}", failure.message);
            failure.note("Nothing was copied.")
        })?;
        input = Input::open(path)?;
    }
    let mut file = buffered(input);
    load(loader, &mut file, share).and_then(|_| require_end(&mut file)).map_err(report::incomplete)
}

fn open<R: Read>(input: R) -> Outcome<Reader<R>> {
    Reader::open(input, LIMITS).map_err(|error| match error {
        rdb::Error::NotRdb => Failure::from(error).hint(
            "An RDB file starts with REDIS or VALKEY. Unpack a compressed file first. \
             For an append-only file, start Redis on it and import from the server.",
        ),
        error => error.into(),
    })
}

/// Reads a whole file, so that damage is found before the first write.
fn check(input: impl Read, report: &mut Report, share: impl Fn(u64) -> Option<(u64, u64)>) -> Outcome {
    let (mut reader, mut keys) = (open(input)?, 0);
    while let Some(record) = reader.record()? {
        report.keys("checking", keys, share(keys))?;
        keys += u64::from(matches!(record, Record::Key(..)));
    }
    Ok(())
}

fn require_end(mut input: impl Read) -> Outcome {
    if input.read(&mut [0]).map_err(rdb::Error::Io)? == 0 {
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
    while let Some(record) = reader.record()? {
        loader.target.report.keys("copying", loader.keys, share(loader.keys))?;
        match record {
            Record::Key(key, kind) => loader.key(&key, kind, |sink| reader.value(sink))?,
            Record::Function(source) => loader.library(source)?,
            Record::Module(module, key) => {
                if let Some(key) = &key {
                    loader.target.differences.insert(&key.name);
                }
                let subject = key.map_or_else(|| "module data".to_owned(), |key| key_name(key.database, &key.name));
                loader.target.report.problem(subject, format_args!("not copied: it needs the module type {module}"))?;
            }
        }
    }
    Ok(reader.stream_database().unwrap_or(0))
}
