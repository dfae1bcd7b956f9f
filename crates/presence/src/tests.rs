//! Scenarios with several processes, on each store that needs no server. The time is virtual, so all durations are
//! exact.

mod faults;
mod link;

use std::{sync::Arc, time::Duration};

use coracle_level::{Level, MemoryKv};
use tokio::time::{Instant, sleep, timeout};

use self::link::Link;
use crate::*;

/// Maximum time from a crash to its report.
const LIMIT: Duration = Duration::from_millis(1600);
/// Time after which nothing more is expected to happen.
const QUIET: Duration = Duration::from_secs(5);

fn stores() -> [Store; 2] {
    [Store::in_memory(), Store::level(&Level::new(Arc::new(MemoryKv::new())))]
}

async fn try_join(store: &Store, id: &str) -> Result<Presence> {
    Presence::join(store, Options { node_id: id.to_owned(), ..Options::default() }).await
}

async fn join(store: &Store, id: &str) -> Presence {
    try_join(store, id).await.expect("the process joins")
}

/// Returns the next event that `select` accepts.
async fn event(events: &mut Events, select: impl Fn(&Event) -> bool) -> Event {
    let find = async {
        loop {
            let event = events.next().await.expect("the subscription has ended");
            if select(&event) {
                return event;
            }
        }
    };
    timeout(QUIET, find).await.expect("the event is missing")
}

/// Collects events until the cluster is quiet, except join events.
async fn all_events(events: &mut Events) -> Vec<Event> {
    let mut all = Vec::new();
    while let Ok(Some(event)) = timeout(QUIET, events.next()).await {
        // A process that polls may receive them after the subscription.
        if !matches!(event, Event::Up(_)) {
            all.push(event);
        }
    }
    all
}

async fn next_death(presence: &Presence) -> Death {
    timeout(QUIET, presence.next_death()).await.expect("the death is missing").expect("the presence has ended")
}

async fn expect_no_death(presence: &Presence) {
    let death = timeout(QUIET, presence.next_death()).await;
    assert!(death.is_err(), "unexpected {death:?}");
}

