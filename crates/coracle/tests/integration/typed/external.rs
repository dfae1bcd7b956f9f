//! Typed states outside the node's store, whose transactions fail at every step.

use std::{
    collections::BTreeMap,
    io::{Cursor, Read},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    BuildError, ExternalError, StopReason,
    level::machine::Verdict,
    prelude::*,
    testing::TestCluster,
    typed::{ChangeKind, Index, Record, RecordChange},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The durable part of a database, which outlives its node.
#[derive(Default)]
struct Disk {
    count: u64,
    records: BTreeMap<Bytes, Bytes>,
    /// Steps that fail once, from the back.
    faults: Vec<&'static str>,
    /// Most records that one commit has written.
    written_max: usize,
}

struct Database {
    disk: Arc<Mutex<Disk>>,
    uncommitted: u64,
}

impl Database {
    fn step(&self, name: &str) -> Result<(), ExternalError> {
        self.disk.lock().faults.pop_if(|fault| *fault == name).map_or(Ok(()), |fault| Err(fault.into()))
    }
}

impl TypedExternalState for Database {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        self.step("recover")?;
        self.uncommitted = 0;
        Ok(self.disk.lock().records.clone().into_iter().collect())
    }

    async fn apply(&mut self, amount: u64, _: &mut ApplyContext) -> Result<u64, ExternalError> {
        assert!(amount != 13, "unlucky amount");
        self.uncommitted += amount;
        self.step("apply")?;
        Ok(self.disk.lock().count + self.uncommitted)
    }

    async fn commit(&mut self, records: &[RecordChange]) -> Result<(), ExternalError> {
        let has_command = self.uncommitted > 0;
        if has_command {
            self.step("before the commit")?;
        }
        let mut disk = self.disk.lock();
        disk.count += std::mem::take(&mut self.uncommitted);
        disk.written_max = disk.written_max.max(records.len());
        for (key, value) in records.iter().cloned() {
            match value {
                Some(value) => disk.records.insert(key, value),
                None => disk.records.remove(&key),
            };
        }
        drop(disk);
        if has_command { self.step("after the commit") } else { Ok(()) }
    }

    async fn query(&mut self, (): ()) -> Result<u64, ExternalError> {
        assert!(self.step("panic").is_ok(), "bad read");
        self.step("query").map(|()| self.disk.lock().count)
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(Cursor::new(self.disk.lock().count.to_string())))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        let count = std::io::read_to_string(snapshot)?.parse()?;
        self.step("load")?;
        let mut disk = self.disk.lock();
        (disk.count, disk.records) = (count, records.iter().cloned().collect());
        Ok(())
    }
}

async fn start() -> (TestCluster, [Arc<Mutex<Disk>>; 3]) {
    let disks: [Arc<Mutex<Disk>>; 3] = Default::default();
    let shared = disks.clone();
    let cluster = TestCluster::start_with(3, move |index, builder| {
        let database = Database { disk: shared[index].clone(), uncommitted: 0 };
        async move {
            let machine = TypedExternal::new(database).await.unwrap().compare_exactly();
            builder.state_machine(machine).options(|options| options.replica.log_entries_kept = 0)
        }
    });
    (cluster.await, disks)
}

fn handle(cluster: &TestCluster, index: usize) -> TypedHandle<TypedExternal<Database>> {
    cluster.node(index).typed().unwrap().with_timeout(Duration::from_secs(60))
}

#[tokio::test(start_paused = true)]
async fn c22_replies_survive_failed_and_half_failed_transactions() {
    let (cluster, disks) = start().await;
    let leader = cluster.leader().await;
    let counter = handle(&cluster, leader);
    disks[leader].lock().faults = vec!["query", "recover", "after the commit", "before the commit", "recover", "apply"];
    assert_eq!(counter.propose(5).await, Ok(5));
    let mut changes = counter.changes(Index(1));
    assert_eq!(changes.next().await.unwrap().unwrap().kind, ChangeKind::Command { command: 5, reply: 5 });
    assert!(matches!(counter.query(()).await, Err(TypedError::Query(why)) if why.ends_with("query")));
    for count in 6..100 {
        assert_eq!(counter.propose(1).await, Ok(count));
    }
    assert_eq!(changes.next().await.unwrap().unwrap().kind, ChangeKind::Command { command: 1, reply: 6 });
    let disk = disks[leader].lock();
    assert!(disk.faults.is_empty() && disk.records.len() <= 10 && disk.written_max <= 10);
}

#[tokio::test(start_paused = true)]
async fn c22_sessions_survive_restarts_and_a_retried_snapshot_installation() {
    let (cluster, disks) = start().await;
    let (leader, behind) = (cluster.leader().await, cluster.follower().await);
    let (counter, third) = (handle(&cluster, leader), 3 - leader - behind);
    cluster.crash(behind).await;
    assert_eq!(counter.propose(5).await, Ok(5));
    cluster.node(leader).snapshot().await.unwrap();
    disks[behind].lock().faults = vec!["load", "load"];
    cluster.restart(behind).await;
    cluster.crash(third).await;
    cluster.restart(third).await;
    assert_eq!(counter.propose(2).await, Ok(7));
    for index in 0..3 {
        assert_eq!(handle(&cluster, index).query(()).await, Ok(7));
    }
    assert!(disks[behind].lock().faults.is_empty());
}

