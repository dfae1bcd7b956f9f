//! A watch misses nothing unless it reports a compaction, and a revision has one content.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::ensure;
use coracle::level::{Change, Error, Level, Revision, WriteBatch};
use coracle_etcd::pb;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{Client, Listeners, Workload, label, padded};
use crate::{
    clients::{Etcd, Outcome, RECOVERY_TIMEOUT, eventually, prefix_end},
    os::{self, Host},
    shape::{Shape, millis, pick, up_to},
    trace::{count, note, violation},
};

const PREFIX: &str = "watched/";
/// The writers change this key after the end.
const LAST: &str = "watched/last";
const WRITERS: usize = 3;
/// The clients that catch up with the past again and again. They use one node, which shares pages between them.
const LATECOMERS: usize = 2;

/// The value of each key that a revision has changed, or `None` for a deletion.
type Changes = BTreeMap<String, Option<String>>;
/// The keys at a revision, each with its value and the revision of its last change.
type Content = BTreeMap<String, (String, u64)>;

/// One watcher's events since `after`, across reconnections.
struct Stream {
    /// The start of its range, which ends with the prefix.
    first_key: &'static str,
    after: u64,
    /// The last revision up to which the watch has claimed to be complete.
    progress: u64,
    events: BTreeMap<u64, Changes>,
}

/// Each node has a watcher of its own, so that one is there when the node installs a snapshot.
#[derive(Default)]
pub(super) struct Watches {
    nodes: usize,
    /// The changes that were acknowledged or read, by revision and key.
    changes: Mutex<BTreeMap<(u64, String), Option<String>>>,
    contents: Mutex<BTreeMap<u64, Content>>,
    streams: Mutex<Vec<Stream>>,
    listeners: Listeners,
}

impl Stream {
    fn new(first_key: &'static str, after: u64) -> Stream {
        Stream { first_key, after, progress: 0, events: BTreeMap::new() }
    }

    fn position(&self) -> u64 {
        self.events.last_key_value().map_or(self.after, |(revision, _)| *revision).max(self.progress)
    }

    fn add_progress(&mut self, revision: u64) {
        count("watch progress reports");
        self.progress = self.progress.max(revision);
    }

    /// Checks the value that an event reports for a key before its change.
    fn check_previous(&self, key: &str, previous: String) {
        let last = self.events.values().rev().find_map(|changes| changes.get(key));
        if last.is_some_and(|last| last.as_ref() != Some(&previous)) {
            violation(format_args!(
                "an event says that {key} was {previous}, but the one before has set it to {last:?}"
            ));
        }
    }

    /// Returns whether these are the last changes.
    fn add(&mut self, revision: u64, changes: Changes) -> bool {
        count("watch events");
        if changes.keys().any(|key| **key < *self.first_key) {
            violation(format_args!("a watch from {} has sent {changes:?}", self.first_key));
        }
        if revision <= self.position() {
            violation(format_args!("a watch has sent revision {revision} after {}", self.position()));
        }
        self.events.entry(revision).or_insert(changes).contains_key(LAST)
    }
}

impl Workload for Watches {
    fn clients(&self) -> usize {
        WRITERS + self.nodes + LATECOMERS
    }

    fn run(&self, client: &mut Client) {
        match client.number.checked_sub(WRITERS) {
            None => self.write(client),
            Some(node) if node < self.nodes => self.watch(client, node as Host + 1),
            Some(_) => self.catch_up(client),
        }
    }

    fn check(&self, client: &mut Client) {
        for (host, is_etcd) in (1..=client.shape().nodes).zip([client.shape().has_etcd, false].into_iter().cycle()) {
            client.move_to(Some(host));
            eventually("a watch reports a write", || {
                let mut stream = Stream::new(PREFIX, self.put(client, LAST, "")? - 1);
                ensure!(follow(client, &mut stream, is_etcd, None)? == End::Last, "the watch has ended");
                Ok(())
            });
        }
        client.move_to(None);
        let streams = self.streams.lock();
        streams.iter().for_each(|stream| self.check_stream(stream, &streams));
    }
}

