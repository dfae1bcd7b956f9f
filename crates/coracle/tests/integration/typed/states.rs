//! Snapshots that must load, and replicas that must agree.

use std::{
    collections::{BinaryHeap, HashMap, HashSet},
    io::Read,
    net::IpAddr,
    panic::AssertUnwindSafe,
    time::Duration,
};

use coracle::{
    Detail, NodeEvent, Observation, RequestError,
    level::machine::{Standing, Verdict},
    prelude::*,
    storage::internal::panic_message,
    testing::{TestCluster, replay_fixture},
    typed::{CustomSnapshot, Index, SnapshotError},
};
use coracle_typed::internal::CHECKED_FORMAT;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// Keeps every command.
#[derive(Serialize, Deserialize)]
struct List<T>(Vec<T>);

impl<T: Serialize + DeserializeOwned + Clone + Send + 'static> TypedMachine for List<T> {
    type Command = T;
    type Reply = T;
    type Query = usize;
    type Answer = T;

    fn apply(&mut self, command: T, _: &mut ApplyContext) -> T {
        self.0.push(command.clone());
        command
    }

    fn query(&self, at: usize) -> T {
        self.0[at].clone()
    }
}

async fn list<T: Serialize + DeserializeOwned + Clone + Send + 'static>(
    format_max: u32,
) -> (TestCluster, TypedHandle<List<T>>) {
    let cluster = TestCluster::start_with(3, move |_, builder| {
        builder.state_machine(Typed::new(List::<T>(Vec::new()))).options(|it| it.replica.format_max = format_max)
    });
    let cluster = cluster.await;
    let handle = cluster.node(0).typed().unwrap();
    (cluster, handle)
}

async fn panic_of(work: impl Future<Output = ()>) -> String {
    panic_message(&*AssertUnwindSafe(work).catch_unwind().await.expect_err("no panic")).to_owned()
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Rule {
    Block { address: IpAddr, note: Option<Value> },
}

#[tokio::test(start_paused = true)]
async fn tagged_values_survive_commands_replies_and_snapshots() {
    let rule = Rule::Block { address: [127, 0, 0, 9].into(), note: Some(Value::Null) };
    let (cluster, rules) = list::<Rule>(CHECKED_FORMAT).await;
    assert_eq!(rules.propose(rule.clone()).await.unwrap(), rule);
    cluster.converge().await;
    cluster.node(2).snapshot().await.unwrap();
    assert_eq!(cluster.restart(2).await.typed::<List<Rule>>().unwrap().query(0).await.unwrap(), rule);
}

#[tokio::test(start_paused = true)]
async fn c20_command_that_does_not_decode_again_is_not_proposed() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct OneWay(#[serde(skip_serializing)] (), u8);
    let (cluster, values) = list::<OneWay>(CHECKED_FORMAT).await;
    let (node, before) = (cluster.node(0), cluster.node(0).status().last_index);
    let error = values.propose(OneWay((), 2)).await.unwrap_err();
    assert!(matches!(&error, TypedError::Codec(why) if why.contains("integer `2`, expected unit")), "{error}");
    for bytes in [&b"raw bytes"[..], b"\xc1T\x06\0\0\0\x01\xc0", b"\xc1T\x08\0\0\0\0\0\0\0\x01"] {
        assert!(matches!(node.propose(bytes).await, Err(RequestError::InvalidCommand(_))));
    }
    cluster.converge().await;
    assert_eq!(node.status().last_index, before);
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_query_fails_only_that_query() {
    let (cluster, values) = list::<u8>(CHECKED_FORMAT).await;
    for node in cluster.nodes() {
        let error = node.typed::<List<u8>>().unwrap().query(0).await.unwrap_err();
        let is_described = |why: &str| why.contains("panicked in a query at index ") && why.contains("out of bounds");
        assert!(matches!(&error, TypedError::Query(why) if is_described(why)), "{error}");
    }
    assert_eq!((values.propose(7).await, values.query(0).await, cluster.nodes().len()), (Ok(7), Ok(7), 3));
}

/// Has one field for each fault that a snapshot can have.
#[derive(Default, Serialize, Deserialize)]
struct Faulty {
    #[serde(skip_deserializing)]
    forgotten: u8,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "refuse")]
    unloadable: Option<u8>,
}

fn refuse<'de, D: serde::Deserializer<'de>>(_: D) -> Result<Option<u8>, D::Error> {
    Err(serde::de::Error::custom("no way back"))
}

impl TypedMachine for Faulty {
    type Command = (u8, Option<u8>);
    type Reply = ();
    type Query = ();
    type Answer = Option<u8>;

