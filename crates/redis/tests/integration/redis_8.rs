//! The commands and options from Redis 8 that appear in its replication stream. The replies are Redis 8.8's.

use crate::{common::new_client, lists::expect};

/// Creates six entries. Group `g` has the first four pending, and group `h` has read five and has the second pending.
const STREAM: &str = r#"
    EVAL "for id = 1, 6 do redis.call('XADD', 's', id, 'f', 'v') end" 0 -> nil
    XGROUP CREATE s g 4 -> +OK
    XGROUP CREATE s h 5 -> +OK
    XCLAIM s g c 0 1 2 3 4 FORCE JUSTID -> ["1-0", "2-0", "3-0", "4-0"]
    XCLAIM s h c 0 2 FORCE JUSTID -> ["2-0"]
"#;

#[tokio::test]
async fn deletions_consider_the_groups() {
    let script = r#"
        XACKDEL s g ACKED IDS 3 1 2 5 -> [:1, :2, :-1]
        XACKDEL s none IDS 1 3 -> [:-1]
        XDELEX s IDS 4 2 3 5 1 ACKED -> [:2, :2, :2, :-1]
        XDELEX s IDS 1 3 -> [:1]
        XPENDING s g -> [:2, "3-0", "4-0", [["c", "2"]]]
        XDELEX s DELREF IDS 2 2 3 -> [:1, :-1]
        XPENDING s h -> [:0, nil, nil, nil array]
        XACKDEL s g KEEPREF IDS 1 4 -> [:1]
        XPENDING s g -> [:0, nil, nil, nil array]
        XLEN s -> :2
        XDELEX none IDS 2 1 2 -> [:-1, :-1]
        XDELEX s IDS 2 1 -> -ERR The `numids` parameter must match the number of arguments
    "#;
    expect(&mut new_client().await, &[STREAM, script].concat()).await;
}

#[tokio::test]
async fn trims_consider_the_groups() {
    let script = r#"
        XACK s g 2 3 -> :2
        XTRIM s MAXLEN 0 ACKED -> :1
        XRANGE s 3 3 -> []
        XADD s DELREF MINID 4 7 f v -> "7-0"
        XPENDING s g -> [:1, "4-0", "4-0", [["c", "1"]]]
        XPENDING s h -> [:0, nil, nil, nil array]
        XTRIM s MAXLEN 1 KEEPREF -> :3
        XPENDING s g -> [:1, "4-0", "4-0", [["c", "1"]]]
    "#;
    expect(&mut new_client().await, &[STREAM, script].concat()).await;
}

#[tokio::test]
async fn released_entries_can_be_claimed_at_once() {
    let script = r#"
        XNACK s g SILENT IDS 2 1 5 -> :1
        XNACK s g FAIL IDS 3 2 5 9 FORCE -> :2
        XNACK s g FATAL IDS 1 3 RETRYCOUNT 7 -> :1
        XAUTOCLAIM s g d 1000000 0 JUSTID -> ["0-0", ["1-0", "2-0", "3-0", "5-0"], []]
        EVAL "local n = {} for i, p in ipairs(redis.call('XPENDING', 's', 'g', '-', '+', 9)) do n[i] = p[4] end return n" 0 -> [:0, :1, :7, :1, :0]
    "#;
    expect(&mut new_client().await, &[STREAM, script].concat()).await;
}

#[tokio::test]
async fn bits_and_members_are_combined() {
    let script = r#"
        MSET a "\x0f\x01" b "\x33" c "\x55" -> +OK
        BITOP DIFF d a b c -> :2
        GET d -> "\x08\x01"
        BITOP DIFF1 d a b c -> :2
        GET d -> "p\x00"
        BITOP ANDOR d a b c -> :2
        GET d -> "\x07\x00"
        BITOP ONE d a b c -> :2
        GET d -> "h\x01"
        BITOP DIFF d a -> -ERR BITOP DIFF must be called with at least two source keys.
        ZADD y 5 m 6 n -> :2
        ZADD z 7 m -> :1
        ZUNION 2 y z AGGREGATE COUNT WITHSCORES -> ["n", "1", "m", "2"]
        ZINTER 2 y z AGGREGATE COUNT WEIGHTS 2 3 WITHSCORES -> ["m", "5"]
    "#;
    expect(&mut new_client().await, script).await;
}

/// This command is from Redis 8.10, so the replies follow its description.
#[tokio::test]
async fn several_elements_move_one_by_one_or_in_bulk() {
    let script = r#"
        RPUSH a 1 2 3 4 5 6 7 8 9 -> :9
        LMOVEM a b LEFT LEFT COUNT 2 OBO -> ["2", "1"]
        LMOVEM a b LEFT LEFT EXACTLY 2 BULK -> ["3", "4"]
        LMOVEM a b RIGHT RIGHT COUNT 2 BULK -> ["8", "9"]
        LMOVEM a b RIGHT LEFT EXACTLY 4 BULK -> nil array
        LMOVEM a b RIGHT LEFT COUNT 4 BULK -> ["5", "6", "7"]
        EXISTS a -> :0
        LMOVEM b b LEFT RIGHT -> ["5"]
        LRANGE b 0 -1 -> ["6", "7", "3", "4", "2", "1", "8", "9", "5"]
        LMOVEM b a LEFT LEFT COUNT 2 -> -ERR syntax error
    "#;
    expect(&mut new_client().await, script).await;
}
