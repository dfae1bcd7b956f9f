//! Tests of sorted sets. Most compare the replies with those of a real Redis server.

use std::{collections::BTreeSet, sync::Arc};

use coracle_level::MemoryKv;
use coracle_test_scope::{has_redis_7_0, require};

use crate::common::{Client, RedisServer, new_client, start, wait_for_clients};

/// Checks that requests, separated by semicolons or lines, have Redis's replies and keyspace events in both protocols.
pub(crate) async fn compare(requests: &str) {
    require!(has_redis_7_0());
    for protocol in [2, 3] {
        let (redis, address) = (RedisServer::start(), start(Arc::new(MemoryKv::new())).await);
        let mut clients = [Client::connect(address).await, redis.connect().await];
        let mut listeners = [Client::connect(address).await, redis.connect().await];
        for (client, listener) in clients.iter_mut().zip(&mut listeners) {
            client.ask(&format!("HELLO {protocol}")).await;
            assert_eq!(client.ask("CONFIG SET notify-keyspace-events Kgzt").await, "+OK");
            listener.ask("PSUBSCRIBE *").await;
        }
        for request in requests.split([';', '\n']).map(str::trim).filter(|request| !request.is_empty()) {
            assert_eq!(clients[0].ask(request).await, clients[1].ask(request).await, "{request:.200}");
        }
        for client in &mut clients {
            client.ask("PUBLISH end end").await;
        }
        loop {
            let event = listeners[0].reply().await;
            assert_eq!(event, listeners[1].reply().await);
            if event.ends_with("\"end\"]") {
                break;
            }
        }
    }
}

/// Returns two clients of a new, empty store.
pub(crate) async fn two_clients() -> (Client, Client) {
    let address = start(Arc::new(MemoryKv::new())).await;
    (Client::connect(address).await, Client::connect(address).await)
}

fn zadd(key: &str, len: u32, score: impl Fn(u32) -> u32) -> String {
    format!("ZADD {key}{}", (0..len).map(|number| format!(" {} m{number:05}", score(number))).collect::<String>())
}

