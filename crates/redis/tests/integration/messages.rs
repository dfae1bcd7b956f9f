//! Published messages, and events of keys.

use std::sync::Arc;

use coracle_level::{MemoryKv, store::Kv};

use crate::common::{Client, new_client, start};

/// Returns clients of two servers with the same store, as if these were two nodes.
async fn two_clients() -> (Client, Client) {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    (Client::connect(start(kv.clone()).await).await, Client::connect(start(kv).await).await)
}

#[tokio::test]
async fn messages_reach_the_subscribers_of_all_nodes_in_order() {
    let (mut subscriber, mut publisher) = two_clients().await;
    assert_eq!(subscriber.ask("SUBSCRIBE news").await, "[\"subscribe\", \"news\", :1]");
    assert_eq!(subscriber.ask("PSUBSCRIBE n*").await, "[\"psubscribe\", \"n*\", :2]");
    for number in 0..50 {
        // The reply counts only the subscribers of the same node.
        assert_eq!(publisher.ask(&format!("PUBLISH news {number}")).await, ":0");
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
async fn messages_of_a_transaction_arrive_in_their_order() {
    let (mut subscriber, mut publisher) = two_clients().await;
    subscriber.ask("SUBSCRIBE news").await;
    publisher.ask("MULTI").await;
    // GETSET reads the store first, so that the server collects the writes of the transaction.
    publisher.ask("GETSET a 1").await;
    for number in 0..6 {
        publisher.ask(&format!("PUBLISH news {number}")).await;
    }
    publisher.ask("EXEC").await;
    for number in 0..6 {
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
    // GETSET reads the store first, so that the server collects the writes of the transaction.
    let requests = "SUBSCRIBE a\r\nPUBLISH a x\r\nMULTI\r\nGETSET b 1\r\nPUBLISH a y\r\nEXEC\r\nUNSUBSCRIBE a\r\n";
    client.send(requests).await;
    let mut replies = Vec::new();
    while replies.last().is_none_or(|last: &String| !last.contains("unsubscribe")) {
        replies.push(client.reply().await);
    }
    let messages: Vec<&String> = replies.iter().filter(|reply| reply.contains("message")).collect();
    assert_eq!(messages, [">[\"message\", \"a\", \"x\"]", ">[\"message\", \"a\", \"y\"]"]);
}

#[tokio::test]
async fn changes_of_keys_are_events() {
    let (mut subscriber, mut client) = two_clients().await;
    client.ask("SET before 1").await;
    subscriber.ask("PSUBSCRIBE __keyevent@0__:*").await;
    for request in [
        "SET a 1",
        "HSET h f 1",
        "SADD s m",
        "RPUSH l x y",
        "LPOP l",
        "ZADD z 1 m 2 n",
        "ZREM z m",
        "DEL a h",
        "PUBLISH a x",
        "SET b 1 PX 1",
    ] {
        client.ask(request).await;
    }
    for (event, key) in [
        ("set", "a"),
        ("hset", "h"),
        ("sadd", "s"),
        ("lpush", "l"),
        ("lpop", "l"),
        ("zadd", "z"),
        ("zrem", "z"),
        ("del", "a"),
        ("del", "h"),
        ("set", "b"),
    ] {
        let message = format!("[\"pmessage\", \"__keyevent@0__:*\", \"__keyevent@0__:{event}\", \"{key}\"]");
        assert_eq!(subscriber.reply().await, message);
    }
    let expired = subscriber.reply().await;
    assert!(expired.ends_with("\"__keyevent@0__:expired\", \"b\"]"), "{expired}");
    subscriber.ask("PUNSUBSCRIBE").await;
    subscriber.ask("SUBSCRIBE __keyspace@0__:a").await;
    client.ask("SET a 2").await;
    assert_eq!(subscriber.reply().await, "[\"message\", \"__keyspace@0__:a\", \"set\"]");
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
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut subscriber, mut publisher) = (Client::connect(address).await, Client::connect(address).await);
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
