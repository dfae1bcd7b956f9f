//! Scenarios in which requests fail, or responses are lost.

use super::*;
use crate::session::Request;

#[tokio::test(start_paused = true)]
async fn death_is_delivered_although_the_response_to_its_claim_is_lost() {
    for store in stores() {
        let link = Link::new(&store);
        let presence = join(&link.store(), "a").await;
        drop(join(&store, "b").await);
        link.cut_after(|request| matches!(request, Request::Claim { .. }));
        let restore = async {
            sleep(Duration::from_secs(3)).await;
            link.cut(false);
        };
        let (death, ()) = tokio::join!(next_death(&presence), restore);
        death.confirm().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn process_lives_although_the_response_to_its_registration_is_lost() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        link.cut_after(|request| matches!(request, Request::Join { .. }));
        let restore = async {
            sleep(Duration::from_millis(700)).await;
            link.cut(false);
        };
        let linked = link.store();
        let (_presence, ()) = tokio::join!(join(&linked, "b"), restore);
        expect_no_death(&other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn process_that_died_before_its_registration_succeeds_gets_another_incarnation() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        link.cut_after(|request| matches!(request, Request::Join { .. }));
        let restore = async {
            sleep(Duration::from_secs(3)).await;
            link.cut(false);
        };
        let linked = link.store();
        let (presence, ()) = tokio::join!(join(&linked, "b"), restore);
        let death = next_death(&other).await;
        assert_eq!(death.node().id, "b");
        assert_ne!(death.id(), presence.node().incarnation);
    }
}

#[tokio::test(start_paused = true)]
async fn incarnation_whose_death_was_confirmed_does_not_register_again() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        link.cut_after(|request| matches!(request, Request::Join { .. }));
        let handle = async {
            let death = next_death(&other).await;
            let dead = death.node().clone();
            death.confirm().await.unwrap();
            link.cut(false);
            dead
        };
        let linked = link.store();
        let (presence, dead) = tokio::join!(join(&linked, "b"), handle);
        assert_ne!(presence.node(), dead);
        expect_no_death(&other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn observer_with_a_shorter_timeout_declares_no_live_process_dead() {
    for store in stores() {
        let early = Link::new(&store);
        let late = Link::new(&store);
        let options = Options { node_id: "a".to_owned(), timeout: Duration::from_secs(10), ..Options::default() };
        let presence = Presence::join(&late.store(), options).await.unwrap();
        let observer = Observer::start(&early.store(), Options::default()).await.unwrap();
        let mut events = observer.events();
        early.cut(true);
        late.cut(true);
        sleep(Duration::from_secs(15)).await;
        early.cut(false);
        sleep(Duration::from_secs(2)).await;
        late.cut(false);
        assert!(matches!(all_events(&mut events).await[..], [Event::Unavailable(_), Event::Available]));
        assert_eq!(observer.nodes(), [presence.node()]);
    }
}

#[tokio::test(start_paused = true)]
async fn process_with_a_slow_connection_handles_deaths_and_leaves() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        let slow = join(&link.store(), "b").await;
        link.delay(Duration::from_millis(300));
        for number in 0..5 {
            drop(join(&store, &format!("crashing {number}")).await);
        }
        let mut deaths = Vec::new();
        for _ in 0..5 {
            deaths.push(next_death(&slow).await);
        }
        let mut events = other.events();
        let node = slow.node();
        let confirmations: Vec<_> = deaths.into_iter().map(|death| tokio::spawn(death.confirm())).collect();
        // The confirmations begin before the process leaves.
        sleep(Duration::from_millis(1)).await;
        assert_eq!(timeout(QUIET, slow.leave()).await, Ok(Ok(())));
        for confirmed in confirmations {
            assert_eq!(confirmed.await.unwrap(), Ok(()));
        }
        assert_eq!(all_events(&mut events).await, [Event::Left(node)]);
    }
}

#[tokio::test(start_paused = true)]
async fn process_registers_again_after_its_keys_were_deleted() {
    let db = Level::new(Arc::new(MemoryKv::new()));
    let store = Store::level(&db);
    let presence = join(&store, "a").await;
    let observer = Observer::start(&store, Options::default()).await.unwrap();
    let mut events = observer.events();
    db.clear(coracle_level::Prefix("!presence!")).await.unwrap();
    let back = event(&mut events, |event| matches!(event, Event::Recovered(_))).await;
    assert_eq!(back, Event::Recovered(presence.node()));
}

#[tokio::test(start_paused = true)]
async fn crashed_process_restarts_although_the_store_is_slow_for_a_moment() {
    for store in stores() {
        drop(join(&store, "a").await);
        let link = Link::new(&store);
        let slow = async {
            sleep(Duration::from_millis(50)).await;
            link.delay(Duration::from_millis(450));
            sleep(Duration::from_millis(300)).await;
            link.delay(Duration::ZERO);
        };
        let linked = link.store();
        let (restarted, ()) = tokio::join!(join(&linked, "a"), slow);
        assert_eq!(next_death(&restarted).await.node().id, "a");
    }
}

#[tokio::test(start_paused = true)]
async fn handle_of_a_dead_incarnation_returns_no_death_that_is_claimed_again() {
    for store in stores() {
        let other = join(&store, "a").await;
        let link = Link::new(&store);
        let presence = join(&link.store(), "b").await;
        drop(join(&store, "c").await);
        let old = next_death(&presence).await;
        let mut events = other.events();
        link.cut(true);
        event(&mut events, |event| *event == Event::Down(presence.node())).await;
        link.cut(false);
        let again = [next_death(&presence).await, next_death(&presence).await];
        assert!(again.iter().any(|death| death.id() == old.id()));
        drop(old);
        expect_no_death(&other).await;
    }
}
