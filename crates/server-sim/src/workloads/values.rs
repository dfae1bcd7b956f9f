//! Keys with values of all sizes, which keep the storage engine flushing, merging and collecting while several clients
//! overwrite, clear and read them. A full store recovers when they are deleted.
//!
//! Revisions order the writes, so no search is needed to tell what a read may return.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    thread,
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    level::store::KvExt,
    level::{Level, ReadAt, Result, Revision, WriteBatch, history::RangeQuery},
};
use coracle_etcd::pb;
use fastrand::Rng;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Client, Workload, label, padded};
use crate::{
    clients::{ADMIN, Etcd, Failure, Outcome, Redis, Reply, eventually},
    node::grpc_address,
    os,
    shape::{Shape, millis, pick, up_to},
    trace::{count, note, violation},
};

const PREFIX: &str = "values/";
const WRITERS: usize = 2;
const READERS: usize = 3;
/// The first keys are overwritten most often.
const HOT_KEYS: usize = 8;
/// Most are large enough for the value log.
const SIZES: [usize; 12] = [0, 0, 0, 200, 950, 1100, 1100, 1100, 2000, 2000, 4000, 9000];

pub(super) struct Values {
    keys: usize,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    writes: BTreeMap<usize, Writes>,
    reads: Vec<Read>,
    /// The revisions of the acknowledged writes.
    revisions: BTreeSet<u64>,
}

/// The labels that were written to one key. `None` stands for a deletion.
#[derive(Debug, Default)]
struct Writes {
    by_revision: BTreeMap<u64, Write>,
    /// These may take effect at any time after they were sent, and so after the revision that was known then.
    unknown: Vec<(u64, Write)>,
}

#[derive(Debug)]
struct Write {
    label: Option<String>,
    sent: Duration,
}

struct Read {
    method: Method,
    keys: Range<usize>,
    /// The revisions that it may have read.
    revisions: RangeInclusive<u64>,
    ended: Duration,
    labels: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug)]
enum Method {
    Scan,
    Snapshot,
    Pin,
    History,
    /// A range at one node, which may be behind.
    Etcd,
    /// The same keys with `MGET`, directly or in a script.
    Redis,
    /// A snapshot that is not renewed, and may expire before it is read.
    Abandoned,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:03}")
}

impl Workload for Values {
    fn clients(&self) -> usize {
        WRITERS + READERS + 1
    }

    fn run(&self, client: &mut Client) {
        if client.number == WRITERS + READERS {
            return defragment(client);
        }
        if client.number >= WRITERS {
            return self.keep_reading(client);
        }
        while client.think(3) {
            // A value that the collector is moving may belong to any key, so a burst overwrites many.
            let len = pick(&mut client.rng, if client.is_in_burst { &[15, 30] } else { &[1, 1, 5, 15, 30] });
            let first = client.rng.usize(..=self.keys - len);
            let keys = first..first + len;
            let outcome = match client.rng.u8(..10) {
                0 => self.delete(client, keys),
                1 | 2 if client.shape().has_etcd && !client.is_in_burst => self.compact(client),
                // One lasting value among short-lived ones leaves a segment that is worth collecting.
                3..=7 if !client.is_in_burst => self.put(client, (0..HOT_KEYS).chain([first.max(HOT_KEYS)])),
                step => self.put(client, keys.step_by(1 + usize::from(step % 2))),
            };
            if outcome.is_err_and(|failure| failure.to_string().contains("quota")) {
                count("writes beyond the quota");
            }
        }
        if client.shape().quota_bytes.is_some() {
            eventually("a full store accepts deletions", || Ok(self.delete(client, 0..self.keys)?));
        }
    }

    fn check(&self, client: &mut Client) {
        for host in 1..=client.shape().nodes {
            client.move_to(Some(host));
            eventually("all values are read", || Ok(self.read(client, 0..self.keys, Method::Scan)?));
        }
        client.move_to(None);
        let record = self.record.lock();
        record.reads.iter().for_each(|read| record.check(read));
    }
}

impl Record {
    /// Checks that a read has seen all of its keys at one revision.
    fn check(&self, read: &Read) {
        count("value ranges checked");
        let Read { method, revisions, labels, .. } = read;
        if let Some(number) = self.unexplained_key(read, revisions) {
            let found = labels.get(&key(number));
            let writes = self.writes.get(&number);
            violation(format_args!(
                "{method:?} at {revisions:?} has found {} = {found:?} after {writes:?}",
                key(number)
            ));
        }
        // A write with an unknown outcome takes effect between two known revisions.
        let changes = self.revisions.iter().chain([revisions.start()]).flat_map(|revision| [*revision, revision + 1]);
        let mut candidates = changes.filter(|revision| revisions.contains(revision));
        if !candidates.any(|revision| self.unexplained_key(read, &(revision..=revision)).is_none()) {
            violation(format_args!("{method:?} at {revisions:?} has mixed several revisions: {labels:?}"));
        }
    }

