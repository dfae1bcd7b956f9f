//! Published messages, and subscriber counts.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Change, Error, KeyRange, Level, MemoryKv, Result,
    store::{self, Answer, Call, ChangeStream, Kv, WatchSpec},
};
use coracle_redis::{Options, serve};
use tokio::{net::TcpListener, time};

use crate::common::{Client, DEADLINE, new_client, start};

/// Prefix of the rows with subscriber counts.
const COUNTS: &str = "!redis!un";

/// Returns clients of two servers with the same store, as if these were two nodes.
pub(crate) async fn two_clients() -> (Client, Client) {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    (Client::connect(start(kv.clone()).await).await, Client::connect(start(kv).await).await)
}

#[tokio::test]
async fn messages_reach_the_subscribers_of_all_nodes_in_order() {
    let (mut subscriber, mut publisher) = two_clients().await;
    assert_eq!(subscriber.ask("SUBSCRIBE news").await, "[\"subscribe\", \"news\", :1]");
    assert_eq!(subscriber.ask("PSUBSCRIBE n*").await, "[\"psubscribe\", \"n*\", :2]");
    for number in 0..50 {
        assert_eq!(publisher.ask(&format!("PUBLISH news {number}")).await, ":2");
    }
    publisher.ask("PUBLISH other x").await;
    publisher.ask("PUBLISH next x").await;
    for number in 0..50 {
        assert_eq!(subscriber.reply().await, format!("[\"message\", \"news\", \"{number}\"]"));
        assert_eq!(subscriber.reply().await, format!("[\"pmessage\", \"n*\", \"news\", \"{number}\"]"));
    }
    assert_eq!(subscriber.reply().await, "[\"pmessage\", \"n*\", \"next\", \"x\"]");
}

#[tokio::test]
async fn messages_of_a_large_transaction_arrive_in_their_order() {
    let (mut subscriber, mut publisher) = two_clients().await;
    subscriber.ask("SUBSCRIBE news").await;
    publisher.ask("MULTI").await;
    for number in 0..1500 {
        publisher.ask(&format!("PUBLISH news {number}")).await;
    }
    assert_eq!(publisher.ask("EXEC").await, format!("[{}]", [":1"; 1500].join(", ")));
    for number in 0..1500 {
        assert_eq!(subscriber.reply().await, format!("[\"message\", \"news\", \"{number}\"]"));
    }
}

#[tokio::test]
async fn connection_with_subscriptions_has_few_commands() {
    let mut client = new_client().await;
    client.ask("SUBSCRIBE a").await;
    let error = client.ask("GET a").await;
    assert!(error.starts_with("-ERR Can't execute 'get': only (P|S)SUBSCRIBE"), "{error}");
    assert_eq!(client.ask("PING").await, "[\"pong\", \"\"]");
    assert_eq!(client.ask("UNSUBSCRIBE").await, "[\"unsubscribe\", \"a\", :0]");
    assert_eq!(client.ask("GET a").await, "nil");

    // Version 3 marks messages, so that all commands are possible.
    client.ask("HELLO 3").await;
    assert_eq!(client.ask("SUBSCRIBE a").await, ">[\"subscribe\", \"a\", :1]");
    assert_eq!(client.ask("GET a").await, "nil");
    client.send("PUBLISH a x\r\n").await;
    let mut replies = [client.reply().await, client.reply().await];
    replies.sort();
    assert_eq!(replies, [":1", ">[\"message\", \"a\", \"x\"]"]);
}

#[tokio::test]
async fn subscription_ends_after_the_messages_before() {
    let mut client = new_client().await;
    client.ask("HELLO 3").await;
    let requests = "SUBSCRIBE a\r\nPUBLISH a x\r\nMULTI\r\nPUBLISH a y\r\nEXEC\r\nUNSUBSCRIBE a\r\n";
    client.send(requests).await;
    let mut replies = Vec::new();
    while replies.last().is_none_or(|last: &String| !last.contains("unsubscribe")) {
        replies.push(client.reply().await);
    }
    let messages: Vec<&String> = replies.iter().filter(|reply| reply.contains("message")).collect();
    assert_eq!(messages, [">[\"message\", \"a\", \"x\"]", ">[\"message\", \"a\", \"y\"]"]);
}

