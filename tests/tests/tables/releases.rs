//! Releases that change a table's types, on one node's directory.

use std::marker::PhantomData;

use coracle::{
    BuildError, MemoryNetwork,
    prelude::*,
    typed::{State, StateLayout, tables},
};
use coracle_wait::until;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tempfile::TempDir;

trait Row: Serialize + DeserializeOwned + Default + Send + 'static {}

impl<R: Serialize + DeserializeOwned + Default + Send + 'static> Row for R {}

#[derive(Default, Serialize, Deserialize)]
struct Item {
    stock: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct Noted {
    stock: u32,
    note: Option<String>,
}

/// A table with these types, under the name `items` or `goods`.
struct Shop<K, R, const IS_RENAMED: bool = false>(Table<K, R>, PhantomData<K>);

impl<K: tables::TableKey, R: Row, const IS_RENAMED: bool> State for Shop<K, R, IS_RENAMED> {
    fn layout() -> StateLayout<Self> {
        StateLayout::tables(|shop: &mut Self, fields| {
            fields.add(if IS_RENAMED { "goods" } else { "items" }, &mut shop.0)
        })
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Adds 300 rows. The one in the middle has a note, if the release knows that field.
    Fill,
    Rewrite(u16),
}

impl<K: tables::TableKey + From<u16> + Send, R: Row, const IS_RENAMED: bool> TypedMachine for Shop<K, R, IS_RENAMED> {
    type Command = Command;
    type Reply = ();
    type Query = u16;
    type Answer = String;
    const NAME: &'static str = "shop";

    fn apply(&mut self, command: Command, _: &mut ApplyContext) {
        match command {
            Command::Fill => {
                (0..300).for_each(|key| _ = self.0.insert(K::from(key), &R::default()));
                self.0.insert(K::from(150), &serde_json::from_str(r#"{"stock":1,"note":"rare"}"#).unwrap());
            }
            Command::Rewrite(key) => _ = self.0.get(K::from(key)).map(|row| self.0.insert(K::from(key), &row)),
        }
    }

    fn query(&self, key: u16) -> String {
        serde_json::to_string(&self.0.get(K::from(key))).unwrap()
    }
}

async fn start(folder: &TempDir, machine: impl StateMachine + 'static) -> Result<Node, BuildError> {
    let builder = Node::builder().network(&MemoryNetwork::new()).address("/memory/1");
    builder.storage(format!("file:{}", folder.path().display())).state_machine(machine).build().await
}

fn shop<K: tables::TableKey + From<u16> + Send, R: Row, const IS_RENAMED: bool>() -> Typed<Shop<K, R, IS_RENAMED>> {
    Typed::new(Shop(Table::default(), PhantomData))
}

async fn filled<R: Row>() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let node = start(&folder, shop::<u32, R, false>()).await.unwrap();
    node.typed::<Shop<u32, R>>().unwrap().propose(Command::Fill).await.unwrap();
    node.shutdown().await;
    folder
}

async fn read<R: Row>(folder: &TempDir, key: u16) -> String {
    let node = start(folder, shop::<u32, R, false>()).await.unwrap();
    let row = node.typed::<Shop<u32, R>>().unwrap().query(key).await.unwrap();
    node.shutdown().await;
    row
}

#[tokio::test(flavor = "multi_thread")]
async fn c45_release_that_would_misread_or_drop_a_table_does_not_start() {
    #[derive(Default, Serialize, Deserialize)]
    struct Renamed {
        #[serde(default)]
        quantity: u32,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct Retyped {
        stock: f64,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct InMemory;
    #[coracle::machine(name = "shop")]
    impl InMemory {
        pub fn nothing(&mut self) {}
    }

    let folder = filled::<Item>().await;
    for (refused, reason) in [
        (start(&folder, shop::<u32, Item, true>()).await, r#"add #[table(name = "items")]"#),
        (
            start(&folder, shop::<u64, Item, false>()).await,
            r#""items" has keys of (u32), but its field has keys of (u64)"#,
        ),
        (start(&folder, shop::<u32, Renamed, false>()).await, r#"would lose the field "stock""#),
        (start(&folder, shop::<u32, Retyped, false>()).await, r#"would change the field "stock""#),
        (start(&folder, Typed::new(InMemory)).await, r#"the state machine "shop" with tables"#),
    ] {
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(reason), "{refused}");
    }
    assert_eq!(read::<Noted>(&folder, 150).await, r#"{"stock":1,"note":null}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn c45_row_from_a_newer_release_fails_a_query_and_suspends_a_command() {
    let folder = filled::<Noted>().await;
    let node = start(&folder, shop::<u32, Item, false>()).await.unwrap();
    let old = node.typed::<Shop<u32, Item>>().unwrap();
    assert!(matches!(old.query(150).await, Err(TypedError::Query(why)) if why.contains(r#"lose the field "note""#)));
    old.propose(Command::Rewrite(149)).await.unwrap();
    let rewrite = tokio::spawn(async move { old.propose(Command::Rewrite(150)).await });
    until("the suspension", || node.suspension().is_some()).await;
    assert!(node.suspension().unwrap().contains(r#"the table "items""#));
    node.shutdown().await;
    rewrite.await.unwrap().unwrap_err();
    assert_eq!(read::<Noted>(&folder, 150).await, r#"{"stock":1,"note":"rare"}"#);
}
