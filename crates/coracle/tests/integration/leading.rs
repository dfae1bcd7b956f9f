//! Tasks that run while their node leads.

use std::{future::pending, sync::Arc, time::Duration};

use coracle::{Consistency, FencingToken, Node, StopReason, testing::TestCluster};
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::sleep};

use crate::combined::{Counter, typed};

/// Each task's token, the total that it found in its own replica, and a value that it holds while it runs.
type Starts = Arc<Mutex<Vec<(FencingToken, u64, std::sync::Weak<()>)>>>;

fn lead(node: Node, starts: Starts) -> JoinHandle<Result<(), StopReason>> {
    tokio::spawn(async move {
        let counter = node.typed::<Counter>().unwrap().with_consistency(Consistency::Stale);
        let task = |token| {
            let counter = counter.clone();
            let starts = starts.clone();
            async move {
                // At the end, a node is stopped right after it has taken over.
                let Ok(total) = counter.query(()).await else { return pending().await };
                let running = Arc::new(());
                starts.lock().push((token, total, Arc::downgrade(&running)));
                pending::<()>().await;
                drop(running);
            }
        };
        node.while_leader(task).await
    })
}

#[tokio::test(start_paused = true)]
async fn task_sees_all_earlier_commands_and_ends_with_its_leadership() {
    let cluster = TestCluster::start_with(3, typed).await;
    let starts = Starts::default();
    let tasks = [0, 1, 2].map(|index| lead(cluster.node(index), starts.clone()));
    for round in 1..=5 {
        sleep(Duration::from_secs(10)).await;
        let leader = cluster.leader().await;
        // The followers hold this command, but do not learn that it is committed.
        (0..3).for_each(|index| cluster.delay(index, Duration::from_millis(20)));
        cluster.node(leader).typed::<Counter>().unwrap().propose(1).await.unwrap();
        cluster.isolate(leader);
        sleep(Duration::from_secs(10)).await;
        let seen = starts.lock().clone();
        let [.., (older, _, _), (newer, total, _)] = &seen[..] else { panic!("{seen:?}") };
        assert!(older < newer && *total == round, "{seen:?}");
        assert_eq!(seen.iter().filter(|(_, _, running)| running.strong_count() > 0).count(), 1, "{seen:?}");
        cluster.heal();
    }
    for (index, task) in tasks.into_iter().enumerate() {
        cluster.stop(index).await;
        assert_eq!(task.await.unwrap(), Err(StopReason::Shutdown));
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_are_ordered_by_term_whatever_their_cluster() {
    let mut tokens = Vec::new();
    for restarts in 0..8 {
        let cluster = TestCluster::start(1).await;
        for _ in 0..restarts {
            cluster.restart(0).await.while_leader(std::future::ready).await.unwrap();
        }
        tokens.push(cluster.node(0).while_leader(std::future::ready).await.unwrap());
    }
    assert!(tokens.is_sorted_by(|older, newer| older.cmp(newer).is_lt()), "{tokens:?}");
}