    /// Returns the first key whose value in a read is from none of these revisions.
    fn unexplained_key(&self, read: &Read, revisions: &RangeInclusive<u64>) -> Option<usize> {
        read.keys.clone().find(|number| {
            let found = read.labels.get(&key(*number)).cloned();
            !self.writes.get(number).map_or(found.is_none(), |writes| writes.explain(&found, revisions, read.ended))
        })
    }
}

/// Makes a node collect its value log and copy its file now and then, which it rarely does by itself within a seed.
fn defragment(client: &mut Client) {
    loop {
        thread::sleep(up_to(&mut client.rng, client.clients.shape.duration / 2));
        if client.shape().is_steady || os::now() >= client.pace.end {
            return;
        }
        let host = client.any_host();
        let admin = client.clients.native(ADMIN, Some(host));
        let outcome = client.clients.block_on(admin.defragment(&grpc_address(host).to_string()));
        note(format_args!("defragmented n{host}: {outcome:?}"));
    }
}

impl Writes {
    /// Returns whether the key may have had a label at one of the revisions, before a read has `ended`.
    fn explain(&self, label: &Option<String>, revisions: &RangeInclusive<u64>, ended: Duration) -> bool {
        let first = self.by_revision.range(..=revisions.start()).next_back().map_or(&None, |(_, write)| &write.label);
        let fits = |write: &Write| write.label == *label && write.sent < ended;
        first == label
            || self.by_revision.range(revisions.clone()).any(|(_, write)| fits(write))
            || self.unknown.iter().any(|(known, write)| known < revisions.end() && fits(write))
    }
}

impl Values {
    pub(super) fn new(shape: &Shape, rng: &mut Rng) -> Values {
        // Few keys turn the value log into garbage quickly, and many reach the quota.
        let keys = if shape.quota_bytes.is_some() { 400 } else { pick(rng, &[40, 40, 80, 300]) };
        Values { keys, record: Mutex::default() }
    }

    /// Writes the keys in one batch.
    fn put(&self, client: &mut Client, keys: impl Iterator<Item = usize>) -> Outcome<()> {
        let serial = client.rng.u32(..);
        let mut batch = WriteBatch::new();
        let mut labels = Vec::new();
        for number in keys {
            let label = format!("{number}.{serial}");
            batch.put(key(number), padded(&label, pick(&mut client.rng, &SIZES)));
            labels.push((number, Some(label)));
        }
        self.record_write(labels, || client.native(async |db| Ok(db.write(batch).await?.revision.0)))
    }

    fn delete(&self, client: &mut Client, keys: Range<usize>) -> Outcome<()> {
        let mut batch = WriteBatch::new();
        if client.rng.u8(..3) == 0 {
            keys.clone().for_each(|number| _ = batch.del(key(number)));
        } else {
            batch.del_range(key(keys.start)..key(keys.end));
        }
        let labels = keys.clone().map(|number| (number, None)).collect();
        self.record_write(labels, || {
            if client.shape().has_etcd && client.rng.u8(..3) == 0 {
                let range_end = key(keys.end).into();
                let request = pb::DeleteRangeRequest { key: key(keys.start).into(), range_end, prev_kv: false };
                let response = client.etcd(|etcd| etcd.call("kv/deleterange", request));
                response.map(|pb::DeleteRangeResponse { header, .. }| header.unwrap_or_default().revision as u64)
            } else {
                client.native(async |db| Ok(db.write(batch).await?.revision.0))
            }
        })
    }

    fn record_write(&self, labels: Vec<(usize, Option<String>)>, send: impl FnOnce() -> Outcome<u64>) -> Outcome<()> {
        let sent = os::now();
        let known = self.record.lock().revisions.last().copied().unwrap_or(0);
        let outcome = send();
        note(format_args!("values {:?} to {:?}: {outcome:?}", labels.first(), labels.last()));
        let record = &mut *self.record.lock();
        for (number, label) in labels {
            let writes = record.writes.entry(number).or_default();
            match outcome {
                Ok(revision) => drop(writes.by_revision.insert(revision, Write { label, sent })),
                Err(Failure::Unknown(_)) => writes.unknown.push((known, Write { label, sent })),
                Err(_) => {}
            }
        }
        outcome.map(|revision| _ = record.revisions.insert(revision))
    }

    /// Returns the revision of one of the last `writes` acknowledged writes.
    fn recent_revision(&self, rng: &mut Rng, writes: usize) -> u64 {
        self.record.lock().revisions.iter().nth_back(rng.usize(..writes)).copied().unwrap_or(1)
    }

    /// The history keeps replaced values, which become garbage only with this.
    fn compact(&self, client: &mut Client) -> Outcome<()> {
        let revision = self.recent_revision(&mut client.rng, 4);
        client.etcd(|etcd| etcd.compact(revision as i64)).map(drop)
    }

