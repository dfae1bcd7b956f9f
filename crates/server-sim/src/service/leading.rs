//! Checks the tasks that run while a node leads.

use std::{collections::BTreeSet, convert::Infallible, future::pending};

use coracle::{
    Consistency, FencingToken, Node, StopReason,
    core::{ClusterId, Term},
    typed::Protocol,
};
use parking_lot::Mutex;

use crate::trace::{count, violation};

/// The tokens of all tasks so far.
static TOKENS: Mutex<BTreeSet<(ClusterId, Term)>> = Mutex::new(BTreeSet::new());

/// Checks that each task has its own token, and starts with all entries that precede its election.
pub(super) async fn check_tasks<M: Protocol<Query = ()>>(node: &Node) -> StopReason {
    let Err(reason) = node.while_leader(|token| run_task::<M>(node, token)).await;
    reason
}

async fn run_task<M: Protocol<Query = ()>>(node: &Node, token: FencingToken) -> Infallible {
    if !TOKENS.lock().insert((token.cluster, token.term)) {
        violation(format_args!("two tasks have {token:?}"));
    }
    let journal = node.typed::<M>().expect("the node's own state machine").with_consistency(Consistency::Stale);
    if let Ok((index, _)) = journal.query_with_index(()).await
        && let Some(Ok(next)) = node.subscribe(index.next()).next().await
    {
        if next.term < token.term {
            violation(format_args!("the task with {token:?} has started before entry {} was applied", next.index));
        }
        count("leader tasks checked");
    }
    pending().await
}
