//! Members that return without their data.

use std::time::Duration;

use coracle::{BuildError, Builder, FoundingRefusal, MemoryNetwork, Node, ProblemKind, StartError, open_store};
use tokio::time::{Instant, sleep};

use super::{MINUTE, THREE, bootstrap, empty_node, members};
use crate::common::get;

fn replacing(network: &MemoryNetwork, at: usize) -> Builder {
    empty_node(network, at).replace_wiped(true).bootstrap_timeout(5 * MINUTE)
}

fn ids(node: &Node) -> Vec<u64> {
    node.status().members.iter().map(|member| member.id.0).collect()
}

#[tokio::test(start_paused = true)]
async fn c01_members_in_memory_restart_in_turn_with_one_configuration() {
    let network = MemoryNetwork::new();
    let mut nodes = bootstrap(3, |at| replacing(&network, at)).await;
    // In the second round, no member is in the first membership any more.
    for (round, at) in (1..).zip([0, 1, 2, 0, 1]) {
        let former = nodes[at].id();
        nodes[at].shutdown().await;
        let silent_since = Instant::now();
        let builder = replacing(&network, at);
        nodes[at] = if round == 5 { builder.join(THREE) } else { builder.peers(THREE) }.build().await.unwrap();
        assert!(silent_since.elapsed() >= Duration::from_secs(30), "{:?}", silent_since.elapsed());
        assert_eq!(members(&nodes[at]), THREE.map(|address| format!("voter {address}")));
        assert!(!ids(&nodes[at]).contains(&former.0));
        assert_eq!(nodes[at].db().increment("restarts", 1).await.unwrap(), round);
    }
    assert_eq!(get(&nodes[2].db(), "boat").await.as_deref(), Some("coracle"));
}

#[tokio::test(start_paused = true)]
async fn c01_successor_waits_again_after_a_restart_but_not_once_it_has_been_a_member() {
    let network = MemoryNetwork::new();
    let nodes = bootstrap(3, |at| replacing(&network, at)).await;
    nodes[0].shutdown().await;
    let store = open_store(&"memory:".parse().unwrap()).unwrap();
    let start = || replacing(&network, 0).store(store.clone()).peers(THREE).build();
    // It is cut off as soon as it has been accepted.
    let (interrupted, ()) = tokio::join!(start(), async {
        while store.identity().unwrap().is_none_or(|identity| identity.clusters.is_empty()) {
            sleep(Duration::from_millis(1)).await;
        }
        network.isolate(1);
    });
    if let Ok(node) = interrupted {
        node.shutdown().await;
    }
    network.heal();
    let successor = start().await.unwrap();
    assert_eq!(members(&successor), THREE.map(|address| format!("voter {address}")));
    nodes[1].leave(successor.id()).await.unwrap();
    successor.shutdown().await;
    start().await.unwrap();
    assert_eq!(members(&nodes[1]).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn c02_two_wiped_members_of_three_wait_and_name_the_recovery() {
    let network = MemoryNetwork::new();
    let nodes = bootstrap(3, |at| replacing(&network, at)).await;
    let before = ids(&nodes[2]);
    for at in [0, 1] {
        network.isolate(at as u64 + 1);
        nodes[at].shutdown().await;
    }
    network.heal();
    let restart = |at| replacing(&network, at).peers(THREE).build();
    let (first, second, diagnosis) = tokio::join!(restart(0), restart(1), async {
        sleep(MINUTE).await;
        nodes[2].diagnose().await
    });
    assert!(diagnosis.healthy_voters <= 1 && diagnosis.has(ProblemKind::MemberUnreachable), "{diagnosis:?}");
    for refused in [first, second] {
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("coracle recover"), "{error}");
    }
    assert_eq!(ids(&nodes[2]), before);
}

#[tokio::test(start_paused = true)]
async fn c01_wiped_member_is_refused_unless_both_sides_have_the_option() {
    for is_on_for_members in [false, true] {
        let network = MemoryNetwork::new();
        let nodes = bootstrap(3, |at| empty_node(&network, at).replace_wiped(is_on_for_members)).await;
        nodes[0].shutdown().await;
        let builder = empty_node(&network, 0).replace_wiped(!is_on_for_members);
        let refused = builder.peers(THREE).build().await.unwrap_err();
        assert!(matches!(refused, BuildError::Start(StartError::Refused(FoundingRefusal::Wiped { .. }))), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn c01_claim_to_the_address_of_a_silent_member_replaces_nobody() {
    let network = MemoryNetwork::new();
    let nodes = bootstrap(3, |at| replacing(&network, at)).await;
    let before = ids(&nodes[1]);
    network.isolate(1);
    let refused = replacing(&network, 0).bind("/memory/9").peers(THREE).build().await.unwrap_err();
    assert!(matches!(refused, BuildError::Start(StartError::BootstrapTimeout { .. })), "{refused}");
    assert_eq!(ids(&nodes[1]), before);
}

#[tokio::test(start_paused = true)]
async fn option_is_refused_without_another_listed_node() {
    let network = MemoryNetwork::new();
    let alone = || replacing(&network, 0);
    for builder in [alone(), alone().peers([THREE[0]]), alone().standby()] {
        let error = builder.build().await.unwrap_err().to_string();
        assert!(error.contains("requires another node"), "{error}");
    }
}
