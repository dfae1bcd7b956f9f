use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use coracle::{Node, testing::TestCluster};
use coracle_etcd::{internal::Client, pb};
use coracle_service::{Port, Server};
use futures_util::stream;
use tokio::{sync::mpsc, time::timeout};
use tonic::{Status, Streaming, transport::Endpoint};

pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// A node's etcd API.
pub(crate) struct Etcd {
    pub(crate) address: SocketAddr,
    pub(crate) client: Client,
    _server: Server,
}

impl Etcd {
    pub(crate) async fn serve(node: &Node) -> Etcd {
        Etcd::serve_with(node, 1 << 30).await
    }

    pub(crate) async fn serve_with(node: &Node, client_memory: u64) -> Etcd {
        let server =
            Server::builder().grpc("127.0.0.1:0").etcd(true).client_memory(client_memory).serve(node).await.unwrap();
        let address = server.address(Port::Grpc).unwrap();
        Etcd { address, client: connect(address), _server: server }
    }

    pub(crate) async fn start() -> (TestCluster, Etcd) {
        let cluster = TestCluster::start(1).await;
        let etcd = Etcd::serve(&cluster.node(0)).await;
        (cluster, etcd)
    }
}

pub(crate) fn connect(address: SocketAddr) -> Client {
    Client::new(Endpoint::from_shared(format!("http://{address}")).unwrap().timeout(DEADLINE).connect_lazy())
}

pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

pub(crate) fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() }
}

pub(crate) fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap().revision
}

pub(crate) async fn range(client: &Client, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
    client.call("kv/range", request).await
}

/// Returns the revision of the write.
pub(crate) async fn put(client: &Client, key: &str, value: impl AsRef<[u8]>) -> Result<i64, Status> {
    let request = pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() };
    Ok(revision(client.call::<pb::PutResponse>("kv/put", request).await?.header))
}

pub(crate) async fn grant(client: &Client, ttl: i64) -> i64 {
    client.call::<pb::LeaseGrantResponse>("lease/grant", pb::LeaseGrantRequest { ttl, id: 0 }).await.unwrap().id
}

pub(crate) async fn compact(client: &Client, revision: i64) -> Result<pb::CompactionResponse, Status> {
    client.call("kv/compaction", pb::CompactionRequest { revision, physical: true }).await
}

/// A stream of the `Watch` service.
pub(crate) struct Watch {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    /// Opens a stream with one watcher, without reading its first response.
    pub(crate) async fn open(client: &Client, request: pb::WatchCreateRequest) -> Result<Watch, Status> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(request));
        requests.send(pb::WatchRequest { request_union }).unwrap();
        let responses = client.stream("watch", stream::poll_fn(move |cx| receiver.poll_recv(cx))).await?;
        Ok(Watch { requests, responses })
    }

    pub(crate) fn send(&self, request: pb::watch_request::RequestUnion) {
        // The next response has the reason.
        let _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    pub(crate) fn request_progress(&self) {
        self.send(pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let response = timeout(DEADLINE, self.responses.message()).await.expect("deadline missed: a watch response")?;
        response.ok_or_else(|| Status::unavailable("the stream has ended"))
    }
}

/// Returns a request to watch all keys, with their previous values.
pub(crate) fn watch_all(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: bytes("\0"),
        range_end: bytes("\0"),
        start_revision,
        prev_kv: true,
        ..Default::default()
    }
}
