//! Commands, timers, waits and the initial state on a test cluster.

use std::time::Duration;

use coracle::{prelude::*, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, TableKey)]
pub(crate) struct Seat(pub(crate) u32);

#[derive(Default, Tables)]
pub(crate) struct Theater {
    pub(crate) free: Table<Seat, ()>,
    #[table(name = "holds")]
    pub(crate) held: Timers<Seat>,
    pub(crate) expired: Single<u32>,
}

type Checked<T> = Result<T, String>;

impl Theater {
    pub(crate) fn with_seats(count: u32) -> Theater {
        let mut theater = Theater::default();
        (0..count).for_each(|number| _ = theater.free.insert(Seat(number), &()));
        theater
    }
}

#[coracle::machine(name = "theater")]
impl Theater {
    /// Holds all the seats for a minute, or none.
    pub fn hold(&mut self, context: &mut ApplyContext, seats: Vec<Seat>) -> Checked<()> {
        for seat in seats {
            self.free.remove(&seat).ok_or_else(|| format!("seat {} is taken", seat.0))?;
            self.held.set(context, seat, Duration::from_secs(60));
        }
        Ok(())
    }

    pub fn pay(&mut self, seat: Seat) -> bool {
        self.held.cancel(&seat)
    }

    #[wait(available)]
    pub fn sell(&mut self) -> Option<Seat> {
        let (seat, ()) = self.free.range(..).next()?;
        self.free.remove(&seat).map(|()| seat)
    }

    pub fn reset(&mut self) {
        self.free = Table::default();
    }

    pub fn available(&self) -> u64 {
        self.free.len()
    }

    /// Returns the numbers of pending and of expired holds.
    pub fn holds(&self) -> (usize, u32) {
        (self.held.len(), self.expired.get().unwrap_or(0))
    }

    #[timer(held)]
    fn expire(&mut self, seat: Seat) {
        self.free.insert(seat, &());
        self.expired.set(&(self.expired.get().unwrap_or(0) + 1));
    }
}

pub(crate) fn seats(numbers: impl IntoIterator<Item = u32>) -> Vec<Seat> {
    numbers.into_iter().map(Seat).collect()
}

#[tokio::test(start_paused = true)]
async fn c45_error_undoes_rows_and_timers() {
    let cluster = TestCluster::of(3, || Theater::with_seats(3)).await;
    let theater = TheaterClient::new(cluster.handle());
    assert_eq!(theater.hold(seats([0, 1, 7])).await, Ok(Err("seat 7 is taken".to_owned())));
    assert_eq!((theater.available().await, theater.holds().await), (Ok(3), Ok((0, 0))));
    let leader = cluster.node(cluster.leader().await);
    sleep(Duration::from_secs(5)).await;
    let idle_at = leader.log_end();
    sleep(Duration::from_secs(100)).await;
    assert_eq!(leader.log_end(), idle_at, "a wake-up request has survived");
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c43_timers_in_tables_fire_once_through_a_failover_and_wake_a_waiter() {
    // More timers than one entry fires.
    let cluster = TestCluster::of(3, || Theater::with_seats(1100)).await;
    let theater = TheaterClient::new(cluster.handle());
    theater.hold(seats(0..1100)).await.unwrap().unwrap();
    assert_eq!((theater.pay(Seat(0)).await, theater.pay(Seat(0)).await), (Ok(true), Ok(false)));
    let leader = cluster.leader().await;
    cluster.crash(leader).await;
    sleep(Duration::from_secs(50)).await;
    assert_eq!(theater.holds().await, Ok((1099, 0)));
    assert_eq!(theater.sell().wait().await, Ok(Seat(1)));
    sleep(Duration::from_secs(10)).await;
    assert_eq!((theater.holds().await, theater.available().await), (Ok((0, 1099)), Ok(1098)));
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c20_initial_rows_come_from_the_log() {
    let cluster = TestCluster::of(3, || Theater::with_seats(2)).await;
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Theater::with_seats(9))));
    cluster.stop(0).await;
    cluster.restart(0).await;
    let added = cluster.add_node().await;
    for node in [0, added] {
        assert_eq!(TheaterClient::new(cluster.node(node).typed().unwrap()).available().await, Ok(2));
    }
    let large = Node::builder().address("/memory/2").storage("memory:");
    let refused = large.state_machine(Typed::new(Theater::with_seats(40_000))).build().await.unwrap_err();
    assert!(refused.to_string().contains("add its rows with commands"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn c45_assigning_to_a_field_stops_the_node_before_anything_is_lost() {
    let builder = Node::builder().address("/memory/3").storage("memory:");
    let node = builder.state_machine(Typed::new(Theater::with_seats(1))).build().await.unwrap();
    TheaterClient::new(node.typed().unwrap()).reset().await.unwrap_err();
    let reason = node.stopped().await.to_string();
    assert!(reason.contains(r#"assigned to its field "free""#), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn fixture_replays_onto_tables() {
    let cluster = TestCluster::of(1, || Theater::with_seats(3)).await;
    TheaterClient::new(cluster.handle()).hold(seats([1])).await.unwrap().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fixture");
    cluster.save_fixture(&path).await;
    let replayed = coracle::testing::replay_fixture(&path, || Typed::new(Theater::default()));
    assert_eq!((replayed.available(), replayed.holds()), (2, (1, 0)));
}