impl Watches {
    pub(super) fn new(shape: &Shape) -> Watches {
        Watches { nodes: shape.nodes.into(), ..Watches::default() }
    }

    fn write(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(3) {
            serial += 1;
            self.write_or_read(client, &format!("{}.{serial}", client.number)).ok();
        }
        if client.number == 0 {
            self.listeners.dismiss(|| drop(self.put(client, LAST, "")));
        }
    }

    fn watch(&self, client: &mut Client, host: Host) {
        let mut stream = None;
        while client.think(3) {
            let Some(mut current) = stream.take().or_else(|| self.new_stream(client, &[0, 20])) else { continue };
            // Another node sometimes continues the stream.
            let host = (client.rng.u8(..4) > 0).then_some(host);
            client.move_to(host);
            let is_etcd = client.shape().has_etcd && client.rng.u8(..3) > 0;
            let time = Some(up_to(&mut client.rng, client.clients.shape.duration * 2))
                .filter(|time| os::now() + *time < client.pace.end);
            let end = self.listeners.listen(client.pace.end, || follow(client, &mut current, is_etcd, time));
            if end == Some(Ok(End::Compacted)) { self.streams.lock().push(current) } else { stream = Some(current) }
        }
        self.streams.lock().extend(stream);
    }

    fn catch_up(&self, client: &mut Client) {
        while client.think(8) {
            let Some(mut stream) = self.new_stream(client, &[0, 10, 30, 100]) else { continue };
            client.move_to(Some(1));
            let is_etcd = client.shape().has_etcd && client.rng.bool();
            let time = millis(50)
                + client.shape().link_delay_max * 8
                + up_to(&mut client.rng, client.clients.shape.duration / 7);
            follow(client, &mut stream, is_etcd, Some(time)).ok();
            self.streams.lock().push(stream);
        }
    }

    /// Starts one of `lags` revisions before the present.
    fn new_stream(&self, client: &mut Client, lags: &[u64]) -> Option<Stream> {
        let latest = self.changes.lock().last_key_value().map(|((revision, _), _)| *revision)?;
        let first_key = pick(&mut client.rng, &[PREFIX, PREFIX, "watched/2", "watched/4"]);
        Some(Stream::new(first_key, latest.saturating_sub(pick(&mut client.rng, lags))))
    }

    fn note_change(&self, revision: u64, key: &str, value: Option<&str>) {
        let known = self.changes.lock().insert((revision, key.to_owned()), value.map(str::to_owned));
        if known.is_some_and(|known| known.as_deref() != value) {
            violation(format_args!("revision {revision} has two values for {key}"));
        }
    }

    /// Deletes a range through the etcd API, or one key if `range_end` is empty.
    fn delete(&self, etcd: &Etcd, key: &str, range_end: &str) -> Outcome<()> {
        let range_end = range_end.to_owned().into();
        let request = pb::DeleteRangeRequest { key: key.to_owned().into(), range_end, prev_kv: true };
        let pb::DeleteRangeResponse { header, prev_kvs, .. } = etcd.call("kv/deleterange", request)?;
        for kv in prev_kvs {
            self.note_change(kv.mod_revision as u64, &label(&kv.key), Some(&label(kv.value)));
            self.note_change(header.unwrap_or_default().revision as u64, &label(kv.key), None);
        }
        Ok(())
    }

    fn put(&self, client: &mut Client, key: &str, value: &str) -> Outcome<u64> {
        let bytes = padded(value, pick(&mut client.rng, &[0, 0, 1500]));
        let revision = match client.shape().has_etcd && client.rng.bool() {
            true => client.etcd(|etcd| etcd.put(key, &bytes, 0))? as u64,
            false => client.native(async |db| db.put(key, &bytes).await)?.0,
        };
        self.note_change(revision, key, Some(value));
        Ok(revision)
    }

