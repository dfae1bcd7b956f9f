//! The Redis port's modes, the Sentinel port, and node discovery.

use std::{future::pending, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use coracle_level::MemoryKv;
use coracle_redis::{Member, Mode, Server, Topology};
use tokio::{net::TcpListener, sync::watch};

use crate::common::{Client, new_client};

/// Three voters as node 1 sees them: the leader, and the nodes that respond. Node `n` has the address `node-n:700n`,
/// and the Sentinel port `800n`.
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
            member.sentinel_address = member.is_reachable.then(|| (format!("node-{id}"), 8000 + id as u16));
            member
        };
        (1..=3).map(member).collect()
    }
}

/// Starts node 1 of a healthy cluster that node 2 leads.
async fn start() -> (Arc<Cluster>, SocketAddr) {
    start_with(|server| server).await
}

async fn start_with(configure: impl FnOnce(Server) -> Server) -> (Arc<Cluster>, SocketAddr) {
    let cluster = Arc::new(Cluster(watch::Sender::new((Some(2), &[1, 2, 3]))));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::new(Arc::new(MemoryKv::new())).master_name("jobs").topology(cluster.clone());
    tokio::spawn(configure(server).serve(listener, pending()));
    (cluster, address)
}

/// Like [`start`], with a Sentinel port. Returns both ports' addresses.
async fn start_with_sentinel() -> (Arc<Cluster>, SocketAddr, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sentinel = listener.local_addr().unwrap();
    let (cluster, redis) = start_with(|server| server.sentinel(listener)).await;
    (cluster, redis, sentinel)
}

async fn check_replies(client: &mut Client, pairs: &[(&str, &str)]) {
    for (request, expected) in pairs {
        let reply = client.ask(request).await;
        assert!(reply.contains(expected), "{request}: {reply}");
    }
}

const NO_CLUSTER: &str = "-ERR This instance has cluster support disabled";
const CROSS_SLOT: &str = "-CROSSSLOT Keys in request don't hash to the same slot";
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

