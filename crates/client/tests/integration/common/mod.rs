//! Fake nodes that tests control. Each has a runtime of its own, so that a test can kill it with its connections.

#![allow(dead_code, reason = "each test uses a part of it")]

mod services;

use std::{
    collections::{BTreeMap, VecDeque},
    net::{SocketAddr, TcpListener},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_client::{
    Refusal, RefusalKind,
    pb::{self, cluster_server},
    status, wire,
};
use coracle_level::{
    Error, ReadAt, Revision, Value, Versioned,
    handle::Committed,
    machine::wire::Op,
    store::{Answer, Call, ReadResponse},
};
use prost::Message;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, transport::Server};

use self::services::Services;

/// Behaviour of a node for commits and reads.
#[derive(Clone, Default)]
pub(crate) enum Mode {
    #[default]
    Serve,
    Fail(Error),
    Hang,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) mode: Mutex<Mode>,
    pub(crate) status: Mutex<pb::StatusResponse>,
    pub(crate) data: Mutex<BTreeMap<Bytes, Bytes>>,
    pub(crate) pinned: Mutex<Vec<u64>>,
    pub(crate) commits: AtomicUsize,
    pub(crate) reads: AtomicUsize,
    pub(crate) statuses: AtomicUsize,
    pub(crate) members: Mutex<Vec<pb::Member>>,
    pub(crate) operation_failures: Mutex<VecDeque<Status>>,
    pub(crate) operations: AtomicUsize,
    /// Duration of a snapshot.
    pub(crate) snapshot_time: Mutex<Duration>,
    /// Number of lookups that arrived, and that are still running.
    pub(crate) lookups: AtomicUsize,
    pub(crate) running_lookups: AtomicUsize,
    /// Releases one lookup, or one commit of the key `slow`.
    pub(crate) slow: tokio::sync::Notify,
    pub(crate) streams: Mutex<Streams>,
    /// Number of streams that clients opened.
    pub(crate) exchanges: AtomicUsize,
    /// Number of streams that clients closed.
    pub(crate) closed_streams: AtomicUsize,
    /// Number of calls in each message of all streams.
    pub(crate) messages: Mutex<Vec<usize>>,
    /// Whether `Pipeline` is rejected as unimplemented, as by some proxies.
    pub(crate) lacks_pipeline: AtomicBool,
    /// The method of each request for `KeyValueStore`.
    pub(crate) paths: Mutex<Vec<String>>,
    /// A status that replaces the response to a unary call, after it was executed.
    pub(crate) lost_response: Mutex<Option<Status>>,
    /// Number of watches with a stream of their own.
    pub(crate) watches: AtomicUsize,
}

/// Behaviour of a node for streams of calls.
#[derive(Clone, Default)]
pub(crate) enum Streams {
    #[default]
    Serve,
    /// Ends the stream after the first message, without an answer.
    End(Status),
    /// Executes the calls, and declares its answers as compressed, which the client cannot read.
    Compressed,
}

pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    pub(crate) state: Arc<State>,
    runtime: Option<Runtime>,
}

