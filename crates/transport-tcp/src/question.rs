//! Questions that belong to no group. Each has a connection of its own, and needs no admission.

use std::time::Duration;

use bytes::Bytes;
use coracle_transport::{
    Address, Host,
    links::{Io, part},
    session::SessionError,
};
use tokio::time::timeout;

use crate::{
    TcpOptions,
    transport::Tcp,
    wire::{Kind, PacketBuffer, Purpose, preamble, put_raw, read_preamble, write_whole},
};

/// Asks the process at `address`.
pub(crate) async fn ask(tcp: &Tcp, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
    let TcpOptions { question_bytes_max, handshake_timeout, .. } = tcp.options;
    let mut out = preamble(Purpose::Question).to_vec();
    put_raw(&mut out, &question, question_bytes_max)?;
    let mut stream = tcp.dial(address).await?;
    let exchange = async {
        write_whole(&mut stream, &out).await?;
        read_preamble(&mut stream).await?.purpose()?;
        read_raw(&mut stream, question_bytes_max).await
    };
    timeout(handshake_timeout, exchange).await.map_err(|_| SessionError::Timeout)?
}

/// Reads the question on a connection whose preamble has been read, and answers it.
pub(crate) async fn answer(stream: &mut impl Io, host: &dyn Host, bytes_max: usize) -> Result<(), SessionError> {
    /// The other process closes the connection as soon as it has the answer.
    const TIMEOUT: Duration = Duration::from_secs(1);
    let question = read_raw(stream, bytes_max).await?;
    let mut out = preamble(Purpose::Question).to_vec();
    put_raw(&mut out, &host.answer(question), bytes_max)?;
    write_whole(stream, &out).await?;
    let _ = timeout(TIMEOUT, part(stream, &[])).await;
    Ok(())
}

async fn read_raw(stream: &mut impl Io, bytes_max: usize) -> Result<Bytes, SessionError> {
    match PacketBuffer::default().read(stream, bytes_max).await? {
        (Kind::Raw, body) => Ok(body),
        _ => Err(SessionError::Malformed("expected a question or an answer".to_owned())),
    }
}
