//! What procedures see of each other while entries are in flight, and while their replica lags.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    time::{Duration, SystemTime},
};

use coracle_level::{Level, procedure::Leadership};
use tokio::{runtime::Handle, sync::Semaphore, time};

use crate::{
    common::{Client, DEADLINE, new_client, start, wait_for_clients},
    follower::Follower,
};

async fn clients<const N: usize>(address: SocketAddr) -> [Client; N] {
    let mut clients = Vec::new();
    for _ in 0..N {
        let mut client = Client::connect(address).await;
        // The first write opens a session.
        assert_eq!(client.ask("LPOP nothing").await, "nil");
        clients.push(client);
    }
    clients.try_into().ok().unwrap()
}

#[tokio::test]
async fn c33_write_is_kept_if_the_leader_answers_before_the_replica_applies() {
    for (setup, first, second, replies) in [
        ("HSET c a 1 b 1", "HINCRBY c a 1", "HINCRBY c b 1", [":2", ":2", ":3"]),
        ("SADD c x", "SADD c a", "SADD c b", [":1", ":1", ":0"]),
        ("ZADD c 1 a 2 b 3 c", "ZPOPMIN c", "ZADD c 4 d", ["[\"a\", \"1\"]", ":1", "[\"b\", \"2\"]"]),
        ("RPUSH c a a b", "LREM c 0 b", "LSET c 0 z", [":1", "+OK", ":0"]),
        ("XADD c 1-1 f v", "XDEL c 1-1", "XADD c 2-1 f v", [":1", "\"2-1\"", ":0"]),
    ] {
        let (follower, address) = Follower::start().await;
        let [mut one, mut other] = clients(address).await;
        one.ask(setup).await;
        follower.fall_behind().await;
        follower.hold_writes();
        one.send(format!("{first}\r\n")).await;
        follower.wait_for_writes(1).await;
        other.send(format!("{second}\r\n")).await;
        follower.wait_for_writes(2).await;
        follower.leader.permits.add_permits(1);
        let answered = one.reply().await;
        // The head is now that of the second entry, and the first entry's rows are not in the replica.
        follower.wait_for_run(one.send(format!("{first}\r\n"))).await;
        follower.release_writes();
        assert_eq!([answered, other.reply().await, one.reply().await], replies, "{first}");
    }
}

#[tokio::test]
async fn c33_write_is_kept_if_the_replica_goes_back_behind_it() {
    let (follower, address) = Follower::start().await;
    let [mut one, mut other, mut third] = clients(address).await;
    assert_eq!(one.ask("HSET c a 1 b 1").await, ":2");
    let earlier = follower.position().await;
    follower.hold_writes();
    one.send("HINCRBY c a 1\r\n").await;
    follower.wait_for_writes(1).await;
    other.send("HINCRBY c b 1\r\n").await;
    follower.wait_for_writes(2).await;
    follower.leader.permits.add_permits(1);
    assert_eq!(one.reply().await, ":2");
    // The executor drops the first entry's rows before it runs this, and keeps the second entry's head.
    third.send("LPOP nothing\r\n").await;
    follower.wait_for_writes(3).await;
    follower.go_back(earlier);
    follower.wait_for_run(one.send("HINCRBY c a 1\r\n")).await;
    follower.release_writes();
    assert_eq!([other.reply().await, one.reply().await], [":2", ":3"]);
}

#[tokio::test]
async fn c33_write_does_not_build_on_a_row_that_was_missing_during_an_installation() {
    let (follower, address) = Follower::start().await;
    let [mut client] = clients(address).await;
    assert_eq!(client.ask("HSET c a 10").await, ":1");
    // Otherwise, the executor might still hold the row itself.
    assert_eq!(client.ask("EVAL \"return redis.call('DBSIZE')\" 0").await, ":1");
    follower.install_during_row_read();
    assert_eq!(client.ask("HINCRBY c a 1").await, ":11");
    assert_eq!(follower.installs(), 1);
}

#[tokio::test]
async fn c33_read_does_not_report_a_row_that_was_missing_during_an_installation() {
    let (follower, address) = Follower::start().await;
    let [mut client] = clients(address).await;
    assert_eq!(client.ask("HSET c a 10").await, ":1");
    follower.install_during_row_read();
    let reply = client.ask("HGET c a").await;
    assert!(reply.contains("installing a snapshot"), "{reply}");
}

