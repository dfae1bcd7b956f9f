//! etcd's processes, and the part of its interface that the benchmark uses.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use coracle_etcd::pb::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op,
    watch_request::RequestUnion,
};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use super::{Failure, leases};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Quota of the database. It is larger than all data that a benchmark writes, so that etcd never refuses writes.
const QUOTA_BYTES: &str = "8589934592";

/// A client of one node.
#[derive(Clone, Debug)]
pub(crate) struct Client(Grpc<Channel>);

impl Client {
    pub(crate) fn new(channel: Channel) -> Client {
        Client(Grpc::new(channel))
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let _: PutResponse = self.call(PUT, PutRequest { key, value, ..PutRequest::default() }).await?;
        Ok(())
    }

    /// Sets at most 128 keys in one transaction.
    pub(crate) async fn put_all(&mut self, rows: impl Iterator<Item = (Bytes, Bytes)>) -> Result<(), Failure> {
        let success = rows.map(|(key, value)| put_op(key, value)).collect();
        let _: TxnResponse = self.call(TXN, TxnRequest { success, ..TxnRequest::default() }).await?;
        Ok(())
    }

    /// Puts a key if it exists. Returns an error if it does not.
    pub(crate) async fn put_existing(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let exists = Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::CreateRevision(0)),
        };
        let txn = TxnRequest { compare: vec![exists], success: vec![put_op(key, value)], failure: Vec::new() };
        let outcome: TxnResponse = self.call(TXN, txn).await?;
        if outcome.succeeded { Ok(()) } else { Err("a conditional put failed".into()) }
    }

    /// Grants a lease, and returns its ID.
    pub(crate) async fn grant(&mut self, ttl: Duration) -> Result<u64, Failure> {
        let granted: LeaseGrantResponse =
            self.call(LEASE_GRANT, LeaseGrantRequest { ttl: ttl.as_secs() as i64, id: 0 }).await?;
        Ok(granted.id as u64)
    }

    /// Opens a stream that renews leases, and renews the first one.
    pub(crate) async fn keep_alive(&mut self, first: u64) -> Result<KeepAlive, Failure> {
        let renewal = LeaseKeepAliveRequest { id: first as i64 };
        let mut stream = KeepAlive(self.stream(LEASE_KEEP_ALIVE, leases::BATCH, vec![renewal]).await?);
        stream.receive(&[first]).await?;
        Ok(stream)
    }

    /// Opens a stream with a watch for each upper bound. `None` stands for all keys. Returns when they have begun.
    pub(crate) async fn watch(&mut self, ends: &[Option<Bytes>]) -> Result<Events, Failure> {
        // A range from and to the byte 0 has all keys.
        let first = Bytes::from_static(b"\0");
        let request = |end: &Option<Bytes>| {
            let range_end = end.as_ref().unwrap_or(&first).clone();
            let create = WatchCreateRequest { key: first.clone(), range_end, ..WatchCreateRequest::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        let requests = ends.iter().map(request).collect();
        let mut events = Events(self.stream(WATCH, ends.len(), requests).await?);
        for _ in ends {
            if !events.message().await?.created {
                return Err("a watch did not start".into());
            }
        }
        Ok(events)
    }

    /// Returns the length of the value.
    pub(crate) async fn get(&mut self, key: Bytes, is_stale: bool) -> Result<Option<usize>, Failure> {
        let request = RangeRequest { key, serializable: is_stale, ..RangeRequest::default() };
        let found: RangeResponse = self.call(RANGE, request).await?;
        Ok(found.kvs.first().map(|found| found.value.len()))
    }

    /// Returns whether the node is the leader.
    pub(crate) async fn leads(&mut self) -> Result<bool, Failure> {
        let status: StatusResponse = self.call(STATUS, StatusRequest {}).await?;
        Ok(status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader))
    }

    /// Opens a stream with room for `in_flight` requests, and sends the first ones. etcd responds to no stream without
    /// requests.
    async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        in_flight: usize,
        first: Vec<Q>,
    ) -> Result<Exchange<Q, A>, Failure>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let (requests, sent) = mpsc::channel(in_flight);
        for request in first {
            requests.try_send(request)?;
        }
        self.0.ready().await?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let request = Request::new(ReceiverStream::new(sent));
        let responses = self.0.streaming(request, PathAndQuery::from_static(path), codec).await?.into_inner();
        Ok(Exchange { requests, responses })
    }

    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Failure>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        self.0.ready().await?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        Ok(self.0.unary(Request::new(request), PathAndQuery::from_static(path), codec).await?.into_inner())
    }
}