#[tokio::test]
async fn default_port_is_a_master_to_every_kind_of_client() {
    let mut client = Client::connect(start().await.1).await;
    let replies = [
        ("INFO server", "redis_mode:standalone"),
        ("INFO cluster", "cluster_enabled:1"),
        ("INFO replication", "role:master"),
        ("ROLE", r#"["master", :0, []]"#),
        ("SENTINEL SENTINELS jobs", r#""port", "7002""#),
        ("READONLY", "+OK"),
        ("MGET a b", "[nil, nil]"),
        ("SELECT 1", "+OK"),
    ];
    check_replies(&mut client, &replies).await;
}

#[tokio::test]
async fn standalone_port_is_neither_a_cluster_nor_a_sentinel() {
    let mut client = Client::connect(start_with(|server| server.mode(Mode::Standalone)).await.1).await;
    let replies = [
        ("INFO cluster", "cluster_enabled:0"),
        ("HELLO", r#""mode", "standalone", "role", "master""#),
        ("CLUSTER SLOTS", NO_CLUSTER),
        ("CLUSTER MEET a 1", NO_CLUSTER),
        ("CLUSTER NONSENSE", "-ERR unknown subcommand"),
        ("READONLY", NO_CLUSTER),
        ("ASKING", NO_CLUSTER),
        (MASTER, "-ERR unknown command 'SENTINEL'"),
        ("COMMAND INFO sentinel", "[nil]"),
        ("SELECT 1", "+OK"),
    ];
    check_replies(&mut client, &replies).await;
}

#[tokio::test]
async fn cluster_port_has_one_database_and_keeps_slots_apart() {
    let mut client = Client::connect(start_with(|server| server.mode(Mode::Cluster)).await.1).await;
    let replies = [
        ("CLUSTER SLOTS", r#"[[:0, :16383, ["node-2", :7002, "#),
        ("INFO server", "redis_mode:cluster"),
        ("HELLO", r#""mode", "cluster", "role", "replica""#),
        ("CONFIG GET databases", r#""1""#),
        (MASTER, "-ERR unknown command 'SENTINEL'"),
        ("SELECT 0", "+OK"),
        ("SELECT 1", "-ERR SELECT is not allowed in cluster mode"),
        ("MOVE a 1", "-ERR MOVE is not allowed in cluster mode"),
        ("COPY {a}1 {a}2 DB 1", "-ERR DB index is out of range"),
        ("SORT a LIMIT 0 1 BY w*", "-ERR BY option of SORT denied in Cluster mode."),
        ("MSET {a}1 x {a}2 y", "+OK"),
        ("MSET a x b y", CROSS_SLOT),
        ("EVAL return 2 a b", CROSS_SLOT),
        ("MULTI", "+OK"),
        ("SET a x", "+QUEUED"),
        ("SET b x", "+QUEUED"),
        ("EXEC", CROSS_SLOT),
        ("GET a", "nil"),
    ];
    check_replies(&mut client, &replies).await;
}

#[tokio::test]
async fn sentinel_port_has_only_sentinel_commands() {
    let mut client = Client::connect(start_with_sentinel().await.2).await;
    let replies = [
        (MASTER, r#"["node-2", "7002"]"#),
        ("SENTINEL SENTINELS jobs", r#""ip", "node-3", "port", "8003""#),
        ("ROLE", r#"["sentinel", ["jobs"]]"#),
        ("HELLO", r#""mode", "sentinel", "modules""#),
        ("INFO server", "redis_mode:sentinel"),
        ("INFO", "master0:name=jobs,status=ok,address=node-2:7002,slaves=2,sentinels=3"),
        ("SET a 1", "-ERR unknown command 'SET', with args beginning with: 'a' '1'"),
        ("SELECT 0", "-ERR unknown command"),
        ("MONITOR", "-ERR unknown command"),
        ("PUBLISH a b", "-ERR Only HELLO messages"),
        ("COMMAND INFO get", "[nil]"),
    ];
    check_replies(&mut client, &replies).await;
    assert_eq!(client.ask("INFO keyspace replication").await, r#""""#);
}

#[tokio::test]
async fn listed_replica_reports_its_role_and_accepts_writes() {
    let (cluster, redis, sentinel) = start_with_sentinel().await;
    let (mut client, mut sentinel) = (Client::connect(redis).await, Client::connect(sentinel).await);
    assert!(sentinel.ask("SENTINEL REPLICAS jobs").await.contains("node-1:7001"));
    let replies = [
        ("ROLE", r#"["slave", "node-2", :7002, "connected", :0]"#),
        ("INFO replication", r"role:slave\r\nmaster_host:node-2\r\nmaster_port:7002\r\nmaster_link_status:up"),
        ("HELLO", r#""mode", "standalone", "role", "replica""#),
        ("CLUSTER SLOTS", NO_CLUSTER),
        ("SET a 1", "+OK"),
    ];
    check_replies(&mut client, &replies).await;
    cluster.0.send_replace((Some(1), &[1, 3]));
    assert_eq!(sentinel.ask(MASTER).await, r#"["node-1", "7001"]"#);
    let replies = [
        ("HELLO", r#""role", "master""#),
        ("ROLE", r#"["master", :0, [["node-3", "7003", "0"]]]"#),
        ("INFO replication", r"role:master\r\nconnected_slaves:1\r\nslave0:ip=node-3,port=7003,state=online"),
    ];
    check_replies(&mut client, &replies).await;
    assert!(sentinel.ask("SENTINEL REPLICAS jobs").await.contains("s-down-time"));
}

#[tokio::test]
async fn sentinel_events_and_application_messages_stay_on_their_ports() {
    let (cluster, redis, sentinel) = start_with_sentinel().await;
    let (mut client, mut application) = (Client::connect(redis).await, Client::connect(redis).await);
    let mut subscriber = Client::connect(sentinel).await;
    subscriber.ask(MASTER).await;
    for client in [&mut application, &mut subscriber] {
        assert_eq!(client.ask("PSUBSCRIBE *").await, r#"["psubscribe", "*", :1]"#);
    }
    assert_eq!(client.ask("PUBLISH news 1").await, ":1");
    cluster.0.send_replace((Some(3), &[1, 3]));
    for (channel, text) in [
        ("+switch-master", "jobs node-2 7002 node-3 7003"),
        ("+slave", "slave node-2:7002 node-2 7002 @ jobs node-3 7003"),
        ("+sdown", "slave node-2:7002 node-2 7002 @ jobs node-3 7003"),
    ] {
        assert_eq!(subscriber.reply().await, format!(r#"["pmessage", "*", "{channel}", "{text}"]"#));
    }
    client.ask("PUBLISH news 2").await;
    for text in [1, 2] {
        assert_eq!(application.reply().await, format!(r#"["pmessage", "*", "news", "{text}"]"#));
    }
}
