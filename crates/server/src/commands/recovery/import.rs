//! `coracle import etcd`: copies a running etcd into a new cluster's data directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    time::Duration,
};

use bytes::Bytes;
use clap::{Args, Subcommand};
use coracle::{
    StorageUrl,
    client::Credentials,
    level::{LeaseId, Revision, Value, history::Record, machine::BackupWriter, store::Limits},
};
use coracle_app::internal::recovery::{RestoreArgs, RevisionArgs, restore};
use coracle_etcd::{
    internal::{Code as StatusCode, Status},
    pb,
};
use tempfile::NamedTempFile;

use crate::{
    commands::{
        migrate::{self, Etcd, ImportRedisArgs},
        progress,
        records::{self, LoadArgs},
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out,
        parse::{self, HTTPS},
        text,
    },
};

/// Keys per request. etcd counts the remaining range on every request.
const PAGE_KEYS: i64 = 2000;
/// Maximum number of a key's bytes in a message.
const SHOWN_BYTES: usize = 200;
/// Timeout for each etcd request, unless `--timeout` is set.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

const HELP: &str = "\
Stop etcd's writers first: the command copies one revision, and exits with 65 if a key has changed by its end.
Keys keep their revisions, versions and leases, and each lease starts with its full TTL. Users, roles and past revisions are not copied.
A key over 4 KiB, or with a value over --max-value-size, is reported and skipped, and the exit code is 65.
--credentials and the TLS options apply to etcd.

Example:
  coracle import etcd 10.0.0.1:2379,10.0.0.2:2379 --storage file:/var/lib/coracle/coracle-data";

#[derive(Debug, Args)]
#[command(disable_help_subcommand = true)]
pub(crate) struct ImportArgs {
    #[command(subcommand)]
    source: Option<Source>,
    #[command(flatten)]
    file: LoadArgs,
}

#[derive(Debug, Subcommand)]
enum Source {
    /// Copy an RDB file, or a running Redis or Valkey server, into a running cluster
    Redis(ImportRedisArgs),
    /// Copy the keys and leases of a running etcd
    #[command(after_help = HELP)]
    Etcd {
        /// etcd's client addresses. If one member fails, the next is used
        #[arg(value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse::endpoint_or_url, required = true, num_args = 1)]
        addresses: Vec<String>,
        /// Storage for the new cluster's first node, as in `coracle serve`. Default: ./coracle-data
        #[arg(long, value_name = "URL")]
        storage: Option<StorageUrl>,
        /// Name of the new cluster
        #[arg(long, value_name = "NAME", value_parser = parse::cluster_name, default_value = "coracle")]
        cluster: String,
        /// Largest value that the new cluster's nodes will accept, as in `coracle serve`
        #[arg(long, value_name = "SIZE", value_parser = parse::size_in(1 << 10..=4 << 20), default_value = "1.5MiB")]
        max_value_size: u64,
    },
}

pub(crate) async fn import(args: &ClusterArgs, import: ImportArgs) -> Outcome {
    let (addresses, storage, cluster, max_value_size) = match import.source {
        Some(Source::Etcd { addresses, storage, cluster, max_value_size }) => {
            (addresses, storage, cluster, max_value_size)
        }
        Some(Source::Redis(redis)) => return migrate::import_redis(args, &redis),
        None => return records::load(args, import.file).await,
    };
    let value_bytes_max = usize::try_from(max_value_size).unwrap_or(usize::MAX);
    let limits = Limits { value_bytes_max, batch_bytes_max: Limits::CEILING.batch_bytes_max, ..Limits::default() };
    let mut etcd = open(args, &addresses)?;
    let Copied { file, skipped, revision, keys_by_lease } = copy(&mut etcd, &limits).await?;
    let backup = file.path().display().to_string();
    restore(args, RestoreArgs { backup, storage, cluster, ..RestoreArgs::default() }, RevisionArgs::default()).await?;
    migrate::require_unchanged(find_change(&mut etcd, revision, keys_by_lease).await.map_err(failed))?;
    out::message(format_args!("Add --etcd to every node's command to serve etcd clients."));
    if skipped == 0 {
        return Ok(());
    }
    let skipped = text::count(skipped, "key was", "keys were");
    Err(Failure::new(Code::Damaged, format!("{skipped} too large to copy")).hint(
        "The new cluster has all other keys. To include values of up to 4MiB, import into an empty directory with --max-value-size, and pass that option to every node too.",
    ))
}

fn failed(status: Status) -> Failure {
    let is_refused = matches!(
        status.code(),
        StatusCode::InvalidArgument | StatusCode::PermissionDenied | StatusCode::Unauthenticated
    );
    Failure::new(
        if is_refused { Code::Refused } else { Code::Unavailable },
        format!("cannot read from etcd: {}", status.message().escape_debug()),
    )
}

fn page(from: Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: from,
        range_end: Bytes::from_static(b"\0"),
        limit: PAGE_KEYS,
        revision,
        ..Default::default()
    }
}

