//! Other clients of a node: idle, slow and misbehaving ones, half of each on the gRPC port and half on the Redis port.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use rustix::process::setpriority_process;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    runtime::Handle,
    task::JoinSet,
    time::{self, Interval, MissedTickBehavior},
};

use super::requests::Port;
use crate::cluster::Failure;

/// Key with a small value.
pub(super) const SMALL: &[u8] = b"small";
/// Key with a value of [`LARGE_BYTES`], which is never read completely.
pub(super) const LARGE: &[u8] = b"large";
pub(super) const LARGE_BYTES: usize = 512 << 10;

/// Lowest priority of a thread.
const PRIORITY: i32 = 19;
/// Number of bytes that a slow client sends or reads at a time.
const SLOW_BYTES: usize = 8;
/// Pause of a slow client after them.
const SLOW_PAUSE: Duration = Duration::from_secs(1);
/// Size of the value that a slow client sends, which takes about two minutes.
const SLOW_VALUE_BYTES: usize = 1000;
/// Receive buffer of a slow client, so that its answers wait in the node. The system may use a larger one.
const RECEIVE_BYTES: u32 = 4096;
/// Pause before an idle or slow client connects again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Time between two misbehaviours on a connection.
const MISBEHAVIOUR_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time until all idle clients are connected.
const CONNECTION_WAIT: Duration = Duration::from_secs(60);
/// Pause between two checks of that.
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// Numbers of the other clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbers {
    pub(super) idle: usize,
    pub(super) slow: usize,
    pub(super) misbehaving: usize,
}

/// Behaviour of a client that behaves well.
#[derive(Clone, Copy, Debug)]
enum Behaviour {
    Idle,
    ReadsSlowly,
    SendsSlowly,
}

/// Running clients. Their connections are closed when this is dropped.
pub(super) struct Others {
    clients: JoinSet<()>,
    /// Number of idle clients that have an answer and an open connection.
    idle: Arc<AtomicUsize>,
    /// Number of misbehaviours so far.
    misbehaviours: Arc<AtomicUsize>,
}

/// Gives the current thread the lowest priority. In practice, the other clients run on other machines and take no
/// processor time from the nodes and the measured client.
pub(super) fn lower_priority() {
    // Elsewhere, the priority belongs to the whole process.
    if cfg!(target_os = "linux") {
        // The system permits each program to lower its priority.
        let _ = setpriority_process(None, PRIORITY);
    }
}

impl Others {
    /// Starts clients on a runtime. Returns when all idle ones are connected.
    ///
    /// # Errors
    /// If the node does not accept them.
    pub(super) async fn start(
        runtime: &Handle,
        numbers: Numbers,
        grpc: SocketAddr,
        redis: SocketAddr,
    ) -> Result<Others, Failure> {
        let mut others = Others { clients: JoinSet::new(), idle: Arc::default(), misbehaviours: Arc::default() };
        let Numbers { idle, slow, misbehaving } = numbers;
        // Two neighbours behave alike, and have different ports.
        let ports = || [(Port::Grpc, grpc), (Port::Redis, redis)].into_iter().cycle();
        let slowly =
            |number: usize| if number.is_multiple_of(2) { Behaviour::ReadsSlowly } else { Behaviour::SendsSlowly };
        let behaviours = (0..idle).map(|_| Behaviour::Idle).chain((0..slow).map(|number| slowly(number / 2)));
        for (behaviour, (port, address)) in behaviours.zip(ports()) {
            others.clients.spawn_on(run_client(behaviour, port, address, others.idle.clone()), runtime);
        }
        for (number, (port, address)) in (0..misbehaving).zip(ports()) {
            // Independent clients do not misbehave at the same moment.
            let delay = MISBEHAVIOUR_INTERVAL.mul_f64(number as f64 / misbehaving as f64);
            let client = Misbehaving { port, address, number: number / 2, misbehaviours: others.misbehaviours.clone() };
            others.clients.spawn_on(client.run(delay), runtime);
        }
        let deadline = Instant::now() + CONNECTION_WAIT;
        while others.idle() < idle {
            if Instant::now() > deadline {
                let connected = others.idle();
                return Err(format!("the node has accepted only {connected} of {idle} idle connections").into());
            }
            time::sleep(CHECK_PAUSE).await;
        }
        Ok(others)
    }

    /// Returns the number of idle clients that are connected.
    pub(super) fn idle(&self) -> usize {
        self.idle.load(Relaxed)
    }

    /// Returns the number of misbehaviours so far.
    pub(super) fn misbehaviours(&self) -> usize {
        self.misbehaviours.load(Relaxed)
    }

    /// Closes all connections.
    pub(super) async fn stop(mut self) {
        self.clients.shutdown().await;
    }
}

/// Connects again and again.
async fn run_client(behaviour: Behaviour, port: Port, address: SocketAddr, idle: Arc<AtomicUsize>) {
    loop {
        // The node may close the connection at any time.
        let _ = match behaviour {
            Behaviour::Idle => stay_idle(port, address, &idle).await,
            Behaviour::ReadsSlowly => read_slowly(port, address).await,
            Behaviour::SendsSlowly => send_slowly(port, address).await,
        };
        time::sleep(RECONNECT_PAUSE).await;
    }
}

/// Counts an idle client until this is dropped.
struct Connected<'a>(&'a AtomicUsize);

