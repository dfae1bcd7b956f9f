//! A TCP proxy between two processes that splits, delays and cuts connections.
//!
//! The conformance suite is published, so it cannot use the test kit's proxy.

use std::{
    future::pending,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinHandle,
};

use super::{Factory, process::Process};
use crate::{Address, Route};

/// Faults to inject into the connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    /// Maximum bytes forwarded per write.
    pub(super) piece_bytes_max: usize,
    /// Whether to forward nothing while the connections stay open.
    pub(super) is_stalled: bool,
    /// Whether to close all connections, including new ones.
    pub(super) is_cut: bool,
    /// Closes each connection after this many bytes from the dialling side.
    pub(super) bytes_max: usize,
}

const OPEN: Settings = Settings { piece_bytes_max: 64 << 10, is_stalled: false, is_cut: false, bytes_max: usize::MAX };

/// A proxy in front of an address.
pub(super) struct Proxy {
    pub(super) address: Address,
    settings: watch::Sender<Settings>,
    counts: Arc<Counts>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    accepted: AtomicUsize,
    bytes: AtomicUsize,
}

impl Proxy {
    /// Starts a proxy in front of `to`. Returns `None` if that is not a TCP address.
    pub(super) async fn to(to: &Address) -> Option<Proxy> {
        let (Route::Tcp { host, port, .. } | Route::Grpc { host, port, .. }) = to.route() else { return None };
        let host = host.clone();
        let port = *port;
        let listener = TcpListener::bind((host.as_str(), 0))
            .await
            .unwrap_or_else(|error| panic!("the proxy of this suite cannot listen on {host}: {error}"));
        let bound = listener.local_addr().unwrap_or_else(|error| panic!("a listener has no address: {error}"));
        let (settings, watched) = watch::channel(OPEN);
        let counts = Arc::new(Counts::default());
        let task = tokio::spawn(accept(listener, (host, port), watched, counts.clone()));
        Some(Proxy { address: to.with_port(bound.port()), settings, counts, task })
    }

    /// Changes the settings for all connections.
    pub(super) fn set(&self, change: impl FnOnce(&mut Settings)) {
        self.settings.send_modify(change);
    }

    /// Returns the number of connections so far.
    pub(super) fn accepted(&self) -> usize {
        self.counts.accepted.load(Ordering::Relaxed)
    }

    /// Returns the bytes forwarded so far, in both directions.
    pub(super) fn bytes(&self) -> usize {
        self.counts.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, to: (String, u16), settings: watch::Receiver<Settings>, counts: Arc<Counts>) {
    // Dropping the proxy closes its connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let stream = tokio::select! {
            Ok((stream, _)) = listener.accept() => stream,
            Some(_) = connections.join_next() => continue,
        };
        if !settings.borrow().is_cut {
            counts.accepted.fetch_add(1, Ordering::Relaxed);
            connections.spawn(connect(stream, to.clone(), settings.clone(), counts.clone()));
        }
    }
}

async fn connect(from: TcpStream, to: (String, u16), mut settings: watch::Receiver<Settings>, counts: Arc<Counts>) {
    let bytes_max = settings.borrow().bytes_max;
    let there = settings.clone();
    let back = settings.clone();
    let conversation = async {
        let to = TcpStream::connect((to.0.as_str(), to.1)).await?;
        from.set_nodelay(true)?;
        to.set_nodelay(true)?;
        let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
        let there = forward(from_read, to_write, there, bytes_max, &counts);
        tokio::try_join!(there, forward(to_read, from_write, back, usize::MAX, &counts))
    };
    tokio::select! {
        // If one end closes or fails, the connection to the other end is closed, too.
        _ = conversation => {}
        () = until(&mut settings, |settings| settings.is_cut) => {}
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut settings: watch::Receiver<Settings>,
    bytes_max: usize,
    counts: &Counts,
) -> io::Result<()> {
    let mut buffer = vec![0; OPEN.piece_bytes_max];
    let mut left = bytes_max;
    while left > 0 {
        until(&mut settings, |settings| !settings.is_stalled).await;
        let piece = settings.borrow().piece_bytes_max.min(buffer.len()).min(left);
        let read = from.read(&mut buffer[..piece]).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        counts.bytes.fetch_add(read, Ordering::Relaxed);
        to.write_all(&buffer[..read]).await?;
        left -= read;
    }
    Err(io::ErrorKind::ConnectionReset.into())
}

async fn until(settings: &mut watch::Receiver<Settings>, condition: impl Fn(&Settings) -> bool) {
    if settings.wait_for(|settings| condition(settings)).await.is_err() {
        // The proxy is being dropped, which also ends this task.
        pending::<()>().await;
    }
}

/// A connection between two processes that can be cut, by the factory or by a proxy.
pub(super) enum Line<'a> {
    Factory { factory: &'a dyn Factory, a: Address, b: Address },
    Proxy(Proxy),
}

impl<'a> Line<'a> {
    /// Adds `b` as a peer of `a` over a line. Returns `None` if the connection cannot be cut.
    pub(super) async fn between(factory: &'a dyn Factory, a: &Process, b: &Process) -> Option<Line<'a>> {
        if factory.cut(&a.address, &b.address) {
            factory.mend(&a.address, &b.address);
            a.add_peer(b);
            return Some(Line::Factory { factory, a: a.address.clone(), b: b.address.clone() });
        }
        let proxy = Proxy::to(&b.address).await?;
        a.add_peer_at(b, vec![proxy.address.clone()]);
        Some(Line::Proxy(proxy))
    }

    pub(super) fn proxy(&self) -> Option<&Proxy> {
        match self {
            Line::Factory { .. } => None,
            Line::Proxy(proxy) => Some(proxy),
        }
    }

    pub(super) fn cut(&self) {
        match self {
            Line::Factory { factory, a, b } => assert!(factory.cut(a, b), "the factory could cut this line before"),
            Line::Proxy(proxy) => proxy.set(|settings| settings.is_cut = true),
        }
    }

    pub(super) fn mend(&self) {
        match self {
            Line::Factory { factory, a, b } => factory.mend(a, b),
            Line::Proxy(proxy) => proxy.set(|settings| settings.is_cut = false),
        }
    }
}
