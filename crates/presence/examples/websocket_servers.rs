//! Servers with WebSocket connections: after the death of a server, one of the others deletes the users that were
//! connected to it.

#![allow(clippy::print_stdout, reason = "the output shows what happens")]

use std::sync::Arc;

use coracle_level::{Level, MemoryKv};
use coracle_presence::{Node, Options, Presence, Store};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Returns the prefix of the users of a server. It has the incarnation, because the server may restart before the
/// others delete its old users.
fn users_of(server: &Node) -> String {
    format!("online/{}/{}/", server.id, server.incarnation)
}

/// Runs on each server beside the WebSocket connections.
async fn clean_up_after_the_dead(presence: Presence, db: Level) -> Result<()> {
    while let Some(death) = presence.next_death().await {
        let users = db.prefix(users_of(death.node())).keys().collect_all().await?;
        db.clear(coracle_level::Prefix(users_of(death.node()))).await?;
        println!("{} has died with {} connections", death.node().id, users.len());
        if death.confirm().await.is_err() {
            // This server stops. As after a crash of it, another one repeats the work.
            break;
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    // Real servers share a cluster: use `node.db()`, or `Level::new` with a client.
    let db = Level::new(Arc::new(MemoryKv::new()));
    let store = Store::level(&db);

    let mut servers = Vec::new();
    for port in [8001, 8002, 8003] {
        let presence = Presence::join(&store, Options::for_port(port)).await?;
        // A server registers each user that connects.
        db.put(format!("{}user-of-{port}", users_of(&presence.node())), "").await?;
        servers.push((presence.clone(), tokio::spawn(clean_up_after_the_dead(presence, db.clone()))));
    }

    // The third server crashes.
    let (crashed, task) = servers.remove(2);
    let users = users_of(&crashed.node());
    let mut watch = db.watch(coracle_level::Prefix(&users)).await?;
    task.abort();
    drop(crashed);
    watch.next().await.ok_or("the watch has ended")??;
    assert_eq!(db.count(coracle_level::Prefix(&users)).await?, 0);
    assert_eq!(db.count(coracle_level::Prefix("online/")).await?, 2);

    // The others stop, which is not a death.
    for (presence, task) in servers {
        presence.leave().await?;
        task.await??;
    }
    Ok(())
}