impl Node {
    pub(crate) fn start() -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        state.status.lock().unwrap().cluster_id = Some(1);
        let mut node = Node { address, state, runtime: None };
        node.serve(listener);
        node
    }

    fn serve(&mut self, listener: TcpListener) {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let fake = Fake(Arc::clone(&self.state));
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            Server::builder().serve_with_incoming(Services(fake), TcpListenerStream::new(listener)).await.unwrap();
        });
        self.runtime = Some(runtime);
    }

    /// Starts a killed node again, with its state and at its address.
    pub(crate) fn restart(&mut self) {
        let listener = TcpListener::bind(self.address).unwrap();
        listener.set_nonblocking(true).unwrap();
        self.serve(listener);
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    pub(crate) fn set(&self, mode: Mode) {
        *self.state.mode.lock().unwrap() = mode;
    }

    /// Makes the node reject call streams.
    pub(crate) fn without_pipeline(self) -> Node {
        self.state.lacks_pipeline.store(true, Ordering::SeqCst);
        self
    }

    /// Returns the key-value RPCs that were called since the last time.
    pub(crate) fn take_paths(&self) -> Vec<String> {
        std::mem::take(&mut self.state.paths.lock().unwrap())
    }

    pub(crate) fn exchanges(&self) -> usize {
        self.state.exchanges.load(Ordering::SeqCst)
    }

    pub(crate) fn set_status(&self, status: pb::StatusResponse) {
        *self.state.status.lock().unwrap() = status;
    }

    pub(crate) fn commits(&self) -> usize {
        self.state.commits.load(Ordering::SeqCst)
    }

    pub(crate) fn reads(&self) -> usize {
        self.state.reads.load(Ordering::SeqCst)
    }

    /// Makes the next operations on the cluster fail with these statuses.
    pub(crate) fn fail_operations(&self, statuses: impl IntoIterator<Item = Status>) {
        self.state.operation_failures.lock().unwrap().extend(statuses);
    }

    pub(crate) fn set_members(&self, members: impl IntoIterator<Item = (u64, String)>) {
        let member = |(node_id, client_address)| pb::Member { node_id, client_address, ..Default::default() };
        *self.state.members.lock().unwrap() = members.into_iter().map(member).collect();
    }

    pub(crate) fn operations(&self) -> usize {
        self.state.operations.load(Ordering::SeqCst)
    }

    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns an address without a listener.
pub(crate) fn unused_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

pub(crate) fn leader(term: u64, cluster: u64) -> pb::StatusResponse {
    pb::StatusResponse { role: pb::Role::Leader.into(), term, cluster_id: Some(cluster), ..Default::default() }
}

pub(crate) fn follower(term: u64, cluster: u64, leader: &str) -> pb::StatusResponse {
    pb::StatusResponse {
        role: pb::Role::Follower.into(),
        term,
        cluster_id: Some(cluster),
        leader_client_address: leader.to_owned(),
        ..Default::default()
    }
}

#[derive(Clone)]
struct Fake(Arc<State>);

impl Fake {
    /// Counts an operation on the cluster, and returns the next prepared failure if there is one.
    async fn operation(&self) -> Result<(), Status> {
        self.0.operations.fetch_add(1, Ordering::SeqCst);
        match self.0.operation_failures.lock().unwrap().pop_front() {
            Some(status) => Err(status),
            None => Ok(()),
        }
    }

    async fn reply(&self, pb::PipelineCall { id, request }: pb::PipelineCall) -> pb::PipelineReply {
        let response = match self.execute(wire::request_from_wire(request.unwrap()).unwrap()).await {
            Ok(answer) => wire::response_to_wire(answer).unwrap(),
            Err(status) => pb::pipeline_reply::Response::Error(pb::Error::decode(status.details()).unwrap()),
        };
        pb::PipelineReply { id, response: Some(response) }
    }

    async fn mode(&self) -> Result<(), Status> {
        let mode = self.0.mode.lock().unwrap().clone();
        match mode {
            Mode::Serve => Ok(()),
            Mode::Fail(error) => Err(status::from_error(&error)),
            Mode::Hang => std::future::pending().await,
        }
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Fake {
    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        self.0.statuses.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(self.0.status.lock().unwrap().clone()))
    }

    async fn members(&self, _: Request<pb::MembersRequest>) -> Result<Response<pb::MembersResponse>, Status> {
        let node_id = self.0.status.lock().unwrap().node_id;
        let members = self.0.members.lock().unwrap().clone();
        Ok(Response::new(pb::MembersResponse { node_id, members, ..Default::default() }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        self.operation().await?;
        let request = request.into_inner();
        Ok(Response::new(pb::JoinResponse { node_id: request.address.len() as u64 }))
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveResponse>, Status> {
        let node_id = request.into_inner().node_id;
        let after = self.operation().await;
        let mut members = self.0.members.lock().unwrap();
        let before = members.len();
        members.retain(|member| member.node_id != node_id);
        if members.len() == before {
            return Err(Refusal::new(RefusalKind::NotMember, "gone").to_status());
        }
        after.map(|()| Response::new(pb::LeaveResponse {}))
    }

    async fn transfer(&self, request: Request<pb::TransferRequest>) -> Result<Response<pb::TransferResponse>, Status> {
        self.operation().await?;
        let leader_id = request.into_inner().node_id.unwrap_or(9);
        Ok(Response::new(pb::TransferResponse { leader_id }))
    }

    async fn weaken(&self, _: Request<pb::WeakenRequest>) -> Result<Response<pb::WeakenResponse>, Status> {
        self.operation().await?;
        Ok(Response::new(pb::WeakenResponse {}))
    }

    async fn snapshot(
        &self,
        _: Request<pb::TakeSnapshotRequest>,
    ) -> Result<Response<pb::TakeSnapshotResponse>, Status> {
        self.operation().await?;
        let snapshot_time = *self.0.snapshot_time.lock().unwrap();
        tokio::time::sleep(snapshot_time).await;
        Ok(Response::new(pb::TakeSnapshotResponse { index: 77 }))
    }
}

type Messages<M> = ReceiverStream<Result<M, Status>>;

impl Fake {
    async fn pipeline(
        self,
        request: Request<tonic::Streaming<pb::PipelineRequest>>,
    ) -> Result<Response<Messages<pb::PipelineResponse>>, Status> {
        self.0.exchanges.fetch_add(1, Ordering::SeqCst);
        let streams = self.0.streams.lock().unwrap().clone();
        let is_compressed = matches!(streams, Streams::Compressed);
        let ends = match streams {
            Streams::Serve | Streams::Compressed => None,
            Streams::End(status) => Some(status),
        };
        let (sender, answers) = tokio::sync::mpsc::channel(64);
        let (fake, mut calls) = (self.clone(), request.into_inner());
        let first = if is_compressed { calls.message().await? } else { None };
        if let Some(message) = first {
            for call in message.calls {
                fake.reply(call).await;
            }
        }
        tokio::spawn(async move {
            while let Ok(Some(message)) = calls.message().await {
                fake.0.messages.lock().unwrap().push(message.calls.len());
                if let Some(status) = ends {
                    let _ = sender.send(Err(status)).await;
                    return;
                }
                for call in message.calls {
                    let (fake, sender) = (fake.clone(), sender.clone());
                    tokio::spawn(async move {
                        let replies = vec![fake.reply(call).await];
                        let _ = sender.send(Ok(pb::PipelineResponse { replies })).await;
                    });
                }
            }
            fake.0.closed_streams.fetch_add(1, Ordering::SeqCst);
        });
        let mut response = Response::new(ReceiverStream::new(answers));
        if is_compressed {
            response.metadata_mut().insert("grpc-encoding", "gzip".parse().unwrap());
        }
        Ok(response)
    }
}

impl Fake {
    async fn execute(&self, call: Call) -> Result<Answer, Status> {
        match call {
            Call::GetMany { at, keys } => self.get_many(at, &keys).await.map(Answer::Values),
            Call::ContainsMany { .. } => Ok(Answer::Contained(Versioned { value: Vec::new(), revision: Revision(1) })),
            Call::Commit { txn, .. } => self.commit(txn.ops).await.map(Answer::Committed),
            Call::Lookup { .. } => Ok(Answer::Found(self.count().await)),
            other => panic!("the fake node does not support {other:?}"),
        }
    }

    async fn get_many(&self, at: ReadAt, keys: &[Bytes]) -> Result<Versioned<Vec<Option<Value>>>, Status> {
        self.0.reads.fetch_add(1, Ordering::SeqCst);
        self.mode().await?;
        if let Some(revision) = at.revision().filter(|revision| !self.0.pinned.lock().unwrap().contains(&revision.0)) {
            return Err(status::from_error(&Error::SnapshotGone(revision)));
        }
        let data = self.0.data.lock().unwrap();
        let first = Revision(1);
        let value = |value: &Bytes| Value { value: value.clone(), created: first, modified: first, version: 1 };
        Ok(Versioned { value: keys.iter().map(|key| data.get(key).map(value)).collect(), revision: first })
    }

    async fn commit(&self, ops: Vec<Op>) -> Result<Committed, Status> {
        self.0.commits.fetch_add(1, Ordering::SeqCst);
        self.mode().await?;
        if ops.iter().any(|op| matches!(op, Op::Put { key, .. } if key == "slow")) {
            self.0.slow.notified().await;
        }
        for op in ops {
            if let Op::Put { key, value } = op {
                self.0.data.lock().unwrap().insert(key, value);
            }
        }
        Ok(Committed { revision: Revision(7), integers: Vec::new() })
    }

    async fn count(&self) -> Versioned<ReadResponse> {
        struct Running<'a>(&'a AtomicUsize);
        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::SeqCst);
            }
        }
        self.0.running_lookups.fetch_add(1, Ordering::SeqCst);
        let _running = Running(&self.0.running_lookups);
        self.0.lookups.fetch_add(1, Ordering::SeqCst);
        self.0.slow.notified().await;
        Versioned { value: ReadResponse::Count(5), revision: Revision(1) }
    }

    /// Reports the beginning of the watch, and a deleted key.
    async fn watch(self, _: Request<pb::WatchRequest>) -> Result<Response<Messages<pb::WatchResponse>>, Status> {
        self.0.watches.fetch_add(1, Ordering::SeqCst);
        let (sender, messages) = tokio::sync::mpsc::channel(1);
        let deleted = Some(pb::change::Change::Deleted(pb::Empty {}));
        let change = pb::Change { key: Bytes::from_static(b"k"), change: deleted };
        let begun = pb::Changes { revision: 5, ..Default::default() };
        let entries = vec![begun, pb::Changes { revision: 6, changes: vec![change], is_partial: false }];
        tokio::spawn(async move {
            let _ = sender.send(Ok(pb::WatchResponse { entries })).await;
            sender.closed().await;
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn watch_many(
        self,
        request: Request<tonic::Streaming<pb::WatchManyRequest>>,
    ) -> Result<Response<Messages<pb::WatchManyResponse>>, Status> {
        let ((sender, messages), mut requests) = (tokio::sync::mpsc::channel(1), request.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let begun = pb::watch_event::Event::Changes(pb::Changes { revision: 5, ..Default::default() });
                let watches = request.open.iter().map(|watch| watch.number).collect();
                let events = vec![pb::WatchEvent { watches, event: Some(begun) }];
                let _ = sender.send(Ok(pb::WatchManyResponse { events })).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

/// Returns a put of static text.
pub(crate) fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put { key: Bytes::from_static(key.as_bytes()), value: Bytes::from_static(value.as_bytes()) }
}
