//! Checks the tasks that run while a node leads.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use coracle::{
    Consistency, FencingToken, Node, StopReason,
    core::{ClusterId, Role, Term},
    typed::Protocol,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    application::journal::Entry,
    shape::millis,
    trace::{count, violation},
};

/// The greatest length of the journal that a worker has seen.
pub(crate) static SEEN_LEN: AtomicUsize = AtomicUsize::new(0);
/// The tokens of all tasks so far.
static TOKENS: Mutex<BTreeSet<(ClusterId, Term)>> = Mutex::new(BTreeSet::new());

/// Checks that each task has its own token, and starts with all entries that precede its election.
pub(super) async fn check_tasks<M: Protocol<Query = (), Answer = Vec<Entry>>>(node: &Node) -> StopReason {
    // The latest term in which the node was found not to lead, and the journal's length before that.
    let sample = Mutex::new((Term(0), 0));
    let sampling = async {
        loop {
            let len = SEEN_LEN.load(Relaxed);
            let status = node.raft_status();
            if status.role != Role::Leader {
                *sample.lock() = (status.term, len);
            }
            sleep(millis(100)).await;
        }
    };
    let tasks = node.while_leader(|token| {
        let (term, len) = *sample.lock();
        run_task::<M>(node, token, if term < token.term { len } else { 0 })
    });
    tokio::select! {
        Err(reason) = tasks => reason,
        never = sampling => never,
    }
}

async fn run_task<M: Protocol<Query = (), Answer = Vec<Entry>>>(
    node: &Node,
    token: FencingToken,
    len_min: usize,
) -> Infallible {
    if !TOKENS.lock().insert((token.cluster, token.term)) {
        violation(format_args!("two tasks have {token:?}"));
    }
    let journal = node.typed::<M>().expect("the node's own state machine");
    if let Ok(entries) = journal.with_consistency(Consistency::Stale).query(()).await {
        if entries.len() < len_min {
            violation(format_args!("the task with {token:?} has started with {} of {len_min} entries", entries.len()));
        }
        count("leader tasks checked");
    }
    pending().await
}
