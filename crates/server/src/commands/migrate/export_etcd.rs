//! `coracle export etcd`: copies a cluster's keys and leases, as of one revision, to etcd.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    mem,
    ops::Bound,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::Args;
use coracle::{
    client::ClientTls,
    level::{KeyRange, LeaseId, Level, Scan, Snapshot, handle::LeaseStatus, history::RangeQuery},
};
use coracle_etcd::{
    internal::{Code as StatusCode, Status},
    pb,
};
use coracle_redis::copy::Row;
use futures_util::{StreamExt, stream};
use serde_json::json;

use super::{
    deadlines::unix_millis,
    etcd::{Etcd, is_transient},
    remote::{REQUEST_TIMEOUT, RemoteArgs},
    report::{self, Report, key_name},
};
use crate::{
    commands::records::View,
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        parse::{self, HTTPS},
        text,
    },
};

/// Maximum number and total size of the puts in a transaction. Both are within etcd's default limits.
const BATCH_MAX: (usize, usize) = (128, 1 << 20);
/// Number of concurrent reads.
const READS_AHEAD: usize = 16;
/// Number of keys per read when looking for changes.
const CHECKED_KEYS: usize = 500;
/// Remaining TTL up to which a missing key counts as expired, since the node that reports it may lag.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(1);
/// Prefix for the rows in which the Redis port keeps everything but the strings in database 0.
const REDIS_ROWS: &[u8] = b"!redis!";

const HELP: &str = "\
Stop the cluster's writers first: the command copies one revision, and exits with 65 if a key has changed by its end.
Leases keep their IDs, and each starts with its full TTL. A key with a TTL is attached to a new lease.
etcd assigns new revisions. Users, roles and past revisions are not copied.
Whatever cannot be copied, such as a Redis collection, is named on standard error, and the command then exits with 65.

Example:
  coracle export etcd 10.0.0.9:2379 --endpoints 10.0.0.1:9590";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ExportEtcdArgs {
    /// etcd's client addresses. If one member fails, the next is used
    #[arg(value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse::endpoint_or_url, required = true, num_args = 1)]
    addresses: Vec<String>,
    /// Export to an etcd that has data, and replace the keys with the same names
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(super) async fn run(cluster: &ClusterArgs, args: &ExportEtcdArgs) -> Outcome {
    let mut etcd = open(cluster, args)?;
    let all = Bytes::from_static(b"\0");
    let request = pb::RangeRequest { key: all.clone(), range_end: all, count_only: true, ..Default::default() };
    let existing = etcd.range(request).await.map_err(failed)?;
    if existing.count > 0 && !args.overwrite {
        let keys = text::count(existing.count.unsigned_abs(), "key", "keys");
        let advice = "Empty it first, or pass --overwrite to replace the keys with the same names";
        return Err(report::not_empty(&format!("etcd at {}", args.addresses.join(",")), &keys, advice));
    }
    let timeout = cluster.timeout_or(REQUEST_TIMEOUT);
    let level = connect::level_on(connect::client_within(cluster, timeout)?, timeout);
    let view = View::latest(&level).await?;
    let revision = view.snapshot.revision().0;
    let leases = leases(&level).await?;
    let mut export = Export {
        etcd,
        report: Report::new(cluster),
        batch: (Vec::new(), 0),
        keys: 0,
        started: Instant::now(),
        expiry_leases: BTreeMap::new(),
        first_lease: unix_millis() << 20,
    };
    let copied = export.copy(&view.snapshot, &leases).await;
    let change = if copied.is_ok() { find_change(&level, &view.snapshot).await } else { Ok(None) };
    view.release(&level).await;
    connect::close(level).await;
    copied.map_err(report::incomplete)?;
    let keys = export.keys;
    let leases = leases.len() as u64;
    let counts = format!("{} and {}", text::count(keys, "key", "keys"), text::count(leases, "lease", "leases"));
    let json = json!({ "keys": keys, "leases": leases, "revision": revision });
    export.report.finish_checked(cluster, json, format_args!("exported {counts} at revision {revision}"), change)
}

