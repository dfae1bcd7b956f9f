//! Proxy in front of a node's port that can hold back requests and cut connections.

use std::sync::Arc;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// Proxy on the loopback interface. It forwards everything until it is told otherwise.
#[derive(Debug)]
pub struct Proxy {
    /// Port on which the proxy listens.
    pub port: u16,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: watch::Sender<State>,
    /// Each connection has a receiver, and ends with the next message.
    cut: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The node's port, or `None` while the proxy is closed.
    target: Option<u16>,
    /// Requests with this text are held back.
    marker: Option<&'static str>,
    has_held: bool,
    /// Number of bytes that went to the node since [`Proxy::cut_after`].
    bytes: u64,
    /// Values of `bytes` at which the connections will be cut, in descending order.
    cuts: Vec<u64>,
}

impl Proxy {
    /// Starts a proxy on a free port. It is closed until [`Proxy::open`].
    ///
    /// # Panics
    /// Panics if it cannot listen, or outside of a tokio runtime.
    pub fn start() -> Proxy {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = Proxy { port: listener.local_addr().unwrap().port(), shared: Arc::default() };
        let (listener, shared) = (TcpListener::from_std(listener).unwrap(), proxy.shared.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, shared.clone()));
            }
        });
        proxy
    }

    /// Starts a proxy for `target` that holds back requests with `marker`.
    pub fn holding(target: u16, marker: &'static str) -> Proxy {
        let proxy = Proxy::start();
        proxy.shared.state.send_modify(|state| (state.target, state.marker) = (Some(target), Some(marker)));
        proxy
    }

    /// Returns the address of the proxy.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Forwards new connections to this port.
    pub fn open(&self, target: u16) {
        self.shared.state.send_modify(|state| state.target = Some(target));
    }

    /// Cuts all connections, including new ones.
    pub fn close(&self) {
        self.shared.state.send_modify(|state| state.target = None);
        self.cut();
    }

    /// Cuts all connections, and returns their number.
    pub fn cut(&self) -> usize {
        let connections = self.shared.cut.receiver_count();
        self.shared.cut.send_replace(());
        connections
    }

    /// Starts to count the bytes to the node, and cuts all connections at each of these ascending counts.
    pub fn cut_after(&self, counts: impl DoubleEndedIterator<Item = u64>) {
        self.shared.state.send_modify(|state| (state.bytes, state.cuts) = (0, counts.rev().collect()));
    }

    /// Returns the number of bytes since [`Proxy::cut_after`], and the number of its cuts that remain.
    pub fn bytes_and_cuts_left(&self) -> (u64, usize) {
        let state = self.shared.state.borrow();
        (state.bytes, state.cuts.len())
    }

    /// Waits until the proxy has held back a request.
    pub async fn wait_for_request(&self) {
        self.shared.wait_for(|state| state.has_held).await;
    }

    /// Forwards the requests that were held back, and all later ones.
    pub fn release(&self) {
        self.shared.state.send_modify(|state| state.marker = None);
    }
}

impl Shared {
    async fn wait_for(&self, condition: impl Fn(&State) -> bool) {
        self.state.subscribe().wait_for(condition).await.expect("the sender is borrowed");
    }

    /// Counts bytes to the node, and returns when they may pass.
    async fn admit(&self, bytes: &[u8]) {
        // Small messages arrive in one piece on loopback.
        let is_marked = |state: &State| {
            state.marker.is_some_and(|marker| bytes.windows(marker.len()).any(|window| window == marker.as_bytes()))
        };
        self.state.send_modify(|state| {
            state.has_held |= is_marked(state);
            state.bytes += bytes.len() as u64;
            if state.cuts.pop_if(|due| *due <= state.bytes).is_some() {
                self.cut.send_replace(());
            }
        });
        self.wait_for(|state| !is_marked(state)).await;
    }
}

async fn forward(mut client: TcpStream, shared: Arc<Shared>) {
    let mut cut = shared.cut.subscribe();
    let Some(port) = shared.state.borrow().target else { return };
    let Ok(mut node) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    let ((mut requests, mut to_client), (mut responses, mut to_node)) = (client.split(), node.split());
    let there = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = requests.read(&mut buffer).await {
            shared.admit(&buffer[..read]).await;
            if to_node.write_all(&buffer[..read]).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = there => {}
        _ = tokio::io::copy(&mut responses, &mut to_client) => {}
        _ = cut.changed() => {}
    }
}
