//! The adapter that gives connections over datagrams to an [`Endpoint`](crate::session::Endpoint).

use std::{io, sync::Arc};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

use super::{DatagramOptions, Datagrams, connection::DatagramConnection, socket::Socket};
use crate::{
    Address, Route,
    session::{Adapter, Incoming, Server, SessionError, Visitor},
};

pub(super) struct DatagramAdapter<D> {
    options: DatagramOptions,
    /// `None` after the transport was shut down.
    open: Mutex<Option<Open<D>>>,
}

struct Open<D> {
    socket: Socket<D>,
    /// The task that receives datagrams. Dropping the set ends it.
    receiving: JoinSet<()>,
}

impl<D: Datagrams> DatagramAdapter<D> {
    pub(super) fn new(datagrams: D, options: DatagramOptions) -> DatagramAdapter<D> {
        let socket = Socket::new(datagrams, options);
        let mut receiving = JoinSet::new();
        receiving.spawn(socket.clone().receive());
        DatagramAdapter { options, open: Mutex::new(Some(Open { socket, receiving })) }
    }

    fn open(&self) -> MutexGuard<'_, Option<Open<D>>> {
        self.open.lock()
    }

    fn socket(&self) -> Result<Socket<D>, SessionError> {
        self.open().as_ref().map(|open| open.socket.clone()).ok_or(SessionError::Closed)
    }

    /// Waits until the last frames were sent, and informs the other processes that this one closes. Then drops the
    /// program's object, which frees its address.
    async fn close(&self) {
        let Some(Open { socket, mut receiving }) = self.open().take() else { return };
        // A session may send its frames for this long. Questions in flight must not take longer.
        let limit = self.options.session.shutdown_timeout;
        if timeout(limit, socket.ended()).await.is_err() {
            socket.close();
        }
        receiving.shutdown().await;
        // Closed connections still send their last datagram.
        let _ = timeout(limit / 2, socket.ended()).await;
    }
}

/// Returns the text of an address that this adapter supports.
fn text(address: &Address) -> Option<&str> {
    match address.route() {
        Route::Custom { text } => Some(text),
        _ => None,
    }
}

impl<D: Datagrams> Adapter for DatagramAdapter<D> {
    const NAME: &'static str = "datagram";
    type Connection = DatagramConnection;
    type Listener = tokio::sync::Mutex<mpsc::Receiver<DatagramConnection>>;

    fn supports(address: &Address) -> bool {
        text(address).is_some()
    }

    async fn connect(&self, address: &Address) -> Result<DatagramConnection, SessionError> {
        // Holds no socket while it waits: a question must not keep the program's object after a shutdown.
        let connection = self.socket()?.connect(text(address).unwrap_or_default())?;
        connection.requested().await?;
        Ok(connection)
    }

    async fn bind(&self, address: &Address) -> Result<(Self::Listener, Address), SessionError> {
        let (bound, accepted) = self.socket()?.listen(text(address).unwrap_or_default()).await?;
        let address = Address::custom(&bound).map_err(io::Error::other)?;
        Ok((tokio::sync::Mutex::new(accepted), address))
    }

    async fn serve(self: Arc<Self>, listener: Self::Listener, mut server: Server) {
        let accept = || async {
            let accepted = listener.lock().await.recv().await;
            let connection = accepted.ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
            let from = connection.address().to_owned();
            Ok::<_, io::Error>((connection, from))
        };
        while let Some((connection, visitor)) = server.accept(accept).await {
            let from = visitor.from.clone();
            server.spawn(from, converse(connection, server.clone(), visitor, self.options));
        }
        // Other processes reconnect, and must not prevent the end.
        drop(listener);
        self.close().await;
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        let answered = async { self.connect(address).await?.ask(question).await };
        timeout(self.options.session.handshake_timeout, answered).await.map_err(|_| SessionError::Timeout)?
    }
}

/// Serves a connection that another process made: answers a question, or receives frames.
async fn converse(
    connection: DatagramConnection,
    server: Server,
    visitor: Visitor,
    options: DatagramOptions,
) -> Result<(), SessionError> {
    let Visitor { connection: _place, handshake, .. } = visitor;
    let greeted = timeout(options.session.handshake_timeout, greet(connection, &server)).await;
    let session = greeted.map_err(|_| SessionError::Timeout)??;
    // The number of unfinished handshakes is limited, and this one is finished.
    drop(handshake);
    match session {
        Some(session) => session.receive().await,
        None => Ok(()),
    }
}

/// Does the handshake. Answers a question at once, and then returns no session.
async fn greet(
    mut connection: DatagramConnection,
    server: &Server,
) -> Result<Option<Incoming<DatagramConnection>>, SessionError> {
    if let Some(question) = connection.question().await? {
        connection.answer(server.host().answer(question)).await?;
        return Ok(None);
    }
    server.introduce(connection, server.host().clone()).await.map(Some)
}
