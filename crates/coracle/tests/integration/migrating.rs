//! The examples of `docs/reference/nodejs.md`. Each block of Rust code there is a part of this file, so that it
//! compiles and runs.
//!
//! rustfmt skips the examples: on the page, they stand beside the code that they replace, and need short lines.

use std::{error::Error, fs, path::Path, time::Duration};

use bytes::Bytes;
use coracle::{Detail, Observation, core::Index, prelude::*};

const SECOND: Duration = Duration::from_secs(1);

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

#[test]
fn blocks_of_the_page_are_in_this_file() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    if !docs.is_dir() {
        // The published package has no such page.
        return;
    }
    let page = fs::read_to_string(docs.join("reference/nodejs.md")).unwrap();
    let blocks = page.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next());
    // The example for clusterix is a test of the crate `coracle-presence`.
    let blocks: Vec<&str> = blocks.filter(|block| !block.contains("Presence::")).collect();
    assert_eq!(blocks.len(), 4, "one for each other project");
    for block in blocks {
        let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("    {line}\n") };
        let code: String = block.lines().map(indented).collect();
        assert!(include_str!("migrating.rs").contains(&code), "this block is not in migrating.rs:\n{block}");
    }
}

#[rustfmt::skip]
#[tokio::test(flavor = "multi_thread")]
async fn skiff_with_a_batch_a_stream_and_events() -> Outcome {
    let (address, peers) = ("/memory/9401", ["/memory/9401"]);
    let builder = Node::builder()
        .address(address)
        .peers(peers)
        .storage("memory:");
    let mut observer = builder.observe(Detail::Changes);
    let node = builder.build().await?;
    tokio::spawn(async move {
        while let Some(it) = observer.next().await {
            if let Observation::RoleChanged { role, .. } = it {
                println!("{role:?}");
            }
        }
    });

    let db = node.db();
    let mut batch = db.batch();
    batch.put("boat", "coracle").del("raft");
    db.write(batch).await?;
    let mut boats = db.scan("a".."c");
    while let Some(entry) = boats.next().await {
        let (key, value) = entry?;
        println!("{key:?}: {value:?}");
    }
    assert_eq!(boats.returned(), 1);
    Ok(())
}

#[rustfmt::skip]
#[tokio::test(flavor = "multi_thread")]
async fn skiff_redis_with_a_joining_node() -> Outcome {
    let (first_address, second_address) = ("/memory/9402", "/memory/9403");
    let (first_storage, second_storage) = ("memory:", "memory:");
    let first = Node::builder()
        .address(first_address)
        .storage(first_storage);
    let first = first.build().await?;

    let second = Node::builder()
        .address(second_address)
        .storage(second_storage)
        .join([first_address]);
    let second = second.build().await?;

    let at = first.db().put("boat", "coracle").await?;
    let (id, index) = (second.id(), Index(at.0));
    first.wait_until_applied(id, index, 60 * SECOND).await?;
    assert_eq!(second.db().get("boat").await?.as_deref(), Some(&b"coracle"[..]));
    Ok(())
}

#[rustfmt::skip]
#[tokio::test(flavor = "multi_thread")]
async fn webraft_with_a_state_machine() -> Outcome {
    let (address, peers) = ("/memory/9404", ["/memory/9404"]);
    struct Notes(String);

    impl Machine for Notes {
        fn apply(&mut self, command: &[u8]) -> Bytes {
            let text = String::from_utf8_lossy(command);
            self.0.push_str(&text);
            Bytes::new()
        }

        fn query(&self, _: &[u8]) -> Bytes {
            self.0.clone().into()
        }

        fn save(&self) -> Bytes {
            self.0.clone().into()
        }

        fn load(&mut self, state: &[u8]) -> Result<(), String> {
            self.0 = String::from_utf8_lossy(state).into();
            Ok(())
        }
    }

    let node = Node::builder()
        .address(address)
        .peers(peers)
        .storage("memory:")
        .state_machine(InMemory::new(Notes(String::new())))
        .build()
        .await?;
    node.propose("launch").await?;
    assert_eq!(node.query("", Consistency::Linearizable).await?.data, "launch");
    Ok(())
}

#[rustfmt::skip]
#[tokio::test(flavor = "multi_thread")]
async fn raft_algorithm_with_a_counter() -> Outcome {
    let (address, peers) = ("/memory/9405", ["/memory/9405"]);
    let node = Node::builder()
        .address(address)
        .peers(peers)
        .storage("memory:")
        .build()
        .await?;
    let visits = node.db().increment("visits", 1).await?;
    assert_eq!(visits, 1);
    Ok(())
}
