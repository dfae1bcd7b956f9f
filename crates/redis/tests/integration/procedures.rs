//! Procedures on a cluster: forwarding, contention, elections and blocked clients.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use coracle::testing::TestCluster;
use coracle_level::{MemoryKv, ReadAt, store::KvExt};
use tokio::task::JoinSet;

use crate::common::{Client, DEADLINE, new_client, start, wait_for_clients};

/// Starts three nodes with a Redis port. Returns their addresses, the leader's first.
async fn start_cluster() -> (TestCluster, Vec<SocketAddr>) {
    let (cluster, mut addresses) = (TestCluster::start(3).await, Vec::new());
    let leader = cluster.leader().await;
    for node in [leader, (leader + 1) % 3, (leader + 2) % 3] {
        addresses.push(start(cluster.node(node).kv()).await);
    }
    for address in &addresses {
        // A follower runs its first procedures itself, until the leader has confirmed that it has an executor.
        for _ in 0..3 {
            assert_eq!(Client::connect(*address).await.ask("LPOP nothing").await, "nil");
        }
    }
    (cluster, addresses)
}

#[tokio::test]
async fn c22_forwarded_procedures_run_exactly_once_while_the_leader_crashes() {
    const EACH: usize = 40;
    let (cluster, addresses) = start_cluster().await;
    let (mut clients, done) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    for number in 0..8 {
        let (mut client, done) = (Client::connect(addresses[1 + number % 2]).await, done.clone());
        clients.spawn(async move {
            let mut replies = Vec::new();
            for _ in 0..EACH / 4 {
                client.send("RPUSH list x\r\n".repeat(4)).await;
                for _ in 0..4 {
                    replies.push(client.reply().await[1..].parse::<usize>().unwrap());
                }
                done.fetch_add(4, Ordering::Relaxed);
            }
            assert!(replies.is_sorted(), "{replies:?}");
            replies
        });
    }
    let leader = cluster.leader().await;
    while done.load(Ordering::Relaxed) < 2 * EACH {
        tokio::task::yield_now().await;
    }
    cluster.crash(leader).await;
    let lengths: BTreeSet<usize> = clients.join_all().await.into_iter().flatten().collect();
    assert_eq!(lengths, (1..=8 * EACH).collect());
    assert_eq!(Client::connect(addresses[1]).await.ask("LLEN list").await, format!(":{}", 8 * EACH));
}

#[tokio::test]
async fn c23_each_procedure_on_a_busy_key_is_one_entry() {
    let (cluster, addresses) = start_cluster().await;
    let node = cluster.node(cluster.leader().await);
    let mut clients = JoinSet::new();
    for _ in 0..16 {
        let mut client = Client::connect(addresses[0]).await;
        clients.spawn(async move {
            for _ in 0..20 {
                assert!(client.ask("HINCRBY counts n 1").await.starts_with(':'));
            }
        });
    }
    clients.join_all().await;
    assert_eq!(Client::connect(addresses[1]).await.ask("HGET counts n").await, "\"320\"");
    // The other entries record the time. A conflict would repeat the procedures of all clients.
    let head = node.kv().get_many(ReadAt::Linearizable, vec!["counts".into()]).await.unwrap().value.remove(0).unwrap();
    assert_eq!(head.version, 320);
    assert!(head.modified.0 - head.created.0 < 640, "{head:?}");
}

#[tokio::test]
async fn direct_writes_on_all_nodes_do_not_starve_a_procedure() {
    let (_cluster, addresses) = start_cluster().await;
    let (mut writers, is_done) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for number in 0..9 {
        let (mut client, is_done) = (Client::connect(addresses[number % 3]).await, is_done.clone());
        writers.spawn(async move {
            let mut count = 0;
            while !is_done.load(Ordering::Relaxed) {
                assert!(client.ask("INCR n").await.starts_with(':'));
                count += 1;
            }
            count
        });
    }
    let mut client = Client::connect(addresses[1]).await;
    for _ in 0..30 {
        let reply = client.ask("INCRBYFLOAT n 1").await;
        assert!(reply.starts_with('"'), "{reply}");
    }
    is_done.store(true, Ordering::Relaxed);
    let total = 30 + writers.join_all().await.into_iter().sum::<usize>();
    assert_eq!(client.ask("GET n").await, format!("\"{total}\""));
}

