//! Serves inbound connections.

use std::sync::Arc;

use coracle_transport::{
    Address,
    links::{Io, part},
    session::{Incoming, Server, SessionError, Visitor},
};
use tokio::time::timeout;

use crate::{
    adapter::Protocol,
    connection::TcpConnection,
    question::Answering,
    wire::{Purpose, preamble, read_preamble},
};

/// Serves a connection that was accepted at `address`: receives frames, or answers questions.
pub(crate) async fn serve(
    protocol: Arc<Protocol>,
    server: Server,
    address: Address,
    stream: Box<dyn Io>,
    visitor: Visitor,
) -> Result<(), SessionError> {
    let Visitor { connection: _place, handshake, .. } = visitor;
    let greeted = timeout(protocol.options.handshake_timeout, greet(&protocol, &server, &address, stream)).await;
    let session = greeted.map_err(|_| SessionError::Timeout)??;
    drop(handshake);
    match session {
        Some(Session::Frames(incoming)) => incoming.receive().await,
        Some(Session::Questions(answering)) => answering.serve(&protocol.options).await,
        None => Ok(()),
    }
}

enum Session {
    Frames(Box<Incoming<TcpConnection>>),
    Questions(Answering),
}

/// Performs the handshake, or answers the first question. Returns `None` if nothing can follow.
async fn greet(
    protocol: &Protocol,
    server: &Server,
    address: &Address,
    stream: Box<dyn Io>,
) -> Result<Option<Session>, SessionError> {
    let (mut stream, host) = protocol.security.accept(address, stream, server.host().clone()).await?;
    let theirs = read_preamble(&mut stream).await?;
    if theirs.may_understand_ours() {
        part(&mut stream, &preamble(Purpose::Frames)).await;
    }
    match theirs.purpose()? {
        Purpose::Frames => {
            let incoming = server.introduce(TcpConnection::accepted(stream, &protocol.options), host).await?;
            Ok(Some(Session::Frames(Box::new(incoming))))
        }
        Purpose::Question => Ok(Answering::first(protocol, stream, host).await?.map(Session::Questions)),
    }
}