    fn write_or_read(&self, client: &mut Client, value: &str) -> Outcome<()> {
        let [key, other] = [0..3, 3..6].map(|numbers| format!("{PREFIX}{}", client.rng.u8(numbers)));
        let known: Vec<u64> = self.changes.lock().keys().rev().take(30).map(|(revision, _)| *revision).collect();
        let past = client.rng.choice(known).unwrap_or(0) as i64;
        let has_etcd = client.shape().has_etcd;
        match client.rng.u8(..24) {
            20 | 21 if has_etcd => client.etcd(|etcd| self.delete(etcd, &key, &other)),
            22 | 23 if has_etcd => client.etcd(|etcd| self.delete(etcd, &key, "")),
            0 => client.native(async |db| db.clear(key..other).await).map(drop),
            1 | 2 => client.native(async |db| db.del(&key).await).map(drop),
            3..=6 => {
                let mut batch = WriteBatch::new();
                batch.put(&key, value).put_with(&other, value, millis(client.rng.u64(1..500)));
                let revision = client.native(async |db| db.write(batch).await)?.revision.0;
                [key, other].iter().for_each(|key| self.note_change(revision, key, Some(value)));
                Ok(())
            }
            7..=9 if has_etcd => client.etcd(|etcd| self.read(etcd, 0)),
            10..=12 if has_etcd => client.etcd(|etcd| self.read(etcd, past)),
            13 if has_etcd && client.rng.u8(..3) == 0 => client.etcd(|etcd| etcd.compact(past)).map(drop),
            _ => self.put(client, &key, value).map(drop),
        }
    }

    /// Reads all keys at a revision, or at the latest one if it is 0.
    fn read(&self, etcd: &Etcd, revision: i64) -> Outcome<()> {
        let key = PREFIX.into();
        let range_end = prefix_end(PREFIX).into();
        let known = self.changes.lock().last_key_value().filter(|_| revision == 0).map_or(0, |((known, _), _)| *known);
        let response = etcd.range(pb::RangeRequest { key, range_end, revision, ..Default::default() })?;
        let revision = if revision == 0 { response.header.unwrap_or_default().revision } else { revision } as u64;
        if revision < known {
            violation(format_args!("a range has returned revision {revision} after {known} was known"));
        }
        let row = |kv: pb::KeyValue| (label(kv.key), (label(kv.value), kv.mod_revision as u64));
        let content: Content = response.kvs.into_iter().map(row).collect();
        content.iter().for_each(|(key, (value, modified))| self.note_change(*modified, key, Some(value)));
        count("revisions read");
        if let Some(earlier) = self.contents.lock().insert(revision, content.clone()).filter(|it| *it != content) {
            violation(format_args!("revision {revision} was {earlier:?}, and is now {content:?}"));
        }
        Ok(())
    }

    /// Compares a stream with everything else that is known about the revisions that it covers.
    fn check_stream(&self, stream: &Stream, others: &[Stream]) {
        let covers = |revision: u64| (stream.after + 1..=stream.position()).contains(&revision);
        let change = |revision, key: &str| stream.events.get(&revision).and_then(|changes| changes.get(key).cloned());
        for ((revision, key), value) in self.changes.lock().iter().filter(|((revision, _), _)| covers(*revision)) {
            if **key >= *stream.first_key && change(*revision, key).as_ref() != Some(value) {
                violation(format_args!(
                    "a watch after {} lacks {key} = {value:?} at revision {revision}",
                    stream.after
                ));
            }
        }
        let mut seen = BTreeSet::new();
        let mut puts = stream.events.values().flatten().filter(|(key, value)| *key != LAST && value.is_some());
        if let Some(put) = puts.find(|put| !seen.insert(*put)) {
            violation(format_args!("a watch reports {put:?} at two revisions"));
        }
        for (revision, changes) in others.iter().flat_map(|other| &other.events).filter(|(it, _)| covers(**it)) {
            let is_missing = |(key, value): (&String, _)| {
                **key >= *stream.first_key && change(*revision, key).as_ref() != Some(value)
            };
            if changes.iter().any(is_missing) {
                let own = stream.events.get(revision);
                violation(format_args!("two watches report {own:?} and {changes:?} at revision {revision}"));
            }
        }
        for (revision, content) in self.contents.lock().iter().filter(|(revision, _)| covers(**revision)) {
            let mut seen = BTreeSet::new();
            let newest_first = stream.events.range(..=revision).rev();
            let changes = newest_first.flat_map(|(at, changes)| changes.iter().map(move |change| (*at, change)));
            for (modified, (key, value)) in changes.filter(|(_, (key, _))| seen.insert(*key)) {
                if content.get(key).cloned() != value.clone().map(|value| (value, modified)) {
                    violation(format_args!(
                        "revision {revision} is {content:?}, but {key} was {value:?} at {modified}"
                    ));
                }
            }
        }
    }
}

