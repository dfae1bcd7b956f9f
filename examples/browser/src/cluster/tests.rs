use super::*;

/// Maximum virtual time to wait for a condition.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Lets time pass until `find` returns something for the state of the nodes.
#[track_caller]
fn wait_for<T>(cluster: &mut Cluster, find: impl Fn(&[Value]) -> Option<T>) -> T {
    let deadline = cluster.now.plus(TIMEOUT);
    loop {
        let state = cluster.show();
        if let Some(found) = find(state["nodes"].as_array().unwrap()) {
            return found;
        }
        assert!(cluster.now < deadline, "{state:#}");
        cluster.advance(Duration::from_millis(10));
    }
}

/// Returns the number of the leader, unless it is `former`.
fn leader_after(cluster: &mut Cluster, former: u64) -> u64 {
    wait_for(cluster, |nodes| {
        let leader = nodes.iter().find(|node| node["role"] == "leader" && node["number"] != former)?;
        leader["number"].as_u64()
    })
}

/// Waits until so many nodes have exactly these values.
#[track_caller]
fn wait_for_values(cluster: &mut Cluster, count: usize, expected: &Value) {
    wait_for(cluster, |nodes| (nodes.iter().filter(|node| node["values"] == *expected).count() == count).then_some(()));
}

#[test]
fn values_survive_the_stop_of_each_node() {
    let mut cluster = Cluster::new(7);
    let mut leader = leader_after(&mut cluster, 0);
    cluster.write("boat", "coracle");
    wait_for_values(&mut cluster, 3, &json!({ "boat": "coracle" }));
    for paddle in ["ash", "oak", "pine", "ash"] {
        let former = leader;
        cluster.stop(former);
        leader = leader_after(&mut cluster, former);
        cluster.write("paddle", paddle);
        let expected = json!({ "boat": "coracle", "paddle": paddle });
        wait_for_values(&mut cluster, 2, &expected);
        cluster.start(former);
        wait_for_values(&mut cluster, 3, &expected);
    }
    // All data is on the disks.
    (1..=3).for_each(|number| cluster.stop(number));
    (1..=3).for_each(|number| cluster.start(number));
    wait_for_values(&mut cluster, 3, &json!({ "boat": "coracle", "paddle": "ash" }));
}

#[test]
fn write_without_a_majority_is_not_committed() {
    let mut cluster = Cluster::new(1);
    let leader = leader_after(&mut cluster, 0);
    let others: Vec<u64> = (1..=3).filter(|number| *number != leader).collect();
    others.iter().for_each(|number| cluster.stop(*number));
    cluster.write("boat", "coracle");
    cluster.advance(TIMEOUT);
    let state = cluster.show();
    assert!(state["nodes"].as_array().unwrap().iter().all(|node| node["values"] == json!({})), "{state:#}");
    assert!(state["news"].to_string().contains("boat = coracle has an unknown outcome"), "{state:#}");
    cluster.write("boat", "canoe");
    assert!(cluster.show()["news"].to_string().contains("there is no leader"));
    // The entry was only on the disk of the former leader. Its log is the longest, so it leads again and commits the
    // entry.
    cluster.start(others[0]);
    wait_for_values(&mut cluster, 2, &json!({ "boat": "coracle" }));
}

#[test]
fn equal_seeds_give_equal_runs() {
    let run = |seed| {
        let mut cluster = Cluster::new(seed);
        cluster.advance(Duration::from_secs(5));
        cluster.write("boat", "coracle");
        cluster.stop(2);
        cluster.advance(Duration::from_secs(5));
        cluster.show()
    };
    assert_eq!(run(3), run(3));
    assert!((4..14).any(|seed| run(seed) != run(3)));
}

#[test]
fn invalid_requests_change_nothing() {
    let mut cluster = Cluster::new(1);
    leader_after(&mut cluster, 0);
    for number in [0, 4, u64::MAX] {
        cluster.stop(number);
        cluster.start(number);
    }
    cluster.start(1);
    assert_eq!(cluster.show()["news"], json!([]));
    for (key, value) in [("", "x"), (&*"k".repeat(101), "x"), ("k", &*"x".repeat(101))] {
        cluster.write(key, value);
        let news = cluster.show()["news"].to_string();
        assert!(news.contains("at most 100"), "{news}");
    }
}
