//! Coracle's processes, with a generated gRPC client. Coracle's own client does more, which would distort the
//! comparison.

use std::{collections::HashSet, iter, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_client::{
    ClientOptions,
    pb::{
        self, Consistency, ReadAt, StatusRequest, cluster_client::ClusterClient, condition,
        key_value_store_client::KeyValueStoreClient, step, watch_event::Event,
    },
};
use coracle_level::{
    machine::wire::{Op, Txn},
    store::KvExt,
};
use tonic::{Streaming, transport::Channel};

use super::Failure;

/// A client of one node.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    kv: KeyValueStoreClient<Channel>,
    cluster: ClusterClient<Channel>,
}

impl Client {
    pub(crate) fn new(channel: Channel) -> Client {
        Client { kv: KeyValueStoreClient::new(channel.clone()), cluster: ClusterClient::new(channel) }
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.kv.put(pb::PutRequest { key, value, ..pb::PutRequest::default() }).await?;
        Ok(())
    }

    /// Puts a key if it exists. Returns an error if it does not.
    pub(crate) async fn put_existing(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let exists = pb::Condition { condition: Some(condition::Condition::Exists(key.clone())) };
        let put = pb::Step { step: Some(step::Step::Put(pb::PutStep { key, value, expiry: None })) };
        let transaction = pb::Transaction { conditions: vec![exists], then: vec![put], otherwise: Vec::new() };
        let request = pb::TransactRequest { transaction: Some(transaction), ..pb::TransactRequest::default() };
        if self.kv.transact(request).await?.into_inner().succeeded {
            Ok(())
        } else {
            Err("a conditional put failed".into())
        }
    }

    /// Grants a lease, and returns its ID.
    pub(crate) async fn grant(&mut self, ttl: Duration) -> Result<u64, Failure> {
        let request = pb::GrantLeaseRequest { ttl_ms: ttl.as_millis() as u64, ..pb::GrantLeaseRequest::default() };
        Ok(self.kv.grant_lease(request).await?.into_inner().lease)
    }

    /// Renews leases with one request. Returns an error if one does not exist.
    pub(crate) async fn renew(&mut self, leases: &[u64]) -> Result<(), Failure> {
        let request = pb::RenewLeasesRequest { leases: leases.to_vec(), idempotency_key: None };
        let renewed = self.kv.renew_leases(request).await?.into_inner().renewed;
        if renewed == vec![true; leases.len()] { Ok(()) } else { Err("a lease was not renewed".into()) }
    }

    /// Opens a stream with a watch for each upper bound. `None` stands for all keys. Returns when they have begun.
    pub(crate) async fn watch(&mut self, ends: &[Option<Bytes>]) -> Result<Events, Failure> {
        let range =
            |end: &Bytes| pb::KeyRange { from: None, to: Some(pb::Bound { key: end.clone(), exclusive: true }) };
        let watch = |(number, end): (u64, &Option<Bytes>)| {
            let watch = pb::WatchRequest { range: end.as_ref().map(range), ..pb::WatchRequest::default() };
            pb::NumberedWatch { number, watch: Some(watch) }
        };
        let open = (1..).zip(ends).map(watch).collect();
        let request = tokio_stream::once(pb::WatchManyRequest { open, close: Vec::new() });
        let mut events = Events(self.kv.watch_many(request).await?.into_inner());
        let mut begun = HashSet::new();
        while begun.len() < ends.len() {
            // The first event of a watch reports its beginning.
            begun.extend(events.message().await?.into_iter().flat_map(|(watches, _)| watches));
        }
        Ok(events)
    }

    /// Returns the length of the value.
    pub(crate) async fn get(&mut self, key: Bytes, is_stale: bool) -> Result<Option<usize>, Failure> {
        let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
        let at = ReadAt { consistency: consistency.into(), ..ReadAt::default() };
        let found = self.kv.get_many(pb::GetManyRequest { at: Some(at), keys: vec![key] }).await?.into_inner();
        let value = found.values.into_iter().next().and_then(|found| found.value);
        Ok(value.map(|value| value.value.len()))
    }

    /// Returns whether the node is the leader.
    pub(crate) async fn leads(&mut self) -> Result<bool, Failure> {
        Ok(self.cluster.status(StatusRequest {}).await?.into_inner().role() == pb::Role::Leader)
    }
}

/// Stream of several watches.
#[derive(Debug)]
pub(crate) struct Events(Streaming<pb::WatchManyResponse>);

impl Events {
    /// Returns the changed keys in the next message, each once for every watch that receives it.
    pub(crate) async fn next(&mut self) -> Result<Vec<Bytes>, Failure> {
        let mut keys = Vec::new();
        for (watches, changes) in self.message().await? {
            for change in changes {
                keys.extend(iter::repeat_n(change.key, watches.len()));
            }
        }
        Ok(keys)
    }

    /// Returns the events of the next message: the numbers of their watches, and the changes.
    async fn message(&mut self) -> Result<Vec<(Vec<u64>, Vec<pb::Change>)>, Failure> {
        let message = self.0.message().await?.ok_or("the watch stream closed")?;
        let event = |event: pb::WatchEvent| match event.event {
            Some(Event::Changes(changes)) => Ok((event.watches, changes.changes)),
            other => Err(format!("a watch has failed: {other:?}").into()),
        };
        message.events.into_iter().map(event).collect()
    }
}

/// The client library for applications. All its calls share one stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamClient(Arc<coracle_client::Client>);

impl StreamClient {
    pub(crate) async fn connect(endpoints: &[String]) -> Result<StreamClient, Failure> {
        let endpoints = endpoints.iter().map(String::as_str);
        Ok(StreamClient(Arc::new(coracle_client::Client::connect(endpoints, ClientOptions::default()).await?)))
    }

    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.0.commit(Txn { ops: vec![Op::Put { key, value }] }, None).await?;
        Ok(())
    }
}

/// Returns the arguments of each node. `DIR` in the storage is replaced with a directory of the node in `dir`.
pub(crate) fn arguments(dir: &Path, storage: &str, peer_ports: &[u16], client_ports: &[u16]) -> Vec<Vec<String>> {
    let address = |port: &u16| format!("/ip4/127.0.0.1/tcp/{port}");
    let peers: Vec<String> = peer_ports.iter().map(address).collect();
    let peers = peers.join(",");
    let of_node = |(node, (peer, client)): (usize, (&u16, &u16))| {
        let storage = storage.replace("DIR", &dir.join(format!("n{node}")).display().to_string());
        let api = format!("127.0.0.1:{client}");
        let words = ["serve", &address(peer), "--peers", &peers, "--storage", &storage, "--api", &api];
        words.into_iter().chain(["--log-level", "warn"]).map(str::to_owned).collect()
    };
    (1..).zip(peer_ports.iter().zip(client_ports)).map(of_node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_its_own_directory() {
        let arguments = arguments(Path::new("/d"), "file:DIR?state=memory", &[1, 2, 3], &[4, 5, 6]);
        assert_eq!(arguments.len(), 3);
        let text = arguments[2].join(" ");
        assert!(text.starts_with("serve /ip4/127.0.0.1/tcp/3 --peers /ip4/127.0.0.1/tcp/1,"), "{text}");
        assert!(text.contains("--storage file:/d/n3?state=memory --api 127.0.0.1:6"), "{text}");
    }
}
