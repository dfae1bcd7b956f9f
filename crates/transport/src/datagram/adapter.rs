//! The adapter that provides datagram-based connections to an [`Endpoint`](crate::session::Endpoint).

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::timeout,
};

use super::{
    DatagramOptions, Datagrams,
    connection::{DatagramConnection, OTHER_BYTES_MAX},
    socket::Socket,
};
use crate::{
    Address, Route,
    session::{Adapter, Connection, Greeting, Questions, Server, SessionError, Visitor},
};

pub(super) struct DatagramAdapter<D> {
    options: DatagramOptions,
    /// `None` after the transport was shut down.
    open: Arc<Mutex<Option<Open<D>>>>,
    questions: Questions,
    /// One permit for each connection that another process keeps open for questions.
    askers: Arc<Semaphore>,
}

struct Open<D> {
    socket: Socket<D>,
    /// The task that receives datagrams. Dropping the set aborts it.
    receiving: JoinSet<()>,
}

impl<D: Datagrams> DatagramAdapter<D> {
    pub(super) fn new(datagrams: D, options: DatagramOptions) -> DatagramAdapter<D> {
        let socket = Socket::new(datagrams, options);
        let mut receiving = JoinSet::new();
        receiving.spawn(socket.clone().receive());
        DatagramAdapter {
            options,
            open: Arc::new(Mutex::new(Some(Open { socket, receiving }))),
            questions: Questions::new(options.session.handshake_timeout),
            askers: Arc::new(Semaphore::new(options.session.handshakes_max)),
        }
    }

    fn socket(&self) -> Result<Socket<D>, SessionError> {
        self.open.lock().as_ref().map(|open| open.socket.clone()).ok_or(SessionError::Closed)
    }

    /// Flushes the last frames and tells the other processes that this one is closing. Then drops the application's
    /// socket, which frees its address.
    async fn close(&self) {
        let Some(Open { socket, mut receiving }) = self.open.lock().take() else { return };
        self.questions.close();
        // A session may flush its frames for this long. Questions in flight must not take longer.
        let limit = self.options.session.shutdown_timeout;
        if timeout(limit, socket.ended()).await.is_err() {
            socket.close();
        }
        receiving.shutdown().await;
        // Closed connections still send their last datagram.
        let _ = timeout(limit / 2, socket.ended()).await;
    }
}

/// Connects to the process at an address, unless the adapter was closed or dropped.
async fn connect<D: Datagrams>(
    open: Weak<Mutex<Option<Open<D>>>>,
    address: Address,
) -> Result<DatagramConnection, SessionError> {
    // Hold no socket while waiting: a question must not keep the application's socket alive after shutdown.
    let socket = open.upgrade().and_then(|open| Some(open.lock().as_ref()?.socket.clone()));
    let connection = socket.ok_or(SessionError::Closed)?.connect(text(&address).unwrap_or_default())?;
    connection.requested().await?;
    Ok(connection)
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
    const HAS_URGENT_LINE: bool = true;
    type Connection = DatagramConnection;
    type Listener = tokio::sync::Mutex<mpsc::Receiver<DatagramConnection>>;

    fn supports(address: &Address) -> bool {
        text(address).is_some()
    }

    async fn connect(&self, address: &Address) -> Result<DatagramConnection, SessionError> {
        connect(Arc::downgrade(&self.open), address.clone()).await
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
            server.spawn(from, converse(connection, server.clone(), visitor, self.askers.clone(), self.options));
        }
        // Other processes reconnect, and must not hold up the shutdown.
        drop(listener);
        self.close().await;
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        if question.len() > OTHER_BYTES_MAX {
            let text = format!("the question is too large: {} bytes, maximum {OTHER_BYTES_MAX}", question.len());
            return Err(SessionError::Oversized(text));
        }
        let open = Arc::downgrade(&self.open);
        let to = address.clone();
        self.questions.ask(address, question, move || connect(open.clone(), to.clone())).await
    }
}

/// Serves an inbound connection: answers questions, or receives frames.
async fn converse(
    mut connection: DatagramConnection,
    server: Server,
    visitor: Visitor,
    askers: Arc<Semaphore>,
    options: DatagramOptions,
) -> Result<(), SessionError> {
    let Visitor { connection: _place, handshake, .. } = visitor;
    let host = server.host();
    let limit = options.session.handshake_timeout;
    let Some(question) = within(limit, connection.question()).await? else {
        let session = within(limit, server.introduce(connection, host.clone())).await?;
        // The handshake is complete, so release its permit.
        drop(handshake);
        return session.receive().await;
    };
    connection.add_answer(host.answer(question))?;
    let Ok(_asker) = askers.try_acquire() else {
        within(limit, connection.write()).await?;
        return timeout(limit, connection.close()).await.map_err(|_| SessionError::Timeout);
    };
    drop(handshake);
    connection.add_greeting(Greeting::Welcome)?;
    loop {
        within(limit, connection.write()).await?;
        match timeout(limit, connection.question()).await {
            Err(_) | Ok(Err(SessionError::Closed)) => return Ok(()),
            Ok(question) => {
                let question = question?.ok_or_else(|| SessionError::Malformed("expected a question".to_owned()))?;
                connection.add_answer(host.answer(question))?;
            }
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, SessionError>>) -> Result<T, SessionError> {
    timeout(limit, work).await.map_err(|_| SessionError::Timeout)?
}