/// Describes the first change since the snapshot, other than an expiry or the Redis port's own work.
async fn find_change(level: &Level, snapshot: &Snapshot) -> Outcome<Option<String>> {
    let mut copied = snapshot.scan(KeyRange::all()).keys();
    loop {
        let mut keys = copied.next_many(CHECKED_KEYS).await?;
        if keys.is_empty() {
            break;
        }
        let mut exists = level.contains_many(&keys).await?.into_iter();
        keys.retain(|key| exists.next() == Some(false) && !key.starts_with(REDIS_ROWS));
        for (key, ttl) in keys.iter().zip(snapshot.times_to_live(&keys).await?) {
            let has_expired = ttl.flatten().is_some_and(|left| left <= EXPIRY_TOLERANCE);
            if !has_expired && snapshot.get(key).await?.is_some_and(|value| Row::of(key, &value) == Row::Plain) {
                return Ok(Some(format!("{} was deleted", key_name(0, key))));
            }
        }
    }
    let mut query = RangeQuery { limit: CHECKED_KEYS as u64, values: false, ..RangeQuery::new(KeyRange::all()) };
    loop {
        let page = level.query(query.clone()).await?;
        for record in page.records.iter().filter(|record| record.value.modified > snapshot.revision()) {
            let is_written = match level.get(&record.key).await?.map(|value| Row::of(&record.key, &value)) {
                Some(Row::Plain) => true,
                // A hash also changes when its fields expire, and the older collections have been reported.
                Some(Row::Head(_)) => record.value.created > snapshot.revision(),
                _ => false,
            };
            if is_written {
                return Ok(Some(format!("{} was written", key_name(0, &record.key))));
            }
        }
        let Some(last) = page.records.last().filter(|_| page.more) else { return Ok(None) };
        query.range.from = Bound::Excluded(last.key.clone());
    }
}

fn failed(status: Status) -> Failure {
    Failure::new(
        if is_transient(&status) { Code::Unavailable } else { Code::Refused },
        format!("etcd: {}", status.message()),
    )
    .hint("Check the address. --remote-credentials and the --remote-tls options apply to etcd.")
}

fn open(cluster: &ClusterArgs, args: &ExportEtcdArgs) -> Outcome<Etcd> {
    let usage = |problem| Failure::new(Code::Usage, problem);
    let timeout = cluster.timeout_or(REQUEST_TIMEOUT);
    let mut options = connect::anonymous_options(cluster, timeout)?;
    options.tls = match args.remote.tls_files()? {
        [Some(ca), Some(certificate), Some(key)] => Some(ClientTls::new(ca).with_certificate(certificate, key)),
        [Some(ca), ..] => Some(ClientTls::new(ca)),
        [None, None, None] if !args.addresses.iter().any(|address| address.starts_with(HTTPS)) => None,
        _ => return Err(usage("TLS to etcd requires --remote-tls-ca")),
    };
    let login = match &args.remote.login()?[..] {
        [] => None,
        [user, password] => Some((user.clone(), password.clone())),
        _ => return Err(usage("etcd requires credentials in the form USER:PASSWORD")),
    };
    Etcd::new(&args.addresses, &options, login, timeout)
}

/// Returns the leases with their keys, the shortest TTL last.
async fn leases(level: &Level) -> Outcome<Vec<(LeaseId, LeaseStatus)>> {
    let read = async |(id, _)| -> Outcome<_> {
        let Some(lease) = level.lease(id).await? else { return Ok(None) };
        Ok(lease.status().await?.map(|status| (id, status)))
    };
    let mut reads = stream::iter(level.leases().await?).map(read).buffered(READS_AHEAD);
    let mut leases = Vec::new();
    while let Some(lease) = reads.next().await {
        leases.extend(lease?);
    }
    leases.sort_by_key(|(_, status)| Reverse(status.ttl));
    Ok(leases)
}

struct Export {
    etcd: Etcd,
    report: Report,
    /// Puts that have not been sent yet, and their size.
    batch: (Vec<pb::PutRequest>, usize),
    keys: u64,
    started: Instant,
    /// The lease for the keys that expire in each second after the start.
    expiry_leases: BTreeMap<u64, i64>,
    /// The first ID for those leases, which differs between exports.
    first_lease: i64,
}

impl Export {
    /// Copies the leases last, because nobody renews them until the applications have switched over.
    async fn copy(&mut self, snapshot: &Snapshot, leases: &[(LeaseId, LeaseStatus)]) -> Outcome {
        let leased: HashSet<&Bytes> = leases.iter().flat_map(|(_, status)| &status.keys).collect();
        let mut scan = snapshot.scan(KeyRange::all());
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut has_functions = false;
        while let Some(entry) = Scan::next(&mut scan).await {
            let (key, value) = entry?;
            match Row::of(&key, &value) {
                Row::Head(collection) => {
                    let problem = format!("not copied: etcd cannot store a Redis {}", collection.type_name());
                    self.report.problem(key_name(0, &key), problem)?;
                }
                Row::Plain if key.starts_with(REDIS_ROWS) => {
                    self.report.problem(key_name(0, &key), "not copied: it is in a Redis database other than 0")?;
                }
                Row::Plain if !leased.contains(&key) => {
                    bytes += key.len() + value.len();
                    page.push((key, value));
                }
                Row::Setting => has_functions = true,
                _ => {}
            }
            if page.len() >= 1000 || bytes >= BATCH_MAX.1 {
                self.copy_page(snapshot, mem::take(&mut page)).await?;
                bytes = 0;
            }
        }
        self.copy_page(snapshot, page).await?;
        if has_functions {
            self.report.note("The Redis port's scripts, functions and settings were not copied.");
        }
        for (id, status) in leases {
            let lease = id.0.cast_signed();
            self.grant(lease, status.ttl).await?;
            let read = async |key: &Bytes| (key.clone(), snapshot.get(key).await);
            let mut reads = stream::iter(&status.keys).map(read).buffered(READS_AHEAD);
            while let Some((key, value)) = reads.next().await {
                if let Some(value) = value?.filter(|value| Row::of(&key, value) == Row::Plain) {
                    self.put(key, value, lease).await?;
                }
            }
        }
        self.flush().await?;
        self.etcd.confirm().await.map_err(failed)?;
        self.name_expired(leases).await
    }