#[tokio::test]
async fn members_are_added_and_removed_as_in_redis() {
    compare(
        r#"ZADD z XX 1 a; EXISTS z; ZADD z 1 a 2 b 3 a; ZADD z CH 3 a 4 b 5 c; ZADD z NX 9 a 6 d; ZADD z GT CH 1 a 7 b
        ZADD z LT INCR 1 a; ZADD z XX INCR 1 x; ZADD z INCR 0 a; ZINCRBY z 1.5 a; ZINCRBY z inf i; ZINCRBY z -inf i
        ZADD z NX XX 1 a; ZADD z GT LT 1 a; ZADD z INCR 1 a 2 b; ZADD z 1 a 2; ZADD z 1 y nan b; ZADD z NX CH
        ZINCRBY z nx a; ZINCRBY zero -0 a; ZRANGE z 0 -1 WITHSCORES; ZMSCORE z a y i; ZMSCORE none a; ZSCORE z a
        ZRANK z a; ZREVRANK z a; ZRANK z y; ZCARD z; ZCOUNT z "" 5; ZCOUNT z ( inf; ZREM z a y a; ZREM z y
        ZREM z b c d i; EXISTS z; SADD s a; ZADD s 1 a; ZADD s x a; ZCARD s; ZRANDMEMBER s; ZRANDMEMBER none
        ZRANDMEMBER none 2; ZRANDMEMBER zero -2; ZRANDMEMBER zero 0; ZRANDMEMBER zero 1 x; ZRANDMEMBER zero x
        ZRANDMEMBER zero -9223372036854775808; ZRANDMEMBER zero 9223372036854775807 WITHSCORES"#,
    )
    .await;
}

#[tokio::test]
async fn ranges_are_those_of_redis() {
    let queries = "ZRANGE z 200 203 WITHSCORES; ZREVRANGE z 400 402; ZRANGE z -3 -1 REV; ZRANGE z -9999 1
        ZRANGE z 3 -9999; ZRANGE z 598 9223372036854775807; ZRANGE z -9223372036854775808 0; ZCOUNT z (3 70
        ZCOUNT z 70 3; ZCOUNT z -inf +inf; ZRANK z m00300; ZREVRANK z m00300; ZRANGEBYSCORE z (2 90 LIMIT 300 3
        ZREVRANGEBYSCORE z 90 (2 WITHSCORES LIMIT 300 3; ZRANGE z 0 9 BYSCORE LIMIT 300 3
        ZRANGE z 0 9 BYSCORE LIMIT -1 3; ZRANGE z 0 9 BYSCORE LIMIT 0 0; ZRANGE z 0 1 LIMIT 1 -1
        ZLEXCOUNT l (m00010 [m00500; ZLEXCOUNT l - +; ZLEXCOUNT l + -; ZRANGEBYLEX l [m001 + LIMIT 200 2
        ZREVRANGEBYLEX l (m005 - LIMIT 200 2; ZRANGE l + [m00597 BYLEX REV";
    let writes = "ZRANGE z 0 1 LIMIT 1 1; ZRANGE z 0 1 REV REV; ZRANGE z 0 1 BYLEX; ZRANGE z - + BYLEX WITHSCORES
        ZREVRANGE z 0 1 BYSCORE; ZRANGE z a 1; ZCOUNT z a 1; ZRANGESTORE d z 0 1 WITHSCORES; ZRANGESTORE d z 100 400
        ZRANK d m00001; ZRANGESTORE d d 50 0 BYSCORE REV LIMIT 1 2; ZRANGE d 0 -1; ZRANGESTORE d l [m00598 + BYLEX
        ZRANGESTORE d none 0 1; EXISTS d; ZREMRANGEBYRANK z 10 99; ZREMRANGEBYSCORE z (30 40; ZREMRANGEBYSCORE z 2 1
        ZREMRANGEBYLEX l [m00050 (m00320";
    let clear = "ZREMRANGEBYRANK z 0 -1; ZREMRANGEBYLEX l - +; EXISTS z l; ZADD z 1 a; ZRANGE z 0 -1";
    let fill = [zadd("z", 600, |number| number * 37 % 101), zadd("l", 600, |_| 0)].join(";");
    compare(&[&fill, queries, writes, queries, clear].join(";")).await;
}

#[tokio::test]
async fn pops_are_those_of_redis() {
    compare(
        "ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i; ZPOPMIN z; ZPOPMAX z 2; ZPOPMIN z 0; ZPOPMIN z -1; ZPOPMIN z 1 2
        ZPOPMAX none; ZPOPMAX none 1; ZMPOP 2 none z MIN; ZMPOP 1 none MAX; ZMPOP 0 z MIN; ZMPOP 2 z MIN
        ZMPOP 1 z UP; ZMPOP 1 z MIN COUNT 0; ZMPOP 1 z MIN COUNT 1 COUNT 1; BZPOPMIN none z 0; BZPOPMAX z 0
        BZPOPMIN z -1; BZPOPMIN none 0.001; BZMPOP x 0 z MIN; BZMPOP x 1 z MIN; SADD s a; ZMPOP 2 s z MIN
        BZPOPMIN s z 0; BZMPOP 0 2 z s MAX COUNT 9; EXISTS z; MULTI; BZPOPMIN z 0; BZMPOP 0 1 z MIN; EXEC",
    )
    .await;
}

#[tokio::test]
async fn combinations_are_those_of_redis() {
    compare(
        "ZADD a 1 x 2 y inf z; ZADD b 10 y -inf z 3 w 4 v; SADD s x y q; ZUNION 4 a b s none WITHSCORES
        ZUNION 2 a b WEIGHTS 0 2 AGGREGATE MAX WITHSCORES; ZINTER 2 a b WITHSCORES; ZINTER 2 a none
        ZINTER 3 b s a WEIGHTS 1 2 3 AGGREGATE MIN WITHSCORES; ZDIFF 3 b a none WITHSCORES; ZDIFF 2 s a; ZDIFF 2 a a
        ZINTERCARD 2 a b; ZINTERCARD 2 a b LIMIT 1; ZINTERCARD 2 a b LIMIT -1; ZINTERCARD 1 a WITHSCORES
        ZUNION 0 a; ZUNION 3 a b; ZUNION 2 a b WEIGHTS 1; ZUNION 1 a WEIGHTS x; ZUNION 1 a AGGREGATE x
        ZDIFF 1 a WEIGHTS 1; ZUNIONSTORE d 1 a WITHSCORES; RPUSH l x; ZUNION 2 a l x; ZUNIONSTORE l 2 a s
        ZINTERSTORE l 2 l a; ZRANGE l 0 -1 WITHSCORES; ZDIFFSTORE l 2 l b; ZDIFFSTORE l 2 l a; EXISTS l",
    )
    .await;
}

#[tokio::test]
async fn rank_can_include_the_score() {
    let mut client = new_client().await;
    client.ask("ZADD z 1 a 2.5 b").await;
    assert_eq!(client.ask("ZRANK z b WITHSCORE").await, r#"[:1, "2.5"]"#);
    assert_eq!(client.ask("ZREVRANK z x WITHSCORE").await, "nil array");
    assert_eq!(client.ask("ZRANK z a WITHSCORES").await, "-ERR syntax error");
}

#[tokio::test]
async fn random_members_repeat_only_for_a_negative_count() {
    let mut client = new_client().await;
    client.ask(&zadd("z", 1000, |number| number)).await;
    for (count, len, distinct) in
        [(3, 3, 3..=3), (900, 900, 900..=900), (1001, 1000, 1000..=1000), (-2000, 2000, 2..=1000)]
    {
        let reply = client.ask(&format!("ZRANDMEMBER z {count}")).await;
        let names: Vec<&str> = reply.trim_matches(['[', ']']).split(", ").collect();
        assert_eq!(names.len(), len);
        assert!(distinct.contains(&BTreeSet::from_iter(names).len()));
    }
    assert!(client.ask("ZRANDMEMBER z -9223372036854775807").await.contains("bytes read per command"));
}

#[tokio::test]
async fn blocked_pop_receives_a_new_member() {
    let (mut worker, mut producer) = two_clients().await;
    for (request, reply) in [("BZPOPMIN y z 0", r#"["z", "a", "1"]"#), ("BZMPOP 0 1 z MAX", r#"["z", [["a", "1"]]]"#)] {
        worker.send(format!("{request}\r\n")).await;
        wait_for_clients(&mut producer, "blocked_clients", 1).await;
        assert_eq!(producer.ask("ZADD z 1 a").await, ":1");
        assert_eq!(worker.reply().await, reply);
        assert_eq!(producer.ask("ZCARD z").await, ":0");
    }
}

#[tokio::test]
async fn members_can_be_longer_than_keys() {
    let mut client = new_client().await;
    for len in [5000, 100_000] {
        let name = "x".repeat(len);
        assert_eq!(client.ask_long(&format!("ZADD z 1 {name}a 2 {name}b"), []).await, ":2");
        assert_eq!(client.ask_long(&format!("ZINCRBY z 2 {name}a"), []).await, "\"3\"");
        assert_eq!(client.ask("ZINTERSTORE y 2 z z").await, ":2");
        assert_eq!(client.ask_long(&format!("ZRANK y {name}a"), []).await, ":1");
        assert!(client.ask("ZPOPMAX z 2").await == format!(r#"["{name}a", "3", "{name}b", "2"]"#));
    }
}

#[tokio::test]
async fn commands_take_a_hundred_thousand_arguments() {
    let mut client = new_client().await;
    assert_eq!(client.ask_long(&zadd("z", 50_000, |number| 50_000 - number), []).await, ":50000");
    assert_eq!(client.ask("ZRANK z m20000").await, ":29999");
    assert_eq!(client.ask("ZREMRANGEBYSCORE z 1000 (11000").await, ":10000");
    assert_eq!(client.ask("ZRANGE z 19999 19999").await, r#"["m20000"]"#);
}
