//! Rules of the bootstrap, tested on state machines that are connected without I/O.

use std::time::Duration;

use coracle_core::{GroupId, NodeRecord};

use super::*;

/// A process. Its store survives a restart, and its bootstrap does not.
struct Process {
    own: Founder,
    list: Vec<String>,
    machine: Option<Founding>,
    first: Option<Bytes>,
    refusal: Option<FoundingRefusal>,
    is_up: bool,
}

struct World {
    now: Time,
    processes: Vec<Process>,
}

pub(super) fn address(n: usize) -> String {
    format!("/memory/{n}")
}

pub(super) fn founder(n: usize, id: u64) -> Founder {
    Founder {
        group: GroupId(1),
        id: NodeId(id),
        incarnation: Incarnation(id * 10),
        boot_nonce: id * 100,
        cluster_name: "test".to_owned(),
        addresses: vec![address(n)],
        client_address: format!("client-{n}"),
    }
}

impl World {
    /// Creates processes with the given IDs at `/memory/0`, `/memory/1` and so on. Each has all of them in its list.
    fn new(ids: &[u64]) -> World {
        let list: Vec<String> = (0..ids.len()).map(address).collect();
        let processes = ids.iter().enumerate().map(|(n, id)| Process {
            own: founder(n, *id),
            list: list.clone(),
            machine: None,
            first: None,
            refusal: None,
            is_up: false,
        });
        let mut world = World { now: Time::ZERO, processes: processes.collect() };
        (0..ids.len()).for_each(|n| world.start(n));
        world
    }

    fn start(&mut self, n: usize) {
        let process = &mut self.processes[n];
        process.is_up = true;
        process.machine = process.first.is_none().then(|| {
            let cluster = ClusterId(process.own.id.0 * 1000);
            Founding::new(process.own.clone(), process.list.clone(), cluster, self.now)
        });
    }

    fn stop(&mut self, n: usize) {
        self.processes[n].is_up = false;
        self.processes[n].machine = None;
    }

    /// Replaces the process by another node at the same address, with an empty store.
    fn wipe(&mut self, n: usize, id: u64) {
        let list = self.processes[n].list.clone();
        self.processes[n] =
            Process { own: founder(n, id), list, machine: None, first: None, refusal: None, is_up: false };
        self.start(n);
    }

    fn ask(&mut self, to: &str, question: &Question) -> Option<Answer> {
        let process = self.processes.iter_mut().find(|p| p.is_up && p.own.addresses.iter().any(|a| a == to))?;
        let state = match (&process.first, &mut process.machine) {
            (Some(first), _) => AnswerState::Founded { first: first.clone() },
            (None, Some(machine)) => {
                machine.asked_by(question);
                AnswerState::Unfounded { peers: machine.peers() }
            }
            (None, None) => AnswerState::Unfounded { peers: Vec::new() },
        };
        let answer = process.own.answer(question, state);
        Some(Answer::decode(&answer.encode()).unwrap())
    }

    /// Lets one process do all that it can at this time.
    fn turn(&mut self, n: usize) {
        for _ in 0..100 {
            let now = self.now;
            let Some(machine) = &mut self.processes[n].machine else { return };
            match machine.poll(now) {
                Step::Ask { address, question } => {
                    let Inquiry::Founding(question) = Inquiry::decode(&Inquiry::Founding(question).encode()).unwrap()
                    else {
                        panic!("not a bootstrap question")
                    };
                    let answer = self.ask(&address, &question);
                    let machine = self.processes[n].machine.as_mut().unwrap();
                    match answer {
                        Some(answer) => machine.answered(&address, answer, now),
                        None => machine.unanswered(&address, "down".to_owned(), now),
                    }
                }
                Step::Found(membership) => self.founded(n, membership.encode()),
                Step::Copy { first, .. } => self.founded(n, first),
                Step::Refuse(refusal) => {
                    self.stop(n);
                    self.processes[n].refusal = Some(refusal);
                }
                Step::Wait { .. } => return,
            }
        }
        panic!("process {n} never waits for an answer or for time to pass");
    }

