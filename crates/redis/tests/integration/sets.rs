//! Set commands.

use std::collections::BTreeSet;

use crate::{common::new_client, lists::expect};

fn members(reply: &str) -> Vec<String> {
    reply.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

#[tokio::test]
async fn combinations_check_every_key_and_replace_their_target() {
    let script = r#"
        SADD a 10 9 x -> :3
        SADD b 9 10 11 -> :3
        SET text x -> +OK
        SINTER a b -> ["9", "10"]
        SUNION a absent b -> ["9", "10", "x", "11"]
        SDIFF a absent b -> ["x"]
        SINTER absent text -> -WRONGTYPE Operation against a key holding the wrong kind of value
        SINTERCARD 2 a b -> :2
        SINTERCARD 2 a b LIMIT 1 -> :1
        SINTERCARD a b -> -ERR numkeys should be greater than 0
        SUNIONSTORE text a b -> :4
        SDIFFSTORE a a b -> :1
        SMEMBERS a -> ["x"]
        SINTERSTORE text a b -> :0
        GET text -> nil
    "#;
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn move_of_a_member_that_the_target_has_keeps_its_watch() {
    let script = "
        SADD source a b -> :2
        SADD target a -> :1
        WATCH target -> +OK
        SMOVE source target a -> :1
        SADD target a -> :0
        MULTI -> +OK
        SCARD source -> +QUEUED
        EXEC -> [:1]
    ";
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn long_members_differ_in_their_last_byte() {
    let (mut client, long) = (new_client().await, |end| format!("{}{end}", "m".repeat(100_000)));
    assert_eq!(client.ask_long("SADD s", [long(1), long(2), long(1)]).await, ":2");
    assert_eq!(client.ask_long("SREM s", [long(1), long(3)]).await, ":1");
    assert_eq!(client.ask("SUNIONSTORE copy s").await, ":1");
    assert!(members(&client.ask("SPOP copy").await) == [long(2)]);
}

#[tokio::test]
async fn repetitions_cover_a_small_set_evenly_and_have_a_limit() {
    let mut client = new_client().await;
    client.ask("SADD s a b c d").await;
    let drawn = members(&client.ask("SRANDMEMBER s -4000").await);
    for member in ["a", "b", "c", "d"] {
        // The standard deviation is 27.
        assert!((750..1250).contains(&drawn.iter().filter(|it| *it == member).count()));
    }
    assert_eq!(members(&client.ask("SRANDMEMBER s 9").await).len(), 4);
    assert!(client.ask("SRANDMEMBER s -9223372036854775807").await.starts_with("-ERR"));
}

#[tokio::test]
async fn pops_from_a_large_set_are_distinct_and_spread_out() {
    let (mut client, mut popped) = (new_client().await, Vec::new());
    client.ask_long("SADD s user:", (0..5000).map(|number| format!("user:{number:04}"))).await;
    for request in ["SPOP s"; 100].into_iter().chain(["SPOP s 200"]) {
        popped.extend(members(&client.ask(request).await));
    }
    let thousands: BTreeSet<&str> = popped.iter().filter_map(|member| member.get(5..6)).collect();
    assert_eq!(thousands.len(), 5, "{popped:?}");
    for (request, left) in [("SPOP s 2000", ":2701"), ("SPOP s 9000", ":0")] {
        popped.extend(members(&client.ask(request).await));
        assert_eq!(client.ask("SCARD s").await, left);
    }
    assert_eq!((popped.len(), BTreeSet::from_iter(&popped).len()), (5001, 5001));
}
