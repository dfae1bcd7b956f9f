//! Rolling deploys of generated state machines.

use std::time::Duration;

use coracle::{StopReason, prelude::*, testing::TestCluster};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

/// Defines a release of a list, with the query `items` and these methods.
macro_rules! release {
    ($name:ident: $($methods:tt)*) => {
        mod $name {
            #[derive(Default, serde::Serialize, serde::Deserialize)]
            pub(super) struct List(pub(super) Vec<String>);

            #[coracle::machine(name = "list")]
            impl List {
                pub fn items(&self) -> Vec<String> {
                    self.0.clone()
                }

                $($methods)*
            }
        }
    };
}

release! { first:
    pub fn push(&mut self, item: String) { self.0.push(item) }
    pub fn clear(&mut self) { self.0.clear() }
}
release! { reordered_and_renamed:
    pub fn clear(&mut self) { self.0.clear() }
    #[name = "push"]
    pub fn append(&mut self, #[name = "item"] text: String) { self.0.push(text) }
}
release! { extended:
    pub fn push(&mut self, item: String, #[since(2)] times: Option<usize>) {
        self.0.push(item.repeat(times.unwrap_or(1)));
    }
    pub fn clear(&mut self) { self.0.clear() }
    #[since(2)]
    pub fn pop(&mut self) -> Option<String> { self.0.pop() }
}
release! { retired:
    pub fn push(&mut self, item: String) { self.0.push(item) }
    #[retired]
    pub fn clear(&mut self) { self.0.clear() }
}
release! { removed:
    pub fn push(&mut self, item: String) { self.0.push(item) }
}
release! { migrated:
    pub fn push(&mut self, item: String) { self.0.push(item) }
    pub fn clear(&mut self) { self.0.clear() }
    #[migrate(2)]
    fn capitalize(&mut self) { self.0.iter_mut().for_each(|item| item.make_ascii_uppercase()) }
}
release! { unmarked_command:
    pub fn push(&mut self, item: String) { self.0.push(item) }
    pub fn clear(&mut self) { self.0.clear() }
    pub fn pop(&mut self) -> Option<String> { self.0.pop() }
}
release! { unmarked_argument:
    pub fn push(&mut self, item: String) { self.0.push(item) }
    pub fn clear(&mut self, _keep: Option<usize>) { self.0.clear() }
}

release! { retyped:
    pub fn push(&mut self, item: Option<String>) { self.0.extend(item) }
    pub fn clear(&mut self) { self.0.clear() }
}

/// The release after `extended`'s additions have been retired and deleted again.
mod pruned {
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    pub(super) struct List(Vec<String>);

    #[coracle::machine(name = "list", version = 2)]
    impl List {}
}

const _: () = assert!(<pruned::List as TypedMachine>::VERSION == 2);

/// Starts the first release, with the item "a".
async fn started() -> TestCluster {
    let cluster = TestCluster::of(3, first::List::default).await;
    first::ListClient::new(cluster.handle()).push("a".to_owned()).await.unwrap();
    cluster
}

async fn deploy<M: TypedMachine + Default + Serialize + DeserializeOwned>(cluster: &TestCluster, nodes: &[usize]) {
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(M::default())));
    for node in nodes {
        cluster.restart(*node).await;
        // A node announces its release once it has caught up.
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_reordering_and_renaming_have_no_effect_on_a_deploy() {
    let cluster = started().await;
    deploy::<reordered_and_renamed::List>(&cluster, &[0]).await;
    reordered_and_renamed::ListClient::new(cluster.handle()).append("b".to_owned()).await.unwrap();
    assert_eq!(first::ListClient::new(cluster.handle()).items().await.unwrap(), ["a", "b"]);
    assert_eq!(cluster.node(0).group().machine_id().name.as_deref(), Some(first::List::NAME));
}

#[tokio::test(start_paused = true)]
async fn c20_added_command_and_argument_wait_for_the_last_member() {
    let cluster = started().await;
    deploy::<extended::List>(&cluster, &[0, 1]).await;
    let list = extended::ListClient::new(cluster.handle());
    list.push("b".to_owned(), None).await.unwrap();
    assert!(matches!(list.push("c".to_owned(), Some(2)).await, Err(TypedError::UnsupportedVersion { .. })));
    assert!(matches!(list.pop().await, Err(TypedError::UnsupportedVersion { .. })));
    assert_eq!(first::ListClient::new(cluster.handle()).items().await.unwrap(), ["a", "b"]);
    deploy::<extended::List>(&cluster, &[2]).await;
    list.push("c".to_owned(), Some(2)).await.unwrap();
    assert_eq!(list.pop().await, Ok(Some("cc".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn c20_node_that_is_rolled_back_blocks_the_new_commands_again() {
    let cluster = started().await;
    deploy::<extended::List>(&cluster, &[0, 1, 2]).await;
    deploy::<first::List>(&cluster, &[2]).await;
    let popped = extended::ListClient::new(cluster.handle()).pop().await;
    assert!(matches!(popped, Err(TypedError::UnsupportedVersion { .. })), "{popped:?}");
    first::ListClient::new(cluster.handle()).clear().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c20_retired_command_is_refused_but_applied_and_can_then_be_deleted() {
    let cluster = started().await;
    deploy::<retired::List>(&cluster, &[0]).await;
    let refused = cluster.node(0).typed::<retired::List>().unwrap().propose(retired::ListCommand::Clear {}).await;
    assert!(matches!(refused, Err(TypedError::Refused(_))));
    first::ListClient::new(cluster.handle()).clear().await.unwrap();
    assert_eq!(retired::ListClient::new(cluster.handle()).items().await, Ok(Vec::new()));
    deploy::<retired::List>(&cluster, &[1, 2]).await;
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(removed::List::default())));
    // The log still needs the command.
    if let Ok(node) = cluster.try_restart(0).await {
        cluster.wait_until("the suspension", async || node.suspension().is_some()).await;
    }
    deploy::<retired::List>(&cluster, &[0]).await;
    for node in cluster.nodes() {
        node.snapshot().await.unwrap();
    }
    deploy::<removed::List>(&cluster, &[0, 1, 2]).await;
    removed::ListClient::new(cluster.handle()).push("b".to_owned()).await.unwrap();
    assert_eq!(cluster.nodes().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn c20_migration_without_a_new_command_runs_after_the_last_member() {
    let cluster = started().await;
    let list = migrated::ListClient::new(cluster.handle());
    deploy::<migrated::List>(&cluster, &[0, 1]).await;
    assert_eq!(list.items().await.unwrap(), ["a"]);
    deploy::<migrated::List>(&cluster, &[2]).await;
    assert_eq!(list.items().await.unwrap(), ["A"]);
}

/// Deploys a wrong release on one node, which must stop with `hint` before it proposes `command`.
async fn assert_stops<M>(command: M::Command, hint: &str)
where
    M: TypedMachine + Default + Serialize + DeserializeOwned,
{
    let cluster = started().await;
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(M::default())));
    let reason = match cluster.try_restart(0).await {
        Ok(node) => {
            assert!(node.typed::<M>().unwrap().propose(command).await.is_err_and(|it| !it.has_unknown_outcome()));
            let reason = timeout(Duration::from_secs(60), node.stopped()).await.unwrap();
            assert!(matches!(reason, StopReason::Application(_)), "{reason}");
            reason.to_string()
        }
        Err(error) => error.to_string(),
    };
    assert!(reason.contains(hint), "{reason}");
    let list = first::ListClient::new(cluster.handle());
    list.push("b".to_owned()).await.unwrap();
    deploy::<first::List>(&cluster, &[0]).await;
    cluster.converge().await;
    assert_eq!((cluster.nodes().len(), list.items().await.unwrap().concat()), (3, "ab".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn c20_forgotten_attribute_stops_only_the_new_node() {
    assert_stops::<retyped::List>(retyped::ListCommand::Push { item: None }, "another type for the argument `item`")
        .await;
    assert_stops::<unmarked_command::List>(
        unmarked_command::ListCommand::Pop {},
        "`pop`; if it is new, add #[since(2)]",
    )
    .await;
    assert_stops::<unmarked_argument::List>(
        unmarked_argument::ListCommand::Clear { keep: Some(1) },
        "`keep` of `clear`",
    )
    .await;
    assert_stops::<removed::List>(
        removed::ListCommand::Push { item: String::new() },
        "`clear`; keep it with #[retired]",
    )
    .await;
}
