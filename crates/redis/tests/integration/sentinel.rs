//! Node discovery for Sentinel and Cluster clients.

use std::{future::pending, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use coracle_level::MemoryKv;
use coracle_redis::{Member, Server, Topology};
use tokio::{net::TcpListener, sync::watch};

use crate::common::{Client, new_client};

/// Three voters as node 1 sees them: the leader, and the nodes that respond. Node `n` has the address `node-n:700n`.
struct Cluster(watch::Sender<(Option<u64>, &'static [u64])>);

#[async_trait]
impl Topology for Cluster {
    fn leader(&self) -> Option<u64> {
        self.0.borrow().0
    }

    async fn leader_changed(&self, known: Option<u64>) {
        self.0.subscribe().wait_for(|(leader, _)| *leader != known).await.unwrap();
    }

    async fn members(&self) -> Vec<Member> {
        let (leader, reachable) = *self.0.borrow();
        let member = |id: u64| {
            let mut member = Member::default();
            (member.id, member.is_self, member.is_voter) = (id, id == 1, true);
            member.is_reachable = reachable.contains(&id);
            member.has_leader = member.is_reachable && leader.is_some();
            member.address = member.is_reachable.then(|| (format!("node-{id}"), 7000 + id as u16));
            member
        };
        (1..=3).map(member).collect()
    }
}

/// Starts node 1 of a healthy cluster that node 2 leads.
async fn start() -> (Arc<Cluster>, SocketAddr) {
    let cluster = Arc::new(Cluster(watch::Sender::new((Some(2), &[1, 2, 3]))));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::new(Arc::new(MemoryKv::new())).master_name("jobs").topology(cluster.clone());
    tokio::spawn(server.serve(listener, pending()));
    (cluster, address)
}

const MASTER: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME jobs";

#[tokio::test]
async fn lone_server_names_the_address_that_the_client_used() {
    let mut client = new_client().await;
    let master = client.ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await;
    assert!(master.starts_with(r#"["127.0.0.1", ""#), "{master}");
    assert_eq!(client.ask("SENTINEL SENTINELS mymaster").await, "[]");
    assert_eq!(client.ask("ROLE").await, r#"["master", :0, []]"#);
    assert!(client.ask("CLUSTER INFO").await.contains("cluster_state:ok"));
    // The examples in the Redis Cluster specification.
    assert_eq!(client.ask("CLUSTER KEYSLOT 123456789").await, format!(":{}", 0x31C3));
    assert_eq!(client.ask("CLUSTER KEYSLOT {123456789}.followers").await, format!(":{}", 0x31C3));
}

#[tokio::test]
async fn leader_is_the_master_under_the_configured_name() {
    let mut client = Client::connect(start().await.1).await;
    assert_eq!(client.ask(MASTER).await, r#"["node-2", "7002"]"#);
    assert_eq!(client.ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await, "nil array");
    assert_eq!(client.ask("SENTINEL MASTER mymaster").await, "-ERR No such master with that name");
    let masters = client.ask("SENTINEL MASTERS").await;
    for field in [r#""name", "jobs""#, r#""flags", "master""#, r#""num-other-sentinels", "2""#] {
        assert!(masters.contains(field), "{masters}");
    }
    let named = |reply: String| Vec::from_iter((1..=3).filter(|id| reply.contains(&format!(r#""ip", "node-{id}""#))));
    assert_eq!(named(client.ask("SENTINEL SENTINELS jobs").await), [2, 3]);
    assert_eq!(named(client.ask("SENTINEL REPLICAS jobs").await), [1, 3]);
    let slots = client.ask("CLUSTER SLOTS").await;
    assert!(slots.starts_with(r#"[[:0, :16383, ["node-2", :7002, "#), "{slots}");
}

#[tokio::test]
async fn election_is_announced_and_the_failed_node_is_marked_down() {
    let (cluster, address) = start().await;
    let (mut client, mut subscriber) = (Client::connect(address).await, Client::connect(address).await);
    client.ask(MASTER).await;
    subscriber.ask("SUBSCRIBE +switch-master").await;
    cluster.0.send_replace((Some(3), &[1, 3]));
    assert_eq!(subscriber.reply().await, r#"["message", "+switch-master", "jobs node-2 7002 node-3 7003"]"#);
    assert_eq!(client.ask(MASTER).await, r#"["node-3", "7003"]"#);
    let replicas = client.ask("SENTINEL REPLICAS jobs").await;
    assert!(replicas.contains("node-2:7002") && replicas.contains("s_down,slave"), "{replicas}");
    assert!(!client.ask("CLUSTER SLOTS").await.contains("node-2"));
}

#[tokio::test]
async fn master_that_has_just_crashed_is_not_named() {
    let (cluster, address) = start().await;
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask(MASTER).await, r#"["node-2", "7002"]"#);
    // No election has begun yet.
    cluster.0.send_replace((Some(2), &[1, 3]));
    assert_eq!(client.ask(MASTER).await, r#"["node-1", "7001"]"#);
}

#[tokio::test]
async fn node_without_a_majority_names_no_master_and_closes_its_connections() {
    let (cluster, address) = start().await;
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask("SET a 1").await, "+OK");
    cluster.0.send_replace((None, &[1]));
    assert_eq!(client.reply().await, "closed");
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask(MASTER).await, "nil array");
    assert!(client.ask("CLUSTER SLOTS").await.starts_with("-CLUSTERDOWN"));
    cluster.0.send_replace((Some(1), &[1, 2]));
    assert_eq!(client.ask(MASTER).await, r#"["node-1", "7001"]"#);
    assert_eq!(client.ask("GET a").await, r#""1""#);
}
