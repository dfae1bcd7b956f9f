//! openraft's network: function calls, except that entries and their acknowledgements may travel over TCP.

use std::{
    io,
    net::Ipv4Addr,
    sync::{Arc, OnceLock},
};

use bytes::{Buf, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use openraft::{
    BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use super::{LogId, Medium, Node, Snapshot, Tally, Types, Vote};

type Answered<T> = Result<T, RPCError<Types>>;
type Request = AppendEntriesRequest<Types>;

/// Access to all nodes.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) nodes: Arc<[OnceLock<Node>; 3]>,
    pub(super) medium: Medium,
}

/// The way to one node.
pub(super) struct Way {
    network: Network,
    to: u64,
    connection: Option<Connection>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Way;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Way {
        Way { network: self.clone(), to: target, connection: None }
    }
}

impl Way {
    fn node(&self) -> Answered<&Node> {
        let node = self.network.nodes.get(self.to as usize - 1).and_then(OnceLock::get);
        node.ok_or_else(|| unreachable(io::Error::other("the node has not started")))
    }
}

fn unreachable(error: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<Types> for Way {
    type SnapshotData = Tally;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Answered<AppendResult<Types>> {
        self.node()?.append_entries(request).await.map_err(unreachable)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Answered<BoxStream<'s, Answered<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.network.medium == Medium::Memory {
                return Ok(self.node()?.stream_append(requests).map(|result| result.map_err(unreachable)).boxed());
            }
            let connection = match self.connection.take().filter(|connection| connection.unanswered == 0) {
                Some(idle) => idle,
                None => Connection::open(self.node()?.clone()).await.map_err(unreachable)?,
            };
            let start = (self.connection.insert(connection), requests.fuse());
            let results = stream::unfold(start, |(connection, mut requests)| async move {
                let result = connection.next(&mut requests).await?;
                Some((Ok(result), (connection, requests)))
            });
            Ok(results.boxed())
        })
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Answered<VoteResponse<Types>> {
        self.node()?.vote(request).await.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.node()?.install_full_snapshot(vote, snapshot).await.map_err(unreachable)?)
    }
}

/// The leader's end of a TCP connection.
struct Connection {
    socket: TcpStream,
    buffer: BytesMut,
    unanswered: usize,
    /// Rejections are rare and have no serde form, so the socket only announces them.
    rejections: mpsc::UnboundedReceiver<AppendResult<Types>>,
}

impl Connection {
    async fn open(node: Node) -> io::Result<Connection> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let socket = TcpStream::connect(listener.local_addr()?).await?;
        let (accepted, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        accepted.set_nodelay(true)?;
        let (rejected, rejections) = mpsc::unbounded_channel();
        tokio::spawn(serve(accepted, node, rejected));
        Ok(Connection { socket, buffer: BytesMut::new(), unanswered: 0, rejections })
    }

    /// Sends requests until the next response arrives.
    async fn next(
        &mut self,
        requests: &mut stream::Fuse<impl Stream<Item = Request> + Unpin>,
    ) -> Option<AppendResult<Types>> {
        while self.unanswered > 0 || !requests.is_done() {
            tokio::select! {
                biased;
                response = read_frame::<Option<Option<LogId>>>(&mut self.socket, &mut self.buffer) => {
                    let Some(matched) = response? else { return self.rejections.recv().await };
                    self.unanswered -= 1;
                    return Some(Ok(matched));
                }
                request = requests.next(), if !requests.is_done() => {
                    let Some(request) = request else { continue };
                    let mut out = Vec::with_capacity(128 * (request.entries.len() + 1));
                    put_frame(&request, &mut out).ok()?;
                    self.unanswered += 1;
                    self.socket.write_all(&out).await.ok()?;
                }
            }
        }
        None
    }
}

/// Runs the follower's end of a connection.
async fn serve(socket: TcpStream, node: Node, rejected: mpsc::UnboundedSender<AppendResult<Types>>) -> Option<()> {
    let (reader, mut writer) = socket.into_split();
    let requests = stream::unfold((reader, BytesMut::new()), |(mut reader, mut buffer)| async {
        let request: Request = read_frame(&mut reader, &mut buffer).await?;
        Some((request, (reader, buffer)))
    });
    let mut results = node.stream_append(requests).boxed();
    loop {
        let result = results.next().await?.ok()?;
        let mut out = Vec::new();
        put_frame(&result.as_ref().ok(), &mut out).ok()?;
        if result.is_err() {
            rejected.send(result).ok()?;
        }
        writer.write_all(&out).await.ok()?;
    }
}

/// Appends a value after its length.
pub(super) fn put_frame(value: &impl Serialize, out: &mut Vec<u8>) -> io::Result<()> {
    let start = out.len();
    out.extend([0; 4]);
    let len =
        bincode::serde::encode_into_std_write(value, out, bincode::config::standard()).map_err(io::Error::other)?;
    out[start..start + 4].copy_from_slice(&(len as u32).to_be_bytes());
    Ok(())
}

/// Reads a value from [`put_frame`]. This is cancel safe.
async fn read_frame<T: DeserializeOwned>(socket: &mut (impl AsyncRead + Unpin), buffer: &mut BytesMut) -> Option<T> {
    loop {
        if let Some(end) = buffer.first_chunk().map(|len| 4 + u32::from_be_bytes(*len) as usize)
            && buffer.len() >= end
        {
            let (value, _) = bincode::serde::decode_from_slice(&buffer[4..end], bincode::config::standard()).ok()?;
            buffer.advance(end);
            return Some(value);
        }
        buffer.reserve(64 << 10);
        socket.read_buf(buffer).await.ok().filter(|read| *read > 0)?;
    }
}