#[tokio::test(start_paused = true)]
async fn c29_external_states_are_compared_by_their_snapshots() {
    let (cluster, disks) = start().await;
    handle(&cluster, 0).propose(5).await.unwrap();
    assert_eq!(cluster.node(0).verify().await.unwrap().verdict, Verdict::Agreed);
    disks[2].lock().count += 1;
    let comparison = cluster.node(0).verify().await.unwrap();
    assert_eq!((comparison.verdict, comparison.suspects), (Verdict::Diverged, vec![cluster.node(2).id().0]));
    assert!(cluster.node(2).suspended().await.unwrap().contains("diverged"));
    assert!(matches!(handle(&cluster, 2).query(()).await, Err(TypedError::Failed(_))));
    if let Ok(restarted) = cluster.try_restart(2).await {
        assert!(restarted.suspended().await.unwrap().contains("diverged"));
    }
    assert_eq!(handle(&cluster, 0).propose(1).await, Ok(6));
}

#[tokio::test(start_paused = true)]
async fn c29_comparison_that_has_not_read_the_external_states_finds_no_agreement() {
    let cluster = TestCluster::start_with(3, |_, builder| async move {
        let machine = TypedExternal::new(Database { disk: Arc::default(), uncommitted: 0 }).await.unwrap();
        builder.state_machine(machine).verify_interval(Some(Duration::from_secs(30)))
    });
    let cluster = cluster.await;
    let node = cluster.node(0);
    cluster.wait_until("a comparison", async || node.last_comparison().is_some()).await;
    assert_eq!(node.last_comparison().unwrap().verdict, Verdict::Inconclusive);
    assert_eq!(node.verify().await.unwrap().verdict, Verdict::Agreed);
}

#[tokio::test(start_paused = true)]
async fn c20_external_state_reports_a_panic_and_skips_its_entry() {
    let (cluster, disks) = start().await;
    let leader = cluster.leader().await;
    handle(&cluster, leader).propose(5).await.unwrap();
    handle(&cluster, leader).propose(13).await.unwrap_err();
    let message = cluster.node(leader).stopped().await.to_string();
    let (index, _) = message.split_once("panicked at index ").unwrap().1.split_once(": unlucky amount").unwrap();
    let index = Index(index.parse().unwrap());
    cluster.reconfigure(move |node, builder| {
        let database = Database { disk: disks[node].clone(), uncommitted: 0 };
        async move { builder.state_machine(TypedExternal::new(database).await.unwrap().skip_entry(index)) }
    });
    for node in 0..3 {
        cluster.restart(node).await;
    }
    assert_eq!(handle(&cluster, 0).propose(1).await, Ok(6));
}

#[tokio::test]
async fn error_of_a_new_external_state_converts_with_the_question_mark() {
    let failing =
        || Database { disk: Arc::new(Mutex::new(Disk { faults: vec!["recover"], ..Disk::default() })), uncommitted: 0 };
    // This is the bound that `?` needs under anyhow.
    fn text(error: impl std::error::Error + Send + Sync + 'static) -> String {
        error.to_string()
    }
    assert_eq!(text(TypedExternal::new(failing()).await.unwrap_err()), "recover");
}

#[tokio::test(start_paused = true)]
async fn panic_in_an_external_query_stops_the_node_with_its_message() {
    let (cluster, disks) = start().await;
    disks[0].lock().faults = vec!["panic"];
    handle(&cluster, 0).query(()).await.unwrap_err();
    let message = cluster.node(0).stopped().await.to_string();
    assert!(
        message.contains("panicked while answering a query at index ") && message.ends_with(": bad read"),
        "{message}"
    );
}

#[derive(Serialize, Deserialize)]
struct Sale {
    price: u64,
}

#[derive(Serialize, Deserialize)]
struct SaleWithTip {
    price: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    tip: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Defines a release that adds up the given fields, and gives version 1 to all commands.
macro_rules! till {
    ($name:ident, $version:literal, $command:ty, $($field:ident),+) => {
        struct $name(Database);

        impl TypedExternalState for $name {
            type Command = $command;
            type Reply = u64;
            type Query = ();
            type Answer = u64;
            const VERSION: u32 = $version;

            fn command_version(_: &$command) -> u32 {
                1
            }

            async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
                self.0.recover().await
            }

            async fn apply(&mut self, sale: $command, context: &mut ApplyContext) -> Result<u64, ExternalError> {
                self.0.apply([$(sale.$field),+].iter().sum(), context).await
            }

            async fn commit(&mut self, records: &[RecordChange]) -> Result<(), ExternalError> {
                self.0.commit(records).await
            }

            async fn query(&mut self, (): ()) -> Result<u64, ExternalError> {
                self.0.query(()).await
            }

            async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
                self.0.save().await
            }

            async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
                self.0.load(snapshot, records).await
            }
        }
    };
}

