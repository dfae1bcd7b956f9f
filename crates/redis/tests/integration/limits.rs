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
async fn script_replies_are_limited_in_bytes() {
    let mut client = new_client().await;
    let many = |name: &str| format!("{{{}}}", [name; 5].join(","));
    for item in ["a", "redis.error_reply(a)"] {
        let (inner, outer) = (many("item"), many("t"));
        let code = format!("local a='x' for i=1,20 do a=a..a end local item={item} local t={inner} return {outer}");
        let reply = client.ask(&format!("EVAL \"{code}\" 0")).await;
        assert!(reply.starts_with("-ERR script reply too large"), "{reply:.80}");
    }
}

#[tokio::test]
async fn transactions_and_scripts_are_limited_in_what_they_build() {
    let mut client = new_client().await;
    let fill = |key: u32| format!("SETRANGE {key} 1000000 x");
    let reply = exec(&mut client, [fill(0), format!("MGET{}", " 0".repeat(70))]).await;
    assert!(reply.starts_with("-ERR limit exceeded for transaction or script reply size"), "{reply:.80}");
    let reply = exec(&mut client, (0..70).map(fill)).await;
    assert!(reply.starts_with("-ERR limit exceeded for transaction or script write size"), "{reply:.80}");
    let code = "redis.call('setrange', 0, 1000000, 'x') for i = 1, 70 do redis.pcall('get', 0) end";
    let reply = client.ask(&format!("EVAL \"{code}\" 0")).await;
    assert!(reply.starts_with("-ERR limit exceeded for transaction or script reply size"), "{reply:.80}");
    let publish = "EVAL \"for i = 1, 200 do redis.call('publish', 'a', i) end\" 0";
    let reply = exec(&mut client, [publish; 3].map(str::to_owned)).await;
    assert!(reply.starts_with("-ERR limit exceeded for messages per transaction"), "{reply:.80}");
    assert_eq!(client.ask("DBSIZE").await, ":0");
}

#[tokio::test]
async fn long_key_is_not_copied_for_each_member() {
    let mut client = new_client().await;
    let (key, members) = ("k".repeat(30_000), (0..3000).map(|number| format!(" {number}")).collect::<String>());
    for command in ["SADD", "HMGET", "ZMSCORE"] {
        let reply = client.ask(&format!("{command} {key} {members}")).await;
        assert!(reply.starts_with("-ERR request too large"), "{command}: {reply:.80}");
    }
    client.ask(&format!("SADD s {members}")).await;
    for request in [format!("COPY s {key} REPLACE"), format!("SUNIONSTORE {key} s")] {
        let reply = client.ask(&request).await;
        assert!(reply.starts_with("-ERR limit exceeded for bytes read per command"), "{reply:.80}");
    }
}

#[tokio::test]
async fn patterns_and_names_have_a_size_limit() {
    let mut client = new_client().await;
    let long = "a".repeat(9000);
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
