//! `EVAL` and `SCRIPT`.

use std::sync::Arc;

use coracle_level::MemoryKv;
use coracle_test_scope::{has_redis_7_0, require};

use crate::common::{Client, RedisServer, new_client, start};

/// Sends a request whose words may contain anything.
pub(crate) async fn ask(client: &mut Client, words: &[&str]) -> String {
    let bulks: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    client.send(format!("*{}\r\n{bulks}", words.len())).await;
    client.reply().await
}

/// Returns a request for a script that writes, and then runs some code.
fn eval(code: &str) -> String {
    format!("EVAL \"redis.call('incr', 'n') redis.call('rpush', 'list', 'x') {code}\" 0")
}

#[tokio::test]
async fn scripts_have_the_results_of_redis() {
    require!(has_redis_7_0());
    let (server, mut client) = (RedisServer::start(), new_client().await);
    let (mut redis, mut differences) = (server.connect().await, Vec::new());
    for protocol in ["HELLO 2", "HELLO 3"] {
        for client in [&mut client, &mut redis] {
            client.ask(protocol).await;
        }
        for line in include_str!("scripts.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("--")) {
            let script = line.replace('¶', "\n");
            let request = ["EVAL", &script, "1", "key", "argument"];
            let (ours, theirs) = (ask(&mut client, &request).await, ask(&mut redis, &request).await);
            if ours != theirs {
                differences.push(format!("{line}\n  Coracle: {ours}\n  Redis:   {theirs}\n"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.concat());
}

#[tokio::test]
async fn script_that_hits_a_limit_or_a_missing_feature_has_no_effect() {
    let mut client = new_client().await;
    for code in ["pcall(string.rep, 'x', 2^29)", "redis.pcall('bgsave')", "pcall(redis.call, 'set', '!redis!a', 1)"] {
        assert!(client.ask(&eval(code)).await.starts_with("-ERR "), "{code}");
        assert_eq!(client.ask("EXISTS n list").await, ":0", "{code}");

        for request in ["MULTI", "SET n 5", "RPUSH list a", &eval(code), "GET n"] {
            client.ask(request).await;
        }
        let replies = client.ask("EXEC").await;
        assert!(replies.starts_with("[+OK, :1, -ERR ") && replies.ends_with(", \"5\"]"), "{code}: {replies}");
        assert_eq!([client.ask("GET n").await, client.ask("LRANGE list 0 -1").await], ["\"5\"", "[\"a\"]"], "{code}");
        client.ask("DEL n list").await;
    }
}

#[tokio::test]
async fn script_that_is_undone_publishes_nothing() {
    let mut client = new_client().await;
    client.ask("HELLO 3").await;
    client.ask("SUBSCRIBE news").await;
    assert!(client.ask(&eval("redis.call('publish', 'news', 'x') redis.call('bgsave')")).await.starts_with("-ERR "));
    assert_eq!(client.ask("UNSUBSCRIBE").await, r#">["unsubscribe", "news", :0]"#);
}

async fn check_writes_stay(mut client: Client) {
    for code in [
        "redis.call('incr', 'list')",
        "redis.call('nosuchcommand')",
        "redis.call('get')",
        "redis.call('multi')",
        "return redis.error_reply('ERR mine')",
        "return undefined",
        "return {} + 1",
        "return cjson.decode('x')",
    ] {
        assert!(client.ask(&eval(code)).await.starts_with('-'), "{code}");
        assert_eq!(client.ask("DEL n list").await, ":2", "{code}");
    }
}

#[tokio::test]
async fn script_keeps_its_writes_after_an_error_that_redis_raises() {
    check_writes_stay(new_client().await).await;
    require!(has_redis_7_0());
    let server = RedisServer::start();
    check_writes_stay(server.connect().await).await;
}

/// A script could otherwise take a missing command for a typo, and keep its writes.
#[tokio::test]
async fn every_redis_command_is_supported_or_named_as_missing() {
    require!(has_redis_7_0());
    let (server, mut client) = (RedisServer::start(), new_client().await);
    let names = server.connect().await.ask("COMMAND LIST").await;
    let names: Vec<&str> = names.split('"').skip(1).step_by(2).filter(|name| !name.contains('|')).collect();
    assert!(names.len() > 200, "{names:?}");
    for name in names {
        if client.ask(&format!("COMMAND INFO {name}")).await == "[nil]" {
            assert!(client.ask(name).await.ends_with("is not supported by Coracle"), "{name}");
        }
    }
}

#[tokio::test]
async fn script_does_not_change_the_selected_database() {
    let mut client = new_client().await;
    for request in
        ["MULTI", "EVAL \"redis.call('select', 1) redis.call('set', 'a', 1)\" 0", "GET a", "SELECT 1", "GET a"]
    {
        client.ask(request).await;
    }
    assert_eq!(client.ask("EXEC").await, r#"[nil, nil, +OK, "1"]"#);
}

/// Returns clients of two Redis ports that share a store, but not their caches.
async fn two_nodes() -> (Client, Client) {
    let kv = Arc::new(MemoryKv::new());
    (Client::connect(start(kv.clone()).await).await, Client::connect(start(kv).await).await)
}

async fn digest(client: &mut Client, script: &str) -> String {
    ask(client, &["EVAL_RO", "return redis.sha1hex(ARGV[1])", "0", script]).await
}

#[tokio::test]
async fn other_nodes_know_a_script_until_it_is_flushed() {
    let (mut first, mut second) = two_nodes().await;
    let loaded = first.ask("SCRIPT LOAD 'return 1'").await;
    first.ask("EVAL 'return 2' 0").await;
    second.ask("EVAL_RO 'return 3' 0").await;
    let digests = [loaded, digest(&mut first, "return 2").await, digest(&mut first, "return 3").await];
    for (digest, number) in digests.iter().zip(1..) {
        assert_eq!(second.ask(&format!("EVALSHA_RO {digest} 0")).await, format!(":{number}"));
    }
    assert_eq!(first.ask("SCRIPT FLUSH").await, "+OK");
    for digest in digests {
        assert!(second.ask(&format!("EVALSHA_RO {digest} 0")).await.starts_with("-NOSCRIPT "));
    }
}

#[tokio::test]
async fn eval_evicts_only_scripts_that_were_never_loaded() {
    let mut client = new_client().await;
    client.ask("EVAL 'return -1' 0").await;
    let loaded = client.ask("SCRIPT LOAD 'return -1'").await;
    for number in 0..=500 {
        client.ask(&format!("EVAL 'return {number}' 0")).await;
    }
    let (oldest, next) = (digest(&mut client, "return 0").await, digest(&mut client, "return 1").await);
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {loaded} {oldest} {next}")).await, "[:1, :0, :1]");
}

#[tokio::test]
async fn read_only_variants_reject_writes_and_scripts_that_declare_them() {
    let mut client = new_client().await;
    for command in ["'set', 'a', 1", "'publish', 'a', 1"] {
        let reply = client.ask(&format!("EVAL_RO \"return redis.pcall({command})\" 0")).await;
        assert_eq!(reply, "-ERR Write commands are not allowed from read-only scripts.");
    }
    let reply = client.ask("EVAL_RO \"#!lua\\nreturn 1\" 0").await;
    assert_eq!(reply, "-ERR Can not execute a script with write flag using *_ro command.");
}
