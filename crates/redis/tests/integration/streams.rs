//! Tests of streams and consumer groups. Most compare the replies with those of a real Redis server.

use std::{iter, net::SocketAddr, sync::Arc};

use coracle_level::{Level, MemoryKv, store::Kv};

use crate::{
    common::{Client, new_client, start, wait_for_clients},
    sorted_sets::{compare, two_clients},
};

/// Returns requests that add entries with the IDs from 1 on.
fn fill(key: &str, options: &str, len: u32) -> String {
    (1..=len).map(|id| format!("XADD {key} {options} {id} f {id};")).collect()
}

/// Sends a request and waits until it blocks.
async fn block(client: &mut Client, other: &mut Client, request: &str) {
    client.send(format!("{request}\r\n")).await;
    wait_for_clients(other, "blocked_clients", 1).await;
}

#[tokio::test]
async fn entries_are_added_and_read_as_in_redis() {
    compare(
        r#"XADD s NOMKSTREAM * f v; XADD s 0-0 f v; XADD s 0-* f v; XADD s 5 f v "" ""; XADD s 5-* f v; XADD s 5-1 f v
        XADD s 4-* f v; XADD s 7-18446744073709551615 f v; XADD s 1-2-* f v; XADD s - f v
        XADD s 9 f v g; XADD s MAXLEN 1 9; XADD s 99999999999999 f v; XADD s * f v; XLEN s; XLEN none; XRANGE s - +
        XREVRANGE s 7 (0-1 COUNT 2; XRANGE s 5 5; XRANGE s (5 (7; XRANGE s + -; XRANGE s - + COUNT 0; XRANGE s (- +
        XRANGE s - (0-0; XRANGE s - + COUNT; XRANGE none - +; XREAD COUNT 1 STREAMS s none s 0 0 5; XREAD STREAMS s $
        XREAD BLOCK 1 STREAMS none 0; XREAD STREAMS s s 0; XREAD STREAMS s >; XREAD NOACK STREAMS s 0
        XREAD BLOCK -1 STREAMS s 0; XREAD BLOCK 0.5 STREAMS s 0; XREAD GROUP g c STREAMS s 0; XREAD COUNT 1 COUNT 2
        XDEL s 5 x; XDEL s 5 5 6; XSETID s 6; XSETID none 1; XSETID s 99999999999999-5 ENTRIESADDED 1
        XSETID s 1 MAXDELETEDID 2; XSETID s 18446744073709551615-18446744073709551615 ENTRIESADDED 9; XADD s * f v
        XTRIM s MAXLEN 0; EXISTS s; XSETID s 1; XADD s 2 f v; SADD t a; XADD t * f v; XREAD STREAMS s t 0 0
        MULTI; XREAD BLOCK 0 STREAMS s $; EXEC"#,
    )
    .await;
}

#[tokio::test]
async fn trimming_removes_the_entries_that_redis_does() {
    let trims = "XLEN a; XLEN b; XTRIM a MAXLEN ~ 0 LIMIT 99; XTRIM a MAXLEN ~ 0 LIMIT 100; XTRIM a MAXLEN ~ 0
        XTRIM b MINID ~ 100; XTRIM b MINID ~ 101; XTRIM b MINID ~ 250 LIMIT 0; XTRIM b MINID = 210; XTRIM b MAXLEN 5
        XTRIM b MINID ~ 999; XTRIM b MAXLEN -1; XTRIM b MAXLEN 1 LIMIT 1; XTRIM b LIMIT 1; XTRIM b LIMIT 0
        XTRIM b MAXLEN 1 MINID 1; XTRIM b MAXLEN ~; XTRIM b MAXLEN = ~ 1; XTRIM b MINID x; XTRIM b MAXLEN 1 x
        XTRIM none MAXLEN 1; XADD b MAXLEN 0 999 f v; XADD b MINID 2000 1000 f v; XLEN b";
    compare(&[&fill("a", "MAXLEN ~ 120", 250), &fill("b", "MINID ~ 50", 250), trims].concat()).await;
}

#[tokio::test]
async fn groups_are_managed_as_in_redis() {
    compare(
        "XGROUP CREATE s g $; XGROUP CREATE s g x MKSTREAM; EXISTS s; XGROUP CREATE s g $ MKSTREAM; XGROUP CREATE s g 0
        XGROUP CREATE s h 0 ENTRIESREAD -2; XGROUP CREATE s h 0 x; XGROUP CREATE s h; XGROUP NOPE; XGROUP HELP x
        XGROUP CREATE s h 5 ENTRIESREAD 3; XGROUP SETID s x 0; XGROUP SETID s g +; XGROUP SETID s g 0 MKSTREAM
        XGROUP CREATECONSUMER s g c; XGROUP CREATECONSUMER s g c; XGROUP DELCONSUMER s g d; XINFO GROUPS s
        XGROUP SETID s h 0
        XGROUP SETID s g -; XADD s 1 f v; XREADGROUP GROUP g d STREAMS s >; XGROUP DELCONSUMER s g d; XPENDING s g
        XGROUP SETID s g 0; XREADGROUP GROUP g c STREAMS s >; XGROUP DESTROY s g; XGROUP DESTROY s g
        XGROUP CREATE s g 0; XINFO CONSUMERS s g; XPENDING s g - + 9; XREADGROUP GROUP g c STREAMS s 0; XINFO GROUPS s
        XINFO CONSUMERS s x; XINFO GROUPS none; XINFO GROUPS; XINFO STREAM s x; XINFO STREAM s FULL COUNT x",
    )
    .await;
}

#[tokio::test]
async fn pending_entries_move_as_in_redis() {
    let requests = "XGROUP CREATE s g 0; XINFO GROUPS s; XREADGROUP GROUP g a COUNT 3 STREAMS s >
        XREADGROUP GROUP g b COUNT 1 NOACK STREAMS s >; XREADGROUP GROUP g b COUNT 2 STREAMS s >; XPENDING s g
        XREADGROUP GROUP g b STREAMS s none > >; XREADGROUP GROUP g b STREAMS s $; XREADGROUP COUNT 1 NOACK STREAMS s >
        XINFO GROUPS s; XDEL s 2 8; XREADGROUP GROUP g a STREAMS s 1; XACK s g 1 x; XACK s g 1 1 4
        XACK s x 1; XCLAIM s g b 9999999 2 3; XCLAIM s g c 0 3 4; XCLAIM s g c 0 7 8 FORCE JUSTID IDLE 500000
        XCLAIM s g a 400000 3 7 LASTID 1; XCLAIM s g c x 3; XCLAIM s g c 0 3 IDLE; XCLAIM s x c 0 3; XPENDING s g
        XREADGROUP GROUP g d STREAMS s >; XREADGROUP GROUP g e STREAMS s >; XDEL s 5
        XAUTOCLAIM s g f 0 - COUNT 2; XAUTOCLAIM s g f 0 (6 JUSTID; XAUTOCLAIM s g f 9999999 0
        XAUTOCLAIM s g f 0 0 COUNT 0; XPENDING s g; XPENDING s g IDLE 9999999 - + 9; XPENDING s g - + 9 a
        XPENDING s g - +; XPENDING s x; XGROUP SETID s g 0; XREADGROUP GROUP g a COUNT 3 STREAMS s >; XPENDING s g";
    compare(&(fill("s", "", 9) + requests)).await;
}

/// Redis 7.0 miscounts after a deletion, so the reference is the number of unread entries.
#[tokio::test]
async fn lag_is_exact_unless_xdel_has_left_a_gap() {
    let mut client = new_client().await;
    let mut rng = fastrand::Rng::with_seed(1);
    client.ask("XGROUP CREATE s g 0 MKSTREAM").await;
    let mut last_id = 1;
    let mut may_be_unknown = false;
    for _ in 0..600 {
        let recent = last_id - rng.u32(..last_id.min(6));
        let request = match rng.u8(..12) {
            0 => format!("XTRIM s MAXLEN {}", rng.u8(..6)),
            1 => format!("XDEL s {recent}"),
            2..6 => format!("XREADGROUP GROUP g c COUNT {} NOACK STREAMS s >", rng.u8(1..4)),
            _ => {
                last_id += 1;
                format!("XADD s {last_id} f v")
            }
        };
        client.ask(&request).await;
        let info = client.ask("XINFO GROUPS s").await;
        let delivered = info.split(r#""last-delivered-id", ""#).nth(1).unwrap().split('"').next().unwrap();
        let unread = client.ask(&format!("XRANGE s ({delivered} +")).await.matches("\"f\"").count();
        let has_read_last = delivered == format!("{last_id}-0");
        may_be_unknown = !has_read_last && (may_be_unknown || request.starts_with("XDEL"));
        let is_unknown = may_be_unknown && unread > 0 && info.ends_with(r#""lag", nil]]"#);
        assert!(is_unknown || info.ends_with(&format!(r#""lag", :{unread}]]"#)), "{request}: {unread}, {info}");
    }
}

#[tokio::test]
async fn info_shows_deliveries_and_their_times() {
    let mut client = new_client().await;
    for request in ["XADD s 1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"] {
        client.ask(request).await;
    }
    client.ask("XREADGROUP GROUP g c STREAMS s 0").await;
    let pending = client.ask("XPENDING s g - + 9 c").await;
    assert!(pending.starts_with(r#"[["1-0", "c", :"#) && pending.ends_with(", :2]]"), "{pending}");
    client.ask("XCLAIM s g c 0 1 TIME 1000 RETRYCOUNT 7").await;
    client.ask("XGROUP CREATECONSUMER s g b").await;
    let consumers = client.ask("XINFO CONSUMERS s g").await;
    assert!(consumers.contains(r#""inactive", :-1], ["name", "c""#) && !consumers.ends_with(":-1]]"), "{consumers}");
    let full = client.ask("XINFO STREAM s FULL").await;
    assert!(full.contains(r#""lag", :0, "pel-count", :1, "pending", [["1-0", "c", :1000, :7]]"#), "{full}");
    assert!(full.ends_with(r#""pel-count", :1, "pending", [["1-0", :1000, :7]]]]]]]"#), "{full}");
    let (info, entry) = (client.ask("XINFO STREAM s").await, r#"["1-0", ["f", "v"]]"#);
    assert!(info.ends_with(&format!(r#""groups", :1, "first-entry", {entry}, "last-entry", {entry}]"#)), "{info}");
    assert_eq!(client.ask("XREAD STREAMS s none + +").await, format!(r#"[["s", [{entry}]]]"#));
}

#[tokio::test]
async fn blocked_reader_keeps_its_position_while_the_key_is_replaced() {
    let (mut reader, mut writer) = two_clients().await;
    writer.ask("XADD s 5 f old").await;
    block(&mut reader, &mut writer, "XREAD BLOCK 0 STREAMS other s $ $").await;
    for request in ["SADD other a", "DEL s", "XADD s 5 f again", "XADD s 6 f new"] {
        writer.ask(request).await;
    }
    assert_eq!(reader.reply().await, r#"[["s", [["6-0", ["f", "new"]]]]]"#);
    assert!(reader.ask("XREAD-BLOCKED STREAMS s 0").await.starts_with("-ERR unknown command"));
}

#[tokio::test]
async fn blocked_consumer_notices_changes_to_its_group() {
    let (mut reader, mut writer) = two_clients().await;
    for (request, reply) in [
        ("XADD s 2 f v", r#"[["s", [["2-0", ["f", "v"]]]]]"#),
        ("XGROUP SETID s g 0", r#"[["s", [["1-0", ["f", "v"]]]]]"#),
        ("XGROUP DESTROY s g", "-NOGROUP the consumer group this client was blocked on no longer exists"),
        ("DEL s", "-UNBLOCKED the stream key no longer exists"),
        ("SET s 1", "-UNBLOCKED the stream key no longer exists"),
    ] {
        for request in ["DEL s", "XADD s 1 f v", "XGROUP CREATE s g $"] {
            writer.ask(request).await;
        }
        block(&mut reader, &mut writer, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >").await;
        writer.ask(request).await;
        assert_eq!(reader.reply().await, reply, "{request}");
    }
}

/// Returns clients that are blocked in these requests.
async fn block_all(address: SocketAddr, requests: impl Iterator<Item = String>) -> Vec<Client> {
    let (mut clients, mut other) = (Vec::new(), Client::connect(address).await);
    for request in requests {
        let mut client = Client::connect(address).await;
        client.send(format!("{request}\r\n")).await;
        clients.push(client);
        wait_for_clients(&mut other, "blocked_clients", clients.len()).await;
    }
    clients
}

fn consumers(group: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("XREADGROUP GROUP {group} c{number} COUNT 1 BLOCK 0 STREAMS s >"))
}

#[tokio::test]
async fn new_entry_does_not_wake_every_consumer_of_a_group() {
    const CONSUMERS: usize = 100;
    const ENTRIES: usize = 10;
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let (db, address) = (Level::new(kv.clone()), start(kv).await);
    let mut writer = Client::connect(address).await;
    writer.ask("XGROUP CREATE s g $ MKSTREAM").await;
    let _consumers = block_all(address, consumers("g", CONSUMERS)).await;
    let revision = async || db.put("marker", "").await.unwrap().0;
    let before = revision().await;
    for added in 1..=ENTRIES {
        writer.ask("XADD s * f v").await;
        wait_for_clients(&mut writer, "blocked_clients", CONSUMERS - added).await;
    }
    let written = revision().await - before;
    assert!(written <= 10 * ENTRIES as u64, "{written} log entries");
}

#[tokio::test]
async fn entries_that_arrive_together_reach_every_reader_and_enough_consumers_of_each_group() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let mut writer = Client::connect(address).await;
    writer.ask("XGROUP CREATE s g $ MKSTREAM").await;
    writer.ask("XGROUP CREATE s h $").await;
    let readers = iter::repeat_n("XREAD BLOCK 0 STREAMS s $".to_owned(), 3);
    let mut clients = block_all(address, consumers("g", 20).chain(consumers("h", 8)).chain(readers)).await;
    writer.ask("MULTI").await;
    for _ in 0..8 {
        writer.ask("XADD s * f v").await;
    }
    writer.ask("EXEC").await;
    wait_for_clients(&mut writer, "blocked_clients", 12).await;
    writer.ask("XGROUP DESTROY s g").await;
    let mut served = 0;
    for client in &mut clients {
        served += usize::from(!client.reply().await.starts_with("-NOGROUP"));
    }
    assert_eq!(served, 8 + 8 + 3);
}

#[tokio::test]
async fn idle_consumer_writes_nothing() {
    let (mut reader, mut watcher) = two_clients().await;
    watcher.ask("XGROUP CREATE s g $ MKSTREAM").await;
    watcher.ask("WATCH s").await;
    assert_eq!(reader.ask("XREADGROUP GROUP g c BLOCK 1 STREAMS s >").await, "nil array");
    assert_eq!(reader.ask("XAUTOCLAIM s g c 0 0").await, r#"["0-0", [], []]"#);
    watcher.ask("MULTI").await;
    assert_eq!(watcher.ask("EXEC").await, "[]");
}