    fn founded(&mut self, n: usize, first: Bytes) {
        self.processes[n].first = Some(first);
        self.processes[n].machine = None;
    }

    fn run(&mut self, time: Duration) {
        let end = self.now.plus(time);
        while self.now < end {
            (0..self.processes.len()).for_each(|n| self.turn(n));
            self.now = self.now.plus(Duration::from_millis(50));
        }
    }

    fn firsts(&self) -> Vec<Option<Bytes>> {
        self.processes.iter().map(|process| process.first.clone()).collect()
    }
}

const A_WHILE: Duration = Duration::from_secs(20);

#[test]
fn c02_node_with_the_lowest_id_bootstraps_and_all_others_copy_its_entry() {
    let mut world = World::new(&[30, 10, 20]);
    world.run(A_WHILE);
    let firsts = world.firsts();
    let first = firsts[0].clone().expect("the cluster is bootstrapped");
    assert!(firsts.iter().all(|other| other.as_ref() == Some(&first)), "{firsts:?}");
    let membership = Membership::decode(first).unwrap();
    assert_eq!(membership.cluster, ClusterId(10_000), "the cluster ID is not that of the node with the lowest ID");
    assert_eq!(membership.voters().collect::<Vec<_>>(), [NodeId(10), NodeId(20), NodeId(30)]);
    assert_eq!(membership.node(NodeId(30)).unwrap().client_address, "client-0");
}

#[test]
fn c02_node_without_peers_bootstraps_alone() {
    let mut world = World::new(&[7]);
    world.processes[0].list.clear();
    world.start(0);
    world.run(Duration::from_millis(50));
    assert!(world.processes[0].first.is_some());
}

#[test]
fn c02_only_the_node_with_the_lowest_id_writes_the_first_entry() {
    let mut world = World::new(&[30, 10, 20]);
    for _ in 0..100 {
        world.turn(0);
        world.turn(2);
        world.now = world.now.plus(Duration::from_millis(50));
    }
    assert_eq!(world.firsts(), [None, None, None]);
    world.turn(1);
    assert!(world.processes[1].first.is_some());
}

#[test]
fn h54_two_empty_nodes_do_not_bootstrap_while_the_third_is_down() {
    let mut world = World::new(&[30, 10, 20]);
    world.stop(2);
    world.run(A_WHILE);
    assert_eq!(world.firsts(), [None, None, None]);
    assert_eq!(world.processes[0].machine.as_ref().unwrap().missing(), [(address(2), "down".to_owned())]);
    world.start(2);
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(Option::is_some));
}

#[test]
fn h54_answer_no_longer_counts_after_a_later_question_fails() {
    let mut world = World::new(&[10, 20, 30]);
    world.stop(2);
    world.run(Duration::from_secs(2));
    world.stop(1);
    world.run(Duration::from_secs(3));
    world.start(2);
    world.run(A_WHILE);
    assert_eq!(world.firsts(), [None, None, None], "the three nodes were never up at the same time");
}

#[test]
fn h54_wiped_node_does_not_bootstrap_a_second_cluster() {
    let mut world = World::new(&[30, 10, 20]);
    world.run(A_WHILE);
    let first = world.firsts()[1].clone();
    for id in [5, 40] {
        world.wipe(0, id);
        world.run(A_WHILE);
        assert_eq!(world.processes[0].refusal, Some(FoundingRefusal::Wiped { member: NodeId(30) }));
        assert_eq!(world.processes[0].first, None);
    }
    assert_eq!(world.firsts()[1..], [first.clone(), first]);
}

#[test]
fn h54_wiped_node_gets_the_id_of_the_member_that_it_was() {
    let mut world = World::new(&[10, 20, 30]);
    world.run(A_WHILE);
    world.wipe(0, 1);
    world.stop(1);
    world.run(A_WHILE);
    let refusal = world.processes[0].refusal.clone().expect("the node that is up refuses it");
    let expected = "this address belongs to member 000000000000000a, but the data directory is new";
    assert!(refusal.to_string().starts_with(expected), "{refusal}");
}

