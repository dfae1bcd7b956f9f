//! Proxy that cuts connections between nodes.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
};

/// Proxy for a node's peer port. After certain numbers of bytes to the node, it cuts all connections.
#[derive(Debug)]
pub struct Cutter {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// Number of bytes that went to the node since [`Cutter::arm`].
    bytes: AtomicU64,
    cuts: AtomicUsize,
    cuts_max: AtomicUsize,
    /// Number of bytes before the first cut.
    first: AtomicU64,
    /// Number of bytes between two cuts.
    interval: AtomicU64,
    /// Notifies the connections of each cut.
    cut: watch::Sender<usize>,
}

impl Cutter {
    /// Starts a proxy on `port` that forwards everything to `target`. It cuts nothing before [`Cutter::arm`].
    ///
    /// # Panics
    /// Panics if it cannot listen on the port.
    pub async fn start(port: u16, target: u16) -> Cutter {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let shared = Arc::new(Shared {
            bytes: AtomicU64::new(0),
            cuts: AtomicUsize::new(0),
            cuts_max: AtomicUsize::new(0),
            first: AtomicU64::new(u64::MAX),
            interval: AtomicU64::new(u64::MAX),
            cut: watch::channel(0).0,
        });
        let connections = shared.clone();
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let Ok(to) = TcpStream::connect(("127.0.0.1", target)).await else { continue };
                tokio::spawn(forward_until_cut(from, to, connections.clone()));
            }
        });
        Cutter { shared }
    }

    /// Starts to count bytes, and to cut the connections up to `cuts` times: after the `first` bytes, and then after
    /// each `interval`.
    pub fn arm(&self, cuts: usize, first: u64, interval: u64) {
        self.shared.bytes.store(0, Ordering::SeqCst);
        self.shared.cuts.store(0, Ordering::SeqCst);
        self.shared.first.store(first, Ordering::SeqCst);
        self.shared.interval.store(interval, Ordering::SeqCst);
        self.shared.cuts_max.store(cuts, Ordering::SeqCst);
    }

    /// Returns the number of bytes that went to the node.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::SeqCst)
    }

    /// Returns the number of cuts.
    pub fn cuts(&self) -> usize {
        self.shared.cuts.load(Ordering::SeqCst)
    }
}

impl Shared {
    /// Counts bytes, and cuts the connections when the next cut is due.
    fn count(&self, bytes: usize) {
        let sum = self.bytes.fetch_add(bytes as u64, Ordering::SeqCst) + bytes as u64;
        let cuts = self.cuts.load(Ordering::SeqCst);
        let intervals = self.interval.load(Ordering::SeqCst).saturating_mul(cuts as u64);
        let due = self.first.load(Ordering::SeqCst).saturating_add(intervals);
        let may_cut = cuts < self.cuts_max.load(Ordering::SeqCst);
        if may_cut
            && sum >= due
            && self.cuts.compare_exchange(cuts, cuts + 1, Ordering::SeqCst, Ordering::SeqCst).is_ok()
        {
            self.cut.send_modify(|cut| *cut += 1);
        }
    }
}

async fn forward_until_cut(from: TcpStream, to: TcpStream, shared: Arc<Shared>) {
    let mut cut = shared.cut.subscribe();
    let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
    tokio::select! {
        () = forward(from_read, to_write, |bytes| shared.count(bytes)) => {}
        () = forward(to_read, from_write, |_| {}) => {}
        _ = cut.changed() => {}
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, count: impl Fn(usize)) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        count(read);
        if to.write_all(&buffer[..read]).await.is_err() {
            break;
        }
    }
}
