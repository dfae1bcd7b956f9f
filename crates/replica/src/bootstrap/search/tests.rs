//! Rules of the search, tested on state machines that are connected without I/O.

use coracle_core::Rng;

use super::{
    super::tests::{address, founder},
    *,
};

struct Process {
    own: Founder,
    /// Addresses that discovery supplies to the process.
    known: BTreeSet<String>,
    /// `None` once the process has a cluster, or while it is stopped.
    search: Option<Search>,
    first: Option<Bytes>,
    /// Cluster that the process has joined.
    joined: Option<ClusterId>,
}

/// Answer on its way: the time of its arrival, the receiver, the address that was asked, and the answer.
type Delivery = (Time, usize, String, Option<Answer>);

struct World {
    now: Time,
    rng: Rng,
    processes: Vec<Process>,
    deliveries: Vec<Delivery>,
    /// Maximum time that an answer takes.
    delay_max: Duration,
    /// Pairs of processes of which the first one does not reach the second one.
    cuts: BTreeSet<(usize, usize)>,
}

const TURN: Duration = Duration::from_millis(100);
const A_WHILE: Duration = Duration::from_secs(20);

impl World {
    /// Creates processes with the given IDs at `/memory/0`, `/memory/1` and so on, and shows all of them to each other.
    fn new(ids: &[u64], founders: usize) -> World {
        let mut world = World {
            now: Time::ZERO,
            rng: Rng::new(1),
            processes: Vec::new(),
            deliveries: Vec::new(),
            delay_max: TURN,
            cuts: BTreeSet::new(),
        };
        for id in ids {
            world.add(*id, founders);
        }
        world.show_all();
        world
    }

    /// Adds a process with an empty store. Discovery shows it to nobody yet.
    fn add(&mut self, id: u64, founders: usize) -> usize {
        let n = self.processes.len();
        let own = founder(n, id);
        self.processes.push(Process { own, known: BTreeSet::new(), search: None, first: None, joined: None });
        self.start(n, founders);
        n
    }

    fn start(&mut self, n: usize, founders: usize) {
        let process = &mut self.processes[n];
        let cluster = ClusterId(process.own.id.0 * 1000);
        process.search = Some(Search::new(process.own.clone(), founders, cluster, self.now));
    }

    fn stop(&mut self, n: usize) {
        self.processes[n].search = None;
        self.deliveries.retain(|(_, to, ..)| *to != n);
    }

    fn show_all(&mut self) {
        let all: BTreeSet<String> = (0..self.processes.len()).map(address).collect();
        self.processes.iter_mut().for_each(|process| process.known.clone_from(&all));
    }

    /// Returns the answer of the process at `to`; `None` if it is stopped or cannot be reached.
    fn ask(&self, from: usize, to: &str, question: &Question) -> Option<Answer> {
        let n = self.processes.iter().position(|process| process.own.addresses[0] == to)?;
        if self.cuts.contains(&(from, n)) {
            return None;
        }
        let process = &self.processes[n];
        let state = match (&process.first, process.joined, &process.search) {
            (Some(first), ..) => AnswerState::Founded { first: first.clone() },
            (None, Some(cluster), _) => AnswerState::Joined { cluster },
            (None, None, search) => {
                let search = search.as_ref().filter(|search| !search.has_found_cluster())?;
                AnswerState::Unfounded { peers: search.peers() }
            }
        };
        Some(process.own.answer(question, state))
    }

    fn deliver(&mut self) {
        let now = self.now;
        let (due, later): (Vec<Delivery>, Vec<Delivery>) =
            mem::take(&mut self.deliveries).into_iter().partition(|(at, ..)| *at <= now);
        self.deliveries = later;
        for (_, to, address, answer) in due {
            let Some(search) = &mut self.processes[to].search else { continue };
            match answer {
                Some(answer) => search.answered(&address, answer, now),
                None => search.unanswered(&address, "down".to_owned(), now),
            }
        }
    }

    /// Lets one process do all that it can at this time.
    fn turn(&mut self, n: usize) {
        for _ in 0..100 {
            let process = &mut self.processes[n];
            let Some(search) = &mut process.search else { return };
            search.set_addresses(&process.known, self.now);
            match search.poll(self.now) {
                SearchStep::Ask { address, question } => {
                    let answer = self.ask(n, &address, &question);
                    let arrival = self.now.plus(self.rng.duration(Duration::ZERO, self.delay_max));
                    self.deliveries.push((arrival, n, address, answer));
                }
                SearchStep::Found(membership) => self.complete(n, Some(membership.encode()), None),
                SearchStep::Copy { first, .. } => self.complete(n, Some(first), None),
                SearchStep::Join { members } => {
                    let cluster = self.processes.iter().find(|process| process.own.addresses[0] == members[0]);
                    self.complete(n, None, cluster.and_then(Process::cluster));
                }
                SearchStep::Refuse(refusal) => panic!("{n} is refused: {refusal}"),
                SearchStep::Wait => return,
            }
        }
        panic!("process {n} never waits");
    }