    /// Most ranges are long enough to be read beside the writes, on another thread.
    fn keep_reading(&self, client: &mut Client) {
        let range = if client.shape().has_etcd { Method::Etcd } else { Method::Scan };
        let quick = [range, range, Method::Redis];
        let all = [Method::Scan, Method::Snapshot, Method::Abandoned, Method::Pin, Method::History];
        while client.think(if client.number == WRITERS { 3 } else { 2 }) {
            let len = pick(&mut client.rng, &[1, 10, 10, 15, 30]);
            let first = if client.rng.bool() { 0 } else { client.rng.usize(..=self.keys - len) };
            let method = pick(&mut client.rng, if client.number == WRITERS { &all } else { &quick });
            self.read(client, first..first + len, method).ok();
        }
    }

    fn read(&self, client: &mut Client, keys: Range<usize>, method: Method) -> Outcome<()> {
        let known = self.recent_revision(&mut client.rng, if let Method::History = method { 6 } else { 1 });
        let pause = up_to(&mut client.rng, client.clients.shape.think_time * 4);
        let range = key(keys.start)..key(keys.end);
        let (revisions, rows) = match method {
            Method::Etcd => client.etcd(|etcd| read_stale(etcd, range))?,
            Method::Redis => {
                let is_scripted = client.rng.bool();
                client.redis(|redis| get_stale(redis, keys.clone(), is_scripted))?
            }
            _ => client.native(async |db| read(db, range, method, known, pause).await)?,
        };
        let labels = rows.into_iter().map(|(key, value)| (label(key), label(value))).collect();
        self.record.lock().reads.push(Read { method, keys, revisions, ended: os::now(), labels });
        Ok(())
    }
}

/// A range's rows, and the revisions that they may be from.
type Found = (RangeInclusive<u64>, Vec<(Bytes, Bytes)>);

fn read_stale(etcd: &Etcd, Range { start, end }: Range<String>) -> Outcome<Found> {
    let request =
        pb::RangeRequest { key: start.into(), range_end: end.into(), serializable: true, ..Default::default() };
    let pb::RangeResponse { header, kvs, .. } = etcd.range(request)?;
    let revision = header.unwrap_or_default().revision as u64;
    Ok((revision..=revision, kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()))
}

fn get_stale(redis: &mut Redis, keys: Range<usize>, is_scripted: bool) -> Outcome<Found> {
    let keys: Vec<_> = keys.map(key).collect();
    redis.call(&["CLIENT", "CONSISTENCY", "STALE"])?;
    let count = keys.len().to_string();
    let script = ["EVAL_RO", "return redis.call('MGET', unpack(KEYS))", &count];
    let command: &[&str] = if is_scripted { &script } else { &["MGET"] };
    let words: Vec<&str> = command.iter().copied().chain(keys.iter().map(String::as_str)).collect();
    let values = match redis.call(&words)? {
        Reply::List(values) if values.len() == keys.len() => values,
        other => violation(format_args!("MGET has returned {other:?}")),
    };
    let rows = keys.into_iter().zip(values).filter_map(|(key, value)| match value {
        Reply::Text(value) => Some((key.into(), value.into())),
        Reply::Nil => None,
        other => violation(format_args!("MGET has returned {other:?} for {key}")),
    });
    Ok((0..=u64::MAX, rows.collect()))
}

/// Reads through the native API. `known` is a revision that was acknowledged.
async fn read(db: &Level, range: Range<String>, method: Method, known: u64, pause: Duration) -> Result<Found> {
    let (Revision(revision), rows) = match method {
        Method::Scan | Method::Etcd | Method::Redis => {
            return Ok((known..=u64::MAX, db.scan(range).collect_all().await?));
        }
        Method::Abandoned => {
            let revision = db.kv().snapshot(pause / 2 + millis(10)).await?;
            sleep(pause).await;
            (revision, db.reading_at(ReadAt::Revision(revision)).scan(range).collect_all().await?)
        }
        Method::Snapshot => {
            let snapshot = db.snapshot().await?;
            sleep(pause).await;
            (snapshot.revision(), snapshot.scan(range).collect_all().await?)
        }
        Method::Pin => {
            let pinned = db.pin(Duration::from_secs(3)).await?;
            sleep(pause).await;
            let found = (pinned.revision(), pinned.scan(range).collect_all().await?);
            pinned.release().await.map(|()| found)?
        }
        Method::History => {
            let query = RangeQuery { revision: Some(Revision(known)), count: true, ..RangeQuery::new(range) };
            let page = db.query(query).await?;
            if page.count != page.records.len() as u64 {
                violation(format_args!("revision {known} has {} keys, but counts {}", page.records.len(), page.count));
            }
            (Revision(known), page.records.into_iter().map(|record| (record.key, record.value.value)).collect())
        }
    };
    Ok((revision..=revision, rows))
}