fn open(args: &ClusterArgs, addresses: &[String]) -> Outcome<Etcd> {
    let timeout = args.timeout_or(REQUEST_TIMEOUT);
    let options = connect::options(args, timeout)?;
    if addresses.iter().any(|address| address.starts_with(HTTPS)) && options.tls.is_none() {
        return Err(Failure::new(Code::Usage, "an https:// address requires --tls-ca"));
    }
    let login = match options.credentials.clone() {
        None => None,
        Some(Credentials::Password { user, password }) => Some((user, password)),
        Some(_) => return Err(Failure::new(Code::Usage, "etcd requires credentials in the form USER:PASSWORD")),
    };
    Etcd::new(addresses, &options, login, timeout)
}

/// A temporary backup of etcd.
struct Copied {
    file: NamedTempFile,
    /// Number of keys that were left out, because no client could write them again.
    skipped: u64,
    revision: i64,
    /// Number of keys that etcd had, by lease ID or 0.
    keys_by_lease: BTreeMap<i64, u64>,
}

/// Returns the key at which the next page starts.
fn next_key(response: &pb::RangeResponse) -> Option<Bytes> {
    response.kvs.last().filter(|_| response.more).map(|last| Bytes::from([&last.key[..], b"\0"].concat()))
}

async fn time_to_live(etcd: &mut Etcd, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    etcd.retry(async |it| it.call("lease/timetolive", pb::LeaseTimeToLiveRequest { id, keys: false }).await).await
}

/// Describes a change after the `copied` revision, other than the end of a lease. `missing` starts as the number of
/// copied keys by lease.
async fn find_change(etcd: &mut Etcd, copied: i64, mut missing: BTreeMap<i64, u64>) -> Result<Option<String>, Status> {
    let mut from = Some(Bytes::from_static(b"\0"));
    while let Some(key) = from {
        let response = etcd.range(pb::RangeRequest { keys_only: true, ..page(key, 0) }).await?;
        if response.header.is_some_and(|header| header.revision == copied) {
            return Ok(None);
        }
        from = next_key(&response);
        for found in response.kvs {
            if found.mod_revision > copied {
                return Ok(Some(format!("{} was written", migrate::key_name(0, &found.key))));
            }
            missing.entry(found.lease).and_modify(|keys| *keys = keys.saturating_sub(1));
        }
    }
    for (lease, keys) in missing.into_iter().filter(|(_, keys)| *keys > 0) {
        // Only a lease that has ended has no granted TTL.
        if lease == 0 || time_to_live(etcd, lease).await?.granted_ttl > 0 {
            return Ok(Some(format!("{} deleted", text::count(keys, "key was", "keys were"))));
        }
    }
    Ok(None)
}

/// Writes all keys at the first page's revision to a temporary backup.
async fn copy(etcd: &mut Etcd, limits: &Limits) -> Outcome<Copied> {
    let mut response = etcd.range(page(Bytes::from_static(b"\0"), 0)).await.map_err(failed)?;
    let cannot_write = |error| Failure::io("cannot write a temporary file", &error);
    let revision = response.header.map_or(0, |header| header.revision);
    let mut file = NamedTempFile::new().map_err(cannot_write)?;
    let mut leases = BTreeSet::new();
    let mut skipped = 0;
    let mut keys_by_lease = BTreeMap::new();
    let mut backup = BackupWriter::new(Revision(revision.unsigned_abs()));
    let bar = progress::bar("{bar:30} {pos}/{len} keys, {eta} left");
    bar.set_length(response.count.unsigned_abs());
    loop {
        let next = next_key(&response);
        for pb::KeyValue { key, create_revision, mod_revision, version, value, lease } in response.kvs {
            bar.inc(1);
            *keys_by_lease.entry(lease).or_default() += 1;
            if let Err(error) = limits.check_lengths([(&key[..], value.len())].into_iter()) {
                let shown = text::line(&key[..key.len().min(SHOWN_BYTES)]);
                let more = if key.len() > SHOWN_BYTES { "…" } else { "" };
                bar.suspend(|| out::message(format_args!("skipped key \"{shown}{more}\": {error}")));
                skipped += 1;
                continue;
            }
            let lease = (lease != 0).then_some(LeaseId(lease.cast_unsigned()));
            leases.extend(lease);
            let [created, modified] = [create_revision, mod_revision].map(|it| Revision(it.unsigned_abs()));
            let value = Value { value, created, modified, version: version.unsigned_abs() };
            file.write_all(&backup.add(&Record { key, value, lease })).map_err(cannot_write)?;
        }
        let Some(next) = next else { break };
        response = etcd.range(page(next, revision)).await.map_err(failed)?;
    }
    let listed: pb::LeaseLeasesResponse =
        etcd.retry(async |it| it.call("lease/leases", pb::LeaseLeasesRequest {}).await).await.map_err(failed)?;
    leases.extend(listed.leases.iter().map(|lease| LeaseId(lease.id.cast_unsigned())));
    let mut ttls = BTreeMap::new();
    for id in leases {
        let lease = time_to_live(etcd, id.0.cast_signed()).await.map_err(failed)?;
        // A lease that has expired since the copied revision expires again, with its keys, a second after startup.
        ttls.insert(id, Duration::from_secs(lease.granted_ttl.max(1).unsigned_abs()));
    }
    etcd.confirm().await.map_err(failed)?;
    bar.finish_and_clear();
    file.write_all(&backup.finish(&ttls)).map_err(cannot_write)?;
    Ok(Copied { file, skipped, revision, keys_by_lease })
}
