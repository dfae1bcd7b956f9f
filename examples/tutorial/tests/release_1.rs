//! Records the first release's data, for the tests of later releases.

use anyhow::Result;
use coracle::{prelude::*, testing::TestCluster};
use seats::{Command, Seats};

#[tokio::test(start_paused = true)]
async fn record_release_1() -> Result<()> {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(Typed::new(Seats::default()))).await;
    let seats = cluster.node(0).typed::<Seats>()?;
    assert_eq!(seats.propose(Command::Hold(7, "ada".into())).await?, Ok(()));
    assert_eq!(seats.propose(Command::Confirm(7, "ada".into())).await?, Ok(()));
    assert_eq!(seats.propose(Command::Hold(8, "bob".into())).await?, Ok(()));
    cluster.save_fixture("tests/release-1.fixture").await;
    Ok(())
}
