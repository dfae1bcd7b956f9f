//! Thousands of groups in one process.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use coracle_core::{Body, GroupId, NodeId};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    Cost, Factory, Verdict,
    pressure::fill,
    process::{GROUP, Process, ends, eventually, frame, hosting, next_round, pair},
    proxy::{Line, Proxy},
};
use crate::{Address, Peer, Sent};

/// More groups than fit into one hello.
const GROUPS: u64 = 3000;

/// Makes a group's node in `other` a peer of `process`, whether or not it runs yet.
fn set_peer(process: &Process, group: GroupId, other: &Process, at: &Address) {
    let incarnation = hosting(group, other.node).incarnation;
    process.transport.set_peer(Peer { group, id: other.node, incarnation, addresses: vec![at.clone()] });
}

fn send(a: &Process, group: u64, b: &Process) -> Sent {
    let body = Body::HeartbeatResponse { round: next_round(), promise: 0 };
    a.transport.send(frame(GroupId(group), a.node, b.node, body))
}

/// Sends `frames` frames in each group, and waits for them. Only an unreliable transport needs retransmissions.
async fn burst(factory: &dyn Factory, a: &Process, b: &Process, groups: RangeInclusive<u64>, frames: usize) {
    b.host.state().received.clear();
    for group in groups.clone().flat_map(|group| std::iter::repeat_n(group, frames)) {
        let sent = send(a, group, b);
        assert!(sent == Sent::Queued || !factory.is_reliable(), "a small frame of group {group} was dropped: {sent:?}");
    }
    if factory.is_reliable() {
        return ends("all frames of a burst arrive", b.host.has_received(groups.count() * frames)).await;
    }
    let mut missing: BTreeSet<u64> = groups.collect();
    let all_arrive = async {
        loop {
            let _ = timeout(Duration::from_millis(100), b.host.has_received(missing.len())).await;
            b.host.state().received.drain(..).for_each(|frame| _ = missing.remove(&frame.group.0));
            if missing.is_empty() {
                return;
            }
            missing.iter().for_each(|group| _ = send(a, *group, b));
        }
    };
    ends("a frame of each group arrives", all_arrive).await;
}

/// Measures the steps between two processes.
struct Meter<'a> {
    processes: [&'a Process; 2],
    line: Option<&'a Line<'a>>,
    costs: Vec<Cost>,
}

impl Meter<'_> {
    /// Runs a step, and checks that its hellos list at most `listed_max` groups in total.
    async fn step(&mut self, step: &'static str, listed_max: u64, work: impl Future<Output = ()>) {
        let proxy = self.line.and_then(Line::proxy);
        let listed = || self.processes.iter().map(|process| process.host.state().listed).sum::<u64>();
        let start = Instant::now();
        let bytes = proxy.map(Proxy::bytes);
        let before = listed();
        work.await;
        let bytes = proxy.zip(bytes).map(|(proxy, before)| proxy.bytes() - before);
        let listed = listed() - before;
        assert!(listed <= listed_max, "{step}: the hellos listed {listed} groups, expected at most {listed_max}");
        self.costs.push(Cost { step, time: start.elapsed(), bytes });
    }
}

/// Starts `count` groups one by one, and takes them through a burst and a reconnect.
pub(super) async fn costs(factory: &dyn Factory, count: u64) -> Vec<Cost> {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    let line = Line::between(factory, &a, &b).await;
    let address = line.as_ref().and_then(Line::proxy).map_or(&b.address, |proxy| &proxy.address);
    set_peer(&a, GROUP, &b, address);
    let mut meter = Meter { processes: [&a, &b], line: line.as_ref(), costs: Vec::new() };
    meter.step("handshake with one group", 8, burst(factory, &a, &b, 1..=1, 1)).await;
    let start_all = async {
        for group in 2..=count {
            a.start_group(hosting(GroupId(group), a.node));
            b.start_group(hosting(GroupId(group), b.node));
            set_peer(&a, GroupId(group), &b, address);
            burst(factory, &a, &b, group..=group, 1).await;
        }
    };
    meter.step("starting the groups one by one, each up to its first frame", 4 * count, start_all).await;
    meter.step("two frames from each group", 0, burst(factory, &a, &b, 1..=count, 2)).await;
    let Some(line) = &line else { return meter.costs };

    a.clear_records();
    line.cut();
    let reports = |group| a.host.state().lost.iter().filter(|(lost, _)| *lost == GroupId(group)).count();
    eventually("the loss is reported, and connecting fails a few times", || {
        send(&a, 1, &b);
        reports(count) > 0 && a.transport.stats(GROUP, b.node).frames_dropped > 20
    })
    .await;
    line.mend();
    meter.step("reconnect, up to the first frame", 2048, a.reaches(&b)).await;
    let others: Vec<_> = a.host.state().lost.iter().copied().filter(|(group, _)| *group != GROUP).collect();
    assert_eq!(others.len() as u64, count - 1, "each silent group learns of a lost connection exactly once");
    meter.step("one frame from each group after the reconnect", 4 * count, burst(factory, &a, &b, 1..=count, 1)).await;
    meter.costs
}