/// Reads `a` and `b` in a transaction. Before each read, `value` may return a new value for both keys.
async fn read_pair(value: impl Fn(&[u8]) -> Option<&'static str> + Send + Sync + 'static) -> String {
    let (follower, address) = Follower::start().await;
    let [mut client] = clients(address).await;
    assert_eq!(client.ask("MSET a old b old").await, "+OK");
    let db = Level::new(Arc::new(follower.leader.clone()));
    follower.on_read(move |key| {
        if let Some(value) = value(key) {
            Handle::current().block_on(db.write(db.batch().put("a", value).put("b", value).clone())).unwrap();
        }
    });
    for request in ["MULTI", "GETRANGE a 0 -1", "GETRANGE b 0 -1"] {
        assert!(client.ask(request).await.starts_with('+'));
    }
    client.ask("EXEC").await
}

#[tokio::test]
async fn c33_transaction_that_reads_does_not_see_half_of_a_write() {
    let reads = AtomicUsize::new(0);
    let reply = read_pair(move |key| (key == b"b" && reads.fetch_add(1, Ordering::Relaxed) == 0).then_some("new"));
    assert_eq!(reply.await, r#"["new", "new"]"#);
}

#[tokio::test]
async fn c33_transaction_that_reads_is_not_fooled_by_keys_that_change_back() {
    // Each key has the same value whenever it is read, but the two values never exist together.
    let reply = read_pair(|key| match key {
        b"a" => Some("old"),
        b"b" => Some("new"),
        _ => None,
    });
    assert_eq!(reply.await, r#"["new", "new"]"#);
}

#[tokio::test]
async fn c33_successor_sees_all_rows_of_a_large_procedure() {
    let (follower, address) = Follower::start().await;
    let [mut writer, mut reader] = clients(address).await;
    follower.fall_behind().await;
    follower.hold_writes();
    writer.send("EVAL \"for i = 1, 60 do redis.call('HSET', 'big', i, ('x'):rep(40000)) end\" 0\r\n").await;
    // Two entries with rows precede the one with the head.
    follower.leader.permits.add_permits(2);
    follower.wait_for_writes(3).await;
    let count = "EVAL \"return {#redis.call('HVALS', 'big'), redis.call('HLEN', 'big')}\" 0\r\n";
    follower.wait_for_run(reader.send(count)).await;
    follower.wait_for_writes(4).await;
    follower.release_writes();
    assert_eq!([writer.reply().await, reader.reply().await], ["nil", "[:60, :60]"]);
}

/// Proposes a transaction that is going to be aborted, and holds back its entry.
async fn propose_in_vain(follower: &Follower, [doomed, rival]: &mut [Client; 2], command: &str) {
    assert_eq!(doomed.ask("WATCH guard").await, "+OK");
    assert_eq!([doomed.ask("MULTI").await, doomed.ask(command).await], ["+OK", "+QUEUED"]);
    follower.hold_writes();
    rival.send("SET guard 1\r\n").await;
    follower.wait_for_writes(1).await;
    doomed.send("EXEC\r\n").await;
    follower.wait_for_writes(2).await;
}

#[tokio::test]
async fn c33_script_does_not_see_the_key_of_an_aborted_transaction() {
    for (call, expected) in [
        ("'KEYS', 'order*'", "[]"),
        ("'SCAN', 0, 'MATCH', 'order*'", "[\"0\", []]"),
        ("'RANDOMKEY'", "nil"),
        ("'DBSIZE'", ":0"),
    ] {
        let (follower, address) = Follower::start().await;
        let (mut writers, [mut reader]) = (clients(address).await, clients(address).await);
        // The guard is in another database than the order.
        assert_eq!(reader.ask("SELECT 1").await, "+OK");
        // A script's first run also writes its source.
        let script = format!("EVAL \"return redis.call({call})\" 0");
        assert_eq!(reader.ask(&script).await, expected);
        propose_in_vain(&follower, &mut writers, "EVAL \"redis.call('SELECT', 1) redis.call('SET', 'order', 1)\" 0")
            .await;
        follower.wait_for_run(reader.send(format!("{script}\r\n"))).await;
        follower.release_writes();
        assert_eq!([writers[0].reply().await, reader.reply().await], ["nil array", expected]);
    }
}

#[tokio::test]
async fn c33_script_that_an_aborted_transaction_loads_cannot_be_run() {
    let digest = new_client().await.ask("SCRIPT LOAD \"return 7\"").await;
    let (follower, address) = Follower::start().await;
    let (mut writers, [mut reader]) = (clients(address).await, clients(address).await);
    propose_in_vain(&follower, &mut writers, "SCRIPT LOAD \"return 7\"").await;
    follower.wait_for_run(reader.send(format!("EVALSHA {digest} 0\r\n"))).await;
    follower.release_writes();
    assert_eq!(writers[0].reply().await, "nil array");
    assert!(reader.reply().await.starts_with("-NOSCRIPT"));
}

#[tokio::test]
async fn c33_aborted_transaction_does_not_abort_another() {
    let (follower, address) = Follower::start().await;
    let (mut writers, [mut watcher]) = (clients(address).await, clients(address).await);
    for request in ["SET watched same", "WATCH watched", "MULTI", "INCR n"] {
        assert!(watcher.ask(request).await.starts_with('+'));
    }
    propose_in_vain(&follower, &mut writers, "SET watched same").await;
    follower.wait_for_run(watcher.send("EXEC\r\n")).await;
    follower.release_writes();
    assert_eq!([writers[0].reply().await, watcher.reply().await], ["nil array", "[:1]"]);
}

#[tokio::test]
async fn c33_only_one_of_two_scripts_finds_no_keys() {
    for count in ["#redis.call('KEYS', 'lock:*')", "redis.call('DBSIZE')"] {
        let (follower, address) = Follower::start().await;
        let ([mut one], [mut other]) = (clients(address).await, clients(start(Arc::new(follower.clone())).await).await);
        let script = format!("if {count} > 0 then return 0 end redis.call('SET', KEYS[1], 1) return 1");
        let digest = one.ask(&format!("SCRIPT LOAD \"{script}\"")).await;
        follower.hold_writes();
        one.send(format!("EVALSHA {digest} 1 lock:one\r\n")).await;
        follower.wait_for_writes(1).await;
        other.send(format!("EVALSHA {digest} 1 lock:other\r\n")).await;
        follower.wait_for_writes(2).await;
        follower.release_writes();
        assert_eq!([one.reply().await, other.reply().await], [":1", ":0"], "{count}");
    }
}

#[tokio::test]
async fn c33_scan_sees_the_write_that_precedes_it_in_its_pipeline() {
    let (follower, address) = Follower::start().await;
    let [mut client] = clients(address).await;
    let digest = client.ask("SCRIPT LOAD \"return redis.call('KEYS', '*')\"").await;
    follower.fall_behind().await;
    follower.hold_writes();
    client.send(format!("RPUSH own 1\r\nEVALSHA {digest} 0\r\n")).await;
    follower.wait_for_writes(1).await;
    follower.release_writes();
    assert_eq!([client.reply().await, client.reply().await], [":1", "[\"own\"]"]);
}

#[tokio::test]
async fn c33_transaction_that_reads_counts_the_keys_that_it_lists() {
    let (follower, address) = Follower::start().await;
    let [mut client] = clients(address).await;
    let (db, added) = (Level::new(Arc::new(follower.leader.clone())), AtomicUsize::new(0));
    follower.on_read(move |_| {
        let key = format!("key{}", added.fetch_add(1, Ordering::Relaxed));
        Handle::current().block_on(db.put(key, "")).unwrap();
    });
    for request in ["MULTI", "KEYS *", "EXISTS other", "DBSIZE"] {
        assert!(client.ask(request).await.starts_with('+'));
    }
    let reply = client.ask("EXEC").await;
    assert!(reply.ends_with(&format!(":0, :{}]", reply.matches("key").count())), "{reply}");
}

#[tokio::test]
async fn follower_hands_a_procedure_that_keeps_conflicting_to_the_leader() {
    let gate = Arc::new(Semaphore::new(0));
    let (follower, address) = Follower::start_undiscovered(gate.clone()).await;
    let mut client = Client::connect(address).await;
    let (db, attempts) = (Level::new(Arc::new(follower.leader.clone())), Arc::new(AtomicUsize::new(0)));
    let counted = attempts.clone();
    follower.on_read(move |key| {
        if key == b"second" {
            gate.close();
            let value = counted.fetch_add(1, Ordering::Relaxed).to_string();
            Handle::current().block_on(db.put("first", value)).unwrap();
        }
    });
    let script = "redis.call('get', 'first') return redis.call('incr', 'second')";
    assert_eq!(client.ask(&format!("EVAL \"{script}\" 0")).await, ":1");
    // An executor that cannot forward makes 32 attempts.
    assert!((1..32).contains(&attempts.load(Ordering::Relaxed)), "{attempts:?}");
}

#[tokio::test]
async fn c27_deadlines_do_not_depend_on_the_replicas_estimate_of_the_time() {
    for (request, ttl) in [
        ("HEXPIRE hash 1000 FIELDS 1 field", "HTTL hash FIELDS 1 field"),
        ("HEXPIREAT hash {end} FIELDS 1 field", "HTTL hash FIELDS 1 field"),
        ("SET key value EXAT {end}", "TTL key"),
        ("EXPIREAT hash {end}", "TTL hash"),
    ] {
        let (follower, address) = Follower::start().await;
        let [mut client] = clients(address).await;
        assert_eq!(client.ask("HSET hash field value").await, ":1");
        follower.fall_behind().await;
        time::pause();
        time::advance(Duration::from_secs(500)).await;
        time::resume();
        let end = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1000;
        assert!(!client.ask(&request.replace("{end}", &end.to_string())).await.starts_with('-'));
        assert_eq!(client.ask("SET clock moves EX 1000").await, "+OK");
        let seconds: u64 = client.ask(ttl).await.trim_matches(['[', ':', ']']).parse().unwrap();
        assert!((900..=1001).contains(&seconds), "{request} leaves {seconds} s");
    }
}

/// Starts a procedure that runs until the result is dropped.
async fn stall_executor(node: &Follower, client: &mut Client) -> mpsc::Sender<()> {
    let (finish, finished) = mpsc::channel();
    let finished = Mutex::new(finished);
    node.on_read(move |key| {
        if key == b"slow" {
            finished.lock().unwrap().recv().unwrap_err();
        }
    });
    node.wait_for_run(client.send("LPOP slow\r\n")).await;
    finish
}

#[tokio::test]
async fn deposed_leader_pops_nothing_for_a_client_whose_departure_it_missed() {
    let [(leader, leader_address), (follower, follower_address)] = Follower::start_pair().await;
    let [mut slow] = clients(leader_address).await;
    let [mut client, mut worker] = clients(follower_address).await;
    assert_eq!(client.ask("RPUSH jobs job").await, ":1");
    let finish = stall_executor(&leader, &mut slow).await;
    follower.hold_writes();
    worker.send("BLPOP jobs 0\r\n").await;
    follower.wait_for_writes(1).await;
    follower.release_writes();
    // This follows the forwarded pop through the log.
    assert_eq!(client.ask("SET later 1").await, "+OK");
    leader.set_leadership(Leadership { term: 2, is_leader: false });
    follower.refuse_signals();
    drop(worker);
    drop(finish);
    assert_eq!(slow.reply().await, "nil");
    assert_eq!(slow.ask("LPOP jobs").await, "\"job\"");
}

#[tokio::test]
async fn pop_that_waits_behind_a_slow_procedure_is_dropped_with_its_client() {
    let (follower, address) = Follower::start().await;
    let [mut client, mut slow, mut worker] = clients(address).await;
    assert_eq!(client.ask("RPUSH jobs job").await, ":1");
    let finish = stall_executor(&follower, &mut slow).await;
    worker.send("BLPOP jobs 0\r\n").await;
    let started = async { while !client.ask("CLIENT LIST").await.contains("cmd=blpop") {} };
    time::timeout(DEADLINE, started).await.unwrap();
    drop(worker);
    wait_for_clients(&mut client, "connected_clients", 2).await;
    drop(finish);
    assert_eq!(slow.reply().await, "nil");
    assert_eq!(client.ask("LPOP jobs").await, "\"job\"");
}

#[tokio::test]
async fn c33_scan_beyond_what_an_entry_can_check_is_allowed_only_without_writes() {
    let mut client = new_client().await;
    // Scripts with this many keys would time out on a busy machine.
    let keys: Vec<String> =
        ('a'..='j').flat_map(|prefix| (1..=10_001).map(move |i| format!("{prefix}{i} v"))).collect();
    for keys in keys.chunks(1000) {
        assert_eq!(client.ask(&format!("MSET {}", keys.join(" "))).await, "+OK");
    }
    let mut count_and = async |command| {
        for command in ["MULTI", "DBSIZE", command] {
            assert!(client.ask(command).await.starts_with('+'));
        }
        client.ask("EXEC").await
    };
    assert_eq!(count_and("GET size").await, "[:100010, nil]");
    let refusal = count_and("SET size counted").await;
    assert!(refusal.starts_with("-ERR") && refusal.contains("maximum 100000"), "{refusal}");
    assert_eq!(client.ask("EXISTS size").await, ":0");
    assert_eq!(client.ask("EVAL \"return redis.call('DEL', unpack(redis.call('KEYS', 'a99*')))\" 0").await, ":111");
}