#[test]
fn h54_two_wiped_nodes_cannot_bootstrap_while_the_third_is_down() {
    let mut world = World::new(&[10, 20, 30]);
    world.run(A_WHILE);
    world.stop(2);
    world.wipe(0, 1);
    world.wipe(1, 2);
    world.run(A_WHILE);
    assert_eq!(world.firsts()[..2], [None, None], "the third node has not answered");
    world.start(2);
    world.run(A_WHILE);
    assert!(world.processes[..2].iter().all(|process| process.refusal.is_some()));
}

#[test]
fn c02_node_that_is_wiped_during_the_bootstrap_takes_part_as_a_new_node() {
    let mut world = World::new(&[10, 20, 30]);
    world.stop(2);
    world.run(Duration::from_secs(2));
    world.wipe(1, 25);
    world.start(2);
    world.run(A_WHILE);
    let membership = Membership::decode(world.firsts()[0].clone().expect("the cluster is bootstrapped")).unwrap();
    assert_eq!(membership.voters().collect::<Vec<_>>(), [NodeId(10), NodeId(25), NodeId(30)]);
}

#[test]
fn c02_question_of_a_new_node_discards_the_answer_of_its_predecessor() {
    // This also holds if this node knows the address by a name that the other one does not advertise.
    for known_as in [address(1), "/dns4/b/tcp/1".to_owned()] {
        let mut machine = Founding::new(founder(0, 10), [known_as.clone()], ClusterId(1), Time::ZERO);
        let Step::Ask { question, .. } = machine.poll(Time::ZERO) else { panic!("no question") };
        let peers = vec![address(0), address(1)];
        let answer = founder(1, 20).answer(&question, AnswerState::Unfounded { peers });
        machine.answered(&known_as, answer, Time::ZERO);
        let successor = founder(1, 21);
        machine.asked_by(&Question {
            group: GroupId(1),
            at: address(0),
            id: successor.id,
            incarnation: successor.incarnation,
            cluster_name: successor.cluster_name,
            addresses: successor.addresses,
        });
        assert!(matches!(machine.poll(Time::ZERO), Step::Wait { .. }));
        assert_eq!(machine.missing().len(), 1);
    }
}

#[test]
fn c02_answer_to_an_earlier_incarnation_is_ignored() {
    let mut machine = Founding::new(founder(0, 10), [address(1)], ClusterId(1), Time::ZERO);
    let Step::Ask { mut question, .. } = machine.poll(Time::ZERO) else { panic!("no question") };
    question.incarnation = Incarnation(99);
    let answer = founder(1, 20).answer(&question, AnswerState::Unfounded { peers: vec![address(0), address(1)] });
    machine.answered(&address(1), answer, Time::ZERO);
    assert!(matches!(machine.poll(Time::ZERO), Step::Wait { until: Some(_) }));
}

#[test]
fn c02_bootstrap_survives_a_restart_of_the_first_node() {
    // The first node stops after it has written its entry, and before any other node has copied it.
    let mut world = World::new(&[10, 20, 30]);
    world.turn(1);
    world.turn(2);
    world.turn(0);
    assert!(world.processes[0].first.is_some());
    world.stop(0);
    world.run(A_WHILE);
    assert_eq!(world.firsts()[1..], [None, None]);
    world.stop(1);
    world.start(1);
    world.start(0);
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(|first| first == &world.firsts()[0]));
}

#[test]
fn c02_first_entry_can_be_copied_from_any_node_that_has_it() {
    let mut world = World::new(&[10, 20, 30]);
    world.turn(1);
    world.turn(0);
    world.now = world.now.plus(Duration::from_secs(1));
    world.turn(1);
    assert!(world.processes[1].first.is_some(), "the second node did not copy the entry of the first");
    world.stop(0);
    world.run(A_WHILE);
    assert_eq!(world.processes[2].first, world.processes[1].first);
}

#[test]
fn c02_lists_may_differ_in_order_and_omit_their_own_node() {
    let mut world = World::new(&[10, 20, 30]);
    world.processes[0].list = vec![address(2), address(1)];
    world.processes[1].list = vec![address(2), address(0), address(1)];
    (0..3).for_each(|n| world.start(n));
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(Option::is_some));
}