impl<'a> Connected<'a> {
    fn new(idle: &'a AtomicUsize) -> Connected<'a> {
        idle.fetch_add(1, Relaxed);
        Connected(idle)
    }
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Makes one request, and then only responds to pings.
async fn stay_idle(port: Port, address: SocketAddr, idle: &AtomicUsize) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&[port.beginning(), port.get(SMALL)].concat()).await?;
    while !port.read(&mut stream).await? {}
    let _connected = Connected::new(idle);
    loop {
        port.read(&mut stream).await?;
    }
}

/// Requests a large value, and reads a few bytes of it per second.
async fn read_slowly(port: Port, address: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BYTES)?;
    let mut stream = socket.connect(address).await?;
    stream.write_all(&[port.beginning(), port.get(LARGE)].concat()).await?;
    loop {
        stream.read_exact(&mut [0; SLOW_BYTES]).await?;
        time::sleep(SLOW_PAUSE).await;
    }
}

/// Sends a few bytes of a request per second.
async fn send_slowly(port: Port, address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&port.beginning()).await?;
    for bytes in port.put(SMALL, Bytes::from_static(&[b'x'; SLOW_VALUE_BYTES])).chunks(SLOW_BYTES) {
        stream.write_all(bytes).await?;
        time::sleep(SLOW_PAUSE).await;
    }
    Ok(())
}

/// Client that always has a connection, and misbehaves on it in another way each time.
struct Misbehaving {
    port: Port,
    address: SocketAddr,
    /// Number of the next misbehaviour, which decides on its kind.
    number: usize,
    /// Number of misbehaviours of all clients.
    misbehaviours: Arc<AtomicUsize>,
}

impl Misbehaving {
    /// Replaces each connection that the node closes.
    async fn run(mut self, delay: Duration) {
        let mut due = time::interval_at(time::Instant::now() + delay, MISBEHAVIOUR_INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let before = self.number;
            // An error means that the node has closed the connection.
            let _ = self.misbehave(&mut due).await;
            if self.number == before {
                // The node accepts no connections at the moment.
                due.tick().await;
            }
        }
    }

    /// Connects, and misbehaves at each tick until the node closes the connection.
    async fn misbehave(&mut self, due: &mut Interval) -> io::Result<()> {
        let mut stream = TcpStream::connect(self.address).await?;
        let (mut answers, mut earlier) = ([0; 4096], 0);
        loop {
            tokio::select! {
                read = stream.read(&mut answers) => {
                    if read? == 0 {
                        return Ok(());
                    }
                }
                _ = due.tick() => {
                    let bytes = self.port.misbehaviour(SMALL, self.number, earlier);
                    if !bytes.is_empty() {
                        let beginning = if earlier == 0 { self.port.beginning() } else { Vec::new() };
                        stream.write_all(&[beginning, bytes].concat()).await?;
                        earlier += 1;
                    }
                    self.number += 1;
                    self.misbehaviours.fetch_add(1, Relaxed);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        future::{Ready, ready},
        task::{Context, Poll},
    };

    use coracle_test_scope::{is_linux, require};
    use tokio::net::TcpListener;
    use tonic::{
        body::Body,
        codegen::{Service, http},
        transport::{Server, server::TcpIncoming},
    };

    use super::*;

    /// gRPC service that has an answer only to reads.
    #[derive(Clone)]
    struct Reads;

    impl Service<http::Request<Body>> for Reads {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<http::Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            let is_read = request.uri().path() == "/coracle.v1.KeyValueStore/GetMany";
            ready(Ok(http::Response::new(if is_read { Body::new("answer".to_owned()) } else { Body::empty() })))
        }
    }

    /// Answers everything that arrives at a Redis port with a value. Counts the connections.
    async fn serve_redis(listener: TcpListener, connections: Arc<AtomicUsize>) {
        while let Ok((mut stream, _)) = listener.accept().await {
            connections.fetch_add(1, Relaxed);
            tokio::spawn(async move {
                let mut request = [0; 1024];
                while stream.read(&mut request).await.is_ok_and(|bytes| bytes > 0) {
                    stream.write_all(b"$1\r\nx\r\n").await?;
                }
                io::Result::Ok(())
            });
        }
    }

    #[tokio::test]
    async fn clients_keep_their_connections_until_the_end() {
        let grpc = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let redis = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [grpc_address, redis_address] = [&grpc, &redis].map(|listener| listener.local_addr().unwrap());
        tokio::spawn(Server::builder().serve_with_incoming(Reads, TcpIncoming::from(grpc)));
        let connections = Arc::new(AtomicUsize::new(0));
        tokio::spawn(serve_redis(redis, connections.clone()));
        let numbers = Numbers { idle: 4, slow: 4, misbehaving: 14 };
        let others = Others::start(&Handle::current(), numbers, grpc_address, redis_address).await.unwrap();
        // Each client misbehaves in all ways.
        let misbehaved = async {
            while others.misbehaviours() < 100 {
                time::sleep(CHECK_PAUSE).await;
            }
        };
        time::timeout(CONNECTION_WAIT, misbehaved).await.unwrap();
        assert_eq!((others.idle(), others.clients.len()), (4, 22));
        assert_eq!(connections.load(Relaxed), 11, "half of the clients have a connection each");
        let idle = others.idle.clone();
        others.stop().await;
        assert_eq!(idle.load(Relaxed), 0);
    }

    #[test]
    fn lower_priority_belongs_to_one_thread() {
        require!(is_linux("other systems have one priority per process"));
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let own = priority();
        let lower = std::thread::spawn(move || {
            lower_priority();
            priority()
        });
        assert_eq!((lower.join().unwrap(), priority()), (PRIORITY, own));
    }
}
