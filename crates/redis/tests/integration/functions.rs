//! `FUNCTION` and `FCALL`.

use std::sync::Arc;

use coracle_level::MemoryKv;
use coracle_test_scope::{has_redis_7_0, require};

use crate::{
    common::{Client, RedisServer, new_client, start},
    scripts::ask,
};

fn library(name: &str, function: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{function}', function(keys, args) {body} end)")
}

#[tokio::test]
async fn functions_have_the_replies_of_redis() {
    require!(has_redis_7_0());
    let (server, mut client) = (RedisServer::start(), new_client().await);
    let mut redis = server.connect().await;
    let setter = library("one", "Set", "return redis.call('set', keys[1], args[1])");
    let reader = "#!LUA name=one\nredis.register_function{function_name = 'get', description = 'Reads.', \
        flags = {'no-writes', 'allow-stale'}, callback = function(keys) return redis.call('get', keys[1]) end}";
    let (clash, failing) = (library("two", "get", ""), library("two", "fail", "\nreturn KEYS"));
    let requests: &[&[&str]] = &[
        &["FUNCTION", "LOAD", &setter],
        &["FUNCTION", "LOAD", &setter],
        &["FCALL", "set", "1", "a", "1"],
        &["FCALL_RO", "set", "1", "a", "1"],
        &["FCALL", "set", "x"],
        &["FCALL", "set", "2", "a"],
        &["FUNCTION", "LOAD", "REPLACE", reader],
        &["FCALL", "set", "0"],
        &["FCALL_RO", "get", "1", "a"],
        &["FUNCTION", "LOAD", &clash],
        &["FUNCTION", "LOAD", &failing],
        &["FCALL", "fail", "0"],
        &["FUNCTION", "LIST", "LIBRARYNAME", "O*", "WITHCODE"],
        &["FUNCTION", "STATS"],
        &["FUNCTION", "LOAD", "return"],
        &["FUNCTION", "LOAD", "#!lua name=a-b\n"],
        &["FUNCTION", "LOAD", "#!lua name=x\n"],
        &["FUNCTION", "LOAD", "#!lua name=x\nredis.call('ping')"],
        &["FUNCTION", "LOAD", "#!lua name=x\nredis.register_function('f')"],
        &["FUNCTION", "DELETE", "one"],
        &["FUNCTION", "DELETE", "one"],
        &["FUNCTION", "KILL"],
        &["FUNCTION", "FLUSH"],
        &["FUNCTION", "LIST"],
        &["FUNCTION", "STATS"],
    ];
    for request in requests {
        assert_eq!(ask(&mut client, request).await, ask(&mut redis, request).await, "{request:?}");
    }
}

#[tokio::test]
async fn dumps_move_libraries_to_and_from_redis() {
    require!(has_redis_7_0());
    let (server, mut client) = (RedisServer::start(), new_client().await);
    let mut redis = server.connect().await;
    // Redis compresses the repetition.
    ask(&mut redis, &["FUNCTION", "LOAD", &library("one", "f", &format!("return #'{}'", "ab".repeat(200)))]).await;
    let dump = redis.ask("FUNCTION DUMP").await;
    assert_eq!(client.ask(&format!("FUNCTION RESTORE {dump}")).await, "+OK");
    assert_eq!(client.ask(&format!("FUNCTION RESTORE {dump}")).await, "-ERR Library one already exists");
    assert_eq!(client.ask(&format!("FUNCTION RESTORE {dump} REPLACE")).await, "+OK");
    assert_eq!(client.ask("FCALL f 0").await, ":400");

    ask(&mut client, &["FUNCTION", "LOAD", &library("two", "g", "return 2")]).await;
    let dump = client.ask("FUNCTION DUMP").await;
    assert_eq!(redis.ask(&format!("FUNCTION RESTORE {dump} FLUSH")).await, "+OK");
    assert_eq!([redis.ask("FCALL f 0").await, redis.ask("FCALL g 0").await], [":400", ":2"]);
}

#[tokio::test]
async fn other_nodes_call_the_newest_version_of_a_function() {
    let kv = Arc::new(MemoryKv::new());
    let mut first = Client::connect(start(kv.clone()).await).await;
    let mut second = Client::connect(start(kv).await).await;
    for version in 1..=2 {
        ask(&mut first, &["FUNCTION", "LOAD", "REPLACE", &library("l", "f", &format!("return {version}"))]).await;
        assert_eq!(second.ask("FCALL f 0").await, format!(":{version}"));
    }
    first.ask("FUNCTION DELETE l").await;
    assert_eq!(second.ask("FCALL f 0").await, "-ERR Function not found");
}
