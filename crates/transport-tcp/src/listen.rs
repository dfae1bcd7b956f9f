//! Accepts inbound connections.

use std::{io, sync::Arc};

use coracle_transport::{
    Address, Route,
    links::{Io, TcpListeners, listen_resolved, part, prepare_tcp},
    session::{Incoming, Server, SessionError, Visitor},
};
use tokio::time::timeout;

use crate::{
    Resolve, TcpOptions,
    connection::TcpConnection,
    dial::unsupported_route,
    question::Answering,
    transport::Tcp,
    wire::{Purpose, preamble, read_preamble},
};

/// A bound socket.
pub(crate) struct Listener {
    socket: Socket,
    pub(crate) address: Address,
}

enum Socket {
    Tcp(TcpListeners),
    #[cfg(unix)]
    Unix(unix::Socket),
}

/// Binds a socket. Returns it with the bound address, including the assigned port.
pub(crate) async fn bind(address: &Address, resolver: &dyn Resolve) -> Result<(Listener, Address), SessionError> {
    let (socket, address) = match address.route() {
        Route::Tcp { host, port } => {
            let resolve = || resolver.resolve(host, *port);
            let (listeners, address) = listen_resolved(address, (host, *port), resolve).await?;
            (Socket::Tcp(listeners), address)
        }
        #[cfg(unix)]
        Route::Unix { path } => (Socket::Unix(unix::Socket::bind(path).await?), address.clone()),
        _ => return Err(unsupported_route()),
    };
    Ok((Listener { socket, address: address.clone() }, address))
}

impl Listener {
    /// Waits for a connection, and returns it with its remote address.
    pub(crate) async fn accept(&self, options: &TcpOptions) -> io::Result<(Box<dyn Io>, String)> {
        match &self.socket {
            Socket::Tcp(listeners) => {
                let (stream, from) = listeners.accept().await?;
                prepare_tcp(&stream, options.write_timeout)?;
                Ok((Box::new(stream), from.to_string()))
            }
            #[cfg(unix)]
            Socket::Unix(socket) => socket.accept().await,
        }
    }
}

/// Serves a connection that was accepted at `address`: receives frames, or answers questions.
pub(crate) async fn serve(
    tcp: Arc<Tcp>,
    server: Server,
    address: Address,
    stream: Box<dyn Io>,
    visitor: Visitor,
) -> Result<(), SessionError> {
    let Visitor { connection: _place, handshake, .. } = visitor;
    let greeted = timeout(tcp.options.handshake_timeout, greet(&tcp, &server, &address, stream)).await;
    let session = greeted.map_err(|_| SessionError::Timeout)??;
    drop(handshake);
    match session {
        Some(Session::Frames(incoming)) => incoming.receive().await,
        Some(Session::Questions(answering)) => answering.serve(&tcp.options).await,
        None => Ok(()),
    }
}

enum Session {
    Frames(Box<Incoming<TcpConnection>>),
    Questions(Answering),
}

/// Performs the handshake, or answers the first question. Returns `None` if nothing can follow.
async fn greet(
    tcp: &Tcp,
    server: &Server,
    address: &Address,
    stream: Box<dyn Io>,
) -> Result<Option<Session>, SessionError> {
    let (mut stream, host) = tcp.security.accept(address, stream, server.host().clone()).await?;
    let theirs = read_preamble(&mut stream).await?;
    if theirs.may_understand_ours() {
        part(&mut stream, &preamble(Purpose::Frames)).await;
    }
    match theirs.purpose()? {
        Purpose::Frames => {
            let incoming = server.introduce(TcpConnection::accepted(stream, &tcp.options), host).await?;
            Ok(Some(Session::Frames(Box::new(incoming))))
        }
        Purpose::Question => Ok(Answering::first(tcp, stream, host).await?.map(Session::Questions)),
    }
}

#[cfg(unix)]
mod unix {
    use std::{fs, io, os::unix::fs::FileTypeExt, path::PathBuf};

    use coracle_transport::links::Io;
    use tokio::net::{UnixListener, UnixStream};

    /// A Unix socket. Dropping it removes it from the file system.
    pub(super) struct Socket {
        listener: UnixListener,
        path: PathBuf,
    }

    impl Socket {
        pub(super) async fn bind(path: &str) -> io::Result<Socket> {
            let listener = match UnixListener::bind(path) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_abandoned(path).await => {
                    fs::remove_file(path)?;
                    UnixListener::bind(path)?
                }
                other => other?,
            };
            Ok(Socket { listener, path: path.into() })
        }

        pub(super) async fn accept(&self) -> io::Result<(Box<dyn Io>, String)> {
            let (stream, _) = self.listener.accept().await?;
            Ok((Box::new(stream), format!("unix:{}", self.path.display())))
        }
    }

    /// Returns whether the path is a stale socket, which a killed process leaves behind.
    async fn is_abandoned(path: &str) -> bool {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        is_socket && UnixStream::connect(path).await.err().is_some_and(is_refused)
    }

    impl Drop for Socket {
        fn drop(&mut self) {
            // Fails only if the socket has been removed already.
            let _ = fs::remove_file(&self.path);
        }
    }
}
