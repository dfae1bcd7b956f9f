//! Effects of scripts that fail.

use crate::common::{Client, RedisServer, new_client};

/// Returns a request for a script that writes, and then runs some code.
fn eval(code: &str) -> String {
    format!("EVAL \"redis.call('incr', 'n') redis.call('rpush', 'list', 'x') {code}\" 0")
}

#[tokio::test]
async fn script_that_hits_a_limit_or_a_missing_feature_has_no_effect() {
    let mut client = new_client().await;
    for code in [
        "for i = 1, 300 do redis.call('incr', 'n') end",
        "for i = 1, 1e9 do end",
        "local a = 'x' for i = 1, 30 do a = a .. a end",
        "local a = 'x' for i = 1, 20 do a = a .. a end local t = {a, a, a, a} return {t, t, t, t, t}",
        "return {{{1}}}",
        "return cjson.encode({1})",
        "local json = cjson",
        "return redis.call('ping')['ok']",
        "redis.call('xadd', 'stream', '*', 'a', 1)",
        "redis.pcall('xadd', 'stream', '*', 'a', 1)",
        "redis.pcall('flushall')",
        "redis.pcall('zrank', 'z', 'a', 'withscore')",
        "redis.pcall('select', 1)",
        "redis.pcall('set', '!redis!a', 1)",
        "local a = '*' for i = 1, 13 do a = a .. a end redis.pcall('keys', a)",
    ] {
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
    assert!(client.ask(&eval("redis.call('publish', 'news', 'x') unpack({})")).await.starts_with("-ERR "));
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
        "return #5",
    ] {
        assert!(client.ask(&eval(code)).await.starts_with('-'), "{code}");
        assert_eq!(client.ask("DEL n list").await, ":2", "{code}");
    }
}

#[tokio::test]
async fn script_keeps_its_writes_after_an_error_that_redis_raises() {
    check_writes_stay(new_client().await).await;
    let server = RedisServer::start();
    check_writes_stay(server.connect().await).await;
}

/// A script could otherwise take a missing command for a typo, and keep its writes.
#[tokio::test]
async fn every_redis_command_is_supported_or_named_as_missing() {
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