#[tokio::test]
async fn watched_transactions_on_all_nodes_lose_no_update() {
    let (_cluster, addresses) = start_cluster().await;
    let mut clients = JoinSet::new();
    for number in 0..6 {
        let mut client = Client::connect(addresses[number % 3]).await;
        clients.spawn(async move {
            let mut committed = 0;
            while committed < 5 {
                assert_eq!(client.ask("WATCH h").await, "+OK");
                let old = client.ask("HGET h n").await.trim_matches('"').parse().unwrap_or(0);
                client.ask("MULTI").await;
                client.ask(&format!("HSET h n {}", old + 1)).await;
                let reply = client.ask("EXEC").await;
                assert!(reply == "nil array" || reply.starts_with("[:"), "{reply}");
                committed += usize::from(reply != "nil array");
            }
        });
    }
    clients.join_all().await;
    assert_eq!(Client::connect(addresses[0]).await.ask("HGET h n").await, "\"30\"");
}

#[tokio::test]
async fn followers_run_their_own_procedures_if_the_leader_has_no_redis_port() {
    let cluster = TestCluster::start(3).await;
    let (leader, mut clients) = (cluster.leader().await, JoinSet::new());
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        let mut client = Client::connect(start(cluster.node(follower).kv()).await).await;
        clients.spawn(async move {
            let mut replies = Vec::new();
            for _ in 0..20 {
                replies.push(client.ask("RPUSH list x").await);
            }
            replies
        });
    }
    let replies: BTreeSet<String> = clients.join_all().await.into_iter().flatten().collect();
    assert_eq!(replies, (1..=40).map(|len| format!(":{len}")).collect());
}

#[tokio::test]
async fn large_effects_and_replies_span_several_entries() {
    let (_cluster, addresses) = start_cluster().await;
    let mut client = Client::connect(addresses[1]).await;
    let value = |number: usize| format!("{number}").repeat(900_000);
    for number in 0..8 {
        let reply = client.ask_long("RPUSH big", [value(number)]).await;
        assert_eq!(reply, format!(":{}", number + 1));
    }
    assert_eq!(client.ask("RENAME big renamed").await, "+OK");
    let expected: Vec<String> = (0..8).map(|number| format!("\"{}\"", value(number))).collect();
    assert!(client.ask("LPOP renamed 8").await == format!("[{}]", expected.join(", ")));
    assert_eq!(client.ask("DBSIZE").await, ":0");
}

#[tokio::test]
async fn blocked_client_is_served_before_later_commands() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut first, mut second) = (Client::connect(address).await, Client::connect(address).await);
    let mut other = Client::connect(address).await;
    for (count, waiter) in [(1, &mut first), (2, &mut second)] {
        waiter.send("BLPOP jobs 0\r\n").await;
        wait_for_clients(&mut other, "blocked_clients", count).await;
    }
    other.send("RPUSH jobs a b c\r\nLPOP jobs 3\r\n").await;
    assert_eq!([other.reply().await, other.reply().await], [":3", "[\"c\"]"]);
    assert_eq!([first.reply().await, second.reply().await], ["[\"jobs\", \"a\"]", "[\"jobs\", \"b\"]"]);
}

#[tokio::test]
async fn nothing_is_popped_for_a_client_whose_node_has_crashed() {
    let (cluster, addresses) = start_cluster().await;
    let (mut lost, mut observer) = (Client::connect(addresses[1]).await, Client::connect(addresses[1]).await);
    lost.send("BLPOP jobs 0\r\n").await;
    wait_for_clients(&mut observer, "blocked_clients", 1).await;
    let (mut alive, mut other) = (Client::connect(addresses[2]).await, Client::connect(addresses[2]).await);
    alive.send("BLPOP jobs 0\r\n").await;
    wait_for_clients(&mut other, "blocked_clients", 1).await;
    cluster.crash((cluster.leader().await + 1) % 3).await;
    assert_eq!(other.ask("RPUSH jobs a").await, ":1");
    assert_eq!(alive.reply().await, "[\"jobs\", \"a\"]");
}

