//! The service's state machine under crashes and partitions.

use std::time::Duration;

use anyhow::Result;
use coracle::testing::TestCluster;
use seats::{HOLD_TIME, Seats, SeatsClient};
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn hold_expires_despite_a_failover() -> Result<()> {
    let cluster = TestCluster::of(3, Seats::default).await;
    let seats = SeatsClient::new(cluster.handle());
    assert_eq!(seats.hold(7, "ada".into()).await?, Ok(()));

    cluster.crash(cluster.leader().await).await;
    sleep(HOLD_TIME - Duration::from_secs(1)).await;
    assert!(seats.booking(7).await?.is_some());

    sleep(Duration::from_secs(10)).await;
    assert!(seats.booking(7).await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn sale_survives_a_power_failure() -> Result<()> {
    let cluster = TestCluster::of(3, Seats::default).await;
    let seats = SeatsClient::new(cluster.handle());
    assert_eq!(seats.hold(7, "ada".into()).await?, Ok(()));
    assert_eq!(seats.confirm(7, "ada".into()).await?, Ok(()));

    for index in 0..3 {
        cluster.crash(index).await;
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    sleep(2 * HOLD_TIME).await;
    assert_eq!(seats.booking(7).await?.map(|booking| booking.customer).as_deref(), Some("ada"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_cannot_give_away_a_seat() -> Result<()> {
    let cluster = TestCluster::of(3, Seats::default).await;
    let leader = cluster.leader().await;
    let minority = SeatsClient::new(cluster.node(leader).typed()?);
    let majority = SeatsClient::new(cluster.node(cluster.follower().await).typed()?);

    cluster.isolate(leader);
    assert!(minority.hold(7, "ada".into()).await.is_err());
    assert_eq!(majority.hold(7, "bob".into()).await?, Ok(()));

    cluster.heal();
    assert_eq!(minority.booking(7).await?.map(|booking| booking.customer).as_deref(), Some("bob"));
    Ok(())
}