/// The reason why a watch has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Last,
    Compacted,
    Canceled,
    Timeout,
}

/// Continues a stream for some time, or until the last changes.
fn follow(client: &mut Client, stream: &mut Stream, is_etcd: bool, time: Option<Duration>) -> Outcome<End> {
    note(format_args!("watching after revision {}; etcd: {is_etcd}", stream.position()));
    let patience = time.unwrap_or(RECOVERY_TIMEOUT * 2);
    let end = match is_etcd {
        true => client.etcd(|etcd| follow_etcd(etcd, stream, os::now() + patience))?,
        false => client.native(async |db| match timeout(patience, follow_native(db, stream)).await {
            Ok(Err(Error::Compacted { .. })) => Ok(End::Compacted),
            ended => ended.unwrap_or(Ok(End::Timeout)),
        })?,
    };
    if end == End::Timeout && time.is_none() {
        violation(format_args!("a watch has been silent since revision {}; etcd: {is_etcd}", stream.position()));
    }
    Ok(end)
}

async fn follow_native(db: &Level, stream: &mut Stream) -> Result<End, Error> {
    let range = stream.first_key.to_owned()..prefix_end(PREFIX);
    let mut watch = db.watch_after(range, Revision(stream.position())).await?.with_progress();
    while let Some(next) = watch.next().await.transpose()? {
        if next.changes.is_empty() {
            stream.add_progress(next.revision.0);
            continue;
        }
        let changes = next.changes.into_iter().map(|change| match change {
            Change::Put { key, value } => (label(key), Some(label(value.value))),
            other => (label(other.key()), None),
        });
        if stream.add(next.revision.0, changes.collect()) {
            return Ok(End::Last);
        }
    }
    Ok(End::Canceled)
}

fn follow_etcd(etcd: &Etcd, stream: &mut Stream, until: Duration) -> Outcome<End> {
    let key = stream.first_key.into();
    let range_end = prefix_end(PREFIX).into();
    let start_revision = stream.position() as i64 + 1;
    let prev_kv = start_revision % 2 == 0;
    let mut responses =
        etcd.watch(pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() })?;
    while let Some(response) = etcd.receive(&mut responses, until.saturating_sub(os::now()))? {
        if response.canceled {
            return Ok(if response.compact_revision > 0 { End::Compacted } else { End::Canceled });
        }
        if response.events.is_empty() && !response.created {
            stream.add_progress(response.header.unwrap_or_default().revision as u64);
        }
        let revision = |event: &pb::Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision as u64);
        for events in response.events.chunk_by(|one, other| revision(one) == revision(other)) {
            for kv in events.iter().filter_map(|event| event.prev_kv.as_ref()) {
                stream.check_previous(&label(&kv.key), label(&kv.value));
            }
            let change = |event: &pb::Event| {
                let kv = event.kv.clone().unwrap_or_default();
                (label(kv.key), (event.r#type() == pb::event::EventType::Put).then(|| label(kv.value)))
            };
            if stream.add(revision(&events[0]), events.iter().map(change).collect()) {
                return Ok(End::Last);
            }
        }
    }
    Ok(End::Timeout)
}
