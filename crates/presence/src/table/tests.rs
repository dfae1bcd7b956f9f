//! Table tests: individual rules, and random crashes, outages and clock jumps.

use proptest::{collection::vec, option, prelude::*};

use super::*;

const TIMEOUT: i64 = 1000;
const HEARTBEAT: i64 = 500;
const POLL: i64 = 250;
/// Backoff after a failed request.
const RETRY: i64 = 50;

fn node(number: usize) -> Node {
    Node { id: format!("node-{number}"), incarnation: Incarnation(number as u64) }
}

fn call(table: &mut Table, now: i64, request: Request) -> Reply {
    table.call(now, TIMEOUT, &mut None, &request)
}

fn join(number: usize) -> Request {
    Request::Join { node: node(number), is_back: false }
}

#[test]
fn slow_process_receives_all_nodes_instead_of_changes() {
    let mut table = Table::default();
    let mut seen = None;
    let mut slow = None;
    table.call(0, TIMEOUT, &mut slow, &Request::Poll);
    for number in 0..=CHANGES_MAX {
        table.call(0, TIMEOUT, &mut seen, &join(number));
    }
    let reply = table.call(0, TIMEOUT, &mut slow, &Request::Poll);
    assert!(matches!(reply.update.news, News::Nodes(nodes) if nodes.len() == CHANGES_MAX + 1));
    call(&mut table, 0, Request::Leave(node(3)));
    for seen in [&mut seen, &mut slow] {
        let reply = table.call(0, TIMEOUT, seen, &Request::Poll);
        assert_eq!(reply.update.news, News::Changes(vec![Event::Left(node(3))]));
    }
}

#[test]
fn oldest_death_is_dropped_at_the_limit() {
    let mut table = Table::default();
    for order in 0..DEATHS_MAX as u64 {
        table.deaths.insert(Incarnation(order + 10), Unconfirmed { node_id: "old".to_owned(), order, claim: None });
    }
    table.version = DEATHS_MAX as u64;
    for now in [0, 300, 600, 900, 1200] {
        call(&mut table, now, if now == 0 { join(1) } else { Request::Poll });
    }
    assert!(table.deaths.len() == DEATHS_MAX && table.deaths.contains_key(&node(1).incarnation));
    assert!(!table.deaths.contains_key(&Incarnation(10)) && table.deaths.contains_key(&Incarnation(11)));
}

#[test]
fn confirmed_death_is_forgotten_after_an_hour() {
    let mut table = Table::default();
    for (now, number) in [(0, 1), (1, 2), (3_600_000, 3)] {
        call(&mut table, now, Request::Confirm(node(number).incarnation));
    }
    assert_eq!(call(&mut table, 3_600_000, join(1)).outcome, Outcome::Done);
    assert_eq!(call(&mut table, 3_600_000, join(2)).outcome, Outcome::Unknown);
}

/// Event that must not lead to deaths.
#[derive(Clone, Debug)]
enum Disturbance {
    /// The store's clock jumps by this many ms.
    ClockSet(i64),
    /// No process reaches the store for this many ms.
    Outage(i64),
}

fn disturbance() -> impl Strategy<Value = Disturbance> {
    let hour = 3_600_000;
    prop_oneof![
        prop_oneof![Just(hour), Just(-hour), -1000..1000_i64].prop_map(Disturbance::ClockSet),
        (0..3000_i64).prop_map(Disturbance::Outage),
    ]
}

/// Processes that send heartbeats as the driver does. The first one never crashes, and confirms all deaths.
struct Simulation {
    table: Table,
    /// Each node's next heartbeat time.
    beat_at: Vec<i64>,
    crash_at: Vec<Option<i64>>,
    poll_at: i64,
    /// Confirmed deaths, and their times.
    deaths: Vec<(Node, i64)>,
}

impl Simulation {
    /// Sends all requests that are due. `clock` is the store's time.
    fn step(&mut self, now: i64, clock: i64) {
        for number in 0..self.beat_at.len() {
            let is_up = self.crash_at[number].is_none_or(|at| now < at);
            if is_up && now >= self.beat_at[number] {
                let reply = call(&mut self.table, clock, Request::Beat(node(number)));
                assert_eq!(reply.outcome, Outcome::Done, "node {number} was declared dead at {now} ms");
                self.beat_at[number] = now + HEARTBEAT;
                if number == 0 {
                    self.poll_at = now + POLL;
                }
            }
        }
        if now >= self.poll_at {
            call(&mut self.table, clock, Request::Poll);
            self.poll_at = now + POLL;
        }
        let sequence = self.deaths.len() as u64;
        let claim = Request::Claim { node: node(0), sequence };
        if let Outcome::Claimed(death) = self.table.execute(clock + TIMEOUT, &claim) {
            self.table.execute(clock + TIMEOUT, &Request::Confirm(death.incarnation));
            self.deaths.push((death, now));
        }
    }

    /// Delays the requests that are due, because they have failed.
    fn fail(&mut self, now: i64) {
        for at in self.beat_at.iter_mut().chain([&mut self.poll_at]) {
            if now >= *at {
                *at = now + RETRY;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn only_crashes_are_deaths_and_each_is_reported_once(
        phases in vec(0..HEARTBEAT, 6),
        crashes in vec(option::of(0..20_000_i64), 5),
        disturbances in vec((1600..5000_i64, disturbance()), 0..5),
    ) {
        let mut simulation = Simulation {
            table: Table::default(),
            beat_at: phases,
            crash_at: [None].into_iter().chain(crashes).collect(),
            poll_at: 0,
            deaths: Vec::new(),
        };
        let mut clock_offset = 1_700_000_000_000;
        for number in 0..6 {
            call(&mut simulation.table, clock_offset, join(number));
        }
        let is_calm = disturbances.is_empty();
        let mut disturbances = disturbances.into_iter();
        let mut next = disturbances.next();
        let mut outage_until = 0;
        for now in (0..60_000).step_by(10) {
            if let Some((_, disturbance)) = next.take_if(|(at, _)| now >= *at) {
                match disturbance {
                    Disturbance::ClockSet(by) => clock_offset += by,
                    Disturbance::Outage(duration) => outage_until = now + duration,
                }
                next = disturbances.next().map(|(pause, disturbance)| (now.max(outage_until) + pause, disturbance));
            }
            if now < outage_until {
                simulation.fail(now);
            } else {
                simulation.step(now, clock_offset + now);
            }
        }
        let crashed = (0..6).filter(|number| simulation.crash_at[*number].is_some()).map(node);
        let mut reported: Vec<Node> = simulation.deaths.iter().map(|(death, _)| death.clone()).collect();
        reported.sort();
        prop_assert_eq!(reported, crashed.collect::<Vec<_>>());
        for (death, at) in simulation.deaths.iter().filter(|_| is_calm) {
            let crash = simulation.crash_at[death.incarnation.0 as usize].unwrap_or_default();
            prop_assert!(at - crash <= 1600, "{death:?} crashed at {crash} ms and was reported at {at} ms");
        }
    }
}