    fn complete(&mut self, n: usize, first: Option<Bytes>, joined: Option<ClusterId>) {
        self.stop(n);
        (self.processes[n].first, self.processes[n].joined) = (first, joined);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now.plus(time);
        while self.now < end {
            self.deliver();
            (0..self.processes.len()).for_each(|n| self.turn(n));
            self.now = self.now.plus(TURN);
        }
    }

    fn clusters(&self) -> Vec<Option<ClusterId>> {
        self.processes.iter().map(Process::cluster).collect()
    }

    /// Returns the founders of each cluster.
    fn founders(&self) -> BTreeMap<ClusterId, BTreeSet<NodeId>> {
        let firsts = self.processes.iter().filter_map(|process| process.first.clone());
        let memberships = firsts.map(|first| Membership::decode(first).unwrap());
        memberships.map(|membership| (membership.cluster, membership.voters().collect())).collect()
    }
}

impl Process {
    fn cluster(&self) -> Option<ClusterId> {
        self.joined.or_else(|| self.first.clone().map(|first| Membership::decode(first).unwrap().cluster))
    }
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn c02_founders_that_have_found_each_other_bootstrap_one_cluster() {
    let mut world = World::new(&[30, 10, 20], 3);
    world.run(A_WHILE);
    assert_eq!(world.founders(), [(ClusterId(10_000), ids(&[10, 20, 30]))].into());
    assert!(world.processes.iter().all(|process| process.first.is_some()));
}

#[test]
fn c02_surplus_founder_joins_the_cluster_of_the_others() {
    let mut world = World::new(&[30, 10, 40, 20], 3);
    world.run(A_WHILE);
    assert_eq!(world.founders(), [(ClusterId(10_000), ids(&[10, 20, 30]))].into());
    assert_eq!(world.processes[2].joined, Some(ClusterId(10_000)));
}

#[test]
fn c02_too_few_founders_wait() {
    let mut world = World::new(&[10, 20], 3);
    // A node that only joins does not count.
    let joining = world.add(30, 0);
    world.show_all();
    world.run(A_WHILE);
    assert_eq!(world.clusters(), [None; 3]);
    let missing = |n: usize| world.processes[n].search.as_ref().unwrap().missing();
    assert_eq!(missing(0), [("other bootstrap nodes".to_owned(), "2 of 3 discovered".to_owned())]);
    assert_eq!(missing(joining), [("a cluster".to_owned(), "none discovered yet".to_owned())]);
}

#[test]
fn c02_founders_with_different_numbers_wait() {
    let mut world = World::new(&[10, 20], 2);
    world.start(1, 3);
    world.run(A_WHILE);
    assert_eq!(world.clusters(), [None; 2]);
    let missing = world.processes[0].search.as_ref().unwrap().missing();
    assert!(missing[0].0 == address(1) && missing[0].1.contains("founders=3"), "{missing:?}");
}

#[test]
fn c02_later_and_wiped_nodes_join_the_existing_cluster() {
    let mut world = World::new(&[10, 20, 30], 3);
    world.run(A_WHILE);
    let later = [world.add(5, 3), world.add(50, 0), world.add(1, 1)];
    world.show_all();
    world.run(A_WHILE);
    for n in later {
        assert_eq!(world.processes[n].joined, Some(ClusterId(10_000)), "{n}");
    }
    assert_eq!(world.founders().len(), 1);
}

#[test]
fn c02_founder_that_restarts_copies_the_entry_of_the_others() {
    let mut world = World::new(&[10, 20, 30], 3);
    world.run(Duration::from_secs(1));
    world.stop(2);
    world.run(A_WHILE);
    assert_eq!(world.clusters(), [None; 3], "a silent founder still counts");
    world.start(2, 3);
    world.run(A_WHILE);
    assert_eq!(world.founders(), [(ClusterId(10_000), ids(&[10, 20, 30]))].into());
    assert!(world.processes[2].first.is_some());
}

#[test]
fn c02_operator_gives_the_place_of_a_silent_founder_to_another() {
    let mut world = World::new(&[10, 20, 30, 40], 3);
    world.run(Duration::from_secs(1));
    world.stop(0);
    world.run(A_WHILE);
    assert_eq!(world.clusters(), [None; 4]);
    let search = |world: &mut World, n: usize| world.processes[n].search.take().unwrap();
    for n in 1..4 {
        let mut found = search(&mut world, n);
        assert_eq!(found.leave_out(&[address(1 + n % 3)]), Err(LeaveOutError::Present { address: address(1 + n % 3) }));
        assert!(matches!(found.leave_out(&[address(9)]), Err(LeaveOutError::NotListed { .. })));
        found.leave_out(&[address(0)]).unwrap();
        world.processes[n].search = Some(found);
    }
    world.run(A_WHILE);
    assert_eq!(world.founders(), [(ClusterId(20_000), ids(&[20, 30, 40]))].into());
}

#[test]
fn nodes_of_another_cluster_name_are_ignored() {
    let mut world = World::new(&[10, 20, 30, 1, 2], 3);
    for n in 3..5 {
        world.processes[n].own.cluster_name = "other".to_owned();
        world.start(n, 2);
    }
    world.run(A_WHILE);
    assert_eq!(world.founders(), [(ClusterId(10_000), ids(&[10, 20, 30])), (ClusterId(1000), ids(&[1, 2]))].into());
}

#[test]
fn node_does_not_choose_between_two_clusters_with_its_name() {
    let mut world = World::new(&[10, 20], 1);
    // Neither of the first two sees the other one, as in two separate networks.
    world.processes.iter_mut().for_each(|process| process.known.clear());
    world.run(A_WHILE);
    assert_eq!(world.founders().len(), 2);
    let late = world.add(30, 1);
    world.show_all();
    world.run(A_WHILE);
    assert_eq!(world.processes[late].cluster(), None);
    let missing = world.processes[late].search.as_ref().unwrap().missing();
    assert!(missing.len() == 2 && missing[0].1.contains(&ClusterId(10_000).to_string()), "{missing:?}");
}

#[test]
fn copied_directory_is_refused() {
    let mut world = World::new(&[10, 20], 2);
    world.processes[1].own.id = NodeId(10);
    let mut search = Search::new(world.processes[0].own.clone(), 2, ClusterId(1), Time::ZERO);
    search.set_addresses(&world.processes[0].known, Time::ZERO);
    let SearchStep::Ask { address, question } = search.poll(Time::ZERO) else { panic!("expected a question") };
    let answer = Founder { boot_nonce: 7, ..world.processes[1].own.clone() };
    search.answered(&address, answer.answer(&question, AnswerState::Unfounded { peers: Vec::new() }), Time::ZERO);
    let refusal = FoundingRefusal::Copied { address, id: NodeId(10) };
    assert_eq!(search.poll(Time::ZERO), SearchStep::Refuse(refusal));
}

#[test]
fn number_of_addresses_is_limited() {
    let mut search = Search::new(founder(0, 10), 3, ClusterId(1), Time::ZERO);
    search.set_addresses(&(0..1000).map(address).collect(), Time::ZERO);
    assert_eq!(search.candidates.len(), CANDIDATES_MAX);
    search.set_addresses(&[address(0), address(2000)].into(), Time::ZERO);
    assert_eq!(search.candidates.into_keys().collect::<Vec<_>>(), [address(2000)]);
}

/// Discovery shows the processes to each other in any order, answers are late, and connections break and heal.
#[test]
fn c02_two_sets_of_founders_with_a_common_node_never_both_bootstrap() {
    let mut bootstrapped = 0;
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let count = 4 + rng.below(4);
        let founders = 2 + rng.below(3) as usize;
        let all: Vec<u64> = (0..count).map(|n| 1 + n + 100 * rng.below(100)).collect();
        let mut world = World::new(&all, founders);
        world.processes.iter_mut().for_each(|process| process.known.clear());
        world.delay_max = Duration::from_secs(1 + rng.below(3));
        for _ in 0..100 {
            let mut any = || rng.below(count) as usize;
            let from = any();
            let to = any();
            world.processes[from].known.insert(address(to));
            if !world.cuts.remove(&(to, from)) {
                world.cuts.insert((from, to));
            }
            world.run(TURN * 2);
        }
        let sets: Vec<BTreeSet<NodeId>> = world.founders().into_values().collect();
        bootstrapped += usize::from(!sets.is_empty());
        for (n, set) in sets.iter().enumerate() {
            assert_eq!(set.len(), founders, "seed {seed}");
            assert!(sets[..n].iter().all(|other| other.is_disjoint(set)), "seed {seed}: {sets:?}");
        }
        // Without interruptions, all processes find the cluster, unless there are several.
        world.cuts.clear();
        world.show_all();
        world.run(A_WHILE);
        let clusters: BTreeSet<Option<ClusterId>> = world.clusters().into_iter().collect();
        assert!(
            clusters.iter().flatten().count() > 1 || (clusters.len() == 1 && !clusters.contains(&None)),
            "seed {seed}"
        );
    }
    assert!(bootstrapped > 20, "the interruptions prevented nearly all bootstraps: {bootstrapped}");
}
