//! Servers for tests, and a client that shows replies as text.

use std::{io, net::SocketAddr, path::Path, process::Command, sync::Arc, time::Duration};

use coracle_level::{MemoryKv, store::Kv};
use coracle_redis::{Options, serve};
use coracle_test_kit::redis::Redis;
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// Deadline for every condition that a test waits for.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// Serves a store. Returns the address.
pub(crate) async fn start(kv: Arc<dyn Kv>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, kv, Options::default(), std::future::pending()));
    address
}

/// Returns a client of a new, empty store.
pub(crate) async fn new_client() -> Client {
    Client::connect(start(Arc::new(MemoryKv::new())).await).await
}

/// Stream of a client.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Client that sends typed requests.
pub(crate) struct Client {
    stream: BufReader<Box<dyn Stream>>,
}

impl Client {
    pub(crate) fn new(stream: impl Stream + 'static) -> Client {
        Client { stream: BufReader::new(Box::new(stream)) }
    }

    pub(crate) async fn connect(address: SocketAddr) -> Client {
        Client::new(TcpStream::connect(address).await.unwrap())
    }

    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    /// Sends a line with a request, and returns the reply.
    pub(crate) async fn ask(&mut self, request: &str) -> String {
        self.send(format!("{request}\r\n")).await;
        self.reply().await
    }

    /// Sends a request that would not fit into a line, and returns the reply.
    pub(crate) async fn ask_long(&mut self, start: &str, rest: impl IntoIterator<Item = String>) -> String {
        let words = start.split(' ').map(str::to_owned).chain(rest);
        let words: Vec<String> = words.map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.send(format!("*{}\r\n{}", words.len(), words.concat())).await;
        // The longest requests take ten CPU seconds in a debug build, and other tests share the cores.
        timeout(6 * DEADLINE, self.read()).await.expect("there is no reply")
    }

    /// Repeats a request until it has the expected reply.
    pub(crate) async fn ask_until(&mut self, request: &str, expected: &str) {
        let repeated = async { while self.ask(request).await != expected {} };
        timeout(DEADLINE, repeated).await.unwrap_or_else(|_| panic!("{request} never returns {expected}"));
    }

    /// Returns the next reply as text, such as `[:1, "a", nil]`. Types that only version 3 has begin with their
    /// character. At the end of the connection, the text is `closed`.
    pub(crate) async fn reply(&mut self) -> String {
        timeout(DEADLINE, self.read()).await.expect("there is no reply")
    }

    fn read(&mut self) -> BoxFuture<'_, String> {
        Box::pin(async move {
            let mut line = String::new();
            self.stream.read_line(&mut line).await.unwrap();
            let Some(kind) = line.chars().next() else { return "closed".to_owned() };
            let len = line[1..].trim_end().parse::<usize>();
            match (kind, len) {
                ('+' | '-' | ':' | ',', _) => line.trim_end().to_owned(),
                ('_', _) | ('$', Err(_)) => "nil".to_owned(),
                ('*', Err(_)) => "nil array".to_owned(),
                ('$' | '=', Ok(len)) => {
                    let mut bytes = vec![0; len + 2];
                    self.stream.read_exact(&mut bytes).await.unwrap();
                    format!("\"{}\"", bytes[..len].escape_ascii())
                }
                ('*' | '~' | '>' | '%', Ok(len)) => {
                    let (count, mut items) = (if kind == '%' { 2 * len } else { len }, Vec::new());
                    for _ in 0..count {
                        items.push(self.read().await);
                    }
                    let kind = if kind == '*' { String::new() } else { kind.to_string() };
                    format!("{kind}[{}]", items.join(", "))
                }
                _ => panic!("this is no reply: {line}"),
            }
        })
    }
}

/// A real Redis server, which listens on a socket in a directory of its own. It is killed when this is dropped.
pub(crate) struct RedisServer {
    server: Redis,
    _directory: TempDir,
}

impl RedisServer {
    pub(crate) fn start() -> RedisServer {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(coracle_test_scope::redis_server());
        // Scripts compare strings in the server's locale.
        command.env("LC_ALL", "C");
        let server = Redis::start(command, directory.path(), &directory.path().join("socket"), &[]);
        RedisServer { server: server.unwrap_or_else(|error| panic!("{error}")), _directory: directory }
    }

    pub(crate) async fn connect(&self) -> Client {
        Client::new(connect_unix(self.server.socket()).await.unwrap())
    }
}

#[cfg(unix)]
async fn connect_unix(socket: &Path) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(socket).await
}

/// Fails on Windows, where tests skip earlier because Redis does not run there.
#[cfg(not(unix))]
async fn connect_unix(_: &Path) -> io::Result<TcpStream> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Waits until a field of `INFO clients` has a value.
pub(crate) async fn wait_for_clients(client: &mut Client, field: &str, count: usize) {
    let expected = format!("\\n{field}:{count}\\r");
    let reached = async { while !client.ask("INFO clients").await.contains(&expected) {} };
    timeout(DEADLINE, reached).await.unwrap_or_else(|_| panic!("{field} never becomes {count}"));
}
