//! Administration from any node, for one of several groups.

use coracle::{Groups, JoinRole, MembershipError, MemoryNetwork, Node, NodeRole};
use coracle_wait::until;

use crate::common::{DEADLINE, leader};

const PEERS: [&str; 2] = ["/memory/1", "/memory/2"];

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_change_only_their_own_group() {
    let network = MemoryNetwork::new();
    let open = |at: u64| Groups::builder().network(&network).address(format!("/memory/{at}")).storage("memory:").open();
    let hosts: [Groups; 3] = tokio::try_join!(open(1), open(2), open(3)).unwrap().into();
    let start = async |number| -> [Node; 2] {
        let start = |at: usize| hosts[at].group(number).peers(PEERS).start();
        tokio::try_join!(start(0), start(1)).unwrap().into()
    };
    let (changed, other) = tokio::join!(start(7), start(8));
    let follower = &changed[1 - leader(&changed).await];
    let (added, id) = tokio::join!(hosts[2].group(7).standby().start(), async {
        loop {
            match follower.join(&hosts[2].addresses()[0], JoinRole::Voter).await {
                Err(MembershipError::Unreachable { .. }) => tokio::task::yield_now().await,
                joined => break joined.unwrap(),
            }
        }
    });
    let added = added.unwrap();
    added.wait_until_voter(id, DEADLINE).await.unwrap();
    assert_eq!(added.transfer(Some(id)).await, Ok(id));
    follower.leave(follower.id()).await.unwrap();
    until("the follower is removed", || follower.status().role() == Some(NodeRole::Removed)).await;
    other[0].db().put("key", "value").await.unwrap();
    assert!(other.iter().all(|node| node.status().members.iter().all(|member| member.id != id)));
    assert!(other.iter().all(|node| node.status().members.len() == 2));
}
