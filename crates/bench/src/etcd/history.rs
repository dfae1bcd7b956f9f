//! A long history of changes, and watchers that check every event that they receive.

use std::time::Duration;

use bytes::Bytes;
use coracle_etcd::{
    internal::Client,
    pb::{self, request_op::Request, watch_request::RequestUnion},
};
use tokio::{task::JoinSet, time};
use tokio_stream::StreamExt;
use tonic::Streaming;

use crate::cluster::{Data, Failure, key};

/// A range that contains every key of a [`History`].
pub(crate) const RANGE: (&str, &str) = ("key/", "key0");
/// Maximum number of puts and bytes in a transaction, within etcd's default limits.
const TXN_PUTS: u64 = 100;
const TXN_BYTES: u64 = 1 << 20;
const WRITERS: usize = 8;
const WATCHERS_PER_STREAM: u64 = 100;
/// Time after which watchers that still lack an event fail.
const EVENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Keys that were each written the same number of times.
#[derive(Clone, Copy)]
pub(crate) struct History {
    pub(crate) keys: u64,
    pub(crate) versions: u64,
    /// Revision before the first change.
    revision: i64,
}

impl History {
    pub(crate) async fn write(
        client: &Client,
        keys: u64,
        versions: u64,
        value_bytes: usize,
    ) -> Result<History, Failure> {
        let read: pb::RangeResponse =
            client.call("kv/range", pb::RangeRequest { key: key(0), ..Default::default() }).await?;
        let (data, mut writers) = (Data::new(value_bytes), JoinSet::new());
        // A transaction cannot write a key twice.
        let puts = (TXN_BYTES / value_bytes as u64).clamp(1, TXN_PUTS.min(keys));
        for first in (0..keys * versions).step_by(puts as usize) {
            let put =
                |number| pb::PutRequest { key: key(number % keys), value: data.value(number), ..Default::default() };
            let operation = |number| pb::RequestOp { request: Some(Request::RequestPut(put(number))) };
            let success = (first..(first + puts).min(keys * versions)).map(operation).collect();
            let (client, txn) = (client.clone(), pb::TxnRequest { success, ..Default::default() });
            writers.spawn(async move { client.call::<pb::TxnResponse>("kv/txn", txn).await });
            if writers.len() == WRITERS
                && let Some(written) = writers.join_next().await
            {
                written??;
            }
        }
        for written in writers.join_all().await {
            written?;
        }
        Ok(History { keys, versions, revision: read.header.unwrap_or_default().revision })
    }

    /// Watches each key from the start of the history. Returns when all watchers have caught up.
    pub(crate) async fn resume(self, client: &Client) -> Result<Watchers, Failure> {
        let watch = |key: Bytes| {
            (pb::WatchCreateRequest { key: key.clone(), start_revision: self.revision + 1, ..Default::default() }, key)
        };
        // Each stream is read from its start, because h2 closes a connection with thousands of unread messages.
        let mut tasks = JoinSet::new();
        for first in (0..self.keys).step_by(WATCHERS_PER_STREAM as usize) {
            let watches = (first..self.keys.min(first + WATCHERS_PER_STREAM)).map(key).map(watch).collect();
            let client = client.clone();
            tasks.spawn(async move {
                let mut watchers = Watchers::default();
                watchers.open(&client, watches).await?;
                watchers.receive(self.versions).await
            });
        }
        let mut all = Watchers::default();
        while let Some(watchers) = tasks.join_next().await {
            all.0.extend(watchers??.0);
        }
        Ok(all)
    }
}

/// Watchers that each expect all versions of one key, in order, and no other event.
#[derive(Default)]
pub(crate) struct Watchers(Vec<(Streaming<pb::WatchResponse>, Expected)>);

/// The key and the last received version of each watcher on a stream. Watch IDs count from 1.
struct Expected(Vec<(Bytes, u64)>);

impl Watchers {
    /// Adds a stream with these watchers, each with the key that it expects. Returns when the first one exists.
    pub(crate) async fn open(
        &mut self,
        client: &Client,
        watches: Vec<(pb::WatchCreateRequest, Bytes)>,
    ) -> Result<(), Failure> {
        let (mut requests, mut expected) = (Vec::new(), Expected(Vec::new()));
        for (watch_id, (create, key)) in (1..).zip(watches) {
            let create = pb::WatchCreateRequest { watch_id, ..create };
            requests.push(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            expected.0.push((key, 0));
        }
        let mut stream = client.stream("watch", tokio_stream::iter(requests).chain(tokio_stream::pending())).await?;
        expected.record(stream.message().await?)?;
        self.0.push((stream, expected));
        Ok(())
    }

    /// Reads events until every watcher has received exactly the versions up to this one.
    pub(crate) async fn receive(self, version: u64) -> Result<Watchers, Failure> {
        let mut tasks = JoinSet::new();
        for (mut stream, mut expected) in self.0 {
            tasks.spawn(async move {
                while expected.0.iter().any(|(_, received)| *received != version) {
                    expected.record(stream.message().await?)?;
                }
                Ok::<_, Failure>((stream, expected))
            });
        }
        let (mut streams, deadline) = (Vec::new(), time::Instant::now() + EVENT_TIMEOUT);
        let late = |_| format!("a watcher still lacks events after {EVENT_TIMEOUT:?}");
        while let Some(stream) = time::timeout_at(deadline, tasks.join_next()).await.map_err(late)? {
            streams.push(stream??);
        }
        Ok(Watchers(streams))
    }
}

impl Expected {
    fn record(&mut self, response: Option<pb::WatchResponse>) -> Result<(), Failure> {
        let response = response.ok_or("a watch stream was closed")?;
        if response.canceled {
            return Err(format!("a watcher was canceled: {}", response.cancel_reason).into());
        }
        let index = usize::try_from(response.watch_id - 1).ok();
        for event in response.events {
            let (key, received) = index.and_then(|index| self.0.get_mut(index)).ok_or("an event has no watcher")?;
            *received += 1;
            let got = event.kv.unwrap_or_default();
            if (&got.key, got.version.unsigned_abs()) != (key, *received) {
                let (key, other, version) = (key.escape_ascii(), got.key.escape_ascii(), got.version);
                return Err(format!("expected version {received} of {key}, got version {version} of {other}").into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_skipped_and_foreign_events_are_errors() {
        let after_first = |watch_id, number, version| {
            let kv = Some(pb::KeyValue { key: key(number), version, ..Default::default() });
            let events = vec![pb::Event { kv, ..Default::default() }];
            Expected(vec![(key(7), 1)]).record(Some(pb::WatchResponse { watch_id, events, ..Default::default() }))
        };
        after_first(1, 7, 2).unwrap();
        for (watch_id, number, version) in [(1, 7, 1), (1, 7, 3), (1, 8, 2), (2, 7, 2)] {
            assert!(after_first(watch_id, number, version).is_err(), "{watch_id} {number} {version}");
        }
    }
}