    fn apply(&mut self, command: (u8, Option<u8>), _: &mut ApplyContext) {
        (self.forgotten, self.unloadable) = command;
    }

    fn query(&self, (): ()) -> Option<u8> {
        self.unloadable
    }
}

impl CustomSnapshot for Faulty {
    fn save(&self, _: u32, out: &mut Vec<u8>) -> Result<(), SnapshotError> {
        Ok(serde_json::to_writer(out, self)?)
    }

    fn load(&mut self, _: u32, snapshot: &mut dyn Read) -> Result<(), SnapshotError> {
        *self = serde_json::from_reader(snapshot)?;
        Ok(())
    }

    fn spare(&self) -> Faulty {
        Faulty::default()
    }
}

#[tokio::test(start_paused = true)]
async fn c07_log_is_not_compacted_behind_a_snapshot_that_does_not_load() {
    for wrap in [Typed::new, Typed::with_custom_snapshots] {
        let cluster = TestCluster::start_with(1, move |_, builder| {
            let builder = builder.state_machine(wrap(Faulty::default()));
            builder.options(|it| (it.replica.log_entries_max, it.replica.log_entries_kept) = (20, 0))
        });
        let cluster = cluster.await;
        cluster.set_state_checks(false);
        let (node, mut events) = (cluster.node(0), cluster.node(0).observe(Detail::Changes));
        for number in 0..50 {
            node.typed::<Faulty>().unwrap().propose((0, Some(number))).await.unwrap();
        }
        while !matches!(events.next().await.unwrap(), Observation::Error(NodeEvent::SnapshotRefused { .. })) {}
        let error = node.backup().await.unwrap_err().to_string();
        assert!(error.contains("cannot load its own snapshot") && error.contains("no way back"), "{error}");
        let node = cluster.restart(0).await;
        assert_eq!(node.typed::<Faulty>().unwrap().query(()).await, Ok(Some(49)));
        assert_eq!(node.status().base_index, Index::ZERO);

        node.typed::<Faulty>().unwrap().propose((0, None)).await.unwrap();
        cluster.wait_until("the log is compacted", async || node.status().base_index > Index::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn ordinary_test_finds_a_state_that_does_not_survive_a_snapshot() {
    for (command, expected) in
        [((0, Some(1)), "does not load: no way back"), ((5, None), "state.forgotten is 5 versus 0")]
    {
        let message = panic_of(async {
            let cluster = TestCluster::start_with(3, |_, it| it.state_machine(Typed::new(Faulty::default()))).await;
            let handle = cluster.node(1).typed::<Faulty>().unwrap();
            handle.propose(command).await.unwrap();
            handle.query(()).await.unwrap();
        });
        let message = message.await;
        assert!(message.starts_with("node 1: ") && message.contains(expected), "{message}");
    }
}

/// Keeps each number in every kind of collection.
#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    map: HashMap<u32, u32>,
    set: HashSet<u32>,
    heap: BinaryHeap<u32>,
    taken: Vec<u32>,
}

#[derive(Serialize, Deserialize)]
enum Job {
    Add(u32),
    /// Takes jobs in the order of the `HashMap`.
    Take(usize),
}

impl TypedMachine for Jobs {
    type Command = Job;
    type Reply = HashSet<u32>;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, command: Job, _: &mut ApplyContext) -> HashSet<u32> {
        match command {
            Job::Add(job) => (_, _, ()) = (self.map.insert(job, job), self.set.insert(job), self.heap.push(job)),
            Job::Take(count) => self.taken.extend(self.map.keys().take(count)),
        }
        self.set.clone()
    }

    fn query(&self, (): ()) {}
}

impl CustomSnapshot for Jobs {
    fn save(&self, _: u32, out: &mut Vec<u8>) -> Result<(), SnapshotError> {
        Ok(serde_json::to_writer(out, self)?)
    }

    fn load(&mut self, _: u32, snapshot: &mut dyn Read) -> Result<(), SnapshotError> {
        *self = serde_json::from_reader(snapshot)?;
        Ok(())
    }

    fn spare(&self) -> Jobs {
        Jobs::default()
    }
}

async fn jobs(open: fn() -> Typed<Jobs>, last: Job) -> TestCluster {
    let cluster = TestCluster::start_with(3, move |_, builder| {
        builder.state_machine(open()).verify_interval(Some(Duration::from_secs(30)))
    });
    let cluster = cluster.await;
    for command in (0..60).map(Job::Add).chain([last]) {
        cluster.node(0).typed::<Jobs>().unwrap().propose(command).await.unwrap();
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn c29_set_or_custom_snapshot_is_inconclusive_and_suspends_nobody() {
    let opens = [|| Typed::new(Jobs::default()), || Typed::with_custom_snapshots(Jobs::default())];
    for (open, fields) in opens.into_iter().zip([vec!["state.set"], vec![]]) {
        let cluster = jobs(open, Job::Add(99)).await;
        let comparison = cluster.node(0).verify().await.unwrap();
        assert!(comparison.verdict == Verdict::Inconclusive && comparison.differs_in_order(), "{comparison:?}");
        assert_eq!(comparison.reordered_fields, fields);
        cluster.converge().await;
        assert!(comparison.suspects.is_empty() && cluster.nodes().iter().all(|node| node.suspension().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn c29_periodic_comparison_raises_an_alarm_and_rebuilds_nothing() {
    let cluster = jobs(|| Typed::new(Jobs::default()), Job::Take(20)).await;
    let message = panic_of(cluster.converge()).await;
    assert!(message.contains("nodes 0 and 1 differ at index ") && message.contains("state.taken["), "{message}");
    cluster.wait_until("a comparison", async || cluster.node(0).last_comparison().is_some()).await;
    for comparison in [cluster.node(0).last_comparison().unwrap(), cluster.node(2).verify().await.unwrap()] {
        assert!(comparison.verdict == Verdict::Diverged && comparison.suspects.len() == 3, "{comparison:?}");
        assert!(comparison.replicas.iter().all(|replica| replica.standing == Standing::Differs));
    }
    assert!(cluster.nodes().iter().all(|node| node.measurements().state_rebuilds == 0));
    assert!(cluster.nodes().iter().all(|node| node.suspension().is_none()), "there is no majority");
}

#[tokio::test(start_paused = true)]
async fn c29_reordered_list_is_named_and_an_alarm_only_after_opting_in() {
    let lenient = jobs(|| Typed::new(Jobs::default()), Job::Take(60)).await;
    lenient.converge().await;
    let mut events = lenient.node(1).observe(Detail::Changes);
    let comparison = lenient.node(0).verify().await.unwrap();
    assert_eq!(comparison.verdict, Verdict::Inconclusive);
    assert_eq!(comparison.reordered_fields, ["state.set", "state.taken"]);
    assert!(comparison.replicas.iter().all(|replica| replica.standing == Standing::Undecided));
    let reason = loop {
        if let Observation::Warning(NodeEvent::ComparisonInconclusive { reason }) = events.next().await.unwrap() {
            break reason;
        }
    };
    assert!(reason.ends_with("state.set, state.taken"), "{reason}");
    let exact = jobs(|| Typed::new(Jobs::default()).compare_exactly(), Job::Take(60)).await;
    exact.set_state_checks(false);
    assert_eq!(exact.node(0).verify().await.unwrap().verdict, Verdict::Diverged);
}

#[tokio::test(start_paused = true)]
async fn fixture_reveals_an_incompatible_release() {
    #[derive(Default, Serialize, Deserialize)]
    struct Doubling(Vec<u8>);
    impl TypedMachine for Doubling {
        type Command = u8;
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, number: u8, _: &mut ApplyContext) {
            self.0.push(2 * number);
        }

        fn query(&self, (): ()) {}
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fixtures/1");
    let (cluster, values) = list::<u8>(CHECKED_FORMAT).await;
    values.propose(7).await.unwrap();
    cluster.save_fixture(&path).await;
    values.propose(8).await.unwrap();
    cluster.save_fixture(&path).await;

    assert_eq!(replay_fixture(&path, || Typed::new(List::<u8>(Vec::new()))).0, [7]);
    let message = panic_of(async { drop(replay_fixture(&path, || Typed::new(Doubling::default()))) }).await;
    assert!(message.contains("state[0] is 14 versus 7"), "{message}");
    let message = panic_of(async { drop(replay_fixture(&path, || Typed::new(List::<String>(Vec::new())))) }).await;
    assert!(message.contains("cannot decode the command at index"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn c07_snapshot_with_a_renamed_field_is_not_loaded_until_the_loss_is_accepted() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Before {
        memo: Option<u8>,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct After {
        note: Option<u8>,
    }
    let (cluster, values) = list::<Before>(CHECKED_FORMAT).await;
    values.propose(Before { memo: Some(1) }).await.unwrap();
    cluster.converge().await;
    let index = cluster.node(0).snapshot().await.unwrap();
    for accepted in [Index::ZERO, index] {
        let open = move || Typed::new(List::<After>(Vec::new())).accept_undecodable_up_to(accepted);
        cluster.reconfigure(move |_, builder| builder.state_machine(open()));
        assert_eq!(cluster.try_restart(0).await.is_ok(), accepted == index);
    }
}