#[test]
fn c02_lists_may_name_a_node_by_any_of_its_addresses() {
    let mut world = World::new(&[10, 20]);
    world.processes[0].own.addresses.push("/dns4/a/tcp/1".to_owned());
    world.processes[1].list = vec!["/dns4/a/tcp/1".to_owned()];
    (0..2).for_each(|n| world.start(n));
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(Option::is_some));
}

#[test]
fn c02_lists_that_are_corrected_between_two_polls_are_not_refused() {
    let mut world = World::new(&[10, 20, 30]);
    let list = std::mem::replace(&mut world.processes[1].list, vec![address(0), address(1)]);
    (0..3).for_each(|n| world.start(n));
    world.run(Duration::from_secs(1));
    world.processes[1].list = list;
    world.start(1);
    world.now = world.now.plus(2 * DISAGREEMENT_MAX);
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(Option::is_some));
}

#[test]
fn c02_disagreement_between_lists_names_the_other_node() {
    let mut world = World::new(&[10, 20, 30]);
    world.processes[1].list = vec![address(0), address(1)];
    (0..3).for_each(|n| world.start(n));
    world.run(Duration::from_secs(2));
    assert!(world.processes.iter().all(|process| process.refusal.is_none()), "there is no time to correct the list");
    world.run(A_WHILE);
    assert_eq!(world.firsts(), [None, None, None]);
    let Some(FoundingRefusal::ListsDisagree { address: at, theirs, .. }) = &world.processes[0].refusal else {
        panic!("refused: {:?}", world.processes[0].refusal)
    };
    assert_eq!((at, theirs.as_str()), (&address(1), "/memory/0, /memory/1"));
}

#[test]
fn different_list_is_reported_while_another_peer_is_down() {
    let mut world = World::new(&[10, 20, 30]);
    world.processes[1].list = vec![address(0), address(1), address(7)];
    (0..2).for_each(|n| world.start(n));
    world.stop(2);
    world.run(A_WHILE);
    let missing = world.processes[0].machine.as_ref().unwrap().missing();
    let [(other, reason), (down, _)] = &missing[..] else { panic!("{missing:?}") };
    assert!((other, down) == (&address(1), &address(2)) && reason.contains(&address(7)), "{missing:?}");
}

#[test]
fn c02_cluster_is_bootstrapped_after_a_list_is_corrected_in_time() {
    let mut world = World::new(&[10, 20, 30]);
    world.processes[1].list = vec![address(0), address(1)];
    (0..3).for_each(|n| world.start(n));
    world.run(Duration::from_secs(2));
    world.processes[1].list.push(address(2));
    world.start(1);
    world.run(A_WHILE);
    assert!(world.firsts().iter().all(Option::is_some));
}

#[test]
fn c02_node_of_another_cluster_name_is_refused() {
    let mut world = World::new(&[10, 20]);
    world.processes[1].own.cluster_name = "other".to_owned();
    (0..2).for_each(|n| world.start(n));
    world.run(A_WHILE);
    assert!(matches!(world.processes[0].refusal, Some(FoundingRefusal::ClusterName { .. })));
    assert_eq!(world.firsts(), [None, None]);
}

#[test]
fn c02_node_that_is_not_in_an_existing_cluster_is_refused() {
    let mut world = World::new(&[10, 20, 30]);
    world.stop(2);
    for n in 0..2 {
        world.processes[n].list = vec![address(0), address(1)];
        world.start(n);
    }
    world.run(A_WHILE);
    world.start(2);
    world.run(A_WHILE);
    assert!(matches!(world.processes[2].refusal, Some(FoundingRefusal::NotMember { .. })));
}