    /// Reports the keys whose leases have not outlasted the export.
    async fn name_expired(&mut self, leases: &[(LeaseId, LeaseStatus)]) -> Outcome {
        for (id, status) in leases.iter().filter(|(_, status)| !status.keys.is_empty()) {
            let request = pb::LeaseTimeToLiveRequest { id: id.0.cast_signed(), keys: false };
            let lease: pb::LeaseTimeToLiveResponse =
                self.etcd.retry(async |it| it.call("lease/timetolive", request).await).await.map_err(failed)?;
            for key in status.keys.iter().filter(|_| lease.ttl < 0) {
                self.report.problem(key_name(0, key), "deleted in etcd: its lease has expired during the export")?;
            }
        }
        Ok(())
    }

    async fn copy_page(&mut self, snapshot: &Snapshot, page: Vec<(Bytes, Bytes)>) -> Outcome {
        let ttls = snapshot.times_to_live(page.iter().map(|(key, _)| key)).await?;
        let elapsed = self.started.elapsed();
        for ((key, value), ttl) in page.into_iter().zip(ttls) {
            let lease = match ttl.flatten() {
                None => 0,
                Some(Duration::ZERO) => continue,
                Some(ttl) => {
                    let second = (elapsed + ttl).as_secs() + 1;
                    let left = Duration::from_secs(second).saturating_sub(self.started.elapsed());
                    match self.expiry_leases.get(&second) {
                        _ if left.is_zero() => continue,
                        Some(lease) => *lease,
                        None => {
                            // An ID that the target chooses could be that of a lease which is copied later.
                            let lease = self.first_lease + self.expiry_leases.len() as i64;
                            self.grant(lease, left).await?;
                            *self.expiry_leases.entry(second).or_insert(lease)
                        }
                    }
                }
            };
            self.put(key, value, lease).await?;
        }
        self.flush().await
    }

    async fn grant(&mut self, id: i64, ttl: Duration) -> Outcome {
        let request = pb::LeaseGrantRequest { id, ttl: ttl.as_secs_f64().ceil() as i64 };
        match self.etcd.retry(async |it| it.call::<pb::LeaseGrantResponse>("lease/grant", request).await).await {
            Ok(_) => Ok(()),
            // An earlier attempt or export has granted it.
            Err(status) if status.message() == "etcdserver: lease already exists" => Ok(()),
            Err(status) => Err(failed(status)),
        }
    }

    async fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Outcome {
        let bytes = key.len() + value.len();
        if self.batch.0.len() >= BATCH_MAX.0 || self.batch.1 + bytes > BATCH_MAX.1 {
            self.flush().await?;
        }
        self.batch.0.push(pb::PutRequest { key, value, lease, ..Default::default() });
        self.batch.1 += bytes;
        Ok(())
    }

    /// Sends the batch. If etcd rejects it, this sends each put alone, to find the cause.
    async fn flush(&mut self) -> Outcome {
        let (puts, bytes) = mem::take(&mut self.batch);
        self.report.keys("copying", self.keys, None)?;
        self.report.sent(bytes)?;
        if puts.is_empty() || self.send(&puts).await?.is_none() {
            return Ok(());
        }
        for put in puts.chunks(1) {
            if let Some(reason) = self.send(put).await? {
                self.report.problem(key_name(0, &put[0].key), format_args!("not copied: {reason}"))?;
            }
        }
        Ok(())
    }

    /// Sends a transaction. Returns the reason if etcd rejects one of its keys.
    async fn send(&mut self, puts: &[pb::PutRequest]) -> Outcome<Option<String>> {
        let Err(status) = self.etcd.put(puts).await else {
            self.keys += puts.len() as u64;
            return Ok(None);
        };
        match status.code() {
            StatusCode::InvalidArgument | StatusCode::NotFound => Ok(Some(status.message().to_owned())),
            // The same code also means that etcd is full.
            StatusCode::ResourceExhausted if !status.message().starts_with("etcdserver") => {
                Ok(Some(status.message().to_owned()))
            }
            _ => Err(failed(status)),
        }
    }
}
