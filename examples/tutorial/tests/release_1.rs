//! Records the first release's data, for the tests of later releases.

use anyhow::Result;
use coracle::testing::TestCluster;
use seats::{Seats, SeatsClient};

#[tokio::test(start_paused = true)]
async fn record_release_1() -> Result<()> {
    let cluster = TestCluster::of(3, Seats::default).await;
    let seats = SeatsClient::new(cluster.handle());
    assert_eq!(seats.hold(7, "ada".into()).await?, Ok(()));
    assert_eq!(seats.confirm(7, "ada".into()).await?, Ok(()));
    assert_eq!(seats.hold(8, "bob".into()).await?, Ok(()));
    cluster.save_fixture("tests/release-1.fixture").await;
    Ok(())
}
