//! Connections: versions of the protocol, limits, invalid input, and their end.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Error, MemoryKv, ReadAt, Result,
    auth::User,
    machine::wire::{Op, Txn},
    store::{self, Answer, Call, ChangeStream, Kv, KvExt, WatchSpec},
};
use coracle_redis::{Credentials, Gate, Login, Options, Rights, Status, Stream, reject, serve};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::yield_now,
    time::{self, timeout},
};

use crate::{
    common::{Client, DEADLINE, new_client, start},
    slow_store::SlowStore,
};

#[tokio::test]
async fn version_3_has_types_of_its_own() {
    let mut client = new_client().await;
    let hello = client.ask("HELLO 3 SETNAME me").await;
    assert!(hello.starts_with("%[\"server\", \"redis\", ") && hello.contains("\"proto\", :3"), "{hello}");
    client.ask("HSET h a 1").await;
    client.ask("SADD s m").await;
    assert_eq!(client.ask("HGETALL h").await, "%[\"a\", \"1\"]");
    assert_eq!(client.ask("SMEMBERS s").await, "~[\"m\"]");
    assert_eq!(client.ask("GET absent").await, "nil");
    assert_eq!(client.ask("CLIENT GETNAME").await, "\"me\"");
    client.ask("RESET").await;
    assert_eq!(client.ask("SMEMBERS s").await, "[\"m\"]");
}

#[tokio::test]
async fn large_values_and_pipelines_arrive() {
    let mut client = new_client().await;
    let value = "x".repeat(3 << 19);
    let set = |value: &str| format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len());
    client.send(set(&value)).await;
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(client.ask("GET a").await, format!("\"{value}\""));
    client.send(set(&format!("{value}x"))).await;
    assert_eq!(client.reply().await, "-ERR value too large: 1572865 bytes, maximum 1572864");

    // The values of all reads together exceed the limit of one request to the store.
    client.send("GET a\r\n".repeat(20)).await;
    for _ in 0..20 {
        assert_eq!(client.reply().await.len(), value.len() + 2);
    }
}

#[tokio::test]
async fn invalid_input_ends_the_connection_after_the_replies() {
    let mut client = new_client().await;
    client.send("SET a 1\r\n*1\r\n:5\r\n").await;
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(client.reply().await, "-ERR Protocol error: expected '$', got ':'");
    assert_eq!(client.reply().await, "closed");
}

#[tokio::test]
async fn web_pages_cannot_send_commands() {
    let address = start(Arc::new(MemoryKv::new())).await;
    for head in ["POST / HTTP/1.1\r\n", "PUT / HTTP/1.1\r\nHost: localhost\r\n"] {
        let mut page = Client::connect(address).await;
        page.send(format!("{head}Content-Length: 9\r\n\r\nSET a 1\r\n")).await;
        while page.reply().await != "closed" {}
        assert_eq!(Client::connect(address).await.ask("GET a").await, "nil");
    }
}

/// Starts a server for this number of connections.
async fn start_with_limit(connections_max: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let options = Options { connections_max, ..Options::default() };
    tokio::spawn(serve(listener, Arc::new(MemoryKv::new()), options, std::future::pending()));
    address
}

#[tokio::test]
async fn idle_client_gives_way_to_a_new_one() {
    let address = start_with_limit(2).await;
    let (mut idle, mut subscriber) = (Client::connect(address).await, Client::connect(address).await);
    assert_eq!(idle.ask("PING").await, "+PONG");
    assert_eq!(subscriber.ask("SUBSCRIBE news").await, "[\"subscribe\", \"news\", :1]");
    time::pause();
    time::advance(Duration::from_secs(6)).await;
    time::resume();
    let mut new = Client::connect(address).await;
    assert_eq!(new.ask("PUBLISH news x").await, ":1");
    assert_eq!(idle.reply().await, "closed");
    assert_eq!(subscriber.reply().await, "[\"message\", \"news\", \"x\"]");
}

#[tokio::test]
async fn clients_above_the_limit_get_an_error() {
    let address = start_with_limit(1).await;
    let mut first = Client::connect(address).await;
    // A subscriber is never idle.
    assert_eq!(first.ask("SUBSCRIBE news").await, "[\"subscribe\", \"news\", :1]");
    let mut second = Client::connect(address).await;
    assert_eq!(second.reply().await, "-ERR max number of clients reached");
    assert_eq!(second.reply().await, "closed");
    assert_eq!(first.ask("QUIT").await, "+OK");
    assert_eq!(first.reply().await, "closed");
}

#[tokio::test]
async fn clients_come_again_later_while_a_node_starts() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let rejected = async {
        let mut client = Client::connect(address).await;
        assert_eq!(client.reply().await, "-LOADING the node starts");
        assert_eq!(client.reply().await, "closed");
    };
    tokio::select! {
        () = reject(&listener, |stream| Box::new(stream), "the node starts") => {}
        () = rejected => {}
    }
}