fn put_op(key: Bytes, value: Bytes) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })) }
}

/// Stream of requests and responses.
#[derive(Debug)]
struct Exchange<Q, A> {
    /// The stream ends when this is dropped.
    requests: mpsc::Sender<Q>,
    responses: Streaming<A>,
}

impl<Q, A> Exchange<Q, A> {
    async fn response(&mut self) -> Result<A, Failure> {
        Ok(self.responses.message().await?.ok_or("etcd closed a stream")?)
    }
}

/// Stream that renews leases.
#[derive(Debug)]
pub(crate) struct KeepAlive(Exchange<LeaseKeepAliveRequest, LeaseKeepAliveResponse>);

impl KeepAlive {
    /// Renews at most [`leases::BATCH`] leases. Returns an error if one does not exist.
    pub(crate) async fn renew(&mut self, leases: &[u64]) -> Result<(), Failure> {
        for lease in leases {
            self.0.requests.send(LeaseKeepAliveRequest { id: *lease as i64 }).await?;
        }
        self.receive(leases).await
    }

    async fn receive(&mut self, leases: &[u64]) -> Result<(), Failure> {
        for lease in leases {
            let renewed = self.0.response().await?;
            if renewed.id != *lease as i64 || renewed.ttl <= 0 {
                return Err("a lease was not renewed".into());
            }
        }
        Ok(())
    }
}

/// Stream of several watches.
#[derive(Debug)]
pub(crate) struct Events(Exchange<WatchRequest, WatchResponse>);

impl Events {
    /// Returns the changed keys in the next message.
    pub(crate) async fn next(&mut self) -> Result<Vec<Bytes>, Failure> {
        let events = self.message().await?.events;
        Ok(events.into_iter().filter_map(|event| event.kv).map(|kv| kv.key).collect())
    }

    async fn message(&mut self) -> Result<WatchResponse, Failure> {
        let message = self.0.response().await?;
        if message.canceled { Err(format!("etcd cancelled watch {}", message.watch_id).into()) } else { Ok(message) }
    }
}

/// Returns the arguments of each node, whose data is in its own directory in `dir`.
pub(crate) fn arguments(dir: &Path, peer_ports: &[u16], client_ports: &[u16]) -> Vec<Vec<String>> {
    let url = |port: &u16| format!("http://127.0.0.1:{port}");
    let members: Vec<String> = (1..).zip(peer_ports).map(|(node, port)| format!("n{node}={}", url(port))).collect();
    let members = members.join(",");
    let of_node = |(node, (peer, client)): (usize, (&u16, &u16))| {
        let (peer, client) = (url(peer), url(client));
        let data = dir.join(format!("n{node}")).display().to_string();
        let options = [
            ("--name", format!("n{node}")),
            ("--data-dir", data),
            ("--listen-peer-urls", peer.clone()),
            ("--initial-advertise-peer-urls", peer),
            ("--listen-client-urls", client.clone()),
            ("--advertise-client-urls", client),
            ("--initial-cluster", members.clone()),
            ("--initial-cluster-state", "new".to_owned()),
            ("--quota-backend-bytes", QUOTA_BYTES.to_owned()),
            ("--logger", "zap".to_owned()),
            ("--log-level", "warn".to_owned()),
        ];
        options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect()
    };
    (1..).zip(peer_ports.iter().zip(client_ports)).map(of_node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_gets_the_addresses_of_all() {
        let arguments = arguments(Path::new("/d"), &[1, 2, 3], &[4, 5, 6]);
        assert_eq!(arguments.len(), 3);
        let text = arguments[1].join(" ");
        assert!(text.contains("--data-dir /d/n2"), "{text}");
        assert!(text.contains("--listen-client-urls http://127.0.0.1:5"), "{text}");
        assert!(text.contains("n1=http://127.0.0.1:1,n2=http://127.0.0.1:2,n3=http://127.0.0.1:3"), "{text}");
    }
}
