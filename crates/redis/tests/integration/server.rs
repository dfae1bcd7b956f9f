//! Commands that inspect and manage the server.

use std::sync::Arc;

use coracle_level::MemoryKv;

use crate::common::{Client, new_client, start, wait_for_clients};

#[tokio::test]
async fn info_has_one_role_and_counts_keys() {
    let mut client = new_client().await;
    for request in ["SET a 1", "HSET h f 1 g 2", "EXPIRE h 1000", "SELECT 2", "SET b 1"] {
        client.ask(request).await;
    }
    let info = client.ask("INFO").await;
    assert_eq!(info.matches("\\nrole:").count(), 1, "{info}");
    for field in ["role:master", "redis_version:7.", "db0:keys=2,expires=1", "db2:keys=1,expires=0"] {
        assert!(info.contains(field), "{field}: {info}");
    }
    assert!(client.ask("INFO commandstats").await.contains("cmdstat_set:calls=2,"));
}

#[tokio::test]
async fn clients_can_be_listed_unblocked_and_killed() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut admin, mut worker) = (Client::connect(address).await, Client::connect(address).await);
    worker.ask("CLIENT SETNAME worker").await;
    let id = worker.ask("CLIENT ID").await[1..].to_owned();
    worker.send("BLPOP jobs 0\r\n").await;
    wait_for_clients(&mut admin, "blocked_clients", 1).await;
    let list = admin.ask(&format!("CLIENT LIST ID {id}")).await;
    assert!(list.contains("name=worker") && list.contains("cmd=blpop"), "{list}");
    assert_eq!(admin.ask(&format!("CLIENT UNBLOCK {id}")).await, ":1");
    assert_eq!(worker.reply().await, "nil array");
    assert_eq!(admin.ask(&format!("CLIENT KILL ID {id}")).await, ":1");
    assert_eq!(worker.reply().await, "closed");
}

#[tokio::test]
async fn slow_log_records_commands_but_no_passwords() {
    let mut client = new_client().await;
    assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 0").await, "+OK");
    client.ask("AUTH secret").await;
    client.ask("RPUSH list x").await;
    let log = client.ask("SLOWLOG GET").await;
    assert!(log.contains(r#"["RPUSH", "list", "x"]"#) && !log.contains("secret"), "{log}");
    client.ask("CONFIG SET slowlog-log-slower-than -1").await;
    client.ask("SLOWLOG RESET").await;
    assert_eq!(client.ask("SLOWLOG LEN").await, ":0");
}

#[tokio::test]
async fn command_getkeys_finds_movable_keys() {
    let mut client = new_client().await;
    assert_eq!(client.ask("COMMAND GETKEYS EVAL script 2 a b c").await, r#"["a", "b"]"#);
    assert_eq!(client.ask("COMMAND GETKEYS XREAD COUNT 1 STREAMS s t 0 0").await, r#"["s", "t"]"#);
    assert_eq!(client.ask("COMMAND GETKEYS ZUNIONSTORE to 2 a b WEIGHTS 1 2").await, r#"["to", "a", "b"]"#);
    let flags = client.ask("COMMAND GETKEYSANDFLAGS LMOVE a b LEFT LEFT").await;
    assert_eq!(flags, r#"[["a", [+RW, +access, +delete]], ["b", [+RW, +insert]]]"#);
}

/// Returns a monitor's next line, without the time and the address.
async fn next_line(monitor: &mut Client) -> String {
    let line = monitor.reply().await;
    let (start, words) = line.split_once("] ").unwrap_or_else(|| panic!("{line}"));
    format!("{} {words}", start.split([' ', '[']).nth(2).unwrap())
}

#[tokio::test]
async fn monitor_shows_escaped_commands_but_no_credentials() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut monitor, mut client) = (Client::connect(address).await, Client::connect(address).await);
    assert_eq!(monitor.ask("MONITOR").await, "+OK");
    assert_eq!(monitor.ask("GET a").await, "-ERR Replica can't interact with the keyspace");
    for hidden in ["CONFIG SET requirepass secret", "ACL SETUSER a >secret", "MIGRATE h 1 k 0 1 AUTH secret"] {
        client.ask(hidden).await;
    }
    for (request, line) in [
        (r#"SET "a\r\n+b" "\xff\a\"'\\""#, r#"0 "SET" "a\r\n+b" "\xff\a\"'\\""#),
        ("AUTH ada secret", r#"0 "AUTH" "(redacted)" "(redacted)""#),
        ("HELLO 2 AUTH ada setname SETNAME n", r#"0 "HELLO" "2" "AUTH" "(redacted)" "(redacted)" "SETNAME" "n""#),
        ("HELLO 2 SETNAME n AUTH ada secret", r#"0 "HELLO" "2" "SETNAME" "n" "AUTH" "(redacted)" "(redacted)""#),
        ("HELLO AUTH secret", r#"0 "HELLO" "(redacted)" "(redacted)""#),
    ] {
        client.ask(request).await;
        assert_eq!(next_line(&mut monitor).await, line);
    }
    for request in ["MULTI", "SET discarded 1", "DISCARD", "MULTI", "SELECT 2", "INCR n", "AUTH secret", "EXEC"] {
        client.ask(request).await;
    }
    let lines = [r#"0 "MULTI""#, r#"0 "DISCARD""#, r#"0 "MULTI""#, r#"0 "SELECT" "2""#, r#"2 "INCR" "n""#];
    for line in lines.into_iter().chain([r#"2 "AUTH" "(redacted)""#, r#"2 "EXEC""#]) {
        assert_eq!(next_line(&mut monitor).await, line);
    }
    client.ask("EVAL \"return redis.call('GET', 'n')\" 0").await;
    assert!(next_line(&mut monitor).await.starts_with(r#"2 "EVAL""#));
    assert!(monitor.reply().await.ends_with(r#" [2 lua] "GET" "n""#));
    assert!(client.ask("CLIENT LIST").await.contains("flags=O"));
    assert_eq!(monitor.ask("RESET").await, "+RESET");
    client.ask("PING").await;
    assert_eq!(monitor.ask("GET b").await, "nil");
}

#[tokio::test]
async fn monitor_that_does_not_read_is_disconnected() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut monitor, mut client) = (Client::connect(address).await, Client::connect(address).await);
    monitor.ask("MONITOR").await;
    // Each byte takes two in the monitor's line, and the reply is a short error.
    let request = [&b"*3\r\n$4\r\nPING\r\n$1\r\na\r\n$1000000\r\n"[..], &[b'\n'; 1_000_000], b"\r\n"].concat();
    for _ in 0..30 {
        client.send(&request).await;
        assert!(client.reply().await.starts_with("-ERR wrong number"));
    }
    wait_for_clients(&mut client, "connected_clients", 1).await;
    assert!(client.ask("INFO stats").await.contains("evicted_clients:1"));
}

#[tokio::test]
async fn subcommands_are_described_and_counted() {
    let mut client = new_client().await;
    assert_eq!(client.ask("MODULE LIST").await, "[]");
    assert!(client.ask("CLIENT INFO").await.contains(" cmd=client|info "));
    assert!(client.ask("INFO commandstats").await.contains("cmdstat_module|list:calls=1,"));
    let info = client.ask("COMMAND INFO xinfo|stream").await;
    assert!(info.starts_with(r#"[["xinfo|stream", :-3, [+readonly], :2, :2, :1, [+@stream, +@read"#), "{info}");
    let info = client.ask("COMMAND INFO config").await;
    assert!(info.contains(r#"["config|set", :-4, [+noscript, +admin, "#), "{info}");
    assert!(info.contains("request_policy:all_nodes"), "{info}");
}