till!(Till, 1, Sale, price);
till!(TillWithTips, 2, SaleWithTip, price, tip);

#[tokio::test(start_paused = true)]
async fn c20_external_state_is_suspended_before_an_added_field_until_it_is_upgraded() {
    let disks: [Arc<Mutex<Disk>>; 3] = Default::default();
    let upgraded = |count: usize| {
        let disks = disks.clone();
        move |index: usize, builder: Builder| {
            let database = Database { disk: disks[index].clone(), uncommitted: 0 };
            async move {
                match index < count {
                    true => builder.state_machine(TypedExternal::new(TillWithTips(database)).await.unwrap()),
                    false => builder.state_machine(TypedExternal::new(Till(database)).await.unwrap()),
                }
            }
        }
    };
    let cluster = TestCluster::start_with(3, upgraded(2)).await;
    let new = cluster.node(0).typed::<TypedExternal<TillWithTips>>().unwrap();
    let old = cluster.node(2).typed::<TypedExternal<Till>>().unwrap();
    new.propose(SaleWithTip { price: 1, tip: 0 }).await.unwrap();
    assert_eq!(old.query(()).await, Ok(1));

    disks[2].lock().faults = vec!["recover"];
    assert_eq!(new.propose(SaleWithTip { price: 100, tip: 15 }).await, Ok(116));
    assert!(old.query(()).await.unwrap_err().to_string().contains("\"tip\""));
    assert!(cluster.node(2).is_running() && disks[2].lock().faults.is_empty(), "the transaction is still open");
    assert!(matches!(cluster.try_restart(2).await, Err(BuildError::Stopped(StopReason::Application(_)))));
    assert_eq!(disks[2].lock().count, 1);

    cluster.reconfigure(upgraded(3));
    cluster.restart(2).await;
    assert_eq!(disks[2].lock().count, 116);
}

#[tokio::test(start_paused = true)]
async fn c22_run_survives_failed_transactions_and_a_panic_names_its_command() {
    let (cluster, disks) = start().await;
    let leader = cluster.leader().await;
    let counter = handle(&cluster, leader);
    counter.propose(1).await.unwrap();
    let together = |amounts: [u64; 4]| futures_util::future::join_all(amounts.map(|amount| counter.propose(amount)));
    disks[leader].lock().faults = vec!["after the commit", "before the commit", "apply"];
    assert_eq!(together([1; 4]).await, [2, 3, 4, 5].map(Ok));

    let last = cluster.node(leader).status().last_index;
    together([1, 1, 13, 1]).await;
    let reason = cluster.node(leader).stopped().await.to_string();
    let end = cluster.node(leader).status().last_index;
    assert!(end >= last.plus(4) && reason.contains(&format!("skip_entry(Index({}))", end.prev())), "{reason}");
}

/// An external state whose command `true` makes the decoder panic, except at the proposer.
struct Fragile;

#[derive(Serialize, Deserialize)]
#[serde(from = "bool")]
struct Breaks(bool);

impl From<bool> for Breaks {
    fn from(breaks: bool) -> Breaks {
        assert!(!breaks || !std::thread::current().name().unwrap().starts_with("coracle-external"), "bad decoder");
        Breaks(breaks)
    }
}

impl TypedExternalState for Fragile {
    type Command = Breaks;
    type Reply = ();
    type Query = ();
    type Answer = ();

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        Ok(Vec::new())
    }

    async fn apply(&mut self, _: Breaks, _: &mut ApplyContext) -> Result<(), ExternalError> {
        Ok(())
    }

    async fn commit(&mut self, _: &[RecordChange]) -> Result<(), ExternalError> {
        Ok(())
    }

    async fn query(&mut self, (): ()) -> Result<(), ExternalError> {
        Ok(())
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(std::io::empty()))
    }

    async fn load(&mut self, _: &mut dyn Read, _: &[Record]) -> Result<(), ExternalError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_decoder_names_its_command_in_a_run() {
    let fragile = async |_, builder: Builder| builder.state_machine(TypedExternal::new(Fragile).await.unwrap());
    let cluster = TestCluster::start_with(1, fragile).await;
    let node = cluster.node(0);
    let handle = node.typed::<TypedExternal<Fragile>>().unwrap();
    handle.propose(Breaks(false)).await.unwrap();
    futures_util::future::join_all([false, false, true, false].map(|breaks| handle.propose(Breaks(breaks)))).await;
    let reason = node.stopped().await.to_string();
    assert!(reason.contains(&format!("skip_entry(Index({}))", node.status().last_index.prev())), "{reason}");
}
