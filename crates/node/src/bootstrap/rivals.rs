//! Looks for other clusters among the listed and former peers of a node that is its cluster's only member (C2).

use std::{sync::Arc, time::Duration};

use coracle_core::{ClusterId, MemberRole, Membership, Withdrawal};
use coracle_replica::{Answer, FoundingRefusal};
use coracle_transport::{Address, Introduction, Transport};
use tokio::time::{Instant, timeout_at};

use crate::{
    bootstrap::moved::{START_CHECK_MAX, ask_all, question_for},
    cluster::{background::Background, shared_state::SharedNodeState},
    inbox::Control,
};

/// Interval between rounds of questions.
const INTERVAL: Duration = Duration::from_secs(1);

/// A listed peer that could accept writes independently of this node.
enum Rival {
    OtherCluster(ClusterId),
    Copy,
}

/// Refuses to start beside a rival. This node does not answer questions yet, so the rival can keep running.
pub(super) async fn check(
    state: &SharedNodeState,
    transport: &Arc<dyn Transport>,
    listed: Vec<Address>,
    cluster: ClusterId,
) -> Result<(), FoundingRefusal> {
    let own = state.own();
    let question = question_for(own, &own.record(MemberRole::Voter), own.addresses.clone());
    let mut questions = ask_all(transport, &question, listed);
    let deadline = Instant::now() + START_CHECK_MAX;
    while let Ok(Some(answered)) = timeout_at(deadline, questions.join_next()).await {
        let Ok((address, Ok(answer))) = answered else { continue };
        let address = address.to_string();
        match rival(state, cluster, &answer) {
            Some(Rival::OtherCluster(cluster)) => return Err(FoundingRefusal::OtherCluster { address, cluster }),
            Some(Rival::Copy) => return Err(FoundingRefusal::Copied { address, id: own.id }),
            None => {}
        }
    }
    Ok(())
}

/// Refuses to start on recovered data while a quorum of its `former` cluster is running.
pub(super) async fn check_former(
    state: &SharedNodeState,
    transport: &Arc<dyn Transport>,
    former: Option<Membership>,
) -> Result<(), FoundingRefusal> {
    let Some(former) = former else { return Ok(()) };
    let own = state.own();
    let question = question_for(own, &own.record(MemberRole::Voter), own.addresses.clone());
    let others = former.nodes.iter().flat_map(|node| Introduction::parse_addresses(&node.addresses));
    let mut questions = ask_all(transport, &question, others.filter(|it| !own.addresses.contains(&it.to_string())));
    let deadline = Instant::now() + START_CHECK_MAX;
    let mut running = Vec::new();
    while let Ok(Some(answered)) = timeout_at(deadline, questions.join_next()).await {
        let Ok((address, Ok(answer))) = answered else { continue };
        if answer.state.cluster() == Some(former.cluster) && !running.contains(&answer.id) {
            running.push(answer.id);
            if former.is_quorum(&running) {
                return Err(FoundingRefusal::FormerClusterRuns {
                    address: address.to_string(),
                    cluster: former.cluster,
                });
            }
        }
    }
    Ok(())
}

fn rival(state: &SharedNodeState, ours: ClusterId, answer: &Answer) -> Option<Rival> {
    let own = state.own();
    if answer.id == own.id {
        return (answer.boot_nonce != own.boot_nonce).then_some(Rival::Copy);
    }
    let theirs = answer.state.cluster().filter(|theirs| *theirs != ours)?;
    // The survivors have no quorum, and run until an operator replaces them.
    state.lone.origin().former().is_none_or(|former| former.cluster != theirs).then_some(Rival::OtherCluster(theirs))
}

impl Background {
    /// Asks a listed peer until the cluster accepts writes, and withdraws if that peer is a rival.
    pub(super) async fn watch_listed_peer(mut self, address: Address) {
        let state = self.state.clone();
        let own = state.own();
        let question = question_for(own, &own.record(MemberRole::Voter), own.addresses.clone());
        let cluster = self.status.borrow().membership.cluster;
        while state.lone.holds_writes() && state.lone.rival.get().is_none() {
            let mut asked = ask_all(&self.transport, &question, [address.clone()]);
            if let Some(Ok((_, Ok(answer)))) = asked.join_next().await {
                state.lone.identify(&address.to_string(), answer.id);
                if let Some(rival) = rival(&state, cluster, &answer).filter(|_| state.is_lone()) {
                    tracing::error!(peer = %address, "a listed peer runs a separate cluster");
                    state.lone.rival.get_or_init(|| match rival {
                        Rival::OtherCluster(cluster) => Withdrawal::PeerInOtherCluster { cluster },
                        Rival::Copy => Withdrawal::PeerIsCopy,
                    });
                }
                self.inbox.push_control(Control::LoneClusterChanged);
            }
            if !self.wait(INTERVAL).await {
                return;
            }
        }
    }
}