#[tokio::test]
async fn commands_in_flight_are_completed_before_the_end() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (kv, (stop, stopped)) = (Arc::new(SlowStore::new(0)), oneshot::channel::<()>());
    let stopped = async { stopped.await.unwrap() };
    let server = tokio::spawn(serve(listener, kv.clone(), Options::default(), stopped));
    let mut client = Client::connect(address).await;
    client.send("SET a 1\r\n").await;
    let is_in_flight = async {
        while kv.writes.load(Ordering::Relaxed) < 1 {
            yield_now().await;
        }
    };
    timeout(DEADLINE, is_in_flight).await.unwrap();
    stop.send(()).unwrap();
    kv.permits.add_permits(1);
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(client.reply().await, "closed");
    timeout(DEADLINE, server).await.unwrap().unwrap();
}

#[tokio::test]
async fn info_has_the_fields_of_the_node() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let status = || Status { is_leader: false, fields: vec![("leader", "n2".to_owned())] };
    let options = Options { status: Arc::new(status), ..Options::default() };
    tokio::spawn(serve(listener, Arc::new(MemoryKv::new()), options, std::future::pending()));
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask("INFO raft").await, "\"# Raft\\r\\nleader:n2\\r\\n\"");
    assert!(client.ask("INFO").await.contains("redis_version:7"));
}

#[tokio::test]
async fn consistency_of_reads_is_a_choice_of_the_connection() {
    let mut client = new_client().await;
    client.ask("SET a 1").await;
    for choice in ["CLIENT CONSISTENCY LEASE", "CLIENT CONSISTENCY BOUNDED 500", "READONLY", "READWRITE"] {
        assert_eq!(client.ask(choice).await, "+OK");
        assert_eq!(client.ask("GET a").await, "\"1\"", "{choice}");
    }
    let error = client.ask("CLIENT CONSISTENCY MAYBE").await;
    assert_eq!(error, "-ERR expected LINEARIZABLE, LEASE, BOUNDED milliseconds or STALE");
}

/// A store that can only serve stale reads.
struct CutOff(Arc<dyn Kv>);

#[async_trait::async_trait]
impl store::Kv for CutOff {
    async fn call(&self, call: Call) -> Result<Answer> {
        match call {
            Call::GetMany { at: ReadAt::Linearizable, .. } => Err(Error::Rejected("no quorum".to_owned())),
            call => self.0.call(call).await,
        }
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.0.watch(spec)
    }
}

#[tokio::test]
async fn readonly_does_not_select_stale_reads() {
    let mut client = Client::connect(start(Arc::new(CutOff(Arc::new(MemoryKv::new())))).await).await;
    assert_eq!(client.ask("READONLY").await, "+OK");
    assert!(client.ask("GET a").await.contains("no quorum"));
    assert_eq!(client.ask("CLIENT CONSISTENCY STALE").await, "+OK");
    assert_eq!(client.ask("GET a").await, "nil");
}

/// Gate that uses another stream in place of the only connection. Its client may do everything.
struct Replaced(Mutex<Option<DuplexStream>>, Arc<SlowStore>);

/// Rights for the whole store.
struct Everything(Arc<SlowStore>);

impl Gate for Replaced {
    fn accept(&self, _: TcpStream) -> (Box<dyn Stream>, Box<dyn Login>) {
        let stream = self.0.lock().unwrap().take().unwrap();
        (Box::new(stream), Box::new(Everything(self.1.clone())))
    }
}

#[async_trait]
impl Login for Everything {
    async fn log_in(&self, _: Option<&Credentials>) -> Result<Arc<dyn Rights>> {
        Ok(Arc::new(Everything(self.0.clone())))
    }
}

impl Rights for Everything {
    fn kv(&self) -> Arc<dyn Kv> {
        self.0.clone()
    }

    fn user(&self) -> Result<Arc<User>> {
        Ok(Arc::new(User::anyone()))
    }
}

#[tokio::test]
async fn waiting_command_starts_if_the_others_end_while_a_reply_is_written() {
    // The permits are for the value, for the transaction that shows whether the store has such, and for the read.
    let (kv, value) = (Arc::new(SlowStore::new(3)), "x".repeat(1000));
    let put = Op::Put { key: Bytes::from("a"), value: value.clone().into() };
    kv.commit(Txn { ops: vec![put] }, None).await.unwrap();
    let (mut client, server) = duplex(64);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let options =
        Options { gate: Some(Arc::new(Replaced(Mutex::new(Some(server)), kv.clone()))), ..Options::default() };
    tokio::spawn(serve(listener, kv.clone(), options, std::future::pending()));
    let _connection = TcpStream::connect(address).await.unwrap();

    client.write_all(b"GET a\r\nSET b 1\r\nPING\r\nMULTI\r\n").await.unwrap();
    let expected = format!("$1000\r\n{value}\r\n+OK\r\n+PONG\r\n+OK\r\n");
    let mut replies = vec![0; expected.len()];
    let read = async {
        // The server cannot write the rest of this reply until the client continues.
        client.read_exact(&mut replies[..1]).await.unwrap();
        kv.permits.add_permits(1);
        while kv.get_many(ReadAt::Linearizable, vec![Bytes::from("b")]).await.unwrap().value[0].is_none() {
            yield_now().await;
        }
        client.read_exact(&mut replies[1..]).await.unwrap();
    };
    timeout(DEADLINE, read).await.unwrap();
    assert_eq!(String::from_utf8(replies).unwrap(), expected);
}
