//! Commands on a store that has reached its quota.

use coracle::testing::TestCluster;
use coracle_test_scope::{has_redis_7_0, require};

use crate::common::{Client, RedisServer, new_client, start};

const SETUP: &[&str] = &[
    "SET lock me",
    "SET text v",
    "SADD set a b",
    "XADD jobs 1-1 f v",
    "XADD jobs 2-1 f v",
    "XGROUP CREATE jobs workers 0",
    r##"FUNCTION LOAD "#!lua name=lib\nlocal function set(keys) return redis.call('SET', keys[1], 'v') end redis.register_function('plain', set) redis.register_function{function_name='oom', callback=set, flags={'allow-oom'}}""##,
];
const RELEASE: &str = r#""if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end""#;

/// Starts a node in a cluster format, and fills its store exactly to the quota.
async fn full_store(format: u32) -> (TestCluster, Client) {
    let cluster =
        TestCluster::start_with(1, move |_, builder| builder.options(|it| it.replica.format_max = format)).await;
    let node = cluster.node(0);
    let mut client = Client::connect(start(node.kv()).await).await;
    set_up(&mut client).await;
    node.set_quota(node.data_size().map(|size| size.bytes)).await.unwrap();
    (cluster, client)
}

async fn set_up(client: &mut Client) {
    for request in SETUP {
        let reply = client.ask(request).await;
        assert!(!reply.starts_with('-'), "{request}: {reply}");
    }
}

async fn is_refused(client: &mut Client, request: &str) -> bool {
    let reply = client.ask(request).await;
    assert!(!reply.starts_with('-') || reply.starts_with("-OOM"), "{request}: {reply}");
    reply.starts_with("-OOM")
}

#[tokio::test]
async fn c30_quota_refuses_what_redis_refuses_above_maxmemory() {
    require!(has_redis_7_0());
    let (server, (_cluster, mut client)) = (RedisServer::start(), full_store(15).await);
    let mut redis = server.connect().await;
    set_up(&mut redis).await;
    assert_eq!(redis.ask("CONFIG SET maxmemory 1").await, "+OK");
    let release = format!("EVAL {RELEASE} 1 lock me");
    for (request, expected) in [
        ("CONFIG SET notify-keyspace-events Ex", false),
        ("XREADGROUP GROUP workers one COUNT 1 STREAMS jobs >", false),
        ("XREADGROUP GROUP workers two BLOCK 10 STREAMS jobs >", false),
        ("XAUTOCLAIM jobs workers three 0 0", false),
        ("XCLAIM jobs workers four 0 1-1", false),
        ("SMOVE set another a", false),
        ("RENAME text a-much-longer-name", false),
        ("PUBLISH news message", false),
        (r#"SCRIPT LOAD "return 1""#, false),
        ("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", false),
        (r#"EVAL "return redis.call('GET', 'lock')" 0"#, false),
        (&release, false),
        (r#"EVAL "redis.call('DEL', 'none') return redis.call('SET', 'a', 'v')" 0"#, false),
        (r##"EVAL "#!lua flags=allow-oom\nreturn redis.call('SET', 'b', 'v')" 0"##, false),
        (r##"EVAL "#!lua flags=no-writes\nreturn 1" 0"##, false),
        ("FCALL oom 1 c", false),
        ("FCALL plain 1 d", true),
        (r#"EVAL "redis.call('SET', 'd', 'v') return redis.call('DEL', 'none')" 0"#, true),
        (r#"EVAL "redis.call('PUBLISH', 'news', 'm') return redis.call('SET', 'd', 'v')" 0"#, true),
        (r##"EVAL "#!lua\nredis.call('DEL', 'none') return redis.call('SET', 'd', 'v')" 0"##, true),
        (r##"FUNCTION LOAD "#!lua name=other\nredis.register_function('f', function() end)""##, true),
        ("XGROUP CREATE jobs others 0", true),
        ("XGROUP CREATECONSUMER jobs workers five", true),
        ("XADD jobs * f v", true),
        ("SET d v", true),
        ("CONFIG SET notify-keyspace-events EA", false),
        ("FLUSHALL", false),
    ] {
        assert_eq!(is_refused(&mut redis, request).await, expected, "Redis: {request}");
        assert_eq!(is_refused(&mut client, request).await, expected, "{request}");
    }
}

#[tokio::test]
async fn c30_strictest_command_decides_for_a_transaction() {
    let (_cluster, mut client) = full_store(15).await;
    let allowed = r##"EVAL "#!lua flags=allow-oom\nreturn redis.call('SET', 'a', 'v')" 0"##;
    for (second, expected) in [("SET b v", true), ("XREADGROUP GROUP workers one STREAMS jobs >", false)] {
        for request in ["MULTI", allowed, second] {
            assert!(!is_refused(&mut client, request).await);
        }
        assert_eq!(is_refused(&mut client, "EXEC").await, expected, "{second}");
    }
}

#[tokio::test]
async fn c30_greedy_script_stops_neither_consumers_nor_new_scripts() {
    let (cluster, mut client) = full_store(15).await;
    let mut key = 0;
    for bytes in (0..20).rev().map(|power| 1 << power) {
        let script = r##""#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], string.rep('x', ARGV[1]))""##;
        while !is_refused(&mut client, &format!("EVAL {script} 1 {key} {bytes}")).await {
            key += 1;
            assert!(key < 100, "the margin has no bound");
        }
    }
    let size = cluster.node(0).data_size().unwrap();
    assert!(((2 << 20) - 10..=2 << 20).contains(&(size.bytes - size.quota.unwrap())), "{size:?}");
    assert!(is_refused(&mut client, "PUBLISH news message").await);
    assert!(client.ask("XREADGROUP GROUP workers one STREAMS jobs >").await.contains("2-1"));
    release_lock(&mut client).await;
}

/// Releases the lock as redis-py does.
async fn release_lock(client: &mut Client) {
    let digest = client.ask(&format!("SCRIPT LOAD {RELEASE}")).await;
    assert_eq!(client.ask(&format!("EVALSHA {digest} 1 lock me")).await, ":1");
}

#[tokio::test]
async fn commands_have_the_denyoom_flag_of_redis() {
    require!(has_redis_7_0());
    let (server, mut client) = (RedisServer::start(), new_client().await);
    let mut redis = server.connect().await;
    let names = client.ask("COMMAND LIST FILTERBY ACLCAT write").await;
    // Subcommands have flags of their own, and Redis's versions disagree about field expiry.
    let names = names.split('"').skip(1).step_by(2).filter(|name| *name != "xgroup" && !name.contains("expire"));
    let mut denied = 0;
    for name in names {
        let request = format!("COMMAND INFO {name}");
        let (expected, own) = (redis.ask(&request).await, client.ask(&request).await);
        assert!(expected == "[nil]" || expected.contains("+denyoom") == own.contains("+denyoom"), "{own}");
        denied += usize::from(expected.contains("+denyoom"));
    }
    assert!(denied > 40, "{denied}");
}