#[test]
fn c02_first_entry_counts_more_than_the_answer_of_a_node_that_joined_later() {
    let peers = [address(1), address(2)];
    let mut machine = Founding::new(founder(0, 10), peers, ClusterId(1), Time::ZERO);
    let mut asked = Vec::new();
    while let Step::Ask { address, question } = machine.poll(Time::ZERO) {
        asked.push((address, question));
    }
    let [(one, question), (two, _)] = &asked[..] else { panic!("expected two questions") };
    let joined = founder(1, 20).answer(question, AnswerState::Joined { cluster: ClusterId(7) });
    let mut refused = machine.clone();
    refused.answered(one, joined.clone(), Time::ZERO);
    let not_member = FoundingRefusal::NotMember { address: one.clone(), cluster: ClusterId(7) };
    assert_eq!(refused.poll(Time::ZERO), Step::Refuse(not_member));
    // This node has lost its entry before it was durable, and gets it back from a peer.
    let first = Membership::new(ClusterId(7), vec![founder(0, 10).record(coracle_core::MemberRole::Voter)]).encode();
    machine.answered(one, joined, Time::ZERO);
    machine.answered(two, founder(2, 30).answer(question, AnswerState::Founded { first }), Time::ZERO);
    assert!(matches!(machine.poll(Time::ZERO), Step::Copy { .. }));
}

#[test]
fn c01_copied_directory_is_detected() {
    let mut world = World::new(&[10, 20]);
    world.processes[1].own.id = NodeId(10);
    (0..2).for_each(|n| world.start(n));
    world.run(A_WHILE);
    assert!(matches!(world.processes[0].refusal, Some(FoundingRefusal::Copied { .. })));
    assert_eq!(world.firsts(), [None, None]);
}

#[test]
fn silent_peer_is_asked_at_growing_intervals() {
    let mut machine = Founding::new(founder(0, 10), [address(1)], ClusterId(1), Time::ZERO);
    let mut now = Time::ZERO;
    let mut asked = 0;
    while now < Time::ZERO.plus(Duration::from_secs(10)) {
        match machine.poll(now) {
            Step::Ask { address, .. } => {
                asked += 1;
                machine.unanswered(&address, "down".to_owned(), now);
            }
            Step::Wait { until } => now = until.expect("no question is in flight"),
            step => panic!("unexpected: {step:?}"),
        }
    }
    assert!((10..=14).contains(&asked), "asked {asked} times");
}

#[test]
fn later_peer_list_is_compared_with_the_membership() {
    let node = |n: usize, id| NodeRecord {
        id: NodeId(id),
        incarnation: Incarnation(1),
        addresses: vec![address(n)],
        client_address: String::new(),
        role: coracle_core::MemberRole::Voter,
        metadata: Bytes::new(),
    };
    let membership = Membership::new(ClusterId(1), vec![node(0, 10), node(1, 20)]);
    assert!(!list_differs(&[address(1)], NodeId(10), &membership));
    assert!(!list_differs(&[address(1), address(0)], NodeId(10), &membership));
    assert!(list_differs(&[address(2)], NodeId(10), &membership));
    assert!(list_differs(&[], NodeId(10), &membership));
}

#[test]
fn damaged_messages_are_errors() {
    let question = Question {
        group: GroupId(1),
        at: address(0),
        id: NodeId(1),
        incarnation: Incarnation(2),
        cluster_name: "test".to_owned(),
        addresses: vec![address(1)],
    };
    let inquiry = Inquiry::Founding(question);
    let bytes = inquiry.encode();
    assert_eq!(Inquiry::decode(&bytes), Ok(inquiry));
    assert_eq!(Inquiry::decode(&[9, 0]), Err(WireError::Version { found: 9 }));
    for len in 0..bytes.len() {
        assert!(matches!(Inquiry::decode(&bytes[..len]), Err(WireError::Undecodable(_))), "{len} bytes");
    }
    let trailing = [&bytes[..], b"x"].concat();
    assert!(matches!(Inquiry::decode(&trailing), Err(WireError::Undecodable(_))));
    assert!(matches!(Inquiry::decode(&vec![2; (1 << 20) + 1]), Err(WireError::TooLarge { .. })));
}

