//! Small requests that would need much memory.

use crate::common::{Client, new_client};

/// Sends a transaction, and returns the reply to EXEC.
async fn exec(client: &mut Client, requests: impl IntoIterator<Item = String>) -> String {
    client.ask("MULTI").await;
    for request in requests {
        client.ask(&request).await;
    }
    client.ask("EXEC").await
}

#[tokio::test]
async fn transactions_are_limited_in_what_they_build() {
    let mut client = new_client().await;
    let fill = |key: u32| format!("SETRANGE {key} 1000000 x");
    let reply = exec(&mut client, [fill(0), format!("MGET{}", " 0".repeat(270))]).await;
    assert!(reply.starts_with("-ERR limit exceeded for "), "{reply:.80}");
    let copies = (1..1100).map(|key| format!("COPY 0 {key}"));
    let reply = exec(&mut client, [fill(0)].into_iter().chain(copies)).await;
    assert!(reply.starts_with("-ERR limit exceeded for transaction or script size"), "{reply:.80}");
    assert_eq!(client.ask("DBSIZE").await, ":0");
}

#[tokio::test]
async fn long_key_is_not_copied_for_each_member() {
    let mut client = new_client().await;
    let (key, members) = ("k".repeat(30_000), (0..3000).map(|number| format!(" {number}")).collect::<String>());
    client.ask(&format!("SADD s {members}")).await;
    for request in [format!("SADD {key} {members}"), format!("COPY s {key} REPLACE"), format!("SUNIONSTORE {key} s")] {
        let reply = client.ask(&request).await;
        assert!(reply.starts_with("-ERR key too large"), "{reply:.80}");
    }
}

#[tokio::test]
async fn patterns_and_names_have_a_size_limit() {
    let mut client = new_client().await;
    let long = "a".repeat(9000);
    client.ask("HSET h f v").await;
    for command in
        ["KEYS", "SCAN 0 MATCH", "HSCAN h 0 MATCH", "PSUBSCRIBE", "PUBSUB CHANNELS", "CONFIG GET", "CLIENT SETNAME"]
    {
        let reply = client.ask(&format!("{command} {long}")).await;
        assert!(reply.contains("too large: 9000 bytes"), "{command}: {reply:.80}");
    }
    assert!(client.ask(&format!("PUBLISH {long} x")).await.contains("too large: 9000 bytes"));
}

#[tokio::test]
async fn counts_span_several_pages() {
    let mut client = new_client().await;
    // Together, the names exceed the size of a page of the store.
    for number in 0..300 {
        for request in ["SADD s {}", "ZADD z 1 {}", "SET {} 1"] {
            client.ask(&request.replace("{}", &format!("{number:04000}"))).await;
        }
    }
    client.ask("SET !first 1").await;
    for (request, expected) in [("SCARD s", ":300"), ("ZCOUNT z 0 2", ":300"), ("DBSIZE", ":303")] {
        assert_eq!(client.ask(request).await, expected, "{request}");
    }
}
