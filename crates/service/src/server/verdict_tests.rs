//! Replica comparisons of a typed state machine, as a remote client sees them.

use coracle::{
    Consistency,
    testing::TestCluster,
    typed::{ApplyContext, Typed, TypedMachine},
};
use serde::{Deserialize, Serialize};

use super::typed_tests::{connect, counter, grpc, patient, serve_all};

/// A queue whose faulty replica adds jobs at the wrong end.
#[derive(Serialize, Deserialize)]
struct Queue {
    jobs: Vec<u8>,
    #[serde(skip)]
    is_faulty: bool,
}

impl TypedMachine for Queue {
    type Command = u8;
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, job: u8, _: &mut ApplyContext) {
        // The faulty replica also loses job 0.
        if job > 0 || !self.is_faulty {
            self.jobs.insert(if self.is_faulty { 0 } else { self.jobs.len() }, job);
        }
    }

    fn query(&self, (): ()) -> usize {
        self.jobs.len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c29_client_learns_the_reordered_field_and_avoids_a_suspended_replica() {
    let cluster = TestCluster::start_with(3, |index, builder| {
        let queue = Queue { jobs: Vec::new(), is_faulty: index == 0 };
        builder.state_machine(Typed::new(queue)).state_machine_name("counter")
    });
    let cluster = cluster.await;
    cluster.set_state_checks(false);
    let servers = serve_all(&cluster, |_| grpc().typed::<Queue>()).await;
    let client = connect(&servers, patient());
    let queue = counter::<Queue>(&servers, patient());
    for job in [1, 2] {
        queue.propose(job).await.unwrap();
    }
    let comparison = client.verify(false).await.unwrap();
    assert_eq!(comparison.verdict, "inconclusive");
    assert_eq!(comparison.reordered_fields, ["state.jobs"]);

    queue.propose(0).await.unwrap();
    assert_eq!(client.verify(false).await.unwrap().verdict, "diverged");
    cluster.node(0).suspended().await.unwrap();
    queue.propose(3).await.unwrap();
    assert_eq!(queue.query(()).await, Ok(4));
    for _ in 0..6 {
        queue.with_consistency(Consistency::Stale).query(()).await.unwrap();
    }
}
