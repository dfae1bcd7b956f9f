//! The examples of `docs/guides/presence.md`, and the one for clusterix in `docs/reference/nodejs.md`. Each block of
//! Rust there is a part of this file, so that it compiles and runs.

use std::{fs, path::Path, sync::Arc, time::Duration};

use coracle_level::{Level, MemoryKv, Prefix};
use coracle_presence::{Event, Options, Presence, Result, Store};
use tokio::time::timeout;

/// Time after which nothing more happens. The clock is virtual.
const QUIET: Duration = Duration::from_secs(5);

#[test]
fn blocks_of_the_manual_are_in_this_file() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    if !docs.is_dir() {
        // The published package has no manual.
        return;
    }
    for (page, count) in [("guides/presence.md", 2), ("reference/nodejs.md", 1)] {
        let text = fs::read_to_string(docs.join(page)).unwrap();
        let blocks = text.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next());
        // The other examples for migrating are tests of the crate `coracle`.
        let blocks: Vec<&str> =
            blocks.filter(|block| page == "guides/presence.md" || block.contains("Presence::")).collect();
        assert_eq!(blocks.len(), count, "{page}");
        for block in blocks {
            let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("    {line}\n") };
            let code: String = block.lines().map(indented).collect();
            assert!(include_str!("manual.rs").contains(&code), "this block is not in manual.rs:\n{block}");
        }
    }
}

async fn watch(store: Store) -> Result<()> {
    let presence = Presence::join(&store, Options::for_port(8080)).await?;
    let mut events = presence.events();
    for node in presence.nodes() {
        println!("{} is up", node.id);
    }
    while let Some(event) = events.next().await {
        match event {
            Event::Up(node) | Event::Recovered(node) => println!("{} is up", node.id),
            Event::Left(node) => println!("{} has left", node.id),
            Event::Down(node) => println!("{} has died", node.id),
            _ => {}
        }
    }
    Ok(())
}

async fn clean_up(presence: Presence, db: Level) -> std::result::Result<(), Box<dyn std::error::Error + Send + Sync>> {
    while let Some(death) = presence.next_death().await {
        db.clear(Prefix(format!("online/{}/", death.id()))).await?;
        death.confirm().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn dead_process_is_cleaned_up() {
    let db = Level::new(Arc::new(MemoryKv::new()));
    let store = Store::level(&db);
    let watching = tokio::spawn(watch(store.clone()));
    let presence = Presence::join(&store, Options::for_port(1)).await.unwrap();
    let crashing = Presence::join(&store, Options::for_port(2)).await.unwrap();
    db.put(format!("online/{}/user", crashing.node().incarnation), "").await.unwrap();
    let mut users = db.watch(Prefix("online/")).await.unwrap();
    let cleaning = tokio::spawn(clean_up(presence, db.clone()));
    drop(crashing);
    users.next().await.unwrap().unwrap();
    assert_eq!(db.count(Prefix("online/")).await, Ok(0));
    assert!(!watching.is_finished() && !cleaning.is_finished());
}

/// The page has this function beside the code that it replaces, and needs short lines.
#[rustfmt::skip]
async fn report_deaths(store: Store) -> Result<()> {
    let options = Options {
        node_id: "web-1".into(),
        timeout: Duration::from_secs(1),
        ..Options::default()
    };
    // This fails if another process has the name.
    let presence = Presence::join(&store, options).await?;

    while let Some(death) = presence.next_death().await {
        println!("{} is down", death.node().id);
        death.confirm().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn death_is_reported_and_confirmed_as_with_clusterix() {
    let store = Store::level(&Level::new(Arc::new(MemoryKv::new())));
    let reporting = tokio::spawn(report_deaths(store.clone()));
    let other = Presence::join(&store, Options::for_port(1)).await.unwrap();
    let mut events = other.events();
    drop(Presence::join(&store, Options::for_port(2)).await.unwrap());
    let mut is_down = false;
    while let Ok(Some(event)) = timeout(QUIET, events.next()).await {
        is_down |= matches!(event, Event::Down(_));
    }
    assert!(is_down, "the death is not declared");
    // A death that is not confirmed would still be delivered.
    let unconfirmed = timeout(QUIET, other.next_death()).await;
    assert!(unconfirmed.is_err() && !reporting.is_finished(), "{unconfirmed:?}");
}
