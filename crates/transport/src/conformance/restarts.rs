//! Groups that are admitted, refused and restarted while another group keeps the connection open.

use coracle_core::{Body, ClusterId, GroupId, Incarnation, Term};

use super::{
    Factory, Verdict,
    process::{GROUP, Process, eventually, frame, hosting, next_round},
};
use crate::{GroupHello, Refusal};

/// The group that keeps the connection open. It has the ID that a node uses for its process heartbeats.
const STEADY: GroupId = GroupId(u64::MAX);

/// Starts two processes whose [`GROUP`] belongs to cluster 1, and waits until both groups reach `b`.
async fn connected(factory: &dyn Factory) -> (Process, Process) {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    for process in [&a, &b] {
        process.start_group(hosting(STEADY, process.node));
        join(process, Some(1));
    }
    a.add_peer(&b);
    a.reaches_in(STEADY, a.node, &b, b.node).await;
    a.reaches(&b).await;
    (a, b)
}

/// Starts a new generation of [`GROUP`] in this cluster.
fn join(process: &Process, cluster: Option<u64>) {
    process.start_group(GroupHello { cluster: cluster.map(ClusterId), ..hosting(GROUP, process.node) });
}

/// Restarts the sender's [`GROUP`] the way a node does.
fn restart(a: &Process, cluster: Option<u64>, b: &Process) {
    a.transport.remove_peer(GROUP, b.node);
    join(a, cluster);
    a.add_peer(b);
}

/// Sends frames until `is_noticed` holds, and checks that none of them arrives and that the connection stays open.
async fn is_cut_off(a: &Process, b: &Process, what: &str, is_noticed: impl Fn() -> bool) {
    let first = next_round();
    eventually(what, || {
        a.send(b.node, next_round());
        is_noticed()
    })
    .await;
    a.reaches_in(STEADY, a.node, b, b.node).await;
    assert!(b.rounds_from(a).iter().all(|round| *round < first), "a frame arrived although {what}");
    assert!(!a.host.state().lost.contains(&(STEADY, b.node)), "another group lost its connection because {what}");
}

async fn is_refused(a: &Process, b: &Process, ours: u64, theirs: u64) {
    let refusal = (GROUP, b.node, Refusal::Cluster { ours: ClusterId(ours), theirs: ClusterId(theirs) });
    a.clear_records();
    is_cut_off(a, b, "the group is refused", || a.host.state().refusals.contains(&refusal)).await;
}

pub(super) async fn a_restarted_sender_may_have_a_lower_term(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    restart(&a, Some(1), &b);
    let mut lower = frame(GROUP, a.node, b.node, Body::TimeoutNow);
    lower.message.term = Term(1);
    a.delivers("a frame of the restarted group arrives", &b, &lower).await;
    assert!(a.host.state().lost.is_empty(), "a restart was reported as a loss");
    Verdict::Passed
}

pub(super) async fn c02_a_sender_is_checked_again_in_each_generation(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    restart(&a, Some(2), &b);
    is_refused(&a, &b, 1, 2).await;
    restart(&a, None, &b);
    a.reaches(&b).await;
    join(&a, Some(3));
    is_refused(&a, &b, 1, 3).await;
    restart(&a, Some(1), &b);
    a.reaches(&b).await;
    Verdict::Passed
}

pub(super) async fn c02_a_receiver_checks_again_in_each_generation(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    join(&b, Some(2));
    is_refused(&a, &b, 2, 1).await;
    join(&b, None);
    a.reaches(&b).await;
    join(&b, Some(3));
    is_refused(&a, &b, 3, 1).await;
    join(&b, None);
    a.reaches(&b).await;
    join(&b, Some(1));
    let next = a.send_next(factory, GROUP, a.node, b.node);
    a.ends_burst(factory, (GROUP, a.node, b.node), &b, &[next]).await;
    Verdict::Passed
}

pub(super) async fn c02_queued_frames_of_a_former_replica_are_dropped(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    join(&b, Some(2));
    for _ in 0..100 {
        a.send_body(b.node, Body::TimeoutNow);
    }
    restart(&a, Some(2), &b);
    a.reaches(&b).await;
    let is_late = b.host.state().received.iter().any(|frame| frame.message.body == Body::TimeoutNow);
    assert!(!is_late, "a frame of the former cluster reached the new one");
    Verdict::Passed
}

pub(super) async fn c01_a_restarted_receiver_is_checked_again(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    b.start_group(GroupHello { incarnation: Incarnation(7), cluster: Some(ClusterId(1)), ..hosting(GROUP, b.node) });
    is_cut_off(&a, &b, "the receiver has another incarnation", || a.has_lost(&b)).await;
    a.add_peer(&b);
    a.reaches(&b).await;
    a.host.state().refuses.insert((GROUP, b.node), Refusal::Stranger { node: b.node });
    a.clear_records();
    join(&b, None);
    is_cut_off(&a, &b, "the sender refuses the receiver", || a.has_lost(&b)).await;
    Verdict::Passed
}

pub(super) async fn c26_each_group_learns_the_format_of_its_peer(factory: &dyn Factory) -> Verdict {
    let (a, b) = connected(factory).await;
    let later = GroupId(7);
    for (process, format) in [(&a, 5), (&b, 6)] {
        process.host.state().hello.features = format;
        process.start_group(hosting(later, process.node));
    }
    a.add_peer(&b);
    a.transport.greet(later, b.node);
    let format = |process: &Process| process.host.state().formats.get(&later).copied();
    eventually("both hosts have the other's format", || (format(&a), format(&b)) == (Some(6), Some(5))).await;
    Verdict::Passed
}
