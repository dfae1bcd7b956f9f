//! Closes connections whose certificates are no longer valid. TLS itself checks them only during the handshake.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use rustls::{
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};
use tokio_rustls::TlsStream;

use super::{SecuredClient, Tls, TlsError, certificate::validity, error::from_rustls};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A certificate, followed by its intermediates.
pub(super) type Chain = Arc<[CertificateDer<'static>]>;

/// A TLS stream whose reads and writes fail, even while they wait, within seconds after either side's certificate
/// expires or its CA is removed from the CA file.
#[derive(Debug)]
pub struct Revalidated<S> {
    stream: TlsStream<S>,
    trust: Trust,
    /// A timer wakes only one task, and the reader and the writer may be different tasks.
    read_timer: Pin<Box<Sleep>>,
    write_timer: Pin<Box<Sleep>>,
}

#[derive(Debug)]
struct Trust {
    tls: Tls,
    /// The chains from the handshake, each with its owner for error messages.
    chains: Vec<(&'static str, Chain)>,
    /// The verifier that last accepted the chains, and their next expiry. Signatures are too slow to check every time.
    verified: Option<(Arc<dyn ClientCertVerifier>, u64)>,
}

impl Tls {
    /// Keeps revalidating the certificates on a stream from [`Tls::accept`] or [`Tls::connect`].
    pub fn revalidate<S>(&self, stream: TlsStream<S>) -> Revalidated<S> {
        Revalidated::new(self, stream, true)
    }

    /// Keeps revalidating the certificates on a connection from [`Tls::accept_client`]. A client certificate that was
    /// invalid from the start is ignored, because it grants no access.
    pub fn revalidate_client<S>(&self, client: SecuredClient<S>) -> Revalidated<S> {
        Revalidated::new(self, client.stream, client.certificate.is_ok())
    }
}

impl<S> Revalidated<S> {
    fn new(tls: &Tls, stream: TlsStream<S>, checks_remote: bool) -> Revalidated<S> {
        let remote = stream.get_ref().1.peer_certificates().filter(|_| checks_remote);
        let mut chains: Vec<_> = remote.map(|chain| ("the peer's", Chain::from(chain))).into_iter().collect();
        let own = tls.latest().chain;
        // A client that accepts an expired certificate, such as a probe, would gain nothing from reconnecting.
        if expiries(&own).all(|expiry| expiry >= UnixTime::now().as_secs()) {
            chains.push(("this node's", own));
        }
        let [read_timer, write_timer] = [(); 2].map(|()| Box::pin(sleep(CHECK_INTERVAL)));
        Revalidated { stream, trust: Trust { tls: tls.clone(), chains, verified: None }, read_timer, write_timer }
    }
}

impl Trust {
    /// Checks the chains if the timer has fired. After a failure it is not reset, so later calls check again.
    fn check_if_due(&mut self, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> io::Result<()> {
        while timer.as_mut().poll(cx).is_ready() {
            self.check()?;
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        Ok(())
    }

    fn check(&mut self) -> io::Result<()> {
        let renewed = self.tls.renewal.as_ref().and_then(|renewal| renewal.latest());
        let verifier = &renewed.as_ref().unwrap_or(&self.tls).verifier;
        let now = UnixTime::now();
        if self.verified.as_ref().is_some_and(|(by, until)| Arc::ptr_eq(by, verifier) && now.as_secs() <= *until) {
            return Ok(());
        }
        for (owner, chain) in &self.chains {
            let Some((first, intermediates)) = chain.split_first() else { continue };
            // Node certificates always allow client authentication, so one verifier serves both sides.
            verifier.verify_client_cert(first, intermediates, now).map_err(|error| {
                io::Error::other(match from_rustls(&error) {
                    TlsError::Expired { on } => format!("{owner} certificate expired on {on}"),
                    _ => format!("{owner} certificate is no longer trusted"),
                })
            })?;
        }
        let all = self.chains.iter().flat_map(|(_, chain)| expiries(chain));
        let until = all.filter(|expiry| *expiry >= now.as_secs()).min().unwrap_or(0);
        self.verified = Some((Arc::clone(verifier), until));
        Ok(())
    }
}

fn expiries(chain: &Chain) -> impl Iterator<Item = u64> {
    chain.iter().filter_map(validity).map(|(_, not_after)| not_after)
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Revalidated<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.trust.check_if_due(this.read_timer.as_mut(), cx)?;
        Pin::new(&mut this.stream).poll_read(cx, buf)
    }
}

impl<S: Unpin> Revalidated<S> {
    fn writer(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<S>>> {
        self.trust.check_if_due(self.write_timer.as_mut(), cx)?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Revalidated<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
