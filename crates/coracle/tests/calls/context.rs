//! Wall time and random numbers.

use std::time::{Duration, SystemTime};

use coracle::{prelude::*, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

#[derive(Default, Serialize, Deserialize)]
struct Dice(Vec<(SystemTime, u64)>);

#[coracle::machine(name = "dice")]
impl Dice {
    pub fn roll(&mut self, context: &mut ApplyContext) -> (SystemTime, [u64; 2]) {
        assert_eq!(context.caller(), None);
        self.0.push((context.now(), context.random_u64()));
        (context.now(), [context.random_u64(), context.random_u64()])
    }
}

#[tokio::test(start_paused = true)]
async fn c44_first_command_of_a_new_cluster_and_after_an_outage_sees_the_time_of_day() {
    let start = Instant::now();
    let system_start = SystemTime::now();
    let cluster = TestCluster::of(3, Dice::default).await;
    let dice = DiceClient::new(cluster.handle());
    for _ in 0..3 {
        let before = system_start + start.elapsed() - Duration::from_secs(10);
        let restart = async {
            for node in (0..3).filter(|_| cluster.nodes().len() < 3).collect::<Vec<_>>() {
                cluster.restart(node).await;
            }
        };
        let (now, _) = tokio::join!(dice.roll(), restart).0.unwrap();
        let after = system_start + start.elapsed() + Duration::from_secs(10);
        assert!((before..after).contains(&now), "{now:?} is not within {before:?} and {after:?}");
        cluster.converge().await;
        for node in 0..3 {
            cluster.crash(node).await;
        }
        sleep(Duration::from_secs(86_400)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c44_random_numbers_agree_between_replicas_and_differ_between_clusters() {
    let mut numbers = Vec::new();
    for _ in 0..2 {
        let cluster = TestCluster::of(3, Dice::default).await;
        let dice = DiceClient::new(cluster.handle());
        numbers.extend(dice.roll().await.unwrap().1);
        // One replica continues from a snapshot, and one from the log.
        cluster.node(1).snapshot().await.unwrap();
        cluster.restart(1).await;
        cluster.restart(2).await;
        numbers.extend(dice.roll().await.unwrap().1);
        cluster.converge().await;
    }
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn c44_generated_machine_takes_no_command_while_the_format_is_held() {
    let machine = |builder: Builder| builder.state_machine(Typed::new(Dice::default()));
    let cluster = TestCluster::start_with(1, move |_, builder| machine(builder).hold_format(19)).await;
    let dice = |node: Node| DiceClient::new(node.typed().unwrap());
    let error = dice(cluster.node(0)).roll().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("release a held format"), "{error}");
    cluster.reconfigure(move |_, builder| machine(builder));
    assert!(dice(cluster.restart(0).await).roll().await.unwrap().0 > SystemTime::UNIX_EPOCH);
}

#[derive(Default, Serialize, Deserialize)]
struct Clock<const VERSION: u32>;

impl<const VERSION: u32> TypedMachine for Clock<VERSION> {
    type Command = ();
    type Reply = SystemTime;
    type Query = ();
    type Answer = ();
    const VERSION: u32 = VERSION;

    fn apply(&mut self, (): (), context: &mut ApplyContext) -> SystemTime {
        context.now()
    }

    fn query(&self, (): ()) {}
}

#[tokio::test(start_paused = true)]
async fn c44_new_version_of_a_hand_written_machine_waits_for_the_format() {
    let held = |builder: Builder| builder.hold_format(19);
    let cluster = TestCluster::start_with(1, move |_, it| held(it).state_machine(Typed::new(Clock::<1>))).await;
    assert_eq!(cluster.handle::<Clock<1>>().propose(()).await, Ok(SystemTime::UNIX_EPOCH));
    cluster.reconfigure(move |_, builder| held(builder).state_machine(Typed::new(Clock::<2>)));
    let early = cluster.restart(0).await.typed::<Clock<2>>().unwrap().propose(()).await;
    assert!(matches!(early, Err(TypedError::UnsupportedVersion { .. })), "{early:?}");
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Clock::<2>)));
    cluster.restart(0).await;
    assert!(cluster.handle::<Clock<2>>().propose(()).await.unwrap() > SystemTime::UNIX_EPOCH);
}