#[tokio::test]
async fn channel_that_looks_like_an_event_receives_published_messages() {
    let (mut subscriber, mut publisher) = two_clients().await;
    subscriber.ask("SUBSCRIBE __keys").await;
    publisher.ask("PUBLISH __keys x").await;
    assert_eq!(subscriber.reply().await, "[\"message\", \"__keys\", \"x\"]");
}

#[tokio::test]
async fn many_slow_patterns_receive_their_messages() {
    let (mut subscriber, mut publisher) = two_clients().await;
    let channel = "a".repeat(500);
    for number in 0..600 {
        subscriber.ask(&format!("PSUBSCRIBE *[{number}]")).await;
    }
    // Only the sets of 7, 77 and so on contain a 7.
    let count = (0..600).filter(|number| number.to_string().contains('7')).count();
    assert_eq!(publisher.ask(&format!("PUBLISH {channel}7 x")).await, format!(":{count}"));
    for _ in 0..count {
        assert!(subscriber.reply().await.ends_with("a7\", \"x\"]"));
    }
    assert_eq!(subscriber.ask("PING").await, "[\"pong\", \"\"]");
}

#[tokio::test]
async fn shard_channels_are_separate_from_channels_and_patterns() {
    let (mut subscriber, mut publisher) = two_clients().await;
    subscriber.ask("PSUBSCRIBE n*").await;
    assert_eq!(subscriber.ask("SSUBSCRIBE news").await, r#"["ssubscribe", "news", :1]"#);
    assert_eq!(subscriber.ask("SUBSCRIBE other").await, r#"["subscribe", "other", :2]"#);
    for (request, expected) in [
        ("SPUBLISH news 1", ":1"),
        ("SPUBLISH other 2", ":0"),
        ("PUBLISH news 3", ":1"),
        ("PUBSUB SHARDCHANNELS", r#"["news"]"#),
        ("PUBSUB SHARDCHANNELS o*", "[]"),
        ("PUBSUB SHARDNUMSUB news other", r#"["news", :1, "other", :0]"#),
        ("PUBSUB CHANNELS", r#"["other"]"#),
    ] {
        assert_eq!(publisher.ask(request).await, expected, "{request}");
    }
    assert_eq!(subscriber.reply().await, r#"["smessage", "news", "1"]"#);
    assert_eq!(subscriber.reply().await, r#"["pmessage", "n*", "news", "3"]"#);
    assert_eq!(subscriber.ask("SUNSUBSCRIBE").await, r#"["sunsubscribe", "news", :0]"#);
    assert_eq!(subscriber.ask("SUNSUBSCRIBE").await, r#"["sunsubscribe", nil, :0]"#);
    assert_eq!(subscriber.ask("UNSUBSCRIBE").await, r#"["unsubscribe", "other", :1]"#);
}

#[tokio::test]
async fn other_nodes_count_a_subscription_exactly_between_its_confirmations() {
    let (mut subscriber, mut other) = two_clients().await;
    other.ask("HELLO 3").await;
    other.ask("PSUBSCRIBE x*").await;
    for _ in 0..20 {
        subscriber.ask("SUBSCRIBE news").await;
        assert_eq!(other.ask("PUBSUB NUMSUB news").await, r#"["news", :1]"#);
        assert_eq!(other.ask("PUBLISH news x").await, ":1");
        subscriber.reply().await;
        subscriber.ask("UNSUBSCRIBE news").await;
        assert_eq!(other.ask("PUBLISH news x").await, ":0");
        assert_eq!(other.ask("PUBSUB CHANNELS").await, "[]");
        subscriber.ask("PSUBSCRIBE x*").await;
        subscriber.ask("PSUBSCRIBE y*").await;
        assert_eq!(other.ask("PUBSUB NUMPAT").await, ":2", "a pattern counts once");
        subscriber.ask("PUNSUBSCRIBE").await;
        subscriber.reply().await;
        assert_eq!(other.ask("PUBSUB NUMPAT").await, ":1");
    }
}

#[tokio::test]
async fn many_subscriptions_take_few_rows_and_end_with_their_connection() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let (mut subscriber, db) = (Client::connect(start(kv.clone()).await).await, Level::new(kv.clone()));
    subscriber.send(format!("SUBSCRIBE{}\r\n", (0..5000).map(|number| format!(" {number}")).collect::<String>())).await;
    for _ in 0..5000 {
        subscriber.reply().await;
    }
    assert!(db.count(KeyRange::prefix(COUNTS)).await.unwrap() < 100);
    let mut late = Client::connect(start(kv).await).await;
    late.ask_until("PUBSUB CHANNELS 499[89]", r#"["4998", "4999"]"#).await;
    drop(subscriber);
    late.ask_until("PUBSUB CHANNELS", "[]").await;
    assert_eq!(db.count(KeyRange::prefix(COUNTS)).await, Ok(0));
}

#[tokio::test]
async fn deleted_or_expired_counts_are_written_again() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let mut subscriber = Client::connect(start(kv.clone()).await).await;
    let (mut other, db) = (Client::connect(start(kv.clone()).await).await, Level::new(kv));
    subscriber.ask("SUBSCRIBE news").await;
    // This is what FLUSHALL does in earlier versions.
    assert_eq!(db.clear(KeyRange::all()).await, Ok(1));
    other.ask_until("PUBSUB NUMSUB news", r#"["news", :1]"#).await;

    // The node is suspended for longer than its lease.
    let mut watch = db.watch(KeyRange::prefix(COUNTS)).await.unwrap();
    time::pause();
    time::advance(DEADLINE).await;
    time::resume();
    let mut next = async || time::timeout(DEADLINE, watch.next()).await.unwrap().unwrap().unwrap().changes;
    assert!(matches!(next().await[..], [Change::Expired { .. }]));
    assert!(matches!(next().await[..], [Change::Put { .. }]));
    assert_eq!(other.ask("PUBSUB NUMSUB news").await, r#"["news", :1]"#);
}

#[tokio::test]
async fn subscribers_of_a_dead_node_stop_counting() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut subscriber = Client::connect(listener.local_addr().unwrap()).await;
    let server = tokio::spawn(serve(listener, kv.clone(), Options::default(), pending()));
    let mut other = Client::connect(start(kv.clone()).await).await;
    subscriber.ask("SUBSCRIBE news").await;
    assert_eq!(other.ask("PUBSUB NUMSUB news").await, r#"["news", :1]"#);
    // A server that is dropped has no time to remove its rows.
    let db = Level::new(kv);
    let rows: Vec<(Bytes, Bytes)> = db.prefix(COUNTS).collect_all().await.unwrap();
    let ttl = db.time_to_live(&rows[0].0).await.unwrap().expect("the row has a lease");
    assert!(ttl < Duration::from_secs(10));
    server.abort();
    time::pause();
    time::advance(DEADLINE).await;
    time::resume();
    other.ask_until("PUBSUB NUMSUB news", r#"["news", :0]"#).await;
}

/// A node's view of a store, whose quota can be exhausted.
struct Limited {
    kv: Arc<dyn Kv>,
    is_full: AtomicBool,
}

#[async_trait::async_trait]
impl store::Kv for Limited {
    async fn call(&self, call: Call) -> Result<Answer> {
        if matches!(call, Call::Update { .. }) && self.is_full.load(Ordering::Relaxed) {
            return Err(Error::QuotaExceeded { quota: 1, size: 2 });
        }
        self.kv.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.kv.watch(spec)
    }
}

#[tokio::test]
async fn subscription_works_while_its_count_cannot_be_written() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let limited = Arc::new(Limited { kv: kv.clone(), is_full: true.into() });
    let mut subscriber = Client::connect(start(limited.clone()).await).await;
    let mut other = Client::connect(start(kv).await).await;
    assert_eq!(subscriber.ask("SUBSCRIBE news").await, r#"["subscribe", "news", :1]"#);
    assert_eq!(other.ask("PUBLISH news x").await, ":0");
    assert_eq!(subscriber.reply().await, r#"["message", "news", "x"]"#);
    limited.is_full.store(false, Ordering::Relaxed);
    other.ask_until("PUBSUB NUMSUB news", r#"["news", :1]"#).await;
}

#[tokio::test]
async fn pubsub_checks_its_arguments() {
    let mut client = new_client().await;
    for (request, expected) in [
        ("PUBSUB NUMSUB", "[]"),
        ("PUBSUB NumPat a", "-ERR wrong number of arguments for 'pubsub|numpat' command"),
        (
            "PUBSUB channels a b",
            "-ERR unknown subcommand or wrong number of arguments for 'channels'. Try PUBSUB HELP.",
        ),
        ("PUBSUB shard", "-ERR unknown subcommand 'shard'. Try PUBSUB HELP."),
    ] {
        assert_eq!(client.ask(request).await, expected);
    }
    assert!(client.ask("PUBSUB HELP").await.contains("SHARDNUMSUB"));
}