#[tokio::test(start_paused = true)]
async fn crash_is_reported_to_one_process_in_time() {
    for store in stores() {
        let first = join(&store, "a").await;
        let second = join(&store, "b").await;
        for delay in (0..1000).step_by(90) {
            let crashing = join(&store, "c").await;
            let dead = crashing.node();
            let mut events = first.events();
            sleep(Duration::from_millis(delay)).await;
            drop(crashing);
            let crashed = Instant::now();
            let (death, other) = tokio::select! {
                death = next_death(&first) => (death, &second),
                death = next_death(&second) => (death, &first),
            };
            assert!(crashed.elapsed() <= LIMIT, "{:?} after a delay of {delay} ms", crashed.elapsed());
            assert_eq!((death.node(), death.id()), (&dead, dead.incarnation));
            death.confirm().await.unwrap();
            expect_no_death(other).await;
            assert_eq!(event(&mut events, |event| !matches!(event, Event::Up(_))).await, Event::Down(dead));
            assert_eq!(first.nodes(), [first.node(), second.node()]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn crash_is_reported_in_time_to_the_last_process() {
    for store in stores() {
        let last = join(&store, "a").await;
        drop(join(&store, "b").await);
        let crashed = Instant::now();
        next_death(&last).await.confirm().await.unwrap();
        assert!(crashed.elapsed() <= LIMIT, "{:?}", crashed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn clean_leave_is_no_death() {
    for store in stores() {
        let stays = join(&store, "a").await;
        let mut events = stays.events();
        let leaves = join(&store, "b").await;
        let node = leaves.node();
        let mut own_events = leaves.events();
        leaves.leave().await.unwrap();
        assert_eq!(leaves.leave().await, Err(Error::Closed));
        assert!(leaves.next_death().await.is_none() && own_events.next().await.is_none());
        expect_no_death(&stays).await;
        assert_eq!(all_events(&mut events).await, [Event::Left(node)]);
        assert_eq!(stays.nodes(), [stays.node()]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_processes_with_one_id_joins() {
    for store in stores() {
        let duplicate = Err(Error::Duplicate("a".to_owned()));
        let (first, second) = tokio::join!(try_join(&store, "a"), try_join(&store, "a"));
        let results = [&first, &second].map(|joined| joined.as_ref().map(|_| ()).map_err(Clone::clone));
        assert!(results.contains(&Ok(())) && results.contains(&duplicate), "{results:?}");
        assert_eq!(try_join(&store, "a").await.map(drop), duplicate);
        let owner = first.or(second).unwrap();
        expect_no_death(&owner).await;
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_process_receives_the_death_of_its_predecessor() {
    for store in stores() {
        for pause in [0, 700, 100_000] {
            let crashing = join(&store, "a").await;
            let dead = crashing.node();
            drop(crashing);
            sleep(Duration::from_millis(pause)).await;
            let restarted = join(&store, "a").await;
            let death = next_death(&restarted).await;
            assert_eq!(death.node(), &dead);
            assert_ne!(death.id(), restarted.node().incarnation);
            death.confirm().await.unwrap();
            restarted.leave().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_death_is_delivered_again() {
    for store in stores() {
        let first = join(&store, "a").await;
        let second = join(&store, "b").await;
        drop(join(&store, "c").await);
        let death = next_death(&first).await;
        let id = death.id();
        // A handler that has failed.
        drop(death);
        let death = next_death(&first).await;
        assert_eq!(death.id(), id);
        // The process crashes while it handles the death.
        let crashed = first.node().incarnation;
        drop(first);
        let one = next_death(&second).await;
        let other = next_death(&second).await;
        let mut ids = [one.id(), other.id()];
        ids.sort();
        let mut expected = [id, crashed];
        expected.sort();
        assert_eq!(ids, expected);
        one.confirm().await.unwrap();
        other.confirm().await.unwrap();
        expect_no_death(&second).await;
        assert_eq!(death.confirm().await, Err(Error::Closed));
    }
}

#[tokio::test(start_paused = true)]
async fn process_that_was_declared_dead_learns_of_it_and_returns() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        let cut = join(&link.store(), "b").await;
        let mut events = other.events();
        let mut own_events = cut.events();
        let before = cut.node();
        link.cut(true);
        next_death(&other).await.confirm().await.unwrap();
        link.cut(false);
        let dead = event(&mut own_events, |event| matches!(event, Event::DeclaredDead(_))).await;
        assert_eq!(dead, Event::DeclaredDead(before.clone()));
        let all = all_events(&mut events).await;
        let after = cut.node();
        assert_ne!(after, before);
        assert_eq!(all, [Event::Down(before), Event::Recovered(after.clone())]);
        assert_eq!((other.nodes(), cut.nodes()), (vec![other.node(), after.clone()], vec![other.node(), after]));
        expect_no_death(&other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn process_whose_id_was_taken_after_its_death_ends() {
    for store in stores() {
        let link = Link::new(&store);
        let cut = join(&link.store(), "a").await;
        let mut events = cut.events();
        let before = cut.node();
        link.cut(true);
        let successor = join(&store, "a").await;
        assert_eq!(next_death(&successor).await.node(), &before);
        link.cut(false);
        let replaced = event(&mut events, |event| matches!(event, Event::Replaced(_))).await;
        assert!(matches!(replaced, Event::Replaced(node) if node.id == "a"));
        assert!(events.next().await.is_none() && cut.next_death().await.is_none());
        assert_eq!(successor.nodes(), [successor.node()]);
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_store_causes_no_deaths() {
    for store in stores() {
        for outage in [100, 450, 700, 1100, 20_000] {
            let link = Link::new(&store);
            let mut processes = Vec::new();
            for number in 0..5 {
                processes.push(join(&link.store(), &format!("{outage} {number}")).await);
                sleep(Duration::from_millis(70)).await;
            }
            let crashing = processes.pop().unwrap();
            let dead = crashing.node();
            let mut events = processes[0].events();
            link.cut(true);
            sleep(Duration::from_millis(outage)).await;
            drop(crashing);
            link.cut(false);
            let death = next_death(&processes[1]).await;
            assert_eq!(death.node(), &dead);
            death.confirm().await.unwrap();
            expect_no_death(&processes[1]).await;
            let mut events = all_events(&mut events).await;
            assert_eq!(events.pop(), Some(Event::Down(dead)), "after {outage} ms: {events:?}");
            if outage > 500 {
                assert!(matches!(events[..], [Event::Unavailable(_), Event::Available]), "{events:?}");
            }
            for process in processes {
                process.leave().await.unwrap();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_store_is_reported_to_a_new_process() {
    for store in stores() {
        let link = Link::new(&store);
        link.cut(true);
        let started = Instant::now();
        assert!(
            matches!(try_join(&link.store(), "a").await, Err(Error::Unavailable(reason)) if reason.contains("cut"))
        );
        assert!(started.elapsed() < Duration::from_secs(20));
    }
}

#[tokio::test(start_paused = true)]
async fn observer_sees_changes_and_is_no_node() {
    for store in stores() {
        let first = join(&store, "a").await;
        let observer = Observer::start(&store, Options::default()).await.unwrap();
        let other_cluster = Options { cluster_id: "other".to_owned(), ..Options::default() };
        let other = Observer::start(&store, other_cluster).await.unwrap();
        assert_eq!((observer.nodes(), other.nodes()), (vec![first.node()], vec![]));
        let mut events = observer.events();
        let second = join(&store, "b").await;
        let up = event(&mut events, |_| true).await;
        assert_eq!((up, observer.nodes()), (Event::Up(second.node()), vec![first.node(), second.node()]));
        let expected = [Event::Down(first.node()), Event::Down(second.node())];
        drop(first);
        assert_eq!(all_events(&mut events).await, expected[..1]);
        drop(second);
        assert_eq!(all_events(&mut events).await, expected[1..]);
        assert_eq!(observer.nodes(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn observer_with_a_longer_timeout_declares_the_last_process_dead() {
    for store in stores() {
        let last = join(&store, "a").await;
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let observer = Observer::start(&store, options).await.unwrap();
        let mut events = observer.events();
        let dead = last.node();
        drop(last);
        assert_eq!(event(&mut events, |_| true).await, Event::Down(dead));
    }
}