pub(super) async fn each_group_costs_the_same(factory: &dyn Factory) -> Verdict {
    costs(factory, GROUPS).await;
    Verdict::Passed
}

/// Starts a process with many groups, each with a peer in a process that hosts only `shared`.
async fn one_shared_group(factory: &dyn Factory, shared: u64) -> (Process, Process) {
    let groups = (1..=GROUPS).map(|group| hosting(GroupId(group), NodeId(1))).collect();
    let a = Process::hosting(factory, 1, &factory.bind(), groups).await;
    let b = Process::hosting(factory, 2, &factory.bind(), Vec::new()).await;
    b.start_group(hosting(GroupId(shared), b.node));
    (1..=GROUPS).for_each(|group| set_peer(&a, GroupId(group), &b, &b.address));
    (a, b)
}

pub(super) async fn one_shared_group_is_enough(factory: &dyn Factory) -> Verdict {
    for shared in [1, GROUPS / 2, GROUPS] {
        let (a, b) = one_shared_group(factory, shared).await;
        a.reaches_in(GroupId(shared), a.node, &b, b.node).await;
    }
    Verdict::Passed
}

pub(super) async fn a_group_that_starts_late_receives_the_next_frame(factory: &dyn Factory) -> Verdict {
    let (a, b) = one_shared_group(factory, GROUPS).await;
    a.reaches_in(GroupId(GROUPS), a.node, &b, b.node).await;
    let dropped = |group| a.transport.stats(GroupId(group), b.node).frames_dropped;
    for round in 1..=3 {
        (1..GROUPS).for_each(|group| _ = send(&a, group, &b));
        eventually("frames for absent groups are dropped", || (1..GROUPS).all(|group| dropped(group) >= round)).await;
    }
    assert_eq!(a.host.state().lost.len() as u64, GROUPS - 1, "each absent group is reported once");
    (1..GROUPS).for_each(|group| b.start_group(hosting(GroupId(group), b.node)));
    burst(factory, &a, &b, 1..=GROUPS, 1).await;
    Verdict::Passed
}

pub(super) async fn a_backlog_does_not_hold_up_other_groups(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    let quiet = GroupId(2);
    a.start_group(hosting(quiet, a.node));
    b.start_group(hosting(quiet, b.node));
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    burst(factory, &a, &b, 1..=2, 1).await;
    proxy.set(|settings| settings.is_stalled = true);
    b.clear_records();
    // The second time, the connection's own buffers are full too.
    fill(factory, &a, &b).await;
    fill(factory, &a, &b).await;
    assert_eq!(send(&a, quiet.0, &b), Sent::Queued, "another group's backlog left no room for a small frame");
    proxy.set(|settings| settings.is_stalled = false);
    eventually("the small frame arrives before the end of the backlog", || {
        b.host.state().received.iter().skip_while(|frame| frame.group != quiet).count() > 1
    })
    .await;
    Verdict::Passed
}

pub(super) async fn questions_share_connections(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let proxy = Proxy::to(&b.address).await;
    let address = proxy.as_ref().map_or(&b.address, |proxy| &proxy.address);
    let mut questions = JoinSet::new();
    for number in 0..GROUPS {
        let transport = a.transport.clone();
        let address = address.clone();
        questions.spawn(async move {
            let question = Bytes::from(format!("question {number}"));
            // A bootstrap also retries until it receives an answer.
            loop {
                match transport.ask(&address, question.clone()).await {
                    Ok(answer) => return assert_eq!(answer, question, "a question got the answer to another one"),
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        });
    }
    // The timeout applies to each answer, since together they take seconds of CPU time in a debug build.
    while let Some(asked) = ends("another question is answered", questions.join_next()).await {
        if let Err(error) = asked {
            std::panic::resume_unwind(error.into_panic());
        }
    }
    let connections = proxy.map_or(1, |proxy| proxy.accepted());
    assert!(connections <= 30, "{GROUPS} questions took {connections} connections");
    Verdict::Passed
}