#[test]
fn encoding_of_a_bootstrap_question_does_not_change() {
    let question = Question {
        group: GroupId(7),
        at: "a".to_owned(),
        id: NodeId(1),
        incarnation: Incarnation(2),
        cluster_name: "b".to_owned(),
        addresses: vec!["c".to_owned()],
    };
    let expected = [
        &[2][..],
        // Variant, and group.
        &[0, 0, 0, 0],
        &[7, 0, 0, 0, 0, 0, 0, 0],
        &[1, 0, 0, 0, 0, 0, 0, 0, b'a'],
        &[1, 0, 0, 0, 0, 0, 0, 0],
        &[2, 0, 0, 0, 0, 0, 0, 0],
        &[1, 0, 0, 0, 0, 0, 0, 0, b'b'],
        &[1, 0, 0, 0, 0, 0, 0, 0],
        &[1, 0, 0, 0, 0, 0, 0, 0, b'c'],
    ]
    .concat();
    assert_eq!(&Inquiry::Founding(question).encode()[..], &expected[..]);
}

/// Makes a process leave out the process `absent`.
fn leave_out(world: &mut World, n: usize, absent: usize) -> Result<(), LeaveOutError> {
    world.processes[n].machine.as_mut().unwrap().leave_out(&[address(absent)])
}

#[test]
fn c02_cluster_is_bootstrapped_without_a_node_only_after_all_others_are_told() {
    let mut world = World::new(&[10, 30, 20]);
    world.stop(2);
    world.run(A_WHILE);
    leave_out(&mut world, 0, 2).unwrap();
    world.run(A_WHILE);
    assert_eq!(world.firsts(), [None, None, None], "one node still waits for the absent one");
    let missing = world.processes[0].machine.as_ref().unwrap().missing();
    assert_eq!(missing, [(address(1), format!("it is still waiting for {}", address(2)))]);
    leave_out(&mut world, 1, 2).unwrap();
    world.run(A_WHILE);
    let first = world.processes[0].first.clone().expect("the cluster is bootstrapped");
    assert_eq!(world.firsts(), [Some(first.clone()), Some(first.clone()), None]);
    let membership = Membership::decode(first).unwrap();
    assert_eq!(membership.voters().collect::<Vec<_>>(), [NodeId(10), NodeId(30)]);
    world.start(2);
    world.run(A_WHILE);
    let refusal = world.processes[2].refusal.clone();
    assert!(matches!(refusal, Some(FoundingRefusal::NotMember { .. })), "{refusal:?}");
}

#[test]
fn c02_node_that_returns_before_the_bootstrap_counts_again() {
    let mut world = World::new(&[10, 30, 20]);
    world.stop(2);
    world.run(A_WHILE);
    leave_out(&mut world, 0, 2).unwrap();
    world.start(2);
    world.run(A_WHILE);
    let first = world.processes[0].first.clone().expect("the cluster is bootstrapped");
    assert!(world.firsts().iter().all(|other| other.as_ref() == Some(&first)));
    assert_eq!(Membership::decode(first).unwrap().nodes.len(), 3);
}

#[test]
fn only_an_absent_node_of_the_list_can_be_left_out() {
    let mut world = World::new(&[10, 30, 20]);
    world.stop(2);
    world.run(Duration::from_secs(2));
    assert_eq!(leave_out(&mut world, 0, 1), Err(LeaveOutError::Present { address: address(1) }));
    let not_listed = LeaveOutError::NotListed { address: address(7), missing: address(2) };
    assert_eq!(leave_out(&mut world, 0, 7), Err(not_listed));
    let machine = world.processes[0].machine.as_mut().unwrap();
    machine.leave_out(&[address(2), address(1)]).unwrap_err();
    assert_eq!(machine.peers().len(), 3, "a refused command must leave out no node");
}

/// The risk of the command: the absent node is the only one that still knows the first history.
#[test]
fn c02_second_history_needs_the_command_after_one_node_is_wiped_and_another_absent() {
    let mut world = World::new(&[10, 20]);
    world.run(A_WHILE);
    let old = world.processes[1].first.clone().expect("the cluster is bootstrapped");
    world.stop(1);
    world.wipe(0, 40);
    world.run(A_WHILE);
    assert_eq!(world.processes[0].first, None, "a second history began without the command");
    leave_out(&mut world, 0, 1).unwrap();
    world.run(A_WHILE);
    assert!(world.processes[0].first.as_ref().is_some_and(|new| *new != old));
}