#[tokio::test]
async fn command_takes_a_hundred_thousand_arguments() {
    let mut client = new_client().await;
    let members = (0..100_000).map(|number| format!("member:{number}"));
    assert_eq!(client.ask_long("SADD s", members).await, ":100000");
    assert_eq!(client.ask("SCARD s").await, ":100000");
}

#[tokio::test]
async fn small_changes_to_a_long_string_reach_all_nodes_and_keep_its_ttl() {
    let (_cluster, addresses) = start_cluster().await;
    let (mut client, long) = (Client::connect(addresses[0]).await, "a".repeat(200));
    client.send(format!("SET text {long} EX 1000\r\nAPPEND text bc\r\nSETRANGE text 1 x\r\nAPPEND text d\r\n")).await;
    for expected in ["+OK", ":202", ":202", ":203"] {
        assert_eq!(client.reply().await, expected);
    }
    let mut other = Client::connect(addresses[1]).await;
    assert_eq!(other.ask("GET text").await, format!("\"ax{}bcd\"", &long[2..]));
    assert_eq!(other.ask("PERSIST text").await, ":1");
}

#[tokio::test]
async fn flush_takes_effect_at_one_point_among_concurrent_writes() {
    let (_cluster, addresses) = start_cluster().await;
    let (mut writer, mut flusher) = (Client::connect(addresses[0]).await, Client::connect(addresses[1]).await);
    let is_done = AtomicBool::new(false);
    let write = async {
        for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            writer.send((0..20).map(|n| format!("INCR count\r\nSET key{round}.{n} x\r\n")).collect::<String>()).await;
            for _ in 0..40 {
                writer.reply().await;
            }
        }
    };
    let flush = async {
        flusher.ask_until("EXISTS key3.0", ":1").await;
        assert_eq!(flusher.ask("FLUSHDB").await, "+OK");
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(write, flush);
    let number = |reply: String| reply[1..].parse::<u64>().unwrap();
    let (count, keys) = (number(flusher.ask("INCRBY count 0").await), number(flusher.ask("DBSIZE").await) - 1);
    assert!(keys == count || keys == count + 1, "{keys} keys after {count} increments");
}

#[tokio::test]
async fn follower_runs_a_procedure_that_is_too_large_to_forward() {
    let (_cluster, addresses) = start_cluster().await;
    let mut client = Client::connect(addresses[1]).await;
    let words = ["return redis.call('INCRBY', 'count', #ARGV)", "0"].map(str::to_owned);
    assert_eq!(client.ask_long("EVAL", words.into_iter().chain(vec!["x".repeat(1 << 20); 8])).await, ":8");
}

#[tokio::test]
async fn scripts_of_a_transaction_share_one_timeout() {
    let mut client = new_client().await;
    for request in ["MULTI", "EVAL 'while true do end' 0", "EVAL 'return 1' 0", "INCR count"] {
        assert!(client.ask(request).await.starts_with('+'));
    }
    let replies = client.ask("EXEC").await;
    assert!(replies.matches("timed out after 5000 ms").count() == 2 && replies.ends_with(":1]"), "{replies}");
}

#[tokio::test]
async fn c27_short_ttls_are_never_early_and_never_reported_too_long() {
    const TTL: Duration = Duration::from_millis(40);
    let (_cluster, addresses) = start_cluster().await;
    for address in addresses {
        let mut client = Client::connect(address).await;
        let at = || (SystemTime::now() + TTL).duration_since(UNIX_EPOCH).unwrap().as_millis() + 1;
        let cases: [(&dyn Fn() -> String, _, _); 3] = [
            (&|| "SET k v PX 40".to_owned(), "PTTL k", ":-2"),
            (&|| format!("SET k v PXAT {}", at()), "EXISTS k", ":0"),
            (&|| "HSETEX h PX 40 FIELDS 1 f v".to_owned(), "HEXISTS h f", ":0"),
        ];
        for (set, read, gone) in cases {
            let sent = Instant::now();
            assert!(!client.ask(&set()).await.starts_with('-'));
            loop {
                let reply = client.ask(read).await;
                assert!(reply[1..].parse::<i64>().unwrap() <= 40, "{read}: {reply}");
                if reply == gone {
                    break;
                }
                assert!(sent.elapsed() < DEADLINE, "{read}: {reply}");
            }
            assert!(sent.elapsed() >= TTL, "{read} after {:?}", sent.elapsed());
        }
    }
}
