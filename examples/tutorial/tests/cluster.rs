//! The service's state machine under crashes and partitions.

use std::time::Duration;

use anyhow::Result;
use coracle::{prelude::*, testing::TestCluster};
use seats::{Command, HOLD_TIME, Seats};
use tokio::time::sleep;

async fn start() -> TestCluster {
    TestCluster::start_with(3, |_, builder| builder.state_machine(Typed::new(Seats::default()))).await
}

#[tokio::test(start_paused = true)]
async fn hold_expires_despite_a_failover() -> Result<()> {
    let cluster = start().await;
    let seats = cluster.node(cluster.follower().await).typed::<Seats>()?;
    assert_eq!(seats.propose(Command::Hold(7, "ada".into())).await?, Ok(()));

    cluster.crash(cluster.leader().await).await;
    sleep(HOLD_TIME - Duration::from_secs(1)).await;
    assert!(seats.query(7).await?.is_some());

    sleep(Duration::from_secs(10)).await;
    assert!(seats.query(7).await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn sale_survives_a_power_failure() -> Result<()> {
    let cluster = start().await;
    let seats = cluster.node(0).typed::<Seats>()?;
    assert_eq!(seats.propose(Command::Hold(7, "ada".into())).await?, Ok(()));
    assert_eq!(seats.propose(Command::Confirm(7, "ada".into())).await?, Ok(()));

    for index in 0..3 {
        cluster.crash(index).await;
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    sleep(2 * HOLD_TIME).await;
    let booking = cluster.node(0).typed::<Seats>()?.query(7).await?;
    assert_eq!(booking.map(|booking| booking.customer).as_deref(), Some("ada"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_cannot_give_away_a_seat() -> Result<()> {
    let cluster = start().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let (minority, majority) = (cluster.node(leader).typed::<Seats>()?, cluster.node(follower).typed::<Seats>()?);

    cluster.isolate(leader);
    assert!(minority.propose(Command::Hold(7, "ada".into())).await.is_err());
    assert_eq!(majority.propose(Command::Hold(7, "bob".into())).await?, Ok(()));

    cluster.heal();
    assert_eq!(minority.query(7).await?.map(|booking| booking.customer).as_deref(), Some("bob"));
    Ok(())
}
