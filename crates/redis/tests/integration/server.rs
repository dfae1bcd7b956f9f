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
}
